//! The key and the entry of the flow table (`router/bpf/flow/flow_entry.h`).

use std::net::SocketAddr;

use viaduct_ir::Protocol;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::keys::to_mapped_octets;
use crate::flow_tuple::from_mapped_octets;

/// `NODEPORT_REQUEST_ZONE` and `NODEPORT_REPLY_ZONE` in `flow_entry.h`.
pub(super) const REQUEST_ZONE: u16 = 0x7ffe;
pub(super) const REPLY_ZONE: u16 = 0x7fff;

/// The values of `enum flow_owner` and `enum end_state` that the agent uses.
pub(super) const OWNER_FLOW_TABLE: u8 = 1;
pub(super) const END_SYN: u8 = 1;
pub(super) const END_OPEN: u8 = 2;
pub(super) const END_FIN: u8 = 3;
pub(super) const END_DONE: u8 = 4;
pub(super) const END_RESET: u8 = 5;

/// `struct flow_tuple`.
#[repr(C)]
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, FromBytes, Immutable, IntoBytes,
)]
pub(super) struct FlowTuple {
    pub(super) saddr: [u8; 16],
    pub(super) daddr: [u8; 16],
    pub(super) ports: [u16; 2],
    pub(super) protocol: u8,
    pub(super) drop_reason: u8,
    pub(super) zone: u16,
}
bpf_struct! { FlowTuple = flow_tuple { saddr, daddr, ports, protocol, drop_reason, zone } }

impl FlowTuple {
    pub(super) fn new(protocol: Protocol, from: SocketAddr, to: SocketAddr) -> Self {
        Self {
            saddr: to_mapped_octets(from.ip()),
            daddr: to_mapped_octets(to.ip()),
            ports: [from.port(), to.port()],
            protocol: protocol.number(),
            ..Self::default()
        }
    }

    /// Returns the source and the destination.
    pub(super) fn ends(&self) -> (SocketAddr, SocketAddr) {
        let end = |address, port| SocketAddr::new(from_mapped_octets(address), port);
        let [source, destination] = self.ports;
        (end(self.saddr, source), end(self.daddr, destination))
    }

    pub(super) const fn is_node_port(&self) -> bool {
        matches!(self.zone, REQUEST_ZONE | REPLY_ZONE)
    }

    pub(super) const fn reversed(self) -> Self {
        Self {
            saddr: self.daddr,
            daddr: self.saddr,
            ports: [self.ports[1], self.ports[0]],
            ..self
        }
    }

    /// Returns the tuple of the packets from one end of this key.
    pub(super) const fn sent_by(self, end: u8) -> Self {
        if end == 0 { self } else { self.reversed() }
    }
}

/// `struct flow_end`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, FromBytes, Immutable, IntoBytes)]
pub(super) struct FlowEnd {
    pub(super) packets: u64,
    pub(super) bytes: u64,
    pub(super) last_ns: u64,
    pub(super) sender: u32,
    pub(super) vni: u32,
    pub(super) alias_port: u16,
    pub(super) state: u8,
    pub(super) tcp_flags: u8,
    pub(super) handler: u8,
    pub(super) stage: u8,
    pub(super) followers_left: u8,
    pub(super) lease: u8,
}
bpf_struct! { FlowEnd = flow_end {
    packets, bytes, last_ns, sender, vni, alias_port, state, tcp_flags, handler, stage,
    followers_left, lease
} }

/// `struct flow_entry`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Immutable, IntoBytes)]
pub(super) struct FlowEntry {
    pub(super) client: u8,
    pub(super) owner: u8,
    pub(super) has_nat: u8,
    pub(super) direct_state: u8,
    pub(super) generation: u32,
    pub(super) validated_ns: u64,
    pub(super) ends: [FlowEnd; 2],
    pub(super) probed_ns: u64,
    pub(super) opened_ns: u64,
    pub(super) rtt_us: u32,
    pub(super) share: u16,
    pub(super) real_port: u16,
    pub(super) nat_tuple: FlowTuple,
    pub(super) in_ifindex: u32,
    pub(super) out_ifindex: u32,
    pub(super) is_reply: u16,
    pub(super) is_unmanaged: u16,
    pub(super) counts_nat: u16,
    pub(super) nat_tcp_flags: u8,
    pub(super) is_bulk: u8,
    pub(super) nat_packets: u64,
    pub(super) nat_bytes: u64,
}
bpf_struct! { FlowEntry = flow_entry {
    client, owner, has_nat, direct_state, generation, validated_ns, ends, probed_ns, opened_ns,
    rtt_us, share, real_port, nat_tuple, in_ifindex, out_ifindex, is_reply, is_unmanaged,
    counts_nat, nat_tcp_flags, is_bulk, nat_packets, nat_bytes
} }

impl FlowEntry {
    pub(super) fn last_active_ns(&self) -> u64 {
        (self.opened_ns.max(self.ends[0].last_ns)).max(self.ends[1].last_ns)
    }

    /// Returns the states of the ends, the lesser one first.
    pub(super) fn states(&self) -> [u8; 2] {
        let (first, second) = (self.ends[0].state, self.ends[1].state);
        [first.min(second), first.max(second)]
    }

    /// Returns whether the agent has offloaded this busy flow's NAT.
    pub(super) const fn has_managed_nat(&self) -> bool {
        self.has_nat != 0 && self.is_unmanaged == 0
    }

    pub(super) const fn has_alias(&self) -> bool {
        self.ends[0].alias_port != 0 || self.ends[1].alias_port != 0
    }
}
