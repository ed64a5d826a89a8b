//! Completes the partial checksums of packets that a pod sends through tunnels of its own.
//!
//! The kernel offloads only the innermost checksum of a packet (`csum_start`,
//! `include/linux/skbuff.h`). If a pod runs a tunnel, that is the inner packet's checksum. The
//! outer ones become correct once it is completed ("local checksum offload",
//! Documentation/networking/checksum-offloads.rst). This module parses known encapsulations to find
//! it.
#![deny(clippy::indexing_slicing, clippy::arithmetic_side_effects)]
#![cfg_attr(test, allow(clippy::indexing_slicing, clippy::arithmetic_side_effects))]

mod detect;
#[cfg(test)]
mod tests;

use self::detect::{
    GRE, IPIP, InnerPayload, MPLS_IN_IP, SIX_IN_FOUR, detect_inner, has_known_start,
};
use crate::checksum::{fold, pseudo_header, sum};
use crate::ip::{Fragment, IpPacket, UDP};
use crate::layout::udp;
use crate::partial::{ChecksumOutcome, finish_partial, is_partial};

/// The maximum number of nested encapsulations that are parsed. Linux sends a packet through at
/// most eight nested tunnels (`XMIT_RECURSION_LIMIT`).
const MAX_DEPTH: usize = 8;

/// The result of [`finish_all`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NestedChecksumResult {
    /// Whether a partial checksum was found and completed, at any depth.
    pub finished: bool,
    /// Whether the packet encapsulates another packet. If so, every packet of the same flow must be
    /// inspected for a partial inner checksum.
    pub encapsulates: bool,
}

/// Completes the checksum that the sending kernel left partial for offload. That checksum can
/// belong to the packet itself, or to a packet nested at any depth in IP-in-IP, GRE, VXLAN, Geneve,
/// GUE or FOU.
#[inline(always)]
#[allow(
    clippy::inline_always,
    reason = "a call between stages copies what was parsed, at a third of a packet's time (./dev bench pipeline)"
)]
pub fn finish_all(ip: &mut [u8], packet: &IpPacket) -> NestedChecksumResult {
    let own = finish_partial(ip, packet) == ChecksumOutcome::Finished;
    if own || packet.fragment != Fragment::Whole || !may_encapsulate(ip, packet) {
        return NestedChecksumResult {
            finished: own,
            encapsulates: false,
        };
    }
    finish_nested(ip, packet)
}

/// Returns whether the packet could contain an encapsulated packet. This check takes only a few
/// instructions and rules out nearly all packets.
#[inline(always)]
#[allow(clippy::inline_always, reason = "as with finish_all")]
fn may_encapsulate(ip: &[u8], packet: &IpPacket) -> bool {
    match packet.protocol {
        UDP => ip
            .get(packet.l4_offset..packet.len)
            .and_then(|l4| l4.get(udp::HEADER_LEN..))
            .is_some_and(has_known_start),
        IPIP | SIX_IN_FOUR | MPLS_IN_IP | GRE => true,
        _ => false,
    }
}

#[cold]
#[inline(never)]
fn finish_nested(ip: &mut [u8], packet: &IpPacket) -> NestedChecksumResult {
    let mut result = NestedChecksumResult {
        finished: false,
        encapsulates: false,
    };
    let (mut at, mut outer) = (0usize, *packet);
    // The byte range and pseudo-header sum of the innermost enclosing UDP datagram that has a
    // checksum.
    let mut enclosing_udp = None;
    for _ in 0..MAX_DEPTH {
        if outer.fragment != Fragment::Whole {
            break;
        }
        let (start, end) = (
            at.saturating_add(outer.l4_offset),
            at.saturating_add(outer.len),
        );
        let Some(carried) = ip
            .get(start..end)
            .and_then(|l4| detect_inner(outer.protocol, l4))
        else {
            break;
        };
        result.encapsulates = true;
        if outer.protocol == UDP
            && ip
                .get(start.saturating_add(6)..end)
                .is_some_and(has_checksum)
        {
            let length = end.saturating_sub(start);
            enclosing_udp = Some((start..end, pseudo_header(outer.src, outer.dst, UDP, length)));
        }
        let InnerPayload::Ip(offset, ether_type) = carried else {
            break;
        };
        at = start.saturating_add(offset);
        let Some(inside) = ip.get_mut(at..end) else {
            break;
        };
        let Ok(inner) = IpPacket::parse(inside, ether_type) else {
            break;
        };
        if is_partial(inside, &inner) {
            // If the enclosing checksum is already valid, the inner packet must stay as it is.
            let is_right = enclosing_udp.is_some_and(|(range, pseudo)| {
                let sum = ip.get(range).map_or(0, sum);
                fold(pseudo.wrapping_add(sum)) == 0xffff
            });
            if let (false, Some(inside)) = (is_right, ip.get_mut(at..end)) {
                result.finished = finish_partial(inside, &inner) == ChecksumOutcome::Finished;
            }
            break;
        }
        outer = inner;
    }
    result
}

/// Returns whether a UDP checksum is present. Zero means none (RFC 768).
fn has_checksum(field: &[u8]) -> bool {
    field.first_chunk::<2>().is_some_and(|sum| *sum != [0; 2])
}
