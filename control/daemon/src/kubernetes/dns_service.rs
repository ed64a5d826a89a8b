//! Redirects the `kube-dns` Service to the node-local DNS server, and chooses its failover
//! backends.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_config::{Config, NetworkConfig};
use viaduct_ir::{DnsFallbacks, Frontend, Protocol, Services};
use viaduct_model::{Cluster, Node, ObjectName, Objects};

/// The DNS port.
pub(crate) const PORT: u16 = 53;
/// The namespace and name of the cluster's DNS Service.
const SERVICE: (&str, &str) = ("kube-system", "kube-dns");
/// The maximum number of other nodes, per IP family, whose DNS servers are used for failover.
const MAX_FAILOVER_NODES: usize = 3;

/// Returns the overlay addresses of the other nodes whose DNS servers serve this node's pods while
/// the local server is down. The selection uses rendezvous hashing, so it differs from node to node
/// and does not change while the selected nodes stay ready.
pub(crate) fn select_failover_nodes(own: &str, nodes: &Objects<String, Node>) -> Vec<IpAddr> {
    let ready = nodes.iter().filter(|(name, node)| {
        *name != own && !node.leaving && node.ready != Some(false) && node.network != Some(false)
    });
    let mut ranked: Vec<_> = ready
        .map(|(name, node)| {
            let mut hasher = DefaultHasher::new();
            (own, name).hash(&mut hasher);
            (hasher.finish(), node)
        })
        .collect();
    ranked.sort_unstable_by_key(|(rank, _)| *rank);
    let of_family = |v6: bool| {
        let prefixes = ranked.iter().filter_map(move |(_, node)| {
            let mut prefixes = node.prefixes.iter();
            prefixes.find(|it| it.addr().is_ipv6() == v6)
        });
        prefixes.map(IpNet::network).take(MAX_FAILOVER_NODES)
    };
    of_family(false).chain(of_family(true)).collect()
}

/// Points the `kube-dns` Service at the local DNS server's addresses, `own`.
///
/// The fallback is the Service's pods, or the failover nodes `others` if it has none. In an IP
/// family without a local address, that fallback serves all queries.
pub(crate) fn redirect_to_local_dns(
    services: &mut Services,
    cluster: &Cluster,
    own: &[IpAddr],
    others: &[IpAddr],
) {
    for address in cluster_ips(cluster) {
        let (own, others) = (at_dns_port(own, address), at_dns_port(others, address));
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let at = Frontend {
                address,
                protocol,
                port: PORT,
            };
            let Some(service) = services.get(&at) else {
                continue;
            };
            let mut redirected = (**service).clone();
            if !own.is_empty() {
                redirected.fallback = if redirected.backends.is_empty() {
                    Arc::clone(&others)
                } else {
                    redirected.backends
                };
                redirected.backends = Arc::clone(&own);
                redirected.affinity = None;
            } else if redirected.backends.is_empty() && !others.is_empty() {
                redirected.backends = Arc::clone(&others);
            } else {
                continue;
            }
            services.insert(at, Arc::new(redirected));
        }
    }
}

/// Returns the DNS servers that receive queries while the node-local DNS server is down. The result
/// covers the `kube-dns` ClusterIPs and the local server's addresses, `own`. The caller must
/// already have applied [`redirect_to_local_dns`] to `services`.
///
/// A local address falls back as the ClusterIP of its family does, or else to the failover nodes
/// `others`. It skips backends outside the pod network, which have no route back to it.
pub(crate) fn fallbacks(
    config: &Config,
    cluster: &Cluster,
    services: Option<&Services>,
    (own, others): (&[IpAddr], &[IpAddr]),
) -> DnsFallbacks {
    let is_pod = |server: &SocketAddr| {
        let mut prefixes = config.networks.iter().flat_map(|it| &it.cluster_prefixes);
        prefixes.any(|it| it.contains(&server.ip()))
    };
    let cluster_ips = cluster_ips(cluster);
    let mut all = DnsFallbacks::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let at = |address| Frontend {
            address,
            protocol,
            port: PORT,
        };
        for &address in own {
            let mut servers = at_dns_port(others, address);
            let cluster_ip = cluster_ips
                .iter()
                .find(|it| it.is_ipv4() == address.is_ipv4());
            if let Some(&cluster_ip) = cluster_ip
                && let Some(service) = services.and_then(|it| it.get(&at(cluster_ip)))
                && !service.fallback.is_empty()
            {
                all.insert(at(cluster_ip), Arc::clone(&service.fallback));
                if service.fallback.iter().all(is_pod) {
                    servers = Arc::clone(&service.fallback);
                }
            }
            if !servers.is_empty() {
                all.insert(at(address), servers);
            }
        }
    }
    all
}

/// Returns this node's overlay addresses in the default `network`, with `port`.
pub(crate) fn overlay_addresses(network: Option<&NetworkConfig>, port: u16) -> Vec<SocketAddr> {
    let first = |v6| {
        let mut prefixes = network?.pod_prefixes.iter();
        prefixes.find(|it| it.addr().is_ipv6() == v6)
    };
    let own = [first(false), first(true)].into_iter().flatten();
    own.map(|it| SocketAddr::new(it.network(), port)).collect()
}

fn service_name() -> ObjectName {
    ObjectName {
        namespace: SERVICE.0.into(),
        name: SERVICE.1.into(),
    }
}

/// Returns the ClusterIPs of the `kube-dns` Service.
fn cluster_ips(cluster: &Cluster) -> Vec<IpAddr> {
    let service = cluster.services.get(&service_name());
    service.map(|it| it.addresses.clone()).unwrap_or_default()
}

/// Selects the `servers` that are in the same IP family as `address`, and returns their socket
/// addresses with port 53.
fn at_dns_port(servers: &[IpAddr], address: IpAddr) -> Arc<[SocketAddr]> {
    let servers = servers
        .iter()
        .filter(|it| it.is_ipv4() == address.is_ipv4());
    servers.map(|it| SocketAddr::new(*it, PORT)).collect()
}

/// Returns the addresses of the local and failover DNS servers. Network policies treat them like
/// the cluster's DNS pods.
pub(crate) fn server_addresses(config: &Config, others: &[IpAddr]) -> Arc<[IpAddr]> {
    let own = config.dns.iter().flat_map(|it| &it.listen);
    own.chain(others).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_nodes_are_ready_distinct_and_stable() {
        let node = |n: u8, ready: bool| {
            let prefixes = [format!("10.244.{n}.0/24"), format!("fd00:{n}::/64")];
            let node = Node {
                prefixes: prefixes.map(|it| it.parse().expect("a prefix")).to_vec(),
                ready: Some(ready),
                ..Node::default()
            };
            (format!("n{n}"), Arc::new(node))
        };
        let mut nodes: Objects<_, _> = (1..=9).map(|n| node(n, n != 9)).collect();
        let before = select_failover_nodes("n1", &nodes);
        assert_eq!(before.len(), 2 * MAX_FAILOVER_NODES);
        assert!(before[..MAX_FAILOVER_NODES].iter().all(IpAddr::is_ipv4));
        let of = |n: u8| IpAddr::from([10, 244, n, 0]);
        assert!(!before.contains(&of(1)) && !before.contains(&of(9)));
        assert!((2..9).any(|n| select_failover_nodes(&format!("n{n}"), &nodes) != before));
        // Removing one node leaves the rest of the selection unchanged.
        let gone = (2..9).find(|n| before.contains(&of(*n))).expect("one");
        nodes.remove(&format!("n{gone}"));
        let after = select_failover_nodes("n1", &nodes);
        assert_eq!(after.iter().filter(|it| !before.contains(it)).count(), 2);
    }
}
