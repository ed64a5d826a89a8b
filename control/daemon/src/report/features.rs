//! Lists the optional features for `viaduct status`.

use std::collections::BTreeMap;

use viaduct_config::{Config, ForwardingMode, RoutingMode};

/// Returns whether each optional feature is on. A running feature may add itself.
pub(super) fn features(config: &Config) -> BTreeMap<String, bool> {
    let all = [
        ("af_xdp", config.af_xdp.enabled),
        ("dsr", config.forwarding == ForwardingMode::Dsr),
        ("encryption", config.encryption.is_some()),
        ("fast_node_ports", config.fast_node_ports),
        ("fast_path", config.ebpf.fast_path),
        ("flows", config.flows.enabled),
        ("gossip", config.gossip.is_some()),
        ("ingress", config.ingress.is_some()),
        ("ipfix", config.ipfix.is_some()),
        ("kernel_fallback", config.kernel_fallback.enabled),
        ("kubernetes", config.kubernetes.is_some()),
        ("masquerade", config.kernel_fallback.masquerade),
        ("memif", config.memif.enabled),
        ("metrics", config.metrics.is_some()),
        (
            "native_routing",
            config.underlay.routing == RoutingMode::Auto,
        ),
        ("policies", config.policies),
        ("services", config.services),
        ("socket_lb", config.socket_lb),
        ("status_page", config.status_page.is_some()),
    ];
    let all = all.into_iter().chain(crate::features::switches(config));
    all.map(|(name, on)| (name.to_owned(), on)).collect()
}
