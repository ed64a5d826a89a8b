//! The FIB's entries: networks, pod interfaces and next hops.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use viaduct_encap::{MacAddr, Tunnel, Vni, VtepMacs};

use crate::NetworkId;

/// This node's parameters in one overlay network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    /// The VXLAN network identifier (RFC 7348 section 5).
    pub vni: Vni,
    /// The UDP port that this network's VXLAN packets are received on.
    pub udp_port: u16,
    /// This node's VTEP MACs. Other nodes use them as the inner destination MAC of the VXLAN
    /// packets that they send to this node.
    pub vtep_macs: VtepMacs,
    /// The source address of the ICMP errors that this node sends about IPv4 packets. If `None`, no
    /// such errors are sent.
    pub overlay_v4: Option<Ipv4Addr>,
    /// The source address of `ICMPv6` errors. If `None`, no errors are sent.
    pub overlay_v6: Option<Ipv6Addr>,
}

/// The FIB entry of a local pod's interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodInterface {
    /// The network that the pod is in.
    pub network: NetworkId,
    /// The pod's MAC address. Frames that are delivered to the pod have this destination MAC.
    pub mac: MacAddr,
    /// The MAC of the host end of the pod's veth pair. It is the pod's gateway MAC, and the source
    /// MAC of frames delivered to the pod.
    pub gateway_mac: MacAddr,
    /// The MTU of the pod's interface in bytes.
    pub mtu: u16,
    /// The numeric identity by which network policies refer to the pod, or 0 if the pod has none.
    pub identity: u32,
    /// The pod's bandwidth limits.
    pub limits: BandwidthLimits,
    /// Whether a network policy selects the pod. If so, the userspace workers never forward the
    /// pod's packets. The eBPF fast path forwards allowed flows, and the kernel handles the rest.
    pub policy_enforced: bool,
}

/// The directions in which a pod has a bandwidth limit. Qdiscs enforce the limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BandwidthLimits {
    /// Whether the traffic from the pod is limited.
    pub from_pod: bool,
    /// Whether the traffic to the pod is limited.
    pub to_pod: bool,
}

/// The next hop to another node's VTEP.
#[derive(Clone, Debug, PartialEq)]
pub struct NextHop {
    /// The other node's underlay address. Incoming VXLAN packets with this source address count as
    /// coming from this next hop.
    pub vtep: IpAddr,
    /// Whether the VTEP is reached without a gateway. It is `false` while unresolved.
    pub on_link: bool,
    /// Whether the next hop is resolved, and if so, its prebuilt outer headers.
    pub state: NextHopState,
}

/// The resolution state of a next hop, with its prebuilt outer headers.
#[derive(Clone, Debug, PartialEq)]
pub enum NextHopState {
    /// A single path, with its prebuilt outer header.
    Resolved(Tunnel),
    /// Several ECMP paths, through different underlay routers. A flow's hash selects one element of
    /// the list ([`select_path`]). A path with a higher weight appears in the list more often. The
    /// list is never empty.
    Multipath(Arc<[Tunnel]>),
    /// The kernel has no route to the VTEP, or no neighbour entry for that route's next hop. Until
    /// the kernel has both, packets to the VTEP are dropped, with "unresolved next hop" as the
    /// reason.
    Unresolved,
}

/// Selects a flow's ECMP path by the upper bits of `flow_hash`. The lower bits of the hash
/// determine the outer UDP source port.
#[inline]
pub fn select_path(paths: &[Tunnel], flow_hash: u32) -> Option<&Tunnel> {
    let index = u64::try_from(paths.len())
        .ok()?
        .checked_mul(u64::from(flow_hash))?
        >> 32;
    paths.get(usize::try_from(index).ok()?)
}
