//! Numbers that name things in the forwarding table.
//!
//! Ports, networks and tunnels are looked up by direct index, so whoever hands out these numbers
//! should take the lowest free one.

use std::fmt;

use viaduct_encap::{MacAddr, Vni};

/// Names an overlay network: one VNI with its own address space. Below [`MAX_NETWORKS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NetworkId(pub u16);

/// Names a place where frames enter or leave the router. Below [`MAX_PORTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PortId(pub u16);

/// Names a next hop: the way to one other node within one network. Below [`MAX_TUNNELS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TunnelId(pub u32);

/// How many networks a forwarding table holds at most.
pub const MAX_NETWORKS: u16 = 1024;
/// How many ports a forwarding table holds at most, the underlay's own among them.
pub const MAX_PORTS: u16 = 4096;
/// How many next hops a forwarding table holds at most.
pub const MAX_TUNNELS: u32 = 65_536;

/// The mark of a tunnel packet whose sender and receiver a hook has checked, and which it leaves to the
/// kernel's VXLAN device to take apart. Firewall rules need not check it again.
pub const CHECKED_MARK: u32 = 0x7664_7578;

/// The mark of a tunnel packet for this node itself, likewise: a hook has checked who has sent it. It ends where the packet leaves the tunnel.
pub const KNOWN_MARK: u32 = 0x7664_0007;

/// The mark of a pod's packet that the kernel has translated, on its way to a backend in the cluster: a hook notes its flow.
/// This mark and the next ones are without the bits by which kube-proxy has a packet be masqueraded (14) or dropped (15).
pub const TRANSLATED_MARK: u32 = 0x7664_0001;
/// The mark of an answer to such packets, which a hook has left to the kernel to translate back.
pub const ANSWER_MARK: u32 = 0x7664_0002;
/// The mark of a fragment or an ICMP error that may belong to such an answer.
pub const MAYBE_ANSWER_MARK: u32 = 0x7664_0003;

/// The mark of any other packet that the kernel has translated on its way to a service's backend: a hook counts those of its flow.
pub const SERVED_MARK: u32 = 0x7664_0005;
/// The mark of a backend's answer that the kernel has translated back: a hook sees that it does so.
pub const RETURNED_MARK: u32 = 0x7664_0006;

/// The mark of a packet from or to a pod that a network policy is about, whose connection the kernel has let through: a hook
/// notes its flow. The lowest 12 bits have the number of the policies by which it was judged.
pub const PERMITTED_MARK: u32 = 0x7665_0000;
/// Numbers of policies begin anew after so many.
pub const POLICY_NUMBERS: u32 = 1 << 12;
/// The priority (`skb->priority`) of a forwarded packet to an isolated pod that the firewall table has judged. A hook drops the
/// others (`router/bpf/interlock.h`). As a class of tc it is `7665:0`.
pub const JUDGED_PRIORITY: u32 = 0x7665_0000;

/// The mark of a client's packet for a service that one of this node's backends is to answer directly.
pub const DSR_MARK: u32 = 0x7664_0004;
/// The VNI of such packets on their way from the node that the client has reached: the highest there is.
pub const DSR_VNI: Vni = Vni::from_bytes([0xff; 3]);
/// The MAC of the VXLAN device where they arrive, on each node.
pub const DSR_MAC: MacAddr = MacAddr([0x02, 0x76, 0x64, 0x64, 0x73, 0x72]);

impl PortId {
    /// The node's own interface towards the other nodes. It belongs to no network, so it is never
    /// stored in the table; pods are numbered from 1.
    pub const UNDERLAY: Self = Self(0);
}

impl fmt::Display for NetworkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "network {}", self.0)
    }
}

impl fmt::Display for PortId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::UNDERLAY {
            f.write_str("the underlay port")
        } else {
            write!(f, "port {}", self.0)
        }
    }
}

impl fmt::Display for TunnelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tunnel {}", self.0)
    }
}
