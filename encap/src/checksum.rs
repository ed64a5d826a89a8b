//! The Internet checksum (RFC 1071, RFC 1624).
#![allow(
    clippy::inline_always,
    reason = "`is_valid_ipv4_header` is a few instructions of the path of each packet"
)]
#![deny(clippy::indexing_slicing, clippy::arithmetic_side_effects)]
#![cfg_attr(test, allow(clippy::indexing_slicing, clippy::arithmetic_side_effects))]

use std::net::IpAddr;

use crate::layout::udp;

/// The number of bytes that [`sum`] adds in parallel. The bytes form eight lanes of four bytes
/// each, so that the compiler can vectorize the addition.
const BLOCK: usize = 32;

/// Computes the ones' complement sum of 16-bit words in network order. The result can be added to
/// other sums and then folded. If the length is odd, the last byte is treated as the high half of a
/// word.
#[inline]
pub fn sum(bytes: &[u8]) -> u64 {
    // Added in the machine's byte order and swapped once at the end: the sum
    // does not depend on it (RFC 1071, section 2 B). A 64-bit lane of 32-bit
    // words cannot overflow below 2^32 words, far above any packet.
    let (blocks, rest) = bytes.as_chunks::<BLOCK>();
    let mut lanes = [0u64; BLOCK / 4];
    for block in blocks {
        for (lane, &word) in lanes.iter_mut().zip(block.as_chunks::<4>().0) {
            *lane = lane.wrapping_add(u64::from(u32::from_ne_bytes(word)));
        }
    }
    let mut total = lanes.iter().fold(0u64, |a, &b| a.wrapping_add(b));
    let (words, rest) = rest.as_chunks::<4>();
    for &word in words {
        total = total.wrapping_add(u64::from(u32::from_ne_bytes(word)));
    }
    let last = match *rest {
        [a, b, c] => [a, b, c, 0],
        [a, b] => [a, b, 0, 0],
        [a] => [a, 0, 0, 0],
        _ => [0; 4],
    };
    total = total.wrapping_add(u64::from(u32::from_ne_bytes(last)));
    u64::from(fold(total).to_be())
}

/// Verifies the checksum of an IPv4 header that has no options. The caller must not pass a header
/// that is all zeros.
///
/// A valid header sums to all ones (RFC 1071), which is a multiple of 65,535. Adding 64-bit words
/// with carry gives the same remainder in any byte order, because 2^64 and 2^16 are both 1 modulo
/// 65,535.
#[inline(always)]
pub fn is_valid_ipv4_header(header: &[u8; 20]) -> bool {
    let add = |a: u64, b: u64| {
        let (sum, carry) = a.overflowing_add(b);
        sum.wrapping_add(u64::from(carry))
    };
    let (words, rest) = header.as_chunks::<8>();
    let sum = words
        .iter()
        .fold(0, |sum, word| add(sum, u64::from_ne_bytes(*word)));
    let last = rest
        .first_chunk()
        .map_or(0, |last| u32::from_ne_bytes(*last));
    add(sum, last.into()) % 0xffff == 0
}

/// Folds a ones' complement sum to 16 bits, without complementing the result.
#[inline]
pub const fn fold(sum: u64) -> u16 {
    let mut s = (sum >> 32).wrapping_add(sum & 0xffff_ffff);
    s = (s >> 32).wrapping_add(s & 0xffff_ffff);
    s = (s >> 16).wrapping_add(s & 0xffff);
    s = (s >> 16).wrapping_add(s & 0xffff);
    s = (s >> 16).wrapping_add(s & 0xffff);
    #[expect(clippy::cast_possible_truncation, reason = "folded to 16 bits above")]
    {
        s as u16
    }
}

/// Updates a checksum incrementally after one 16-bit word changes from `before` to `after`:
/// `HC' = ~(~HC + ~m + m')` (RFC 1624, equation 3).
#[inline]
pub const fn update(checksum: u16, before: u16, after: u16) -> u16 {
    !fold(
        (!checksum as u64)
            .wrapping_add(!before as u64)
            .wrapping_add(after as u64),
    )
}

/// Returns the unfolded sum of the pseudo-header (RFC 9293, section 3.1; RFC 8200, section 8.1).
/// `length` is the length of the upper-layer packet in bytes.
#[inline]
pub fn pseudo_header(src: IpAddr, dst: IpAddr, protocol: u8, length: usize) -> u64 {
    let addresses = match (src, dst) {
        (IpAddr::V4(s), IpAddr::V4(d)) => {
            u64::from(s.to_bits()).wrapping_add(u64::from(d.to_bits()))
        }
        (IpAddr::V6(s), IpAddr::V6(d)) => words(s.to_bits()).wrapping_add(words(d.to_bits())),
        // Mixed families cannot occur in a packet from `IpPacket::parse`.
        _ => 0,
    };
    addresses
        .wrapping_add(u64::from(protocol))
        .wrapping_add(length as u64)
}

/// Sums an IPv6 address as 32-bit words.
#[inline]
const fn words(address: u128) -> u64 {
    const LOW: u128 = 0xffff_ffff;
    let total = (address >> 96)
        .wrapping_add(address >> 64 & LOW)
        .wrapping_add(address >> 32 & LOW)
        .wrapping_add(address & LOW);
    total as u64
}

/// Completes a partial TCP or UDP checksum. The checksum field is at offset `field` in `l4`, and
/// must hold the folded pseudo-header sum.
pub fn finish(l4: &mut [u8], field: usize) {
    // The field holds the pseudo-header's sum, so one sum over everything is
    // the whole checksum.
    let mut checksum = !fold(sum(l4));
    if field == udp::CHECKSUM && checksum == 0 {
        checksum = 0xffff; // RFC 768: zero means none
    }
    if let Some(bytes) = l4.get_mut(field..).and_then(<[u8]>::first_chunk_mut::<2>) {
        *bytes = checksum.to_be_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_update_equals_a_new_sum(mut words in prop::collection::vec(any::<u16>(), 2..20), at in 0usize..20, new: u16) {
            let bytes = |w: &[u16]| w.iter().flat_map(|w| w.to_be_bytes()).collect::<Vec<_>>();
            let at = at % words.len();
            let before = !fold(sum(&bytes(&words)));
            let updated = update(before, words[at], new);
            words[at] = new;
            words.push(updated);
            // With either representation of zero, the receiver's sum is all ones, unless all words
            // are zero.
            let total = fold(sum(&bytes(&words)));
            prop_assert!(total == 0xffff || words.iter().all(|&w| w == 0 || w == 0xffff));
        }
    }
}
