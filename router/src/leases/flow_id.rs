//! Reads the flow of a *plain* packet: unfragmented TCP or UDP, without IP options or extensions.

use viaduct_encap::ethernet::HEADER_LEN as ETHERNET;
use viaduct_encap::layout::{ipv4, ipv6};
use zerocopy::FromZeros;

use crate::flow_cache::{TCP, UDP, read_at, words_equal};

const TCP_ACK_NUMBER: usize = 8;
const TCP_FLAGS: usize = 13;
const ACK: u8 = 0x10;
const SYN_FIN_RST: u8 = 0x07;
const MORE_FRAGMENTS: u16 = 0x2000;
const IPV6_FRAGMENT: u8 = 44;
/// The protocols and types of ICMP and ICMPv6 echo requests and replies.
const PINGS: [[u8; 2]; 4] = [[1, 8], [1, 0], [58, 128], [58, 129]];

/// One direction of a flow.
#[derive(Clone, Copy, Debug, FromZeros)]
pub(crate) struct FlowId {
    /// The source and the destination, with IPv4 in its mapped form.
    pub(crate) addresses: [u64; 4],
    /// From the top: the VNI, the protocol, the source port and the destination port.
    rest: u64,
}

impl FlowId {
    #[inline]
    pub(super) fn equals(&self, other: &Self) -> bool {
        self.rest == other.rest && words_equal(&self.addresses, &other.addresses)
    }

    #[inline]
    pub(crate) const fn ports(&self) -> [u16; 2] {
        [
            (self.rest >> 16 & 0xffff) as u16,
            (self.rest & 0xffff) as u16,
        ]
    }

    #[inline]
    pub(crate) const fn protocol_and_vni(&self) -> (u8, u32) {
        ((self.rest >> 32 & 0xff) as u8, (self.rest >> 40) as u32)
    }

    /// Returns a hash whose high bits are well mixed.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "it folds both halves")]
    pub(crate) fn hash(&self, seeds: [u64; 4]) -> u64 {
        let mix = |a: u64, b: u64| {
            let product = u128::from(a) * u128::from(b);
            product as u64 ^ (product >> 64) as u64
        };
        let [a, b, c, d] = self.addresses;
        let folded = mix(a ^ b ^ seeds[0], d ^ seeds[1]) ^ mix(self.rest ^ seeds[2], c ^ seeds[3]);
        mix(folded, 0x9e37_79b9_7f4a_7c15)
    }
}

pub(crate) struct PlainPacket {
    pub(crate) flow: FlowId,
    /// The IP packet's length.
    pub(super) len: u16,
    /// The acknowledgement number, or 0 for UDP.
    pub(super) ack: u32,
    /// Whether it may change a connection's state, expires at this node, or is a fragment.
    pub(super) needs_tracking: bool,
}

impl PlainPacket {
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "each caller needs only some fields")]
    pub(crate) fn parse(frame: &[u8], vni: u32) -> Option<Self> {
        Self::read::<false>(frame, vni)
    }

    /// Like [`parse`](Self::parse), but also reads pings and a datagram's first fragment.
    #[inline]
    pub(super) fn parse_for_lease(frame: &[u8], vni: u32) -> Option<Self> {
        Self::read::<true>(frame, vni)
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "as for parse")]
    fn read<const FOR_LEASE: bool>(frame: &[u8], vni: u32) -> Option<Self> {
        let mut is_fragment = false;
        let (&[.., kind_high, kind_low], ip) = frame.split_first_chunk::<ETHERNET>()?;
        let mapped = |it| (u64::from(u32::from_le_bytes(it)) << 32 | 0xffff_0000).to_le();
        let (addresses, len, [ttl, protocol], l4) = match [kind_high, kind_low] {
            [8, 0] => {
                let header = ip.first_chunk::<{ ipv4::HEADER_LEN }>()?;
                let fragment = u16::from_be_bytes(read_at(header, ipv4::FRAGMENT)) & 0x3fff;
                is_fragment = FOR_LEASE && fragment == MORE_FRAGMENTS;
                if header[0] != ipv4::VERSION_IHL || (fragment != 0 && !is_fragment) {
                    return None;
                }
                let address = |at| mapped(read_at(header, ipv4::SOURCE + at));
                let len = u16::from_be_bytes(read_at(header, ipv4::TOTAL_LEN));
                let l4 = ip.get(ipv4::HEADER_LEN..len.into())?;
                (
                    [0, address(0), 0, address(4)],
                    len,
                    read_at(header, ipv4::TTL),
                    l4,
                )
            }
            [0x86, 0xdd] => {
                let header = ip.first_chunk::<{ ipv6::HEADER_LEN }>()?;
                let word = |at| u64::from_ne_bytes(read_at(header, at));
                // A mapped address would share the lease of an IPv4 flow.
                if word(8) == 0 || word(24) == 0 {
                    return None;
                }
                let [high, low, mut protocol, hop_limit] = read_at(header, 4);
                let len = u16::from_be_bytes([high, low]).checked_add(40)?;
                let mut l4 = ip.get(ipv6::HEADER_LEN..len.into())?;
                if FOR_LEASE
                    && protocol == IPV6_FRAGMENT
                    && let Some((&[next, _, 0, 0..8, ..], rest)) = l4.split_first_chunk::<8>()
                {
                    (protocol, l4, is_fragment) = (next, rest, true);
                }
                (
                    [word(8), word(16), word(24), word(32)],
                    len,
                    [hop_limit, protocol],
                    l4,
                )
            }
            _ => return None,
        };
        let header = l4.first_chunk::<8>()?;
        let ports = u32::from_be_bytes(read_at(header, 0));
        let (ports, ack) = match [protocol, header[0]] {
            [UDP, _] => (ports, Some(0)),
            [TCP, _] => (ports, steady_ack(l4.first_chunk()?)),
            ping if FOR_LEASE && PINGS.contains(&ping) => (0, Some(0)),
            _ => return None,
        };
        let rest = u64::from(vni) << 40 | u64::from(protocol) << 32 | u64::from(ports);
        Some(Self {
            flow: FlowId { addresses, rest },
            len,
            ack: ack.unwrap_or(0),
            needs_tracking: ack.is_none() || ttl <= 1 || is_fragment,
        })
    }
}

/// Returns a segment's acknowledgement number, unless it may change its connection's state.
#[inline]
fn steady_ack(tcp: &[u8; 20]) -> Option<u32> {
    (tcp[TCP_FLAGS] & (ACK | SYN_FIN_RST) == ACK)
        .then(|| u32::from_be_bytes(read_at(tcp, TCP_ACK_NUMBER)))
}

/// Returns the `len` and `ack` of a plain IPv4 frame, on the same condition.
#[inline]
pub(super) fn steady_ipv4(frame: &[u8]) -> Option<(u16, u32)> {
    let (header, l4) = frame.split_first_chunk::<{ ETHERNET + ipv4::HEADER_LEN }>()?;
    let ack = match header[ETHERNET + ipv4::PROTOCOL] {
        UDP => 0,
        _ => steady_ack(l4.first_chunk()?)?,
    };
    Some((
        u16::from_be_bytes(read_at(header, ETHERNET + ipv4::TOTAL_LEN)),
        ack,
    ))
}
