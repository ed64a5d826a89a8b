//! Builds Viaduct's nftables table for a configuration, without accessing the kernel.

use viaduct_nftables::Table;

use super::antispoof::PodMacs;
use super::conntrack_quota::{ConntrackTable, DEFAULT_TIME_WAIT};
use super::node_sets::NodeSets;
use super::{ClusterRules, RulesetInterfaces};
use crate::options::AgentOptions;

/// Returns Viaduct's whole nftables table. Returns `None` if
/// `options` disables the kernel fallback, in which the kernel forwards pod traffic.
///
/// It describes a host that has a firewall, both VXLAN devices with the MTU `overlay_mtu`, and tc
/// programs on those devices and on every pod interface. Only configured pod MACs are known. The
/// conntrack table has 262,144 entries, and the underlay's ifindex is 2. The host cannot apply
/// bandwidth limits.
pub fn ruleset(options: &AgentOptions, overlay_mtu: u32) -> Option<Table> {
    let fallback_options = options.fallback.as_ref()?;
    let overlay = [&*fallback_options.device, &*fallback_options.device6];
    let pods = options.interfaces.iter();
    let interfaces = pods.clone().map(|pod| &*pod.interface);
    let followed: Vec<&str> = interfaces.chain(overlay).collect();
    let limited = pods
        .clone()
        .filter(|pod| pod.has_limit() && pod.has_fallback(true));
    let unshaped: Vec<&str> = limited.map(|pod| &*pod.interface).collect();
    let macs: PodMacs = pods
        .filter_map(|pod| Some((pod.interface.clone(), pod.configured_mac()?)))
        .collect();
    let mut nodes = NodeSets::default();
    nodes.update(&options.routes);
    Some(super::build_table(
        options,
        &macs,
        &nodes,
        options.default_network()?,
        RulesetInterfaces {
            overlay: &overlay,
            nat_tracked: &followed,
            unshaped: &unshaped,
            overlay_mtu,
        },
        fallback_options
            .masquerade
            .then_some(&*fallback_options.masquerade_exempt),
        ClusterRules {
            services: fallback_options.services.as_ref().map(|it| &it.table),
            policies: fallback_options.policies.as_deref(),
            dns: Some(&fallback_options.dns_fallbacks),
            egress: fallback_options.egress.as_deref(),
            routed_prefixes: &fallback_options.routed_prefixes,
            lacks_zones: false,
            marks_forwarded: fallback_options.accept_forward,
            has_flowtable: false,
            conntrack: Some(ConntrackTable::new(262_144, DEFAULT_TIME_WAIT)),
        },
    ))
}
