//! Completes the checksums that a pod's kernel left partial for offload.
#![allow(
    clippy::inline_always,
    reason = "a call between stages copies what was parsed, at a third of a packet's time (./dev bench pipeline)"
)]
#![deny(clippy::indexing_slicing, clippy::arithmetic_side_effects)]
#![cfg_attr(test, allow(clippy::indexing_slicing, clippy::arithmetic_side_effects))]

use crate::checksum::{finish, fold, pseudo_header};
use crate::ip::{Fragment, IpPacket, SCTP, TCP, UDP};
use crate::layout::{tcp, udp};

/// The result of [`finish_partial`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumOutcome {
    /// The checksum was complete (or absent) already.
    Complete,
    /// The checksum was partial, and has been completed.
    Finished,
    /// The packet is a fragment, is truncated, or has a protocol other than TCP, UDP or SCTP.
    NotApplicable,
}

/// Completes a transport checksum that the sending kernel left for the hardware to compute
/// (`CHECKSUM_PARTIAL`, `include/linux/skbuff.h`). A TCP or UDP checksum counts as partial if its
/// field holds the folded pseudo-header sum. An SCTP checksum counts as partial if it is 0. The
/// payload is read only if the checksum has to be completed.
///
/// A complete checksum that happens to equal the partial value is recomputed, with the same result.
#[inline(always)]
pub fn finish_partial(ip: &mut [u8], packet: &IpPacket) -> ChecksumOutcome {
    if packet.fragment != Fragment::Whole {
        return ChecksumOutcome::NotApplicable;
    }
    let Some(l4) = ip.get_mut(packet.l4_offset..packet.len) else {
        return ChecksumOutcome::NotApplicable;
    };
    match packet.protocol {
        TCP => finish_sum(l4, packet, tcp::CHECKSUM),
        UDP => finish_sum(l4, packet, udp::CHECKSUM),
        SCTP => finish_crc32c(l4),
        _ => ChecksumOutcome::NotApplicable,
    }
}

/// Returns whether [`finish_partial`] would compute a checksum. Does not read the payload.
pub(crate) fn is_partial(ip: &[u8], packet: &IpPacket) -> bool {
    if packet.fragment != Fragment::Whole {
        return false;
    }
    let Some(l4) = ip.get(packet.l4_offset..packet.len) else {
        return false;
    };
    let field = |at: usize| l4.get(at..).and_then(<[u8]>::first_chunk::<2>);
    let mark = || {
        fold(pseudo_header(
            packet.src,
            packet.dst,
            packet.protocol,
            l4.len(),
        ))
        .to_be_bytes()
    };
    match packet.protocol {
        TCP => field(tcp::CHECKSUM).is_some_and(|sum| *sum == mark()),
        UDP => field(udp::CHECKSUM).is_some_and(|sum| *sum == mark()),
        SCTP => l4.get(8..12).is_some_and(|crc| crc == [0; 4]),
        _ => false,
    }
}

#[inline]
fn finish_sum(l4: &mut [u8], packet: &IpPacket, field: usize) -> ChecksumOutcome {
    let partial = fold(pseudo_header(
        packet.src,
        packet.dst,
        packet.protocol,
        l4.len(),
    ));
    let Some(bytes) = l4.get_mut(field..).and_then(<[u8]>::first_chunk_mut::<2>) else {
        return ChecksumOutcome::NotApplicable;
    };
    if u16::from_be_bytes(*bytes) != partial {
        return ChecksumOutcome::Complete;
    }
    finish(l4, field);
    ChecksumOutcome::Finished
}

/// Computes SCTP's CRC32c (RFC 9260, appendix A) if the checksum field is zero, and stores the CRC
/// with its least significant byte first.
#[inline]
fn finish_crc32c(l4: &mut [u8]) -> ChecksumOutcome {
    match l4.get(8..).and_then(<[u8]>::first_chunk::<4>) {
        None => return ChecksumOutcome::NotApplicable,
        Some(&field) if field != [0; 4] => return ChecksumOutcome::Complete,
        Some(_) => {}
    }
    let crc = crc32c::crc32c(l4);
    if let Some(field) = l4.get_mut(8..).and_then(<[u8]>::first_chunk_mut::<4>) {
        *field = crc.to_le_bytes();
    }
    ChecksumOutcome::Finished
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ethernet;
    use etherparse::PacketBuilder;
    use proptest::prelude::*;

    /// Builds a packet whose checksum is computed by etherparse. Returns the packet, its
    /// `EtherType` and the offset of the checksum.
    fn packet(v6: bool, tcp: bool, payload: &[u8]) -> (Vec<u8>, u16, usize) {
        let mut out = Vec::new();
        if v6 {
            let b = PacketBuilder::ipv6([1; 16], [7; 16], 64);
            if tcp {
                b.tcp(80, 1025, 7, 999).write(&mut out, payload)
            } else {
                b.udp(53, 1025).write(&mut out, payload)
            }
            .unwrap();
        } else {
            let b = PacketBuilder::ipv4([10, 1, 2, 3], [10, 4, 5, 6], 64);
            if tcp {
                b.tcp(80, 1025, 7, 999).write(&mut out, payload)
            } else {
                b.udp(53, 1025).write(&mut out, payload)
            }
            .unwrap();
        }
        let ip_len = if v6 { 40 } else { 20 };
        (
            out,
            if v6 { ethernet::IPV6 } else { ethernet::IPV4 },
            ip_len + if tcp { 16 } else { 6 },
        )
    }

    proptest! {
        #[test]
        fn partial_is_finished_as_etherparse_does(v6: bool, tcp: bool, payload in prop::collection::vec(any::<u8>(), 0..1500)) {
            let (good, ether_type, field) = packet(v6, tcp, &payload);
            let mut bytes = good.clone();
            let p = IpPacket::parse(&bytes, ether_type).unwrap();
            let partial = fold(pseudo_header(p.src, p.dst, p.protocol, p.len - p.l4_offset));
            bytes[field..field + 2].copy_from_slice(&partial.to_be_bytes());
            prop_assert_eq!(finish_partial(&mut bytes, &p), ChecksumOutcome::Finished);
            prop_assert_eq!(&bytes, &good);
            finish_partial(&mut bytes, &p);
            prop_assert_eq!(&bytes, &good);
        }
    }

    #[test]
    fn sctp_crc_has_the_known_value() {
        // CRC32c of 32 zero bytes is 0x8a9136aa (RFC 3720, B.4).
        let mut l4 = [0u8; 32];
        assert_eq!(finish_crc32c(&mut l4), ChecksumOutcome::Finished);
        assert_eq!(l4[8..12], 0x8a91_36aau32.to_le_bytes());
        assert_eq!(finish_crc32c(&mut l4), ChecksumOutcome::Complete);
    }
}
