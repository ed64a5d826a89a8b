//! Decides which mechanism load-balances a frontend's new connections.
//!
//! nftables has rules for every frontend. An eBPF mechanism takes over only where it gives the same
//! result, so a frontend that is missing from a BPF map still works.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use viaduct_ir::{ExternalBackends, Frontend, Protocol, Service, gateway_address};

const DNS_PORT: u16 = 53;
/// The most backends of one frontend on the fast path, so that it leaves room for the others.
const MAX_UDP_BACKENDS: usize = 64;
const MAX_NODE_PORT_BACKENDS: usize = 4096;

/// The mechanism that picks a connection's backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// Socket load balancing, in `connect()`.
    Socket,
    /// DNAT of a pod's UDP flow on the fast path.
    UdpFlows,
    /// DNAT and SNAT of an external TCP connection on the fast path.
    FastNodePort,
    /// Direct server return.
    Dsr,
    /// DNAT by nftables, with the reason why no other mechanism applies.
    Nftables(&'static str),
}

/// The origin of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    /// A pod on this node.
    Pod,
    /// A host outside the cluster.
    External,
}

/// The settings and addresses of a node on which [`mechanism`] depends.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct ServiceNode {
    /// Whether socket load balancing is on.
    pub socket_lb: bool,
    /// Whether fast NodePorts are on.
    pub fast_node_ports: bool,
    /// Whether direct server return is on.
    pub dsr: bool,
    /// Whether external clients are SNATed to the [`gateway_address`].
    pub snat_to_gateway: bool,
    /// Whether policies are enforced beside a flowtable.
    pub has_flowtable: bool,
    /// The cluster CIDRs.
    pub cluster_prefixes: Vec<IpNet>,
    /// The node's podCIDRs.
    pub pod_prefixes: Vec<IpNet>,
    /// The addresses of the host's interfaces.
    pub host_addresses: BTreeSet<IpAddr>,
}

impl ServiceNode {
    pub(crate) fn is_in_cluster(&self, address: IpAddr) -> bool {
        self.cluster_prefixes.iter().any(|it| it.contains(&address))
    }

    fn snat_source(&self, ipv6: bool) -> Option<IpAddr> {
        if self.snat_to_gateway {
            let gateway = gateway_address(&self.pod_prefixes, ipv6);
            return gateway.filter(|it| self.host_addresses.contains(it));
        }
        let mut overlay = self.pod_prefixes.iter().map(IpNet::network);
        overlay.find(|it| it.is_ipv6() == ipv6)
    }

    /// Returns the address to which nftables SNATs connections to `backend`, if that is another
    /// node's pod. Only nftables can tell a pod's port 53 from a node's DNS server, which it
    /// protects.
    #[must_use]
    pub fn snat_address(&self, service: &Service, backend: SocketAddr) -> Option<IpAddr> {
        let (ip, own) = (backend.ip(), &self.pod_prefixes);
        let is_local =
            own.iter().any(|it| it.contains(&ip)) || service.local_backends.contains(&backend);
        self.snat_source(ip.is_ipv6())
            .filter(|_| self.is_in_cluster(ip) && !is_local && backend.port() != DNS_PORT)
    }
}

/// Returns the mechanism that serves `client` at a frontend of `node`.
#[must_use]
pub fn mechanism(
    node: &ServiceNode,
    client: Client,
    at: &Frontend,
    service: &Service,
) -> Mechanism {
    use Mechanism::{Dsr, FastNodePort, Nftables, Socket, UdpFlows};
    let candidate = match (client, at.protocol) {
        (_, Protocol::Sctp) => return Nftables("only nftables load-balances SCTP"),
        (Client::Pod, Protocol::Udp) => UdpFlows,
        (Client::Pod, _) if node.socket_lb => Socket,
        (Client::Pod, _) => return Nftables("the configuration has socket_lb = false"),
        (Client::External, _) if node.dsr => Dsr,
        (Client::External, Protocol::Tcp) if node.fast_node_ports => FastNodePort,
        (Client::External, _) => return Nftables("the client is outside the cluster"),
    };
    let backends = || service.backends.iter();
    let is_pod = |ip| node.is_in_cluster(ip) && !node.host_addresses.contains(&ip);
    Nftables(match candidate {
        _ if service.backends.is_empty() => "the Service has no backends",
        _ if !service.fallback.is_empty() => {
            "DNS queries must reach the fallback servers while the agent is down"
        }
        Socket if at.port == DNS_PORT => "policies with domain names must see DNS queries",
        // With DSR, the backend's node enforces them.
        Socket | UdpFlows | FastNodePort if service.source_ranges.is_some() => {
            "the Service has loadBalancerSourceRanges"
        }
        _ if service.affinity.is_some() => "the Service has session affinity",
        Socket if backends().any(|it| it.is_ipv4() != at.address.is_ipv4()) => {
            "a socket cannot change its address family"
        }
        UdpFlows if !service.virtual_address => "the frontend is not a ClusterIP",
        UdpFlows if node.has_flowtable => "only nftables can keep a flow out of the flowtable",
        // A node-local DNS cache takes over a Service that way.
        UdpFlows if node.host_addresses.contains(&at.address) => "the host has the ClusterIP",
        UdpFlows if backends().len() > MAX_UDP_BACKENDS => "the Service has over 64 backends",
        UdpFlows if !backends().all(|it| is_pod(it.ip())) => "a backend is not in the pod network",
        FastNodePort | Dsr if service.virtual_address => "the frontend is a ClusterIP",
        FastNodePort | Dsr if service.external != ExternalBackends::Same => {
            "the Service has externalTrafficPolicy: Local"
        }
        FastNodePort if backends().len() > MAX_NODE_PORT_BACKENDS => {
            "the Service has over 4,096 backends"
        }
        FastNodePort if backends().all(|it| node.snat_address(service, *it).is_none()) => {
            "no backend is another node's pod, on a port other than 53"
        }
        _ => return candidate,
    })
}

#[cfg(test)]
mod tests;
