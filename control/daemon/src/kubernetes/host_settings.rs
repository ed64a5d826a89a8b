//! Derives the settings of host policies from the configuration and the API servers' endpoints.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_config::{Config, FAILSAFE_API_SERVER, FailsafeConfig, FailsafePeer, FailsafeProtocol};
use viaduct_ir::Protocol;
use viaduct_model::cilium::{CiliumPeer, CiliumRule, Failsafe, HostSettings};
use viaduct_model::{Cluster, PortMatch, RulePeer, RulePort, Selector, in_namespace};
use viaduct_reconciler::sources::MergedState;

/// Returns the underlay and overlay addresses of the nodes that have a route but no Node object.
pub(crate) fn unlisted_nodes(wanted: &MergedState, cluster: &Cluster) -> Vec<IpAddr> {
    let mut all = Vec::new();
    for (route, origin) in wanted.routes.iter().zip(&wanted.origins) {
        let is_listed = (origin.node.as_ref()).is_some_and(|it| cluster.nodes.contains_key(it));
        if route.network == 0 && !is_listed {
            all.extend(route.ips().in_cluster());
            // A host route belongs to a pod that has moved there.
            let subnets =
                (route.prefixes.iter()).filter(|it| it.prefix_len() < it.max_prefix_len());
            all.extend(subnets.map(IpNet::network));
        }
    }
    all.sort_unstable();
    all.dedup();
    all
}

/// Returns the settings, with the API servers of `cluster`. `unlisted` is the result of
/// [`unlisted_nodes`].
pub(crate) fn host_settings(
    config: &Config,
    cluster: &Cluster,
    unlisted: &[IpAddr],
) -> Arc<HostSettings> {
    let (mut servers, mut ports) = (Vec::<IpAddr>::new(), Vec::<(u16, u16)>::new());
    for (_, slice) in in_namespace(&cluster.slices, "default") {
        if &*slice.service == "kubernetes" {
            servers.extend(slice.endpoints.iter().map(|it| it.address));
            ports.extend(slice.ports.iter().map(|it| (it.port, it.port)));
        }
    }
    let mut entries = config.host_failsafe.clone();
    if entries.iter().any(|it| it.name == FAILSAFE_API_SERVER) && !ports.is_empty() {
        let entry = |is_ingress, peers| FailsafeConfig {
            name: FAILSAFE_API_SERVER.to_owned(),
            is_ingress,
            protocol: FailsafeProtocol::Tcp,
            ports: ports.clone(),
            peers,
        };
        entries.push(entry(false, Some(vec![FailsafePeer::ApiServers])));
        let own = cluster.nodes.get(&config.node.name);
        if own.is_some_and(|node| node.ips().all().any(|it| servers.contains(&it))) {
            entries.push(entry(true, None));
        }
    }
    let (network, kernel) = (config.networks.first(), &config.kernel_fallback);
    Arc::new(HostSettings {
        failsafe: entries
            .iter()
            .map(|it| failsafe(it, &servers, unlisted))
            .collect(),
        pod_prefixes: network.map_or_else(Vec::new, |it| it.pod_prefixes.clone()),
        masquerade_exempt: kernel.masquerade.then(|| kernel.masquerade_exempt.clone()),
    })
}

fn failsafe(entry: &FailsafeConfig, api_servers: &[IpAddr], unlisted: &[IpAddr]) -> Failsafe {
    let block = |prefix: IpNet| {
        let except = Vec::new();
        CiliumPeer::Standard(RulePeer::Block { prefix, except })
    };
    let mut peers = Vec::new();
    for peer in entry.peers.iter().flatten() {
        match peer {
            FailsafePeer::Nodes => {
                peers.push(CiliumPeer::RemoteNodes(Selector::default()));
                peers.extend(unlisted.iter().map(|it| block(IpNet::from(*it))));
            }
            FailsafePeer::ApiServers => {
                peers.extend(api_servers.iter().map(|it| block(IpNet::from(*it))));
            }
            FailsafePeer::Cidr(prefix) => peers.push(block(*prefix)),
            FailsafePeer::LocalPods => {}
        }
    }
    let ports = |protocol: Protocol| -> Vec<RulePort> {
        let ranges = entry.ports.iter().map(|&(first, last)| RulePort {
            protocol,
            which: PortMatch::Numbers(first, last),
        });
        ranges.collect()
    };
    let types = || -> Vec<u8> {
        let numbers = entry.ports.iter().flat_map(|&(first, last)| first..=last);
        numbers.filter_map(|it| u8::try_from(it).ok()).collect()
    };
    let (ports, icmp_types) = match entry.protocol {
        FailsafeProtocol::Tcp => (ports(Protocol::Tcp), [Vec::new(), Vec::new()]),
        FailsafeProtocol::Udp => (ports(Protocol::Udp), [Vec::new(), Vec::new()]),
        FailsafeProtocol::Sctp => (ports(Protocol::Sctp), [Vec::new(), Vec::new()]),
        FailsafeProtocol::Icmp => (Vec::new(), [types(), Vec::new()]),
        FailsafeProtocol::Icmpv6 => (Vec::new(), [Vec::new(), types()]),
    };
    Failsafe {
        name: entry.name.clone(),
        is_ingress: entry.is_ingress,
        rule: CiliumRule {
            peers: entry.peers.is_some().then_some(peers),
            ports: Some(ports),
            icmp_types,
            ..CiliumRule::default()
        },
        has_local_pods: (entry.peers.iter().flatten()).any(|it| *it == FailsafePeer::LocalPods),
    }
}
