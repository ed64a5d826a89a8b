//! Reads the per-flow counters that the eBPF programs keep (`router/bpf/flows.h`).

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use aya::maps::{MapData, PerCpuArray};
use aya::{Ebpf, Pod};

use super::maps::{BatchMode, BpfMap};
use super::mirror::MapOps;
use crate::error::RouterError;
use crate::flow_tuple::{FiveTuple, from_mapped_octets};

/// The capacity of the flow map, in unidirectional flows.
pub(super) const MAX_FLOWS: u32 = 16_384;
/// The number of flows read per system call.
const BATCH_SIZE: usize = 4096;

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

/// Identifies a unidirectional flow. Mirrors `struct flow_key` in `router/bpf/trace.h`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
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

/// A value of the flow map (`struct flow_counts`).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RawFlowCounts {
    packets: u64,
    bytes: u64,
    first: u64,
    last: u64,
    opened: u64,
    round_trip: u32,
    flags: u8,
    tier: u8,
    zero: [u8; 2],
}

// SAFETY: both are plain data without padding (48 bytes each).
unsafe impl Pod for FlowKey {}
// SAFETY: as above.
unsafe impl Pod for RawFlowCounts {}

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

    /// Parses the key from the header of a packet sample.
    pub(super) fn from_bytes(bytes: &[u8; size_of::<Self>()]) -> Self {
        let part = |at: usize| -> [u8; 4] {
            let mut part = [0; 4];
            part.copy_from_slice(&bytes[at..at + 4]);
            part
        };
        let address = |at: usize| -> [u8; 16] {
            let mut address = [0; 16];
            address.copy_from_slice(&bytes[at..at + 16]);
            address
        };
        let [a, b, c, d] = part(32);
        let [protocol, reason, ..] = part(44);
        Self {
            source: address(0),
            destination: address(16),
            ports: [u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d])],
            sender: u32::from_ne_bytes(part(36)),
            vni: u32::from_ne_bytes(part(40)),
            protocol,
            reason,
            zero: [0; 2],
        }
    }
}

/// The counters of a unidirectional flow, covering the time since the flow map was last read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowCounts {
    /// The number of packets on the wire. A GSO or GRO packet counts once per segment.
    pub packets: u64,
    /// The number of IP bytes on the wire.
    pub bytes: u64,
    /// The time of the first packet, in `CLOCK_MONOTONIC` nanoseconds.
    pub first: u64,
    /// The time of the last packet, in `CLOCK_MONOTONIC` nanoseconds. The value can be a few
    /// milliseconds earlier than the true time.
    pub last: u64,
    /// The time of the flow's last packet if that packet was a TCP SYN, in `CLOCK_MONOTONIC`
    /// nanoseconds.
    pub opened: Option<u64>,
    /// The time between the flow's last TCP SYN and the packet that followed that SYN in the same
    /// direction. In the client-to-server direction, this is the round-trip time.
    pub round_trip: Option<Duration>,
    /// The union of all TCP flags seen.
    pub flags: u8,
    /// The datapath that handled the last packet.
    pub carrier: PacketHandler,
}

impl From<&RawFlowCounts> for FlowCounts {
    fn from(counts: &RawFlowCounts) -> Self {
        let round_trip = Duration::from_micros(counts.round_trip.into());
        Self {
            packets: counts.packets,
            bytes: counts.bytes,
            first: counts.first,
            last: counts.last.max(counts.first),
            opened: (counts.opened != 0).then_some(counts.opened),
            round_trip: (!round_trip.is_zero()).then_some(round_trip),
            flags: counts.flags,
            carrier: PacketHandler::from_raw(counts.tier),
        }
    }
}

/// The BPF map of per-flow counters, with reusable read buffers.
pub(crate) struct FlowTable {
    entries: BpfMap<FlowKey, RawFlowCounts>,
    /// The copy of `drains` that tells the eBPF programs that a full map has room again.
    published_drains: BpfMap<u32, u64>,
    drains: u64,
    /// Each CPU's `struct flow_overflow`.
    overflows: PerCpuArray<MapData, [u64; 2]>,
    keys: Vec<FlowKey>,
    counts: Vec<RawFlowCounts>,
}

impl FlowTable {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        let overflows = ebpf.take_map("flow_overflows");
        let overflows = overflows.and_then(|it| it.try_into().ok()).ok_or_else(|| {
            let why = "it is missing or of another type";
            RouterError::new("cannot use the BPF map flow_overflows", why)
        })?;
        Ok(Self {
            entries: BpfMap::from_ebpf(ebpf, "flows")?,
            published_drains: BpfMap::from_ebpf(ebpf, "flow_drains")?,
            drains: 0,
            overflows,
            keys: Vec::new(),
            counts: Vec::new(),
        })
    }

    /// Returns the total number of packets whose flow did not fit into the map.
    pub(crate) fn overflow_packets(&self) -> io::Result<u64> {
        let cpus = self.overflows.get(&0, 0).map_err(io::Error::other)?;
        Ok(cpus.iter().map(|[packets, _]| packets).sum())
    }

    /// Empties the flow map, and calls `each` with the counters that every flow has accumulated
    /// since the previous call. A packet that an eBPF program counts during the call can be missed.
    ///
    /// # Errors
    /// Returns the bpf(2) error. Some flows may already have been drained.
    pub(crate) fn drain(&mut self, mut each: impl FnMut(&FlowKey, &FlowCounts)) -> io::Result<()> {
        let (keys, counts) = (&mut self.keys, &mut self.counts);
        let mut cursor = None;
        loop {
            let more = self.entries.read_batch(
                BatchMode::Delete,
                &mut cursor,
                BATCH_SIZE,
                keys,
                counts,
            )?;
            self.drains += 1;
            self.published_drains.put(&0, &self.drains)?;
            for (key, counts) in keys.iter().zip(counts.iter()) {
                each(key, &counts.into());
            }
            if !more {
                return Ok(());
            }
        }
    }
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
