//! The IDs of FIB entries, and the packet marks that the eBPF programs share with nftables.
//!
//! Interface, network and tunnel IDs are array indices, so allocators should take the lowest free one.

use std::fmt;

use viaduct_encap::{MacAddr, Vni};

/// The ID of an overlay network. Each network has one VNI and its own address space. The ID is less
/// than [`MAX_NETWORKS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NetworkId(pub u16);

/// The ID of a datapath interface, which is either a pod interface or the underlay interface. The
/// ID is less than [`MAX_INTERFACES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct InterfaceId(pub u16);

/// The ID of a next hop, which is the tunnel to one other node in one network. The ID is less than
/// [`MAX_TUNNELS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TunnelId(pub u32);

/// The maximum number of networks in the FIB.
pub const MAX_NETWORKS: u16 = 1024;
/// The maximum number of interfaces in the FIB, counting the pod interfaces and the underlay
/// interface.
pub const MAX_INTERFACES: u16 = 4096;
/// The maximum number of next hops in the FIB.
pub const MAX_TUNNELS: u32 = 65_536;

/// The packet mark of a VXLAN packet whose source and destination an eBPF program has validated.
/// The program sets the mark when it passes the packet to the kernel's VXLAN device. Firewall rules
/// need not validate a marked packet again.
pub const VALIDATED_MARK: u32 = 0x7664_7578;

/// The packet mark of a VXLAN packet that is addressed to this node itself. The mark is set after
/// an eBPF program has validated the packet's sender, and decapsulation clears the mark.
pub const KNOWN_SENDER_MARK: u32 = 0x7664_0007;

/// The packet mark of a packet from a pod, set when the kernel has DNATed the packet to a Service
/// backend in the cluster. An eBPF program records the flow of each packet with this mark.
///
/// This mark and the following ones avoid kube-proxy's masquerade bit (14) and drop bit (15).
pub const POD_DNAT_MARK: u32 = 0x7664_0001;
/// The packet mark of a reply from a Service backend, set when an eBPF program passes the reply to
/// the kernel for reverse NAT.
pub const NAT_REPLY_MARK: u32 = 0x7664_0002;
/// The packet mark of any other packet between pods that conntrack has to track.
pub const CONNTRACK_MARK: u32 = 0x7664_0003;

/// The mark of a packet that the kernel has DNATed to a Service backend, in the cases where
/// [`POD_DNAT_MARK`] does not apply. An eBPF program counts the packets of each flow with this
/// mark.
pub const DNAT_MARK: u32 = 0x7664_0005;
/// The packet mark of a reply from a Service backend, set after the kernel has applied reverse NAT
/// to the reply. An eBPF program learns from this mark that the kernel performs the reverse NAT.
pub const REVERSE_NAT_MARK: u32 = 0x7664_0006;

/// The marks of the packets on the loopback interface by which a server in the agent reports its
/// state to the nftables rules.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatMarks {
    /// The server is alive.
    pub alive: u32,
    /// The server is stopping, or not ready.
    pub stopping: u32,
}

/// The heartbeat of the node-local DNS server.
pub const DNS_HEARTBEAT: HeartbeatMarks = HeartbeatMarks {
    alive: 0x7664_0008,
    stopping: 0x7664_0009,
};
/// The heartbeat of the DNS proxy.
pub const DNS_PROXY_HEARTBEAT: HeartbeatMarks = HeartbeatMarks {
    alive: 0x7668_1000,
    stopping: 0x7668_1001,
};
/// The packet marks of the DNS proxy's queries, one per pod. The range is aligned to its size.
pub const DNS_CLIENT_MARKS: std::ops::Range<u32> = 0x7668_0000..0x7668_1000;

/// The packet mark of a decrypted packet, until it re-enters at the underlay's ingress.
pub const DECRYPTED_MARK: u32 = 0x7664_000a;

/// The `skb->priority` of a decrypted VXLAN packet, until it reaches the kernel's VXLAN device.
pub const DECRYPTED_PRIORITY: u32 = 0x7666_0000;

/// The `skb->priority` of a host's reply to another node's port that is also a NodePort or a
/// `hostPort`. It needs no encryption. Must match `router/bpf/encryption/encryption_maps.h`.
pub const HOST_REPLY_PRIORITY: u32 = 0x7667_0000;

/// The mark with which an eBPF program passes a TCP or UDP packet between pods to the kernel
/// (`router/bpf/flow/flow_marks.h`). The next three bits may be added to it.
pub const FLOW_MARK: u32 = 0x7666_0000;
/// The flow table knows the packet's direction.
pub const KNOWN_BIT: u32 = 1 << 13;
/// The packet is a reply.
pub const REPLY_BIT: u32 = 1 << 12;
/// nftables evaluates the packet, with the policy generation in the mark's low 12 bits.
pub const PERMITTED_BIT: u32 = 1 << 16;
/// The mark of an ICMP error about a flow that the flow table knows.
pub const RELATED_MARK: u32 = FLOW_MARK | KNOWN_BIT | 1;
/// The bits that all variants of [`FLOW_MARK`] have in common.
pub const FLOW_MARK_MASK: u32 = 0xfffe_0000;
/// The lowest port that Linux allocates to clients by default (`ip_local_port_range`).
pub const FIRST_CLIENT_PORT: u16 = 32768;
/// The source ports with which the fast path SNATs the connections that it opens for external
/// clients. The kernel's SNAT then uses only the ports above them.
pub const FAST_PATH_SNAT_PORTS: std::ops::Range<u16> = 1024..FIRST_CLIENT_PORT;
/// The seed of the hash by which nftables and the fast path pick the backends of such connections.
pub const BACKEND_HASH_SEED: u32 = 0x7664_6c62;
/// The number of distinct values of the policy generation, which is the version number of the
/// network policies. The generation counter wraps around at this value.
pub const POLICY_GENERATIONS: u32 = 1 << 12;
/// The `skb->priority` value that shows that Viaduct's nftables table has evaluated a packet. The
/// value is set on packets whose destination pod is isolated by a network policy. An eBPF check
/// (`router/bpf/policy/interlock.h`) drops packets that are forwarded to such a pod without this
/// value. Written as a tc class, the value is `7665:0`.
pub const ALLOWED_PRIORITY: u32 = 0x7665_0000;

/// The packet mark of a client's packet to a local Service backend that replies by direct server
/// return (DSR).
pub const DSR_MARK: u32 = 0x7664_0004;
/// The VNI for direct server return (DSR). A node uses this VNI to forward a client's packets to
/// the node that runs the backend. It is the highest possible VNI.
pub const DSR_VNI: Vni = Vni::from_bytes([0xff; 3]);
/// The MAC of the VXLAN device that receives direct server return (DSR) packets. The MAC is the
/// same on every node.
pub const DSR_MAC: MacAddr = MacAddr([0x02, 0x76, 0x64, 0x64, 0x73, 0x72]);

/// The VNI of the tunnels between pods' nodes and egress gateways.
pub const EGRESS_VNI: Vni = Vni::from_bytes([0xff, 0xff, 0xfd]);
/// The high 14 bits of the marks of egress traffic that nftables has not yet let leave.
pub const EGRESS_MARK: u32 = 0x766c_0000;

impl InterfaceId {
    /// The ID of the underlay interface. That interface belongs to no network, so the FIB has no
    /// entry for it. The IDs of pod interfaces start at 1.
    pub const UNDERLAY: Self = Self(0);
}

impl fmt::Display for NetworkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "network {}", self.0)
    }
}

impl fmt::Display for InterfaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::UNDERLAY {
            f.write_str("the underlay interface")
        } else {
            write!(f, "interface {}", self.0)
        }
    }
}

impl fmt::Display for TunnelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tunnel {}", self.0)
    }
}
