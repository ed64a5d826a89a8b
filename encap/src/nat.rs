//! Rewrites the addresses and ports of a TCP or UDP packet (RFC 3022, section 4.2).

use crate::checksum::{fold, sum, update};
use crate::layout::{ipv4, ipv6, tcp, udp};

const TCP: u8 = 6;
const UDP: u8 = 17;

/// Gives the IP packet at `ip[0]` new addresses and ports, each with the source first. An IPv4
/// address is the last four of its 16 bytes.
///
/// The transport checksum must be complete. It is updated incrementally, so a wrong one stays
/// wrong. Returns `None` and changes nothing unless a TCP or UDP header follows a minimal IP header.
pub fn apply_nat(ip: &mut [u8], addresses: &[u8; 32], ports: [u8; 4]) -> Option<()> {
    let is_ipv4 = *ip.first()? == ipv4::VERSION_IHL;
    let (header_len, protocol) = match ip.first()? >> 4 {
        4 if is_ipv4 => (ipv4::HEADER_LEN, ipv4::PROTOCOL),
        6 => (ipv6::HEADER_LEN, ipv6::NEXT_HEADER),
        _ => return None,
    };
    let (header, l4) = ip.split_at_mut_checked(header_len)?;
    let protocol = *header.get(protocol)?;
    let (start, rest) = l4.split_at_mut_checked(match protocol {
        TCP => tcp::CHECKSUM,
        UDP => udp::CHECKSUM,
        _ => return None,
    })?;
    let field = rest.first_chunk_mut::<2>()?;
    let addresses = if is_ipv4 {
        let pair = [12, 13, 14, 15, 28, 29, 30, 31].map(|at| addresses[at]);
        let change = replace(header.last_chunk_mut()?, &pair);
        adjust(header.get_mut(ipv4::CHECKSUM..)?.first_chunk_mut()?, change);
        change
    } else {
        replace(header.last_chunk_mut()?, addresses)
    };
    let ports = replace(start.first_chunk_mut()?, &ports);
    // A UDP checksum of zero means that there is none (RFC 768).
    if protocol == TCP || *field != [0; 2] {
        adjust(field, addresses);
        adjust(field, ports);
        if protocol == UDP && *field == [0; 2] {
            *field = [0xff; 2];
        }
    }
    Some(())
}

/// Overwrites `bytes`, and returns their sums before and after.
fn replace<const N: usize>(bytes: &mut [u8; N], new: &[u8; N]) -> (u16, u16) {
    let old = std::mem::replace(bytes, *new);
    (fold(sum(&old)), fold(sum(new)))
}

fn adjust(checksum: &mut [u8; 2], (before, after): (u16, u16)) {
    *checksum = update(u16::from_be_bytes(*checksum), before, after).to_be_bytes();
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;
    use proptest::prelude::*;

    use super::*;

    fn packet(is_ipv6: bool, is_tcp: bool, (addresses, ports): ([u8; 32], [u8; 4])) -> Vec<u8> {
        let [from, to] = addresses.as_chunks::<16>().0.try_into().unwrap();
        let last = |it: [u8; 16]| *it.last_chunk().unwrap();
        let ip = if is_ipv6 {
            PacketBuilder::ipv6(from, to, 64)
        } else {
            PacketBuilder::ipv4(last(from), last(to), 64)
        };
        let [from, to] = [0, 2].map(|at| u16::from_be_bytes([ports[at], ports[at + 1]]));
        let mut bytes = Vec::new();
        if is_tcp {
            ip.tcp(from, to, 1, 2).write(&mut bytes, b"odd").unwrap();
        } else {
            ip.udp(from, to).write(&mut bytes, b"odd").unwrap();
        }
        bytes
    }

    proptest! {
        #[test]
        fn the_result_equals_a_packet_built_with_the_new_tuple(
            is_ipv6: bool,
            is_tcp: bool,
            old: ([u8; 32], [u8; 4]),
            new: ([u8; 32], [u8; 4]),
        ) {
            let mut bytes = packet(is_ipv6, is_tcp, old);
            prop_assert_eq!(apply_nat(&mut bytes, &new.0, new.1), Some(()));
            prop_assert_eq!(bytes, packet(is_ipv6, is_tcp, new));
        }
    }

    #[test]
    fn a_datagram_without_a_checksum_gets_none() {
        let mut bytes = packet(false, false, ([1; 32], [2; 4]));
        bytes[26..28].fill(0);
        apply_nat(&mut bytes, &[3; 32], [4; 4]).unwrap();
        assert_eq!(bytes[20..28], [4, 4, 4, 4, 0, 11, 0, 0]);
    }
}
