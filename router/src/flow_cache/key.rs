//! The flow cache key. It holds every header field that affects the forwarding of a plain packet,
//! which is an unfragmented TCP or UDP packet over IPv4 without options.
//!
//! ```text
//!                             0          14      34
//!  from a pod                 +----------+-------+-----------+
//!                             | Ethernet | IPv4  | TCP, UDP  |
//!                             +----------+-------+-----------+
//!  0          14      34    42      50         64      84
//!  +----------+-------+-----+-------+----------+-------+-----------+
//!  | Ethernet | IPv4  | UDP | VXLAN | Ethernet | IPv4  | TCP, UDP  |   from the underlay
//!  +----------+-------+-----+-------+----------+-------+-----------+
//! ```

use viaduct_encap::checksum;
use viaduct_encap::ethernet::HEADER_LEN;
use viaduct_encap::layout::{ethernet, ipv4, over_v4, tcp, udp};
use viaduct_fib::InterfaceId;
use zerocopy::FromZeros;

use super::IngressSide;

/// Offset of the inner Ethernet header in a VXLAN packet.
const OUTER: usize = over_v4::INNER;
/// Offsets of the IP header and the L4 ports in a frame with IPv4 and no options.
const IP: usize = HEADER_LEN;
const PORTS: usize = IP + ipv4::HEADER_LEN;
/// Bytes from the start of the Ethernet header to the end of the L4 ports.
const HEADERS: usize = PORTS + 4;
/// The three bytes that identify a frame as IPv4 without options: the EtherType, followed by the IP
/// version and header length (RFC 791, section 3.1).
const PLAIN_IPV4: [u8; 3] = [8, 0, ipv4::VERSION_IHL];
/// Mask for the four bytes that start at the IPv4 flags. It keeps MF, the fragment offset and the
/// protocol, and clears DF and the TTL.
pub(super) const FRAGMENT_AND_PROTOCOL: u32 = 0x3fff_00ff;
/// Offsets of the TCP and UDP checksums from the start of an IPv4 header without options.
#[expect(clippy::cast_possible_truncation, reason = "36")]
const TCP_CHECKSUM: u8 = (ipv4::HEADER_LEN + tcp::CHECKSUM) as u8;
#[expect(clippy::cast_possible_truncation, reason = "26")]
const UDP_CHECKSUM: u8 = (ipv4::HEADER_LEN + udp::CHECKSUM) as u8;
/// Protocol numbers (IANA).
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// A flow cache key, made of the header fields that determine how a packet is forwarded, in wire
/// format. Only unfragmented TCP or UDP packets over IPv4 without options are cached. The key
/// includes the fields that identify such packets, so no other kind of packet can match a cached
/// key.
///
/// ```text
///  0, 1  Ethernet, version, header length, TOS
///  2     addresses
///  3     ports; fragment and protocol
///  4     VXLAN header
///  5     outer source, UDP destination port, outer version and TOS; or the port of the pod
/// ```
#[derive(Clone, Copy, Debug, FromZeros)]
pub(crate) struct FlowCacheKey([u64; 6]);

impl FlowCacheKey {
    /// Extracts the flow cache key from a frame. Returns `None` if the frame is too short, or if it
    /// is encapsulated and its outer headers are not unfragmented UDP over IPv4.
    #[inline(always)]
    pub(crate) fn read<S: IngressSide>(packet: &[u8], ingress: InterfaceId) -> Option<Self> {
        if !S::UNDERLAY {
            return Some(Self::new(packet.first_chunk()?, 0, u64::from(ingress.0)));
        }
        let (outer, rest) = packet.split_first_chunk::<OUTER>()?;
        let fields = u32::from_be_bytes(read_at(outer, over_v4::IP + ipv4::FRAGMENT))
            & FRAGMENT_AND_PROTOCOL;
        if read_at(outer, ethernet::TYPE) != [8, 0] || fields != u32::from(UDP) {
            return None;
        }
        let source = u64::from(u32::from_ne_bytes(read_at(
            outer,
            over_v4::IP + ipv4::SOURCE,
        )));
        let port = u64::from(u16::from_ne_bytes(read_at(
            outer,
            over_v4::UDP + udp::DESTINATION,
        )));
        let tos = u64::from(u16::from_ne_bytes(read_at(outer, over_v4::IP)));
        let sender = source | port << 32 | tos << 48;
        let vxlan = u64::from_ne_bytes(read_at(outer, over_v4::VXLAN));
        Some(Self::new(rest.first_chunk()?, vxlan, sender))
    }

    #[inline(always)]
    fn new(packet: &[u8; HEADERS], vxlan: u64, sender: u64) -> Self {
        let ports = u64::from(u32::from_ne_bytes(read_at(packet, PORTS)));
        let fields = u32::from_ne_bytes(read_at(packet, IP + ipv4::FRAGMENT))
            & FRAGMENT_AND_PROTOCOL.to_be();
        Self([
            u64::from_ne_bytes(read_at(packet, 0)),
            u64::from_ne_bytes(read_at(packet, 8)),
            u64::from_ne_bytes(read_at(packet, IP + ipv4::SOURCE)),
            ports | u64::from(fields) << 32,
            vxlan,
            sender,
        ])
    }

    #[inline(always)]
    pub(super) fn equals(&self, other: &Self) -> bool {
        words_equal(&self.0, &other.0)
    }

    /// Returns the offset of the transport checksum from the start of the IP header. Returns `None`
    /// unless the packet is unfragmented TCP or UDP over IPv4 without options.
    pub(super) fn checksum_offset<S: IngressSide>(&self) -> Option<u8> {
        let [_, second, _, third, _, sender] = self.0;
        let [.., t0, t1, version, _] = second.to_ne_bytes();
        let [.., f0, f1, _, protocol] = third.to_ne_bytes();
        let [.., outer_version, _] = sender.to_ne_bytes();
        if [t0, t1, version] != PLAIN_IPV4 || [f0, f1] != [0, 0] {
            return None;
        }
        if S::UNDERLAY && outer_version != ipv4::VERSION_IHL {
            return None;
        }
        match protocol {
            TCP => Some(TCP_CHECKSUM),
            UDP => Some(UDP_CHECKSUM),
            _ => None,
        }
    }

    /// Returns the 16-bit ones' complement sum of the addresses and the protocol in the
    /// pseudo-header. The sum excludes the length field.
    pub(super) fn pseudo_header(&self) -> u16 {
        let [_, _, addresses, third, _, _] = self.0;
        let [.., protocol] = third.to_ne_bytes();
        let addresses = checksum::sum(&addresses.to_ne_bytes());
        checksum::fold(addresses.wrapping_add(u64::from(protocol)))
    }

    /// Returns the inner TOS byte.
    pub(super) fn tos(&self) -> u8 {
        let [_, second, _, _, _, _] = self.0;
        let [.., tos] = second.to_ne_bytes();
        tos
    }
}

/// Compares two keys with a single branch and no function call.
#[inline(always)]
pub(crate) fn words_equal<const N: usize>(one: &[u64; N], other: &[u64; N]) -> bool {
    let words = one.iter().zip(other);
    words.fold(0, |differences, (a, b)| differences | a ^ b) == 0
}

/// Returns the hash of a frame's flow. `None` if the frame is too short.
#[inline(always)]
pub(crate) fn hash_frame<S: IngressSide>(packet: &[u8], seeds: [u64; 2]) -> Option<u32> {
    let inner = if S::UNDERLAY {
        packet.get(OUTER..)?
    } else {
        packet
    };
    let inner = inner.first_chunk::<HEADERS>()?;
    let ports = u32::from_ne_bytes(read_at(inner, PORTS));
    Some(hash(
        u64::from_ne_bytes(read_at(inner, IP + ipv4::SOURCE)),
        ports.into(),
        seeds,
    ))
}

/// Hashes a flow's addresses and ports with secret seeds. The rest of the key is not hashed,
/// because it rarely differs between packets with the same addresses and ports.
#[inline(always)]
pub(super) fn hash(addresses: u64, ports: u64, seeds: [u64; 2]) -> u32 {
    let [a, b] = seeds;
    let product = u128::from(addresses ^ a).wrapping_mul(u128::from(ports ^ b));
    #[expect(clippy::cast_possible_truncation, reason = "a part of both halves")]
    {
        (product as u64 ^ (product >> 64) as u64) as u32
    }
}

/// Reads `N` bytes at offset `at`, or zeros if out of bounds. With a constant offset, the bounds
/// check is optimized away.
#[inline(always)]
pub(crate) fn read_at<const N: usize, const M: usize>(bytes: &[u8; M], at: usize) -> [u8; N] {
    let bytes = bytes.get(at..).and_then(<[u8]>::first_chunk);
    bytes.copied().unwrap_or([0; N])
}
