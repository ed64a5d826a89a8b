//! The agent's status, as plain data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use tokio::sync::watch;
use viaduct_encap::MacAddr;

/// The largest pod packet for each VTEP whose path is narrower than the underlay interface.
pub type NarrowPaths = Arc<BTreeMap<IpAddr, u16>>;

/// A snapshot of the agent's pods, routes, underlay and kernel fallback.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentStatus {
    /// This node's pods, ordered by ID.
    pub interfaces: Vec<InterfaceStatus>,
    /// The routes to other nodes, in the order in which the agent's options list them.
    pub routes: RouteList,
    /// The paths that are narrower than the underlay interface.
    pub narrow_paths: NarrowPaths,
    /// The epoch of the most recently published FIB.
    pub epoch: u64,
    /// The current name of the underlay interface. It differs from the configured name after a
    /// rename.
    pub underlay_interface: String,
    /// This node's addresses on the underlay.
    pub underlay_addresses: Vec<IpAddr>,
    /// The underlay interface, or `None` if it is unusable.
    pub underlay: Option<UnderlayStatus>,
    /// The reason why the underlay is unusable, or `None` if it is usable.
    pub underlay_problem: Option<String>,
    /// Since when the underlay has had no carrier or no address, so that even the kernel cannot
    /// use it.
    pub underlay_lost: Option<Instant>,
    /// Advice for fixing `underlay_problem`.
    pub underlay_mend: Option<String>,
    /// The kernel fallback's status, or `None` if it is disabled.
    pub kernel_fallback: Option<FallbackStatus>,
    /// The reason why a missing nftables table would end a pod's isolation.
    pub interlock_problem: Option<String>,
    /// The status of the bandwidth limits.
    pub shaping: ShapingStatus,
}

/// The status of a usable underlay interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnderlayStatus {
    /// Whether the interface has Ethernet framing. If not, only the kernel forwards between nodes.
    pub is_ethernet: bool,
    /// The ifindex.
    pub index: u32,
    /// The size limit of a VXLAN packet: the MTU, less the overhead of any encryption.
    pub mtu: u32,
}

/// The status of the kernel fallback.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FallbackStatus {
    /// The names of the VXLAN devices, joined into one string.
    pub device: Option<String>,
    /// The names of the VXLAN devices.
    pub devices: Vec<String>,
    /// Like `devices`, but with the devices for direct server return.
    pub all_devices: Vec<String>,
    /// Whether the agent adopted an existing VXLAN device.
    pub adopted: bool,
    /// Descriptions of the current problems.
    pub problems: Vec<String>,
    /// The message in `problems` that causes the node to be reported as not ready, if any. Such a
    /// message means that the nftables table is missing or out of date.
    pub not_ready: Option<String>,
    /// Whether the previously installed nftables rules still forward traffic, even though
    /// `not_ready` is set.
    pub only_stale: bool,
    /// Informational messages that need no action.
    pub notes: Vec<String>,
    /// The number of kernel objects that the agent has added since its first complete sync. The
    /// count includes objects for new pods and routes, and objects that the agent restored after
    /// another program removed them.
    pub added: u64,
    /// The pod IPs whose new flows the conntrack quota drops.
    pub over_quota: BTreeSet<IpAddr>,
}

/// The status of the qdiscs that enforce bandwidth limits, by pod name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShapingStatus {
    /// The drops of each limited pod's qdiscs.
    pub drops: BTreeMap<String, ShapingDrops>,
    /// The error for each pod whose qdiscs cannot be added.
    pub failed: BTreeMap<String, String>,
    /// Those of these pods for which policers stand in, in a network without a kernel fallback.
    pub policed: BTreeSet<String>,
    /// The reason why the others cannot be blocked, on a node without the kernel fallback.
    pub block_error: Option<String>,
}

/// The packets that exceeded a pod's bandwidth limits while the queue was full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShapingDrops {
    /// The packets over the ingress limit.
    pub to_pod: u64,
    /// The packets over the egress limit.
    pub from_pod: u64,
}

/// The status of a local pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceStatus {
    /// The pod's `InterfaceId`.
    pub id: u16,
    /// The pod's name.
    pub name: String,
    /// The host end of the pod's veth pair.
    pub interface: String,
    /// The configured name of the interface, if it has been renamed.
    pub renamed_from: Option<String>,
    /// The name of the pod's network.
    pub network: String,
    /// The pod's IP addresses.
    pub addresses: Vec<IpAddr>,
    /// The further prefixes from which the pod may send.
    pub granted_sources: Vec<IpNet>,
    /// The pod's MAC, if known.
    pub mac: Option<MacAddr>,
    /// Whether the datapath forwards the pod's packets.
    pub state: InterfaceState,
    /// The ifindex that the datapath is attached to, if any.
    pub attached_index: Option<u32>,
}

impl InterfaceStatus {
    /// Returns whether the pod may send from `address`.
    pub fn has_source(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
            || self.granted_sources.iter().any(|it| it.contains(&address))
    }
}

/// Whether the datapath forwards a pod's packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InterfaceState {
    /// The datapath is attached and forwards the pod's packets.
    Up,
    /// The kernel handles the pod by design, because a network policy selects it.
    Kernel {
        /// The reason why the kernel handles the pod.
        reason: String,
    },
    /// The datapath is not attached to the pod's interface.
    Down {
        /// The reason why the pod is down.
        reason: String,
        /// Advice for the operator.
        mend: String,
    },
}

/// The status of all routes to other nodes. Clones of the list share their data, so the time needed
/// to update one node's status does not depend on the number of prefixes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteList(pub(crate) Arc<Vec<NodeRoutes>>);

/// A desired route and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeRoutes {
    pub(crate) route: Arc<NodeRoute>,
    pub(crate) state: Arc<RouteState>,
}

/// The configured fields of a route to a remote node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodeRoute {
    /// The network's name.
    pub(crate) network: String,
    pub(crate) prefixes: Vec<IpNet>,
    pub(crate) vtep: IpAddr,
    pub(crate) vtep_mac: MacAddr,
    /// The `TunnelId` of the route's tunnel.
    pub(crate) tunnel: u32,
}

impl RouteList {
    /// Returns the total number of prefixes.
    pub fn len(&self) -> usize {
        self.0.iter().map(|entry| entry.route.prefixes.len()).sum()
    }

    /// Returns whether the list has no prefixes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the status of the first prefix.
    pub fn first(&self) -> Option<RouteStatus> {
        self.iter().next()
    }

    /// Iterates over the status of each prefix.
    pub fn iter(&self) -> impl Iterator<Item = RouteStatus> {
        self.0.iter().flat_map(|NodeRoutes { route, state }| {
            route.prefixes.iter().map(|&prefix| RouteStatus {
                network: route.network.clone(),
                prefix,
                vtep: route.vtep,
                vtep_mac: route.vtep_mac,
                tunnel: route.tunnel,
                state: state.for_prefix(prefix),
            })
        })
    }
}

/// The status of the route to one remote prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteStatus {
    /// The network's name.
    pub network: String,
    /// The destination prefix.
    pub prefix: IpNet,
    /// The other node's underlay address.
    pub vtep: IpAddr,
    /// The other node's VTEP MAC.
    pub vtep_mac: MacAddr,
    /// The `TunnelId` of the route's tunnel.
    pub tunnel: u32,
    /// Whether the route's next hop is resolved.
    pub state: RouteState,
}

/// Whether the next hop to a remote prefix is resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteState {
    /// The next hop is resolved, so packets can be sent.
    Resolved {
        /// The next hops on the underlay. Each flow uses one of them.
        next_hops: Vec<FirstHop>,
        /// The MTU for outer packets, in bytes.
        mtu: u16,
        /// The origin of `mtu`.
        mtu_by: MtuSource,
        /// The largest pod packet that fits in the tunnel, in bytes.
        pod_mtu: u16,
        /// A warning that is set if `pod_mtu` is too small for IPv6. It is always `None` in the
        /// status of a route to an IPv4 prefix.
        warning: Option<String>,
    },
    /// The next hop is unresolved, so packets are dropped.
    Unresolved {
        /// The reason why the next hop is unresolved.
        reason: String,
        /// Advice for the operator.
        mend: String,
    },
}

impl RouteState {
    /// Returns a copy of this route state to show for `prefix`. If `prefix` is IPv4, the copy omits
    /// the warning that the MTU is too small for IPv6.
    fn for_prefix(&self, prefix: IpNet) -> Self {
        let mut state = self.clone();
        if let (Self::Resolved { warning, .. }, IpNet::V4(_)) = (&mut state, prefix) {
            *warning = None;
        }
        state
    }
}

/// The origin of a tunnel's MTU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MtuSource {
    /// The underlay interface's MTU.
    Interface,
    /// The route's metric (`ip route ... mtu`).
    Route,
    /// Path MTU discovery: an ICMP error from a router on the path.
    Path,
}

/// A resolved next hop on the underlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstHop {
    /// The IP address of the next hop. It is the gateway's address, or the remote node's own
    /// address if that node is on-link.
    pub address: IpAddr,
    /// The next hop's MAC, used as the outer destination MAC.
    pub mac: MacAddr,
    /// The next hop's ECMP weight.
    pub weight: u16,
}

/// A handle for reading the agent's status from any thread.
#[derive(Clone, Debug)]
pub struct StatusHandle(pub(crate) watch::Receiver<Arc<AgentStatus>>);

impl StatusHandle {
    /// Returns the current status, or the final one if the agent has stopped.
    pub fn get(&self) -> Arc<AgentStatus> {
        Arc::clone(&self.0.borrow())
    }

    /// Waits until the agent's status has changed since this method last returned. Returns `false`
    /// if the agent has stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}
