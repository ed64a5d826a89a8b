//! The agent's desired state, and its validation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_config::{Endpoint, RateConfig};
use viaduct_encap::ecn::Dscp;
use viaduct_encap::{MacAddr, Vni, VtepMacs};
use viaduct_fib::{BandwidthLimits, MAX_NETWORKS, MAX_PORTS, MAX_TUNNELS, RateLimit};
use viaduct_ir::{DnsFallbacks, NodeIps, Protocol};
use viaduct_netlink::InterfaceAddress;
use viaduct_policy::ruleset::PolicyRuleset;
use viaduct_services::ruleset::ServiceRuleset;

/// The maximum number of routes to other nodes. The limit is half the number of tunnels that the
/// FIB can hold, because old and new tunnels coexist during an update.
pub(crate) const MAX_NODE_ROUTES: usize = MAX_TUNNELS as usize / 2;

use crate::binding::InterfaceBinding;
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
    /// This node's pods. At startup they get `PortId`s in this order, from 1.
    pub ports: Vec<PortOptions>,
    /// The routes to other nodes.
    pub routes: Arc<Vec<RouteOptions>>,
    /// The addresses of gossip peers, in addition to the VTEPs in `routes`.
    pub peers: Vec<IpAddr>,
    /// This node's gossip UDP port, if gossip is enabled.
    pub gossip_port: Option<u16>,
    /// The largest IP packet that a worker's `AF_XDP` socket can receive, in bytes.
    pub max_mtu: u32,
    /// Whether the datapath stays attached to the pods when the agent shuts down. This option is
    /// meant for a datapath whose eBPF programs outlive the agent. If `false`, the datapath is
    /// detached from the pods, and the kernel forwards their packets.
    pub keep_ports: bool,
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

/// The maximum size of an IPv4 packet, in bytes.
const MAX_IP_PACKET: u32 = 65_535;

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
    /// Whether the datapath's worker threads bind `AF_XDP` sockets directly to the queues of the
    /// underlay interface. If not, the interface's eBPF program is attached at tc.
    pub sockets: bool,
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
pub struct PortOptions {
    /// The pod's interface. Its `network` is an index into [`AgentOptions::networks`].
    pub endpoint: Endpoint,
    /// Whether the datapath's worker threads bind `AF_XDP` sockets directly to the queues of the
    /// pod's interface. If not, the interface's eBPF program is attached at tc.
    pub sockets: bool,
    /// Whether the agent created the interface for a container. A container sends all packets to
    /// its gateway, so it never resolves another pod as an on-link neighbour.
    pub container: bool,
    /// The pod's `hostPort` mappings. The kernel implements them, in the default network only.
    pub host_ports: Vec<HostPort>,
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

impl Deref for PortOptions {
    type Target = Endpoint;

    fn deref(&self) -> &Endpoint {
        &self.endpoint
    }
}

impl PortOptions {
    /// Returns the pod's configured MAC, or `None` if it must be read from the kernel.
    pub(crate) fn configured_mac(&self) -> Option<MacAddr> {
        self.endpoint.mac.map(|mac| MacAddr(mac.0))
    }

    /// Returns the pod's bandwidth limits, in the units of the FIB.
    pub(crate) fn limits(&self) -> BandwidthLimits {
        let limit = |rate: RateConfig| RateLimit::new(rate.bits_per_second, rate.burst_bits);
        BandwidthLimits {
            from_pod: self.endpoint.egress.map(limit),
            to_pod: self.endpoint.ingress.map(limit),
        }
    }

    /// Returns whether `self` and `other` describe the same pod with the same attachment options.
    /// The comparison ignores `binding` and the endpoint fields that the agent does not use. For
    /// example, adding a label does not cause a pod to be attached again.
    pub(crate) fn is_same_pod(&self, other: &Self) -> bool {
        let Self {
            endpoint,
            sockets,
            container,
            host_ports,
            binding: _,
        } = self;
        endpoint.name == other.name
            && endpoint.interface == other.interface
            && endpoint.network == other.network
            && endpoint.addresses == other.addresses
            && endpoint.mac == other.mac
            && self.limits() == other.limits()
            && *sockets == other.sockets
            && *container == other.container
            && *host_ports == other.host_ports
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

/// An inconsistency in the agent's options.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// There are more networks than the FIB supports.
    #[error("cannot use {0} networks: at most {MAX_NETWORKS} are supported; remove some")]
    TooManyNetworks(usize),
    /// There are more pods than the FIB supports.
    #[error("cannot use {0} pods: fewer than {MAX_PORTS} are supported on a node; remove some")]
    TooManyPorts(usize),
    /// A pod or route refers to a network that does not exist.
    #[error("cannot use {referrer}: there is no network number {network}; add it or correct this")]
    NoSuchNetwork {
        /// A description of the pod or route.
        referrer: String,
        /// The invalid network index.
        network: usize,
    },
    /// Two pods use the same interface.
    #[error("cannot use pod {pod}: another pod uses its interface {interface}; correct one")]
    DuplicateInterface {
        /// The name of the second pod.
        pod: String,
        /// The name of the shared interface.
        interface: String,
    },
    /// Two routes have the same prefix.
    #[error("cannot route {prefix} to {vtep}: another route has that prefix; remove one")]
    DuplicatePrefix {
        /// The duplicated prefix.
        prefix: IpNet,
        /// The VTEP of the second route.
        vtep: IpAddr,
    },
    /// A route's prefix is outside the cluster CIDRs, so pods' packets to that prefix would go to
    /// the kernel instead of the datapath's worker threads.
    #[error(
        "cannot route {prefix} to {vtep}: it is outside the cluster prefixes of network \
         {network}, so pod packets would never take this route; add it to them or remove it"
    )]
    OutsideCluster {
        /// The route's prefix.
        prefix: IpNet,
        /// The route's VTEP.
        vtep: IpAddr,
        /// The network's name.
        network: String,
    },
    /// There are more routes than the FIB supports.
    #[error("cannot use {0} routes: at most {MAX_NODE_ROUTES} are supported; remove some")]
    TooManyRoutes(usize),
    /// A route conflicts with another route or with this node.
    #[error("cannot use the route to {vtep} in network {network}: {why}; correct one")]
    Route {
        /// The route's VTEP.
        vtep: IpAddr,
        /// The network's name.
        network: String,
        /// A description of the conflict.
        why: String,
    },
}

/// Returns the reason why `address` cannot be a VTEP, such as "a multicast address". Returns `None`
/// for a valid address.
pub(crate) fn unusable_vtep(address: IpAddr) -> Option<&'static str> {
    match address {
        IpAddr::V4(v4) if v4.is_multicast() => Some("a multicast address"),
        IpAddr::V6(v6) if v6.is_multicast() => Some("a multicast address"),
        _ if address.is_loopback() => Some("a loopback address"),
        IpAddr::V4(v4) if v4.octets()[0] == 0 => Some("an unspecified address"),
        IpAddr::V6(v6) if v6.is_unspecified() => Some("an unspecified address"),
        IpAddr::V4(v4) if v4.is_broadcast() => Some("the broadcast address"),
        // A link-local address would need an interface scope at every use.
        IpAddr::V6(v6) if v6.is_unicast_link_local() => Some("link-local"),
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => Some("an IPv4-mapped address"),
        _ => None,
    }
}

/// The MACs and addresses seen so far during validation, for detecting conflicts between routes.
#[derive(Default)]
struct RouteConflictIndex {
    /// The MAC of each VTEP.
    macs: BTreeMap<(usize, IpAddr), MacAddr>,
    /// Maps each VTEP MAC to its VTEP IP. MACs are tracked separately for IPv4 and IPv6 VTEPs,
    /// because the kernel has one VXLAN device per address family.
    vteps: BTreeMap<(usize, bool, MacAddr), IpAddr>,
    /// Maps each node address to the VTEP IP of that node.
    addresses: BTreeMap<IpAddr, IpAddr>,
    /// The addresses of this node's pods.
    pods: BTreeSet<(usize, IpNet)>,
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

    /// Returns the largest supported MTU for an interface. The MTU is limited only if `sockets` is
    /// `true`, meaning that `AF_XDP` sockets are bound to the interface's queues. Otherwise the
    /// interface has a tc program, which sends the packets that are too large for the datapath's
    /// worker threads to the kernel.
    pub(crate) const fn mtu_limit(&self, sockets: bool) -> u32 {
        if sockets { self.max_mtu } else { MAX_IP_PACKET }
    }

    /// Validates the options without consulting the kernel or the FIB. Options built from the
    /// output of `sources::merge` always pass this validation.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency.
    ///
    /// `sources::merge`: crate::sources::merge
    pub fn check(&self) -> Result<(), OptionsError> {
        self.check_table()?;
        if self.routes.len() > MAX_NODE_ROUTES {
            return Err(OptionsError::TooManyRoutes(self.routes.len()));
        }
        let mut taken = RouteConflictIndex::default();
        for port in &self.ports {
            let addresses = port.addresses.iter().copied().map(IpNet::from);
            taken.pods.extend(addresses.map(|a| (port.network, a)));
        }
        for route in &*self.routes {
            self.check_node(route, &mut taken)?;
        }
        Ok(())
    }

    /// Validates the networks, pods and route prefixes that go into the FIB.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency.
    pub(crate) fn check_table(&self) -> Result<(), OptionsError> {
        if self.networks.len() > usize::from(MAX_NETWORKS) {
            return Err(OptionsError::TooManyNetworks(self.networks.len()));
        }
        self.check_ports(&self.ports)?;
        let mut prefixes = BTreeSet::new();
        for route in &*self.routes {
            self.check_route(route)?;
            let mut all = route.prefixes.iter();
            let mut twice = |prefix: IpNet| !prefixes.insert((route.network, prefix));
            if let Some(&prefix) = all.find(|&&prefix| twice(prefix)) {
                let vtep = route.vtep;
                return Err(OptionsError::DuplicatePrefix { prefix, vtep });
            }
        }
        Ok(())
    }

    /// Checks that a route's VTEP, MAC and addresses do not conflict with those of the routes
    /// checked earlier, which are recorded in `taken`.
    fn check_node(
        &self,
        route: &RouteOptions,
        taken: &mut RouteConflictIndex,
    ) -> Result<(), OptionsError> {
        let vtep = route.vtep;
        let mac = route.vtep_mac;
        let Some(network) = self.networks.get(route.network) else {
            return Ok(());
        };
        let fail = |why: String| {
            let network = network.name.clone();
            Err(OptionsError::Route { vtep, network, why })
        };
        let networks = self.networks.iter();
        let clusters: Vec<_> = networks.flat_map(|n| &n.cluster_prefixes).collect();
        for address in std::iter::once(&vtep).chain(&route.addresses) {
            if let Some(kind) = unusable_vtep(*address) {
                return fail(format!("{address} is {kind}"));
            }
            if let Some(cluster) = clusters.iter().find(|c| c.contains(address)) {
                return fail(format!("{address} lies in the cluster prefix {cluster}"));
            }
        }
        if mac == network.vtep_macs.for_underlay(vtep) {
            return fail(format!("{mac} is this node's own VTEP MAC"));
        }
        let known = *taken.macs.entry((route.network, vtep)).or_insert(mac);
        if known != mac {
            return fail(format!("the VTEP has the MAC {known} in another route"));
        }
        let key = (route.network, vtep.is_ipv4(), mac);
        let other = *taken.vteps.entry(key).or_insert(vtep);
        if other != vtep {
            return fail(format!("{mac} is the MAC of VTEP {other}"));
        }
        for address in std::iter::once(&vtep).chain(&route.addresses) {
            let other = *taken.addresses.entry(*address).or_insert(vtep);
            if other != vtep {
                return fail(format!("{address} belongs to the node at {other}"));
            }
        }
        for prefix in &route.prefixes {
            // Only a prefix that covers a whole local podCIDR conflicts. A part of one may belong
            // to a pod that has moved to another node.
            let mut own = network.pod_prefixes.iter();
            if let Some(own) = own.find(|own| prefix.contains(*own)) {
                return fail(format!("{prefix} contains this node's own {own}"));
            }
            if taken.pods.contains(&(route.network, *prefix)) {
                return fail(format!("{prefix} belongs to a pod on this node"));
            }
        }
        Ok(())
    }

    /// Checks that the number of pods is within the limit, and that each pod has a valid network
    /// and an interface that no other pod uses.
    pub(crate) fn check_ports(&self, ports: &[PortOptions]) -> Result<(), OptionsError> {
        if ports.len() >= usize::from(MAX_PORTS) {
            return Err(OptionsError::TooManyPorts(ports.len()));
        }
        let mut interfaces = BTreeSet::new();
        for port in ports {
            self.network(port.network, || format!("pod {}", port.name))?;
            if !interfaces.insert(&port.interface) {
                return Err(OptionsError::DuplicateInterface {
                    pod: port.name.clone(),
                    interface: port.interface.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that a route's network exists and that its prefixes lie in the cluster CIDRs.
    pub(crate) fn check_route(&self, route: &RouteOptions) -> Result<(), OptionsError> {
        let network = self.network(route.network, || format!("the route to {}", route.vtep))?;
        let outside = |prefix: &&IpNet| {
            let clusters = &network.cluster_prefixes;
            !clusters.iter().any(|cluster| cluster.contains(*prefix))
        };
        match route.prefixes.iter().find(outside) {
            None => Ok(()),
            Some(prefix) => Err(OptionsError::OutsideCluster {
                prefix: *prefix,
                vtep: route.vtep,
                network: network.name.clone(),
            }),
        }
    }

    fn network(
        &self,
        network: usize,
        referrer: impl FnOnce() -> String,
    ) -> Result<&NetworkOptions, OptionsError> {
        self.networks
            .get(network)
            .ok_or_else(|| OptionsError::NoSuchNetwork {
                referrer: referrer(),
                network,
            })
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
    fn valid_options_pass() {
        assert_eq!(testing::options().check(), Ok(()));
    }

    #[test]
    fn overlay_address_is_the_first_of_the_pod_cidr() {
        let options = testing::options();
        let network = &options.networks[0];
        assert_eq!(network.overlay_v4(), Some(Ipv4Addr::new(10, 42, 1, 0)));
        assert_eq!(network.overlay_v6(), "fd00:42:1::".parse().ok());
    }

    #[test]
    fn inconsistent_options_are_rejected() {
        let mut options = testing::options();
        options.ports[1].endpoint.network = 7;
        let error = options.check().unwrap_err().to_string();
        assert!(error.contains("pod b") && error.contains('7'), "{error}");

        let mut options = testing::options();
        options.ports[1].endpoint.interface = options.ports[0].interface.clone();
        let error = options.check().unwrap_err();
        assert!(matches!(error, OptionsError::DuplicateInterface { .. }));

        let mut options = testing::options();
        Arc::make_mut(&mut options.routes)[0].prefixes = vec!["10.99.0.0/24".parse().unwrap()];
        let error = options.check().unwrap_err();
        assert!(matches!(error, OptionsError::OutsideCluster { .. }));

        let mut options = testing::options();
        let again = options.routes[0].clone();
        Arc::make_mut(&mut options.routes).push(again);
        let error = options.check().unwrap_err();
        assert!(matches!(error, OptionsError::DuplicatePrefix { .. }));

        let mut options = testing::options();
        options.ports = vec![options.ports[0].clone(); 4096];
        assert_eq!(options.check(), Err(OptionsError::TooManyPorts(4096)));
    }
}
