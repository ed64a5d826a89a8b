//! Completes the checksums of a cached flow's packets.
//!
//! Any UDP packet may belong to a pod's own tunnel, whatever its flow's earlier packets were. L2TP
//! and GTP-U, for example, send their control messages on the tunnel's ports.

use viaduct_encap::layout::udp;
use viaduct_encap::{MIN_TUNNEL_PAYLOAD, checksum, finish_nested, may_encapsulate};

/// Completes a TCP or UDP packet's checksum if it `is_partial`, or that of a packet in its tunnel.
/// `field` is the checksum's offset from `l4_at`. Returns whether it has completed one.
#[inline(always)]
pub(super) fn finish(
    ip: &mut [u8],
    l4_at: usize,
    field: usize,
    is_partial: bool,
    may_be_tunnel: bool,
) -> bool {
    let Some(l4) = ip.get_mut(l4_at..) else {
        return false;
    };
    let payload = l4.get(udp::HEADER_LEN..).unwrap_or_default();
    if may_be_tunnel && payload.len() >= MIN_TUNNEL_PAYLOAD && has_inner_length(payload) {
        return finish_nested(ip);
    }
    if is_partial {
        checksum::finish(l4, field);
    }
    is_partial
}

/// Keeps the search out of the hot loop's code.
#[inline(never)]
fn has_inner_length(payload: &[u8]) -> bool {
    may_encapsulate(payload)
}
