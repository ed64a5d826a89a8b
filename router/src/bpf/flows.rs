//! Flows as hooks count them (`router/bpf/flows.h`).

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use aya::{Ebpf, Pod};

use super::maps::{Entries, Then};
use crate::ends::{Ends, unmapped};
use crate::error::RouterError;

/// Flows that hooks count at a time, in one direction each. The oldest make room for others.
pub(super) const ROOM: u32 = 16_384;
/// Flows that are read by one call.
const AT_ONCE: usize = 4096;

/// Why hooks have dropped a packet, by the number of their outcome (`enum outcome` of `rules.h`, and `TRUNK_FULL` of `trunk.h`), as
/// `viaduct drops` names it.
const OUTCOMES: [&str; 15] = [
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
    "trunk-full",
];

/// By what packets are of one flow, in one direction: `struct flow_key` of `router/bpf/seen.h`.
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

/// `struct flow_counts`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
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
unsafe impl Pod for Counts {}

/// Who has sent packets, by where they were seen; what they say themselves may be forged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Sender {
    /// A pod of this node: the index of the host's end of its veth pair.
    Pod(u32),
    /// Another node.
    Node {
        /// As [`node_number`] has it.
        node: u32,
        /// The network's number.
        vni: u32,
    },
    /// This host, or somebody outside the cluster whose packets the kernel has let in.
    Host,
}

/// Who had packets last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Carrier {
    /// Hooks, where they arrive.
    #[default]
    Hooks,
    /// Workers.
    Workers,
    /// The host's kernel.
    Kernel,
}

impl Carrier {
    pub(super) const fn of(tier: u8) -> Self {
        match tier {
            2 | 4 => Self::Workers,
            3 => Self::Kernel,
            _ => Self::Hooks,
        }
    }

    /// Its name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hooks => "hooks",
            Self::Workers => "workers",
            Self::Kernel => "kernel",
        }
    }
}

/// A node as hooks tell it from others: by its address, in 32 bits.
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
    /// Between whom the packets go.
    pub fn ends(&self) -> Ends {
        Ends {
            source: unmapped(self.source),
            destination: unmapped(self.destination),
            protocol: self.protocol,
            ports: (self.ports[0], self.ports[1]),
        }
    }

    /// Who has sent them.
    pub const fn sender(&self) -> Sender {
        match (self.vni, self.sender) {
            (0, 0) => Sender::Host,
            (0, index) => Sender::Pod(index),
            (vni, node) => Sender::Node { node, vni },
        }
    }

    /// Why hooks have dropped them, as `viaduct drops` names it; `None`: they have not.
    pub fn dropped(&self) -> Option<&'static str> {
        let outcome = self.reason.checked_sub(1)?;
        Some(
            OUTCOMES
                .get(usize::from(outcome))
                .copied()
                .unwrap_or("dropped"),
        )
    }

    /// As it stands in front of a packet that somebody watches.
    pub(super) fn read(bytes: &[u8; size_of::<Self>()]) -> Self {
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

/// What a flow has had since it was read last, in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowCounts {
    /// Packets as they are on the wire: of what is merged, its segments.
    pub packets: u64,
    /// Bytes of IP, likewise.
    pub bytes: u64,
    /// When the first came: `CLOCK_MONOTONIC` in nanoseconds.
    pub first: u64,
    /// The same of the last, some milliseconds early.
    pub last: u64,
    /// When a SYN was sent behind which nothing has come yet, like `first`.
    pub opened: Option<u64>,
    /// From the last SYN to what was sent next: of the end that begins a connection, the round trip.
    pub round_trip: Option<Duration>,
    /// All flags that TCP has had.
    pub flags: u8,
    /// Who had the last packet.
    pub carrier: Carrier,
}

impl From<&Counts> for FlowCounts {
    fn from(counts: &Counts) -> Self {
        let round_trip = Duration::from_micros(counts.round_trip.into());
        Self {
            packets: counts.packets,
            bytes: counts.bytes,
            first: counts.first,
            last: counts.last.max(counts.first),
            opened: (counts.opened != 0).then_some(counts.opened),
            round_trip: (!round_trip.is_zero()).then_some(round_trip),
            flags: counts.flags,
            carrier: Carrier::of(counts.tier),
        }
    }
}

/// The flows that hooks count.
pub(crate) struct FlowTable {
    entries: Entries<FlowKey, Counts>,
    keys: Vec<FlowKey>,
    counts: Vec<Counts>,
}

impl FlowTable {
    pub(super) fn of(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        Ok(Self {
            entries: Entries::of(ebpf, "flows")?,
            keys: Vec::new(),
            counts: Vec::new(),
        })
    }

    /// Takes all flows: what each has had since it was taken last. A packet that a hook is counting at that moment may be lost.
    ///
    /// # Errors
    /// The kernel's; some flows may have been taken.
    pub(crate) fn take(&mut self, mut each: impl FnMut(&FlowKey, &FlowCounts)) -> io::Result<()> {
        let (keys, counts) = (&mut self.keys, &mut self.counts);
        let mut at = None;
        loop {
            let more = self
                .entries
                .batch(Then::Leave, &mut at, AT_ONCE, keys, counts)?;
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
    fn nodes_have_numbers_by_all_of_their_address() {
        let number = |text: &str| node_number(text.parse().expect("an address"));
        assert_eq!(number("192.0.2.1").to_ne_bytes(), [192, 0, 2, 1]);
        assert_eq!(number("fd00:99::1").to_ne_bytes(), [0xfd, 0, 0, 0x99 ^ 1]);
        assert_ne!(number("fd00:99::1"), number("fd00:99::2"));
    }
}
