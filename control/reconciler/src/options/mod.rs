//! The agent's desired state.

mod validate;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_config::Endpoint;
use viaduct_encap::ecn::Dscp;
use viaduct_encap::{MacAddr, Vni, VtepMacs};
use viaduct_fib::BandwidthLimits;
use viaduct_ir::{DnsFallbacks, NodeIps, Protocol};
use viaduct_netlink::InterfaceAddress;
use viaduct_policy::ruleset::PolicyRuleset;
use viaduct_services::ruleset::ServiceRuleset;

pub use self::validate::OptionsError;
pub(crate) use self::validate::{MAX_NODE_ROUTES, unusable_vtep};
use crate::binding::InterfaceBinding;
use crate::egress::EgressPlan;
use crate::encryption::EncryptionOptions;
pub use crate::local_addresses::UnderlayAddresses;
use crate::netns_id::NetnsId;

/// The desired state: networks, pods and routes of this node.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    /// The underlay interface, which connects this node to the others.
    pub underlay: UnderlayOptions,
    /// The overlay networks that this node belongs to, indexed by `NetworkId`.
    pub networks: Vec<NetworkOptions>,
    /// This node's pods. At startup they get `InterfaceId`s in this order, from 1.
    pub interfaces: Vec<InterfaceOptions>,
    /// The routes to other nodes.
    pub routes: Arc<Vec<RouteOptions>>,
    /// The addresses of gossip peers, in addition to the VTEPs in `routes`.
    pub peers: Vec<IpAddr>,
    /// This node's gossip UDP port, if gossip is enabled.
    pub gossip_port: Option<u16>,
    /// Whether the datapath stays attached to the pods when the agent shuts down. This option is
    /// meant for a datapath whose eBPF programs outlive the agent. If `false`, the datapath is
    /// detached from the pods, and the kernel forwards their packets.
    pub keep_interfaces: bool,
    /// The kernel fallback's options, or `None` to disable it.
    pub fallback: Option<FallbackOptions>,
}

/// Options for the kernel fallback, which configures the kernel to forward the traffic of the
/// default pod network.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent options")]
pub struct FallbackOptions {
    /// This node's name, which tags the kernel objects that the agent creates.
    pub node: String,
    /// The name of the VXLAN device that the agent creates if it does not reuse an existing VXLAN
    /// device.
    pub device: String,
    /// The name of the VXLAN device to create for an IPv6 underlay.
    pub device6: String,
    /// Whether to SNAT pod traffic that leaves the cluster to the node's address.
    pub masquerade: bool,
    /// Destinations exempt from masquerading, in addition to the cluster CIDRs.
    pub masquerade_exempt: Vec<IpNet>,
    /// Whether to make the host's `FORWARD` chain accept pod traffic if its policy is `DROP`.
    pub accept_forward: bool,
    /// The initial Service rules, or `None` if another component implements Services.
    pub services: Option<Arc<ServiceRuleset>>,
    /// Whether this node's Service backends reply directly to clients whose packets another node
    /// has forwarded here (direct server return).
    pub dsr: bool,
    /// Whether the fast path opens external clients' connections, which needs source ports.
    pub fast_node_ports: bool,
    /// Whether the nodes serve DNS at their overlay addresses.
    pub dns: bool,
    /// The initial servers that replace this node's DNS server while it is down.
    pub dns_fallbacks: DnsFallbacks,
    /// The load-balancer prefixes that routers send to the nodes.
    pub routed_prefixes: Vec<IpNet>,
    /// The initial state for egress IPs, or `None` if they are off.
    pub egress: Option<Arc<EgressPlan>>,
    /// The addresses of the domain names in network policies.
    pub learned_addresses: viaduct_nftables::LiveSets,
    /// The initial network policy rules, or `None` if policies are not enforced.
    pub policies: Option<Arc<PolicyRuleset>>,
    /// Whether to remove the kernel's configuration for forwarding pod traffic when the agent shuts
    /// down. If `false`, the kernel keeps forwarding that traffic.
    pub remove_on_shutdown: bool,
    /// The file in which the original sysctl values are persisted.
    pub saved_sysctls: PathBuf,
    /// The network namespace that the persisted sysctls belong to.
    pub netns: NetnsId,
}

/// Options for the underlay interface, which connects this node to the others.
#[derive(Clone, Debug)]
pub struct UnderlayOptions {
    /// The interface name.
    pub name: String,
    /// The configured underlay addresses, which must be assigned to the interface. If no address is
    /// configured for an address family, the agent selects one.
    pub fixed: UnderlayAddresses,
    /// The addresses to select while the interface has them, unless `fixed` has one of the family.
    pub preferred: UnderlayAddresses,
    /// This node's current underlay addresses, which are the outer source addresses of its tunnel
    /// packets. Initially they equal the addresses in `fixed`.
    pub addresses: UnderlayAddresses,
    /// The encryption on the interface, if any.
    pub encryption: Option<EncryptionOptions>,
}

impl UnderlayOptions {
    /// Selects this node's addresses from `assigned`, the addresses of the underlay interface.
    pub(crate) fn choose_addresses(&self, assigned: &[InterfaceAddress]) -> UnderlayAddresses {
        let choose = |fixed| UnderlayAddresses::choose(fixed, self.addresses, assigned);
        choose(self.fixed.or(self.preferred)).or(choose(self.fixed))
    }

    /// Returns the bytes that encryption adds to a VXLAN packet.
    pub(crate) fn overhead(&self) -> u16 {
        self.encryption.as_ref().map_or(0, |it| it.overhead)
    }

    /// Returns the size limit of a VXLAN packet on an interface whose MTU is `mtu`.
    pub(crate) fn vxlan_mtu(&self, mtu: u32) -> u32 {
        mtu.saturating_sub(self.overhead().into())
    }

    /// Returns whether plaintext is forbidden.
    pub(crate) fn requires_encryption(&self) -> bool {
        self.encryption.as_ref().is_some_and(|it| it.required)
    }

    /// Returns whether the interface `index` still lacks the encryption that it must have.
    pub(crate) fn awaits_encryption(&self, index: u32) -> bool {
        let encryption = self.encryption.as_ref();
        encryption.is_some_and(|it| !it.interface.is(index))
    }
}

/// An overlay network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkOptions {
    /// The network's name, as shown in the status and in error messages.
    pub name: String,
    /// The network's VNI.
    pub vni: Vni,
    /// The VXLAN UDP port, on this node and on the others.
    pub udp_port: u16,
    /// This node's VTEP MACs in the network.
    pub vtep_macs: VtepMacs,
    /// Whether the kernel's VXLAN device over IPv6 computes outer UDP checksums.
    pub udp_checksum6: bool,
    /// DSCP of outer packets.
    pub dscp: Dscp,
    /// Whether external clients are SNATed to the [`viaduct_ir::gateway_address`].
    pub snat_to_gateway: bool,
    /// This node's podCIDRs. The first podCIDR of each address family also provides the source
    /// address for ICMP errors.
    pub pod_prefixes: Vec<IpNet>,
    /// The cluster CIDRs, which cover the pods of all nodes. A packet from a pod reaches the
    /// datapath's workers only if its destination is in one of these prefixes.
    pub cluster_prefixes: Vec<IpNet>,
}

/// A pod's [`Endpoint`], with the options for attaching it on this node. This type dereferences to
/// the endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceOptions {
    /// The pod's interface. Its `network` is an index into [`AgentOptions::networks`].
    pub endpoint: Endpoint,
    /// Whether the pod should get `AF_XDP` sockets. It has no effect with a bandwidth limit.
    pub af_xdp: bool,
    /// Whether the agent created the interface for a container. A container sends all packets to
    /// its gateway, so it never resolves another pod as an on-link neighbour.
    pub container: bool,
    /// The pod's `hostPort` mappings. The kernel implements them, in the default network only.
    pub host_ports: Vec<HostPort>,
    /// The prefixes from which the pod may also send. They hold no address of a pod or a node.
    pub granted_sources: Vec<IpNet>,
    /// The rule that decides whether an interface with the pod's configured interface name belongs
    /// to this pod.
    pub binding: InterfaceBinding,
}

/// A `hostPort` mapping from a port of the host to a port of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The host address to match, or `None` for all addresses.
    pub host: Option<IpAddr>,
    /// The host's port.
    pub port: u16,
    /// The pod's port.
    pub to: u16,
}

impl Deref for InterfaceOptions {
    type Target = Endpoint;

    fn deref(&self) -> &Endpoint {
        &self.endpoint
    }
}

impl InterfaceOptions {
    /// Returns the pod's configured MAC, or `None` if it must be read from the kernel.
    pub(crate) fn configured_mac(&self) -> Option<MacAddr> {
        self.endpoint.mac.map(|mac| MacAddr(mac.0))
    }

    /// Returns whether the kernel takes the workers' place for the pod, even without a policy.
    pub(crate) fn needs_kernel(&self, has_fallback: bool) -> bool {
        (self.has_limit() && self.has_fallback(has_fallback)) || !self.granted_sources.is_empty()
    }

    /// Returns the directions in which the pod has a bandwidth limit.
    pub(crate) fn limits(&self) -> BandwidthLimits {
        BandwidthLimits {
            from_pod: self.endpoint.egress.is_some(),
            to_pod: self.endpoint.ingress.is_some(),
        }
    }

    /// Returns whether `self` and `other` describe the same pod with the same attachment options.
    /// The comparison ignores `binding`, `af_xdp` and the endpoint fields that are unused. For
    /// example, adding a label does not cause a pod to be attached again.
    pub(crate) fn is_same_pod(&self, other: &Self) -> bool {
        let Self {
            endpoint,
            af_xdp: _,
            container,
            host_ports,
            granted_sources,
            binding: _,
        } = self;
        endpoint.name == other.name
            && endpoint.interface == other.interface
            && endpoint.network == other.network
            && endpoint.addresses == other.addresses
            && endpoint.mac == other.mac
            && endpoint.egress == other.egress
            && endpoint.ingress == other.ingress
            && *container == other.container
            && *host_ports == other.host_ports
            && *granted_sources == other.granted_sources
    }
}

/// A route to a remote node's pods in one network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteOptions {
    /// The route's network, as an index into [`AgentOptions::networks`].
    pub network: usize,
    /// The remote node's podCIDRs.
    pub prefixes: Vec<IpNet>,
    /// The remote node's own addresses, other than `vtep`.
    pub addresses: Vec<IpAddr>,
    /// The further [primary](NodeIps::primary) addresses in the remote node's Node object. The node
    /// may use them as the inner source IP of VXLAN packets, but traffic to them is not tunnelled.
    pub primary_ips: Vec<IpAddr>,
    /// The further [external](NodeIps::external) addresses, which the node may use in the same way.
    pub external_ips: Vec<IpAddr>,
    /// The other node's underlay address.
    pub vtep: IpAddr,
    /// Whether to compute outer UDP checksums, if `vtep` is an IPv6 address.
    pub udp_checksum6: bool,
    /// The other node's VTEP MAC in this network.
    pub vtep_mac: MacAddr,
}

impl RouteOptions {
    /// Returns all addresses of the remote node.
    pub fn ips(&self) -> NodeIps<'_> {
        NodeIps {
            vtep: Some(self.vtep),
            announced: &self.addresses,
            primary: &self.primary_ips,
            external: &self.external_ips,
        }
    }
}

impl AgentOptions {
    /// Returns this node's underlay IPs. Each IP needs its own VXLAN device, because a kernel
    /// VXLAN device can serve only one address family.
    pub(crate) fn local_vteps(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self.underlay.addresses;
        let six = addresses.v4.is_none() || self.routes.iter().any(|route| route.vtep.is_ipv6());
        addresses.filtered(|own| own.is_ipv4() || six).iter()
    }

    /// Returns the default pod network, the only network whose traffic the kernel forwards.
    pub(crate) fn default_network(&self) -> Option<&NetworkOptions> {
        self.networks.first()
    }
}

impl NetworkOptions {
    /// Returns the node's overlay addresses in this network.
    pub(crate) fn own_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let v4 = self.overlay_v4().map(IpAddr::V4);
        v4.into_iter().chain(self.overlay_v6().map(IpAddr::V6))
    }

    /// Returns the node's IPv4 overlay address: the first address of its first IPv4 podCIDR, as in
    /// flannel.
    pub(crate) fn overlay_v4(&self) -> Option<Ipv4Addr> {
        self.pod_prefixes.iter().find_map(|prefix| match prefix {
            IpNet::V4(prefix) => Some(prefix.network()),
            IpNet::V6(_) => None,
        })
    }

    /// Returns the node's overlay address in the same family as `peer`.
    pub fn overlay_address_for(&self, peer: IpAddr) -> Option<IpAddr> {
        match peer {
            IpAddr::V4(_) => self.overlay_v4().map(IpAddr::V4),
            IpAddr::V6(_) => self.overlay_v6().map(IpAddr::V6),
        }
    }

    /// Returns the node's IPv6 overlay address: the first address of its first IPv6 podCIDR.
    pub(crate) fn overlay_v6(&self) -> Option<Ipv6Addr> {
        self.pod_prefixes.iter().find_map(|prefix| match prefix {
            IpNet::V4(_) => None,
            IpNet::V6(prefix) => Some(prefix.network()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn overlay_address_is_the_first_of_the_pod_cidr() {
        let options = testing::options();
        let network = &options.networks[0];
        assert_eq!(network.overlay_v4(), Some(Ipv4Addr::new(10, 42, 1, 0)));
        assert_eq!(network.overlay_v6(), "fd00:42:1::".parse().ok());
    }
}
