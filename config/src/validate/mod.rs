//! Validates the configuration file. Each function takes one part of the unvalidated file, reports
//! the errors in that part, and returns the corresponding part of the validated configuration.
//!
//! An invalid value is replaced by a placeholder, because a configuration with errors is discarded.
//! One pass therefore finds all errors, and no error causes follow-up errors.

mod af_xdp;
mod bgp;
mod delegations;
mod dns;
mod domains;
mod encryption;
mod flows;
mod gossip;
mod host;
mod host_policies;
mod identity;
mod ingress;
mod kubernetes;
mod load_balancer;
mod memif;
mod metrics;
mod networks;
mod pods;
mod prefix;
mod routes;
mod source_grants;
mod status_page;
mod values;

pub use values::is_node_name;

use std::path::Path;

use networks::CheckedNetwork;
use toml::Spanned;

use crate::model::{Config, Endpoint, RouteConfig};
use crate::raw::{Pod, Root, Route};
use crate::source::ErrorCollector;

/// Validates the whole file. The result is valid only if no error was reported.
pub(crate) fn config(root: &Root, file: &Path, problems: &mut ErrorCollector<'_>) -> Config {
    let mut config = base_tables(root, file, problems);
    config.encryption = encryption::encryption(root.encryption.as_ref(), &config, problems);
    config.bgp = bgp::bgp(root.bgp.as_ref(), &config, problems);
    host_policies::apply(root.kubernetes.as_ref(), &mut config, problems);
    config.egress_gateways =
        kubernetes::egress_gateways(root.kubernetes.as_ref(), &config, problems);
    config.source_grants = (root.source_grants.iter())
        .map(|it| source_grants::source_grant(it, &config, problems))
        .collect();
    config
}

/// Validates all tables except those that are checked against the result.
fn base_tables(root: &Root, file: &Path, problems: &mut ErrorCollector<'_>) -> Config {
    let node = host::node(root.node.as_ref(), problems);
    let underlay = host::underlay(root.underlay.as_ref(), root.kubernetes.is_some(), problems);
    let workers = host::workers(&root.workers, problems);
    let ebpf = host::ebpf(&root.ebpf, problems);
    let (flows, ipfix) = flows::flows(&root.flows, root.ipfix.as_ref(), problems);
    let containers = host::containers(&root.containers, problems);
    let runtime = host::runtime(&root.runtime, &node.name, problems);
    let gossip = gossip::gossip(root.gossip.as_ref(), &node.name, problems);
    let table = root.kubernetes.as_ref();
    let kubernetes = kubernetes::kubernetes(table, problems);
    let owner = (&*node.name, kubernetes.as_ref());
    let networks = networks::networks(&root.networks, owner, &underlay, problems);
    host::check_routing(
        root.underlay.as_ref(),
        (&underlay, &ebpf),
        networks.first().map(|checked| &checked.network),
        problems,
    );
    let vni = networks.first().map_or(0, |checked| checked.network.vni);
    let kernel_fallback = host::kernel_fallback(&root.kernel_fallback, vni, problems);
    let host = pods::NodeSettings {
        underlay: &underlay,
        kubernetes: kubernetes.as_ref(),
    };
    let pods = pods::pods(&root.pods, &networks, host, workers.max_pods, problems);
    let routes = routes::routes(&root.routes, &networks, &node.name, &underlay, problems);
    let delegations = delegations::delegations(
        &root.delegations,
        &networks,
        &node.name,
        root.gossip.is_some(),
        problems,
    );
    // The kernel fallback handles only the default network.
    let (services, socket_lb) = kubernetes::services(table, kernel_fallback.enabled, problems);
    let socket_lb_host_only = kubernetes::host_only(table, socket_lb, problems);
    let balancing = kubernetes::balancing(table, socket_lb, problems);
    let vnis = networks.iter().map(|checked| checked.network.vni);
    let forwarding = kubernetes::forwarding(table, services, vnis, problems);
    let has_fast_path = ebpf.fast_path;
    host::check_big_tcp(root.underlay.as_ref(), has_fast_path, forwarding, problems);
    let fast_node_ports = kubernetes::fast_node_ports(table, services && has_fast_path, problems);
    let policies = kubernetes::policies(table, services, kernel_fallback.enabled, problems);
    let service_prefixes = kubernetes::service_prefixes(table, &networks, problems);
    let dns = dns::dns(root.dns.as_ref(), kubernetes.is_some(), &networks, problems);
    let reserved = load_balancer::ReservedAddresses {
        networks: &networks,
        underlay: &underlay,
        routes: &routes,
    };
    let load_balancer =
        load_balancer::load_balancer(root.load_balancer.as_ref(), table, reserved, problems);
    Config {
        ingress: ingress::ingress(root.ingress.as_ref(), kubernetes.is_some(), problems),
        file: file.to_owned(),
        node,
        underlay,
        workers,
        af_xdp: af_xdp::af_xdp(&root.af_xdp, &ebpf, problems),
        memif: memif::memif(&root.memif, problems),
        ebpf,
        flows,
        ipfix,
        containers,
        runtime,
        kernel_fallback,
        encryption: None,
        gossip,
        kubernetes,
        services,
        socket_lb,
        socket_lb_host_only,
        balancing,
        forwarding,
        fast_node_ports,
        external_ips: table.is_some_and(|it| it.get_ref().external_ips),
        node_port_addresses: kubernetes::node_port_addresses(root.kubernetes.as_ref(), problems),
        service_prefixes,
        dns,
        load_balancer,
        bgp: None,
        metrics: metrics::metrics(root.metrics.as_ref(), problems),
        status_page: status_page::status_page(root.status_page.as_ref(), problems),
        policies,
        cilium_policies: kubernetes::cilium_policies(table, policies, problems),
        cilium_cluster_name: kubernetes::cilium_cluster_name(table),
        host_policies: false,
        host_failsafe: Vec::new(),
        egress_gateways: false,
        domains: domains::domains(&root.domains, problems),
        networks: networks.into_iter().map(|it| it.network).collect(),
        pods,
        routes,
        delegations,
        source_grants: Vec::new(),
    }
}

/// Validates a pod that a CLI command adds to the configuration `existing`. The result is valid
/// only if no error was reported to `problems`.
pub(crate) fn added_pod(
    raw: &Spanned<Pod>,
    existing: &Config,
    problems: &mut ErrorCollector<'_>,
) -> Endpoint {
    pods::validate_added(raw, existing, &checked_networks(existing), problems)
}

/// Validates a pod that is given as an `Endpoint` value instead of as TOML. The pod is checked
/// against the configuration `existing`, by the same rules as in [`added_pod`].
pub(crate) fn added_endpoint(pod: &Endpoint, existing: &Config, problems: &mut ErrorCollector<'_>) {
    pods::check_endpoint(pod, existing, &checked_networks(existing), problems);
}

/// Validates a route that a CLI command adds to the configuration `existing`. The result is valid
/// only if no error was reported to `problems`.
pub(crate) fn added_route(
    raw: &Spanned<Route>,
    existing: &Config,
    problems: &mut ErrorCollector<'_>,
) -> RouteConfig {
    routes::validate_added(raw, existing, &checked_networks(existing), problems)
}

fn checked_networks(config: &Config) -> Vec<CheckedNetwork> {
    config
        .networks
        .iter()
        .map(CheckedNetwork::from_config)
        .collect()
}
