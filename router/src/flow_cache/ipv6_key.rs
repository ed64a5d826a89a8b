//! The key of a flow that uses IPv6 inside the tunnel, outside it, or both.

use viaduct_encap::ethernet::{HEADER_LEN as ETHERNET, IPV4, IPV6};
use viaduct_encap::layout::{ethernet, ipv4, ipv6, over_v4, over_v6, udp};
use viaduct_fib::InterfaceId;
use zerocopy::FromZeros;

use super::IngressSide;
use super::key::{FRAGMENT_AND_PROTOCOL, UDP, hash, read_at, words_equal};

/// The header fields that determine how a packet is forwarded, in wire format.
///
/// ```text
///  0, 1   Ethernet, version, traffic class or TOS
///  2..=5  addresses
///  6      ports and protocol
///  7      VXLAN header; or the port of the pod
///  8, 9   outer source
///  10     outer EtherType, version, traffic class or TOS, and UDP destination port
/// ```
#[derive(Clone, Copy, Debug, FromZeros)]
pub(crate) struct Ipv6FlowKey([u64; 11]);

/// Returns whether an Ethernet frame has the EtherType of IPv6.
#[inline(always)]
pub(crate) fn is_ipv6(frame: &[u8]) -> bool {
    frame.get(ethernet::TYPE..ETHERNET) == Some(&IPV6.to_be_bytes())
}

/// Returns whether a received frame has an inner or an outer IPv6 header.
#[inline(always)]
pub(crate) fn has_ipv6<S: IngressSide>(frame: &[u8]) -> bool {
    is_ipv6(frame) || (S::UNDERLAY && frame.get(over_v4::INNER..).is_some_and(is_ipv6))
}

impl Ipv6FlowKey {
    /// Extracts the key from a frame. Returns `None` if the frame is too short, has an IPv4 header
    /// with options or of a fragment, or is encapsulated in anything but UDP.
    #[inline(always)]
    pub(crate) fn read<S: IngressSide>(frame: &[u8], ingress: InterfaceId) -> Option<Self> {
        let (inner, [vxlan, source0, source1, outer]) = if S::UNDERLAY {
            read_outer(frame)?
        } else {
            (frame, [ingress.0.into(), 0, 0, 0])
        };
        let start = inner.first_chunk::<16>()?;
        let ip = inner.get(ETHERNET..)?;
        let ([a, b, c, d], protocol, ports) = if is_ipv6(inner) {
            let ip = ip.first_chunk::<{ ipv6::HEADER_LEN + 4 }>()?;
            let [protocol] = read_at(ip, ipv6::NEXT_HEADER);
            let addresses = [0, 8, 16, 24].map(|n| word(ip, ipv6::SOURCE.wrapping_add(n)));
            (addresses, protocol, read_at(ip, ipv6::HEADER_LEN))
        } else {
            let ip = ip.first_chunk::<{ ipv4::HEADER_LEN + 4 }>()?;
            let addresses = [0, word(ip, ipv4::SOURCE), 0, 0];
            (
                addresses,
                plain_ipv4_protocol(inner)?,
                read_at(ip, ipv4::HEADER_LEN),
            )
        };
        let ports = u64::from(u32::from_ne_bytes(ports)) | u64::from(protocol) << 32;
        let (first, second) = (word(start, 0), word(start, 8));
        Some(Self([
            first, second, a, b, c, d, ports, vxlan, source0, source1, outer,
        ]))
    }

    #[inline(always)]
    pub(super) fn equals(&self, other: &Self) -> bool {
        words_equal(&self.0, &other.0)
    }

    /// Hashes the addresses and ports with secret seeds.
    #[inline(always)]
    pub(super) fn hash(&self, seeds: [u64; 2]) -> u32 {
        let [_, _, a, b, c, d, ports, ..] = self.0;
        let addresses = u64::from(hash(a, b, seeds)) << 32 | u64::from(hash(c, d, seeds));
        hash(addresses, ports, seeds)
    }

    /// Returns whether the inner packet is IPv6.
    pub(crate) fn is_ipv6(&self) -> bool {
        matches!(self.ip_start(), [0x60..0x70, _])
    }

    /// Returns the first two bytes of the inner IP header, which include the ECN field.
    pub(super) fn ip_start(&self) -> [u8; 2] {
        let [_, second, ..] = self.0;
        read_at(&second.to_ne_bytes(), 6)
    }
}

/// Splits a VXLAN packet into the inner frame and the last four words of the key.
#[inline(always)]
fn read_outer(frame: &[u8]) -> Option<(&[u8], [u64; 4])> {
    let (inner, protocol, [source0, source1], tunnel) = if is_ipv6(frame) {
        let (outer, inner) = frame.split_first_chunk::<{ over_v6::INNER }>()?;
        let [protocol] = read_at(outer, ETHERNET + ipv6::NEXT_HEADER);
        let source = [0, 8].map(|n| word(outer, (ETHERNET + ipv6::SOURCE).wrapping_add(n)));
        (inner, protocol, source, outer.last_chunk::<16>()?)
    } else {
        let (outer, inner) = frame.split_first_chunk::<{ over_v4::INNER }>()?;
        let source = u32::from_ne_bytes(read_at(outer, ETHERNET + ipv4::SOURCE));
        (
            inner,
            plain_ipv4_protocol(frame)?,
            [source.into(), 0],
            outer.last_chunk()?,
        )
    };
    let start = u32::from_ne_bytes(read_at(frame.first_chunk::<16>()?, ethernet::TYPE));
    let port = u16::from_ne_bytes(read_at(tunnel, udp::DESTINATION));
    let rest = u64::from(start) | u64::from(port) << 32;
    (protocol == UDP).then_some((
        inner,
        [word(tunnel, udp::HEADER_LEN), source0, source1, rest],
    ))
}

/// Returns a frame's IP protocol, if it has an unfragmented IPv4 packet without options.
#[inline(always)]
fn plain_ipv4_protocol(frame: &[u8]) -> Option<u8> {
    let headers = frame.first_chunk::<{ ETHERNET + ipv4::HEADER_LEN }>()?;
    let is_plain = read_at(headers, ethernet::TYPE) == IPV4.to_be_bytes()
        && read_at(headers, ETHERNET) == [ipv4::VERSION_IHL];
    let fields = u32::from_be_bytes(read_at(headers, ETHERNET + ipv4::FRAGMENT));
    u8::try_from(fields & FRAGMENT_AND_PROTOCOL)
        .ok()
        .filter(|_| is_plain)
}

#[inline(always)]
fn word<const N: usize>(bytes: &[u8; N], at: usize) -> u64 {
    u64::from_ne_bytes(read_at(bytes, at))
}
