//! Validates the `[kubernetes]` table.

use ipnet::IpNet;
use toml::Spanned;

use super::host::absolute_path;
use super::networks::CheckedNetwork;
use super::prefix;
use super::values::choice;
use crate::model::{BalancingAlgorithm, ForwardingMode, KubernetesConfig};
use crate::raw::Kubernetes;
use crate::source::ErrorCollector;

pub(super) fn kubernetes(
    raw: Option<&Spanned<Kubernetes>>,
    problems: &mut ErrorCollector<'_>,
) -> Option<KubernetesConfig> {
    let raw = raw?.get_ref();
    let servers = raw.servers.iter().flat_map(Spanned::get_ref);
    if raw.manifests.is_some() {
        let texts = [&raw.kubeconfig, &raw.state].into_iter().flatten();
        let texts = texts.chain(raw.servers.iter().flat_map(Spanned::get_ref));
        let flannel = raw.flannel.iter().map(Spanned::span);
        for needless in texts.map(Spanned::span).chain(flannel) {
            let message =
                "this key is for API servers, which `manifests` replaces; remove one of the two";
            problems.report(&needless, message.to_owned());
        }
        return Some(KubernetesConfig::Manifests(absolute_path(
            raw.manifests.as_ref(),
            "/".into(),
            problems,
        )));
    }
    for url in servers.clone().filter(|url| !is_server_url(url.get_ref())) {
        let message = format!(
            "{:?} is not an API server URL; write it like \"https://192.0.2.1:6443\"",
            url.get_ref()
        );
        problems.report(&url.span(), message);
    }
    let kubeconfig = raw.kubeconfig.as_ref();
    Some(KubernetesConfig::Servers {
        urls: servers.map(|url| url.get_ref().clone()).collect(),
        kubeconfig: kubeconfig.map(|_| absolute_path(kubeconfig, "/".into(), problems)),
        state: absolute_path(raw.state.as_ref(), "/var/lib/viaduct".into(), problems),
        flannel: raw.flannel.as_ref().is_some_and(|it| *it.get_ref()),
    })
}

/// Returns two flags: whether Service load balancing is enabled, and whether it uses socket load
/// balancing. Service load balancing is valid only if the kernel fallback (forwarding by the
/// kernel's network stack) is enabled.
pub(super) fn services(
    raw: Option<&Spanned<Kubernetes>>,
    kernel_fallback: bool,
    problems: &mut ErrorCollector<'_>,
) -> (bool, bool) {
    let Some(raw) = raw.map(Spanned::get_ref) else {
        return (false, false);
    };
    let wanted = raw.services.as_ref().is_some_and(|it| *it.get_ref());
    if let Some(configured) = raw.services.as_ref().filter(|_| wanted && !kernel_fallback) {
        let message = "Services need the kernel fallback, but `kernel_fallback.enabled` is false; remove one of \
             the two";
        problems.report(&configured.span(), message.to_owned());
    }
    let at_connect = raw.socket_lb.as_ref();
    (wanted, wanted && at_connect.is_none_or(|it| *it.get_ref()))
}

/// Returns the CIDRs from which ClusterIPs are allocated to the Services that are defined in
/// manifest files.
pub(super) fn service_prefixes(
    raw: Option<&Spanned<Kubernetes>>,
    networks: &[CheckedNetwork],
    problems: &mut ErrorCollector<'_>,
) -> Vec<IpNet> {
    let raw = raw.map(Spanned::get_ref);
    let Some(list) = raw.and_then(|raw| raw.service_prefixes.as_ref()) else {
        return Vec::new();
    };
    if raw.is_some_and(|raw| raw.manifests.is_none()) {
        let message =
            "`service_prefixes` needs `manifests`: an API server assigns ClusterIPs itself";
        problems.report(&list.span(), message.to_owned());
    }
    let mut all: Vec<IpNet> = Vec::new();
    for entry in list.get_ref() {
        let Some(net) = prefix::parse(entry.get_ref(), &entry.span(), problems) else {
            continue;
        };
        let mut pods = networks.iter().flat_map(|it| &it.network.cluster_prefixes);
        let message = if all
            .iter()
            .any(|it| it.addr().is_ipv4() == net.addr().is_ipv4())
        {
            "give at most one prefix per address family".to_owned()
        } else if net.max_prefix_len() - net.prefix_len() < 2 {
            format!("{net} is too small: it needs at least 4 addresses")
        } else if let Some(pods) = pods.find(|it| it.contains(&net) || net.contains(*it)) {
            format!("{net} overlaps the pod prefix {pods}")
        } else {
            all.push(net);
            continue;
        };
        problems.report(&entry.span(), message);
    }
    all
}

/// Returns the CIDRs that select additional host addresses for NodePorts.
pub(super) fn node_port_addresses(
    raw: Option<&Spanned<Kubernetes>>,
    problems: &mut ErrorCollector<'_>,
) -> Vec<IpNet> {
    let list = raw.and_then(|raw| raw.get_ref().node_port_addresses.as_ref());
    let mut all = Vec::new();
    for entry in list.into_iter().flat_map(Spanned::get_ref) {
        match prefix::parse_any(entry.get_ref(), &entry.span(), problems) {
            Some(net) if net.addr().is_loopback() => {
                let message = format!("NodePorts cannot use loopback addresses; remove {net}");
                problems.report(&entry.span(), message);
            }
            net => all.extend(net),
        }
    }
    all
}

/// Validates the `socket_lb_host_only` key, which can be enabled only together with socket load
/// balancing. `at_connect` is `true` if socket load balancing is enabled.
pub(super) fn host_only(
    raw: Option<&Spanned<Kubernetes>>,
    at_connect: bool,
    problems: &mut ErrorCollector<'_>,
) -> bool {
    let configured = raw.and_then(|raw| raw.get_ref().socket_lb_host_only.as_ref());
    let enabled = configured.filter(|it| *it.get_ref());
    if let Some(enabled) = enabled.filter(|_| !at_connect) {
        let message = "`socket_lb_host_only` needs socket load balancing; set `services = true`, \
             and do not set `socket_lb = false`";
        problems.report(&enabled.span(), message.to_owned());
    }
    enabled.is_some()
}

/// Validates the `fast_node_ports` key. It `is_possible` with Services and the fast path.
pub(super) fn fast_node_ports(
    raw: Option<&Spanned<Kubernetes>>,
    is_possible: bool,
    problems: &mut ErrorCollector<'_>,
) -> bool {
    let configured = raw.and_then(|raw| raw.get_ref().fast_node_ports.as_ref());
    let enabled = configured.filter(|it| *it.get_ref());
    if let Some(enabled) = enabled.filter(|_| !is_possible) {
        let message = "`fast_node_ports` needs Services and the fast path; set `services = true`, \
             and remove `ebpf.fast_path = false`";
        problems.report(&enabled.span(), message.to_owned());
    }
    enabled.is_some()
}

const BALANCING: [(&str, BalancingAlgorithm); 2] = [
    ("random", BalancingAlgorithm::Random),
    ("least-connections", BalancingAlgorithm::LeastConnections),
];

/// Validates the `balancing` key. The `least-connections` algorithm requires socket load balancing.
/// `at_connect` is `true` if socket load balancing is enabled.
pub(super) fn balancing(
    raw: Option<&Spanned<Kubernetes>>,
    at_connect: bool,
    problems: &mut ErrorCollector<'_>,
) -> BalancingAlgorithm {
    let configured = raw.and_then(|raw| raw.get_ref().balancing.as_ref());
    let balancing = choice(configured, "balancing", &BALANCING, problems);
    if let Some(configured) =
        configured.filter(|_| balancing == BalancingAlgorithm::LeastConnections && !at_connect)
    {
        let message = "least-connections needs socket load balancing; set `services = true`, and do not set \
             `socket_lb = false`";
        problems.report(&configured.span(), message.to_owned());
    }
    balancing
}

const FORWARDING: [(&str, ForwardingMode); 2] =
    [("snat", ForwardingMode::Snat), ("dsr", ForwardingMode::Dsr)];
/// The VNI that direct server return reserves for forwarding client packets between nodes.
const DSR_VNI: u32 = 0xff_ffff;

/// Validates the `forwarding` key. Direct server return (DSR) is valid only if `services` is
/// enabled and no overlay network uses the VNI that is reserved for DSR.
pub(super) fn forwarding(
    raw: Option<&Spanned<Kubernetes>>,
    services: bool,
    vnis: impl Iterator<Item = u32>,
    problems: &mut ErrorCollector<'_>,
) -> ForwardingMode {
    let configured = raw.and_then(|raw| raw.get_ref().forwarding.as_ref());
    let forwarding = choice(configured, "forwarding", &FORWARDING, problems);
    if let Some(configured) = configured.filter(|_| forwarding == ForwardingMode::Dsr) {
        if !services {
            let message =
                "DSR needs Service load balancing; add `services = true`, or remove this key";
            problems.report(&configured.span(), message.to_owned());
        }
        if vnis.into_iter().any(|vni| vni == DSR_VNI) {
            let message = format!(
                "DSR reserves VNI {DSR_VNI}, but a network uses it; give that network another VNI"
            );
            problems.report(&configured.span(), message);
        }
    }
    forwarding
}

/// Returns whether network policies are enforced. If the configuration omits the `policies` key,
/// the result is the value of `services`. Enforcement requires the kernel fallback (forwarding by
/// the kernel's network stack), because the policy rules are installed in the kernel.
pub(super) fn policies(
    raw: Option<&Spanned<Kubernetes>>,
    services: bool,
    kernel_fallback: bool,
    problems: &mut ErrorCollector<'_>,
) -> bool {
    let configured = raw.and_then(|raw| raw.get_ref().policies.as_ref());
    if let Some(configured) = configured.filter(|it| *it.get_ref() && !kernel_fallback) {
        let message = "network policies need the kernel fallback, but `kernel_fallback.enabled` is false; remove \
             one of the two";
        problems.report(&configured.span(), message.to_owned());
    }
    configured.map_or(services, |it| *it.get_ref())
}

/// Validates the `cilium_policies` key, which can be enabled only if `policies` are enforced.
pub(super) fn cilium_policies(
    raw: Option<&Spanned<Kubernetes>>,
    policies: bool,
    problems: &mut ErrorCollector<'_>,
) -> bool {
    let configured = raw.and_then(|raw| raw.get_ref().cilium_policies.as_ref());
    let enabled = configured.filter(|it| *it.get_ref());
    if let Some(enabled) = enabled.filter(|_| !policies) {
        let message = "`cilium_policies` needs network policies; set `policies = true`";
        problems.report(&enabled.span(), message.to_owned());
    }
    enabled.is_some()
}

/// Validates the `egress_gateways` key against the rest of the configuration.
pub(super) fn egress_gateways(
    raw: Option<&Spanned<Kubernetes>>,
    config: &crate::Config,
    problems: &mut ErrorCollector<'_>,
) -> bool {
    const VNI: u32 = 0xff_fffd;
    let configured = raw.and_then(|raw| raw.get_ref().egress_gateways.as_ref());
    let Some(enabled) = configured.filter(|it| *it.get_ref()) else {
        return false;
    };
    if !config.policies {
        let message = "`egress_gateways` needs network policies; set `policies = true`";
        problems.report(&enabled.span(), message.to_owned());
    }
    if config.networks.iter().any(|it| it.vni == VNI) {
        let message = format!("`egress_gateways` reserves VNI {VNI}; give the network another VNI");
        problems.report(&enabled.span(), message);
    }
    true
}

pub(super) fn cilium_cluster_name(raw: Option<&Spanned<Kubernetes>>) -> String {
    let configured = raw.and_then(|raw| raw.get_ref().cilium_cluster_name.as_deref());
    configured.unwrap_or("default").to_owned()
}

/// Returns whether `url` is `https://host` or `https://host:port`, without a path.
fn is_server_url(url: &str) -> bool {
    let Some(host) = url.strip_prefix("https://") else {
        return false;
    };
    let host = host.strip_suffix('/').unwrap_or(host);
    let sign = |c: char| c.is_ascii_alphanumeric() || "-.:[]".contains(c);
    !host.is_empty() && host.chars().all(sign)
}
