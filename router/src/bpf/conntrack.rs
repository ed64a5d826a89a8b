//! The fast path's cache of connections that the kernel tracks (`router/bpf/conntrack.h`).

use aya::Pod;

use super::BpfDatapath;
use super::kernel_nat::BpfFlowTuple;
use super::mirror::MapOps;

/// The name of the map, which is keyed by a packet's tuple before NAT.
pub(super) const MAP: &str = "conntrack";

/// One direction of a connection (`struct ct_entry`).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CtEntry {
    pub(super) nat_tuple: BpfFlowTuple,
    /// When the kernel last forwarded a matching packet. While this is 0, all packets go there.
    pub(super) validated_ns: u64,
    pub(super) probed_ns: u64,
    /// The ingress interface, or 0 without NAT.
    pub(super) in_ifindex: u32,
    pub(super) out_ifindex: u32,
    pub(super) generation: u32,
    pub(super) is_reply: u16,
    pub(super) is_unmanaged: u8,
    pub(super) closing: u8,
}

// SAFETY: it is plain data without padding (72 bytes).
unsafe impl Pod for CtEntry {}

impl CtEntry {
    /// Returns this entry as if the kernel had forwarded a packet at `now`.
    pub(super) const fn validated_at(self, now: u64) -> Self {
        Self {
            validated_ns: now,
            probed_ns: now,
            ..self
        }
    }
}

impl BpfDatapath {
    /// Sets the number of completed nftables transactions. A failed write is repeated by the next
    /// call, and cached decisions expire within three seconds anyway.
    pub(crate) fn set_ruleset_epoch(&mut self, epoch: u32) {
        let (map, written) = &mut self.ruleset_epoch;
        if *written != epoch && map.put(&0, &epoch).is_ok() {
            *written = epoch;
        }
    }

    /// Returns whether this agent has written its nftables table.
    pub(crate) const fn has_ruleset(&self) -> bool {
        self.ruleset_epoch.1 != 0
    }
}
