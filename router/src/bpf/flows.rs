//! The flows and counters that the eBPF programs report (`router/bpf/monitor/flows.h`).

use std::net::IpAddr;
use std::time::Duration;

use zerocopy::{FromBytes, IntoBytes};

use super::flow_entry::{FlowEnd, FlowTuple};
use crate::flow_tuple::{FiveTuple, from_mapped_octets};

/// The drop reason names that `viaduct drops` prints, indexed by the eBPF programs' outcome code.
/// The codes are the values of `enum outcome` in `verdict.h`, followed by `OUTCOME_UPCALL_FULL`.
const OUTCOMES: [&str; 16] = [
    "redirected",
    "passed",
    "stale",
    "closed",
    "spoofed",
    "unknown-vtep",
    "tunnel-from-pod",
    "no-slow-path",
    "multicast",
    "vlan-tagged",
    "malformed",
    "foreign-mac",
    "port-gone",
    "no-policy-rules",
    "awaits-conntrack",
    "trunk-full",
];

/// Identifies a unidirectional flow. Mirrors `struct flow_key` in `router/bpf/monitor/trace.h`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, FromBytes, IntoBytes)]
pub struct FlowKey {
    source: [u8; 16],
    destination: [u8; 16],
    ports: [u16; 2],
    sender: u32,
    vni: u32,
    protocol: u8,
    reason: u8,
    zero: [u8; 2],
}
bpf_struct! { FlowKey = flow_key {
    source: saddr, destination: daddr, ports, sender, vni, protocol, reason: drop_reason, zero
} }

/// The origin of a flow, determined by where the flow's packets entered this node's datapath.
/// Unlike the source address, the origin cannot be spoofed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FlowOrigin {
    /// A local pod, identified by the ifindex of its veth's host end.
    Pod(u32),
    /// Another node.
    Node {
        /// The node's ID, as computed by [`node_number`].
        node: u32,
        /// The VNI of the network.
        vni: u32,
    },
    /// This host, or an external client whose packets the kernel accepted.
    Host,
}

/// The datapath that last handled a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PacketHandler {
    /// The eBPF fast path.
    #[default]
    FastPath,
    /// The AF_XDP workers.
    Workers,
    /// The kernel fallback.
    Kernel,
}

impl PacketHandler {
    pub(super) const fn from_raw(tier: u8) -> Self {
        match tier {
            2 | 4 => Self::Workers,
            3 => Self::Kernel,
            _ => Self::FastPath,
        }
    }
}

/// Folds a node's underlay address into the 32-bit ID that the eBPF programs use for it.
pub fn node_number(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(address) => u32::from_ne_bytes(address.octets()),
        IpAddr::V6(address) => {
            let words = address.octets();
            let words = words.chunks_exact(4).filter_map(<[u8]>::first_chunk);
            words.fold(0, |all, word| all ^ u32::from_ne_bytes(*word))
        }
    }
}

impl FlowKey {
    /// Returns the flow's addresses, protocol and ports.
    pub fn five_tuple(&self) -> FiveTuple {
        FiveTuple {
            source: from_mapped_octets(self.source),
            destination: from_mapped_octets(self.destination),
            protocol: self.protocol,
            ports: (self.ports[0], self.ports[1]),
        }
    }

    /// Returns where the flow's packets entered this node's datapath.
    pub const fn sender(&self) -> FlowOrigin {
        match (self.vni, self.sender) {
            (0, 0) => FlowOrigin::Host,
            (0, index) => FlowOrigin::Pod(index),
            (vni, node) => FlowOrigin::Node { node, vni },
        }
    }

    /// Returns the drop reason as `viaduct drops` prints it, or `None` if the eBPF programs did not
    /// drop the packets.
    pub fn drop_reason(&self) -> Option<&'static str> {
        let outcome = self.reason.checked_sub(1)?;
        Some(
            OUTCOMES
                .get(usize::from(outcome))
                .copied()
                .unwrap_or("dropped"),
        )
    }

    /// Returns the key of the packets with `tuple` that `end` has sent.
    pub(super) const fn new(tuple: FlowTuple, end: &FlowEnd) -> Self {
        Self {
            source: tuple.saddr,
            destination: tuple.daddr,
            ports: tuple.ports,
            sender: end.sender,
            vni: end.vni,
            protocol: tuple.protocol,
            reason: tuple.drop_reason,
            zero: [0; 2],
        }
    }
}

/// The counters of a unidirectional flow, covering the time since the last sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowCounts {
    /// The number of packets on the wire. A GSO or GRO packet counts once per segment.
    pub packets: u64,
    /// The number of IP bytes on the wire.
    pub bytes: u64,
    /// The start of the flow or of the interval, in `CLOCK_MONOTONIC` nanoseconds.
    pub first: u64,
    /// The time of the last packet, in `CLOCK_MONOTONIC` nanoseconds. The value can be a few
    /// milliseconds earlier than the true time.
    pub last: u64,
    /// Whether the other end has opened the flow.
    pub is_reply: bool,
    /// The time between a TCP client's SYN and its next packet.
    pub round_trip: Option<Duration>,
    /// The union of all TCP flags seen.
    pub flags: u8,
    /// The datapath that handled the last packet.
    pub carrier: PacketHandler,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_number_uses_the_whole_address() {
        let number = |text: &str| node_number(text.parse().expect("an address"));
        assert_eq!(number("192.0.2.1").to_ne_bytes(), [192, 0, 2, 1]);
        assert_eq!(number("fd00:99::1").to_ne_bytes(), [0xfd, 0, 0, 0x99 ^ 1]);
        assert_ne!(number("fd00:99::1"), number("fd00:99::2"));
    }
}
