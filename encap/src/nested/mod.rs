//! Completes the partial checksums of packets that a pod sends through tunnels of its own.
//!
//! The kernel offloads only the innermost checksum of a packet (`csum_start`,
//! `include/linux/skbuff.h`). If a pod runs a tunnel, that is the inner packet's checksum. The
//! outer ones become correct once it is completed ("local checksum offload",
//! Documentation/networking/checksum-offloads.rst).
//!
//! AF_XDP does not pass `csum_start` on, and a tunnel can have any format and port. So this module
//! looks for a valid IP packet that ends with the payload. An outer checksum's value proves nothing:
//! it can equal its pseudo-header sum by chance, and differs between the packets of one flow.
#![deny(clippy::indexing_slicing, clippy::arithmetic_side_effects)]
#![cfg_attr(test, allow(clippy::indexing_slicing, clippy::arithmetic_side_effects))]

#[cfg(test)]
mod tests;

use std::ops::Range;

use crate::checksum::{fold, pseudo_header, sum};
use crate::ethernet;
use crate::ip::{Fragment, IpPacket, SCTP, TCP, UDP};
use crate::layout::{ipv4, ipv6, udp};
use crate::partial::{ChecksumOutcome, finish_partial, is_partial};

/// The length of the shortest inner packet that has a checksum to complete.
pub const MIN_TUNNEL_PAYLOAD: usize = ipv4::HEADER_LEN + udp::HEADER_LEN;
/// Linux sends a packet through at most eight nested tunnels (`XMIT_RECURSION_LIMIT`).
const MAX_DEPTH: usize = 8;
/// The bytes at the start of a payload that hold a tunnel's headers and the inner length field.
/// ERSPAN with two VLAN tags needs 60.
const WINDOW: usize = 64;
/// The window for Geneve, whose options can take 252 bytes (RFC 8926, section 3.4).
const GENEVE_WINDOW: usize = 320;
/// Geneve's protocol type for an Ethernet frame.
const TRANSPARENT_ETHERNET: u16 = 0x6558;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;

/// Completes the checksum that the sending kernel left partial for offload. That checksum can
/// belong to the packet itself, or to a packet nested in it at any depth. Returns whether it has
/// found one.
#[inline(always)]
#[allow(
    clippy::inline_always,
    reason = "a call between stages copies what was parsed, at a third of a packet's time (./dev bench pipeline)"
)]
pub fn finish_all(ip: &mut [u8], packet: &IpPacket) -> bool {
    let payload = tunnel_payload(packet).and_then(|range| ip.get(range));
    if payload.is_some_and(may_encapsulate) {
        return finish_nested(ip);
    }
    finish_partial(ip, packet) == ChecksumOutcome::Finished
}

/// Like [`finish_all`], for a packet that has not been parsed.
#[cold]
#[inline(never)]
pub fn finish_nested(ip: &mut [u8]) -> bool {
    parse(ip).is_some_and(|packet| finish_innermost(ip, &packet, None, MAX_DEPTH))
}

/// Returns whether a payload has a word that could be the length field of an inner IP packet. This
/// takes a few vector instructions, and rules out nearly all other payloads.
#[inline(always)]
#[allow(clippy::inline_always, reason = "as with finish_all")]
#[expect(clippy::cast_possible_truncation, reason = "IP lengths have 16 bits")]
pub fn may_encapsulate(payload: &[u8]) -> bool {
    if payload.len() < MIN_TUNNEL_PAYLOAD {
        return false;
    }
    // A length field plus its own offset is constant, wherever the header starts.
    let v4 = payload.len().wrapping_add(ipv4::TOTAL_LEN) as u16;
    let v6 = payload.len().wrapping_add(4).wrapping_sub(ipv6::HEADER_LEN) as u16;
    // The last 24 bytes come after any such field, so a short payload needs a shorter window.
    if let Some(start) = payload.first_chunk::<WINDOW>() {
        has_length(start, v4, v6) || has_geneve_options(payload)
    } else if let Some(start) = payload.first_chunk::<40>() {
        has_length(start, v4, v6)
    } else {
        (payload.first_chunk::<16>()).is_some_and(|start| has_length(start, v4, v6))
    }
}

/// Returns whether any word plus its offset equals `v4` or `v6`.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "the window is short")]
fn has_length(window: &[u8], v4: u16, v6: u16) -> bool {
    let words = window.as_chunks::<2>().0.iter().enumerate();
    let found = words.fold(0, |found, (index, word)| {
        let end = u16::from_be_bytes(*word).wrapping_add((index as u16).wrapping_mul(2));
        found | u16::from(end == v4) | u16::from(end == v6)
    });
    found != 0
}

#[inline]
fn has_geneve_options(payload: &[u8]) -> bool {
    let types = [TRANSPARENT_ETHERNET, ethernet::IPV4, ethernet::IPV6];
    matches!(*payload, [1..0x40, _, a, b, ..] if types.contains(&u16::from_be_bytes([a, b])))
}

/// Returns the bytes that could hold a tunnel's headers and its inner packet. An ICMP error only
/// quotes a packet.
#[inline]
fn tunnel_payload(packet: &IpPacket) -> Option<Range<usize>> {
    let header_len = match packet.protocol {
        TCP | SCTP | ICMP | ICMPV6 => return None,
        UDP => udp::HEADER_LEN,
        _ => 0,
    };
    let start = packet.l4_offset.saturating_add(header_len);
    (packet.fragment == Fragment::Whole).then_some(start..packet.len)
}

/// Parses an IP packet of either family that fills `ip` exactly.
fn parse_exact(ip: &[u8]) -> Option<IpPacket> {
    parse(ip).filter(|packet| packet.len == ip.len())
}

fn parse(ip: &[u8]) -> Option<IpPacket> {
    match ip.first()? >> 4 {
        4 => IpPacket::parse(ip, ethernet::IPV4).ok(),
        6 => IpPacket::parse(ip, ethernet::IPV6).ok(),
        _ => None,
    }
}

/// Completes the innermost partial checksum that is consistent with the UDP checksum around it.
/// `excess` is the amount by which the sum of that datagram exceeds a valid one.
///
/// An application can send a captured packet with a partial checksum, which must stay as it is.
fn finish_innermost(ip: &mut [u8], packet: &IpPacket, excess: Option<u16>, depth: usize) -> bool {
    let mut candidates = tunnel_payload(packet)
        .filter(|_| depth > 0)
        .into_iter()
        .flat_map(|range| {
            let starts = range.clone().take(GENEVE_WINDOW).step_by(2);
            starts.map(move |start| start..range.end)
        });
    let inner = candidates.find_map(|range| Some((parse_exact(ip.get(range.clone())?)?, range)));
    if let Some((inner, range)) = inner {
        let excess = udp_excess(ip, packet).or(excess);
        let depth = depth.saturating_sub(1);
        if (ip.get_mut(range)).is_some_and(|ip| finish_innermost(ip, &inner, excess, depth)) {
            return true;
        }
    }
    is_partial(ip, packet)
        && excess.is_none_or(|excess| is_left_to_offload(ip, packet, excess))
        && finish_partial(ip, packet) == ChecksumOutcome::Finished
}

/// Returns the sum of a UDP datagram with its pseudo-header, unless it has no checksum (RFC 768).
fn udp_excess(ip: &[u8], packet: &IpPacket) -> Option<u16> {
    let l4 = ip.get(packet.l4_offset..packet.len)?;
    let checksum = l4.get(udp::CHECKSUM..)?.first_chunk::<2>()?;
    let pseudo = pseudo_header(packet.src, packet.dst, UDP, l4.len());
    (packet.protocol == UDP && *checksum != [0; 2]).then(|| fold(pseudo.wrapping_add(sum(l4))))
}

/// Returns whether completing a partial checksum removes the `excess` of the datagram around it.
fn is_left_to_offload(ip: &[u8], packet: &IpPacket, excess: u16) -> bool {
    let l4 = ip.get(packet.l4_offset..packet.len).unwrap_or_default();
    let pseudo = pseudo_header(packet.src, packet.dst, packet.protocol, l4.len());
    // With a complete checksum, this sum is zero. A CRC cannot be offloaded under a UDP checksum.
    packet.protocol != SCTP && fold(pseudo.wrapping_add(sum(l4))) == excess
}
