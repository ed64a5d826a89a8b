//! Completes the checksums of a cached flow's packets.
//!
//! The search for a packet inside a pod's tunnel would add half to a packet's instructions. So it
//! runs only if the flow's first packet may be a tunnel's, or if a later one differs from the first
//! in whether its own checksum is partial. A tunnel's is not when an inner one is.

use viaduct_encap::layout::udp;
use viaduct_encap::{NestedChecksumResult, checksum, finish_nested, may_encapsulate};
use zerocopy::FromZeros;

/// The state of the checksum in a flow's first packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromZeros)]
#[repr(u8)]
pub(crate) enum FlowChecksums {
    Complete = 0,
    Partial = 1,
    Tunnel = 2,
}

impl From<NestedChecksumResult> for FlowChecksums {
    #[inline]
    fn from(result: NestedChecksumResult) -> Self {
        match (result.may_be_tunnel, result.finished) {
            (true, _) => Self::Tunnel,
            (false, true) => Self::Partial,
            (false, false) => Self::Complete,
        }
    }
}

impl FlowChecksums {
    /// Returns whether a packet can be sent without a call of [`finish`](Self::finish).
    #[inline(always)]
    pub(super) fn are_complete(self, is_partial: bool) -> bool {
        self == Self::Complete && !is_partial
    }

    /// Completes a TCP or UDP packet's checksum if it `is_partial`, or that of a packet in its
    /// tunnel. `field` is the checksum's offset from `l4_at`. Returns whether it has completed one.
    #[inline(always)]
    pub(super) fn finish(
        self,
        ip: &mut [u8],
        l4_at: usize,
        field: usize,
        is_partial: bool,
    ) -> bool {
        let Some(l4) = ip.get_mut(l4_at..) else {
            return false;
        };
        let may_be_tunnel = !(self == Self::Partial && is_partial) && field == udp::CHECKSUM;
        if may_be_tunnel && l4.get(udp::HEADER_LEN..).is_some_and(has_inner_length) {
            return finish_nested(ip);
        }
        if is_partial {
            checksum::finish(l4, field);
        }
        is_partial
    }
}

/// Keeps the search out of the hot loop's code.
#[inline(never)]
fn has_inner_length(payload: &[u8]) -> bool {
    may_encapsulate(payload)
}
