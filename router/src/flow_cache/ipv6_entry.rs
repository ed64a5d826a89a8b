//! The cache entry of a flow that uses IPv6, and the packet rewrite that it replays.

use viaduct_encap::ethernet::{HEADER_LEN as ETHERNET, IPV4, IPV6};
use viaduct_encap::layout::{ipv4, ipv6, over_v4, over_v6, tcp, udp};
use viaduct_encap::{IpPacket, checksum, is_valid_outer_checksum, patch_v6, write_checksum6};
use viaduct_fib::InterfaceId;
use zerocopy::FromZeros;

use super::checksums;
use super::entry::{decrement_ttl, fixed_outer_sum, fold, outer_end, patch_outer, put};
use super::ipv6_key::{Ipv6FlowKey, is_ipv6};
use super::key::{TCP, UDP, read_at};
use super::{CacheEntry, ForwardingDecision, IngressSide};
use crate::frame::Frame;

/// The cached forwarding decision for one flow. Occupies three cache lines.
#[derive(Clone, Copy, Debug, FromZeros)]
#[repr(C, align(64))]
pub(crate) struct Ipv6FlowEntry {
    key: Ipv6FlowKey,
    /// The generation that the cache had when this entry was created.
    generation: u32,
    egress: u16,
    mtu: u16,
    /// For an IPv4 tunnel, the sum of the outer header's constant fields.
    outer_sum: u16,
    /// The sum of the inner packet's pseudo-header, excluding the length.
    pseudo_header: u16,
    /// The number of valid bytes in `header`.
    header_len: u8,
    /// The length of the inner IP header, which tells its version.
    ip_header_len: u8,
    /// The offset of the checksum in the transport header.
    checksum_offset: u8,
    /// All headers that precede the inner IP packet at egress.
    header: [u8; over_v6::PACKET],
}

impl CacheEntry for Ipv6FlowEntry {
    type Key = Ipv6FlowKey;

    fn new<S: IngressSide>(
        key: Ipv6FlowKey,
        generation: u32,
        decision: ForwardingDecision,
        packet: &[u8],
    ) -> Option<Self> {
        let header_len = match decision.egress {
            InterfaceId::UNDERLAY if is_ipv6(packet) => over_v6::PACKET,
            InterfaceId::UNDERLAY => over_v4::PACKET,
            _ => ETHERNET,
        };
        let (rewritten, ip) = packet.split_at_checked(header_len)?;
        let mut header = [0; _];
        header.get_mut(..header_len)?.copy_from_slice(rewritten);
        let ether_type = u16::from_be_bytes(*rewritten.last_chunk()?);
        let inner = IpPacket::parse(ip, ether_type).ok()?;
        let has_no_options = matches!(
            (ether_type, inner.l4_offset),
            (IPV4, ipv4::HEADER_LEN) | (IPV6, ipv6::HEADER_LEN)
        );
        let checksum_offset = match inner.protocol {
            TCP => tcp::CHECKSUM,
            UDP => udp::CHECKSUM,
            _ => return None,
        };
        // A truncated packet has no ports, so it does not represent its flow.
        ip.get(inner.l4_offset..)?
            .get(checksum_offset..)?
            .first_chunk::<2>()?;
        // A CE mark copied to the inner header applies to this packet only.
        if !has_no_options || ip.first_chunk() != Some(&key.ip_start()) {
            return None;
        }
        let pseudo_header = checksum::pseudo_header(inner.src, inner.dst, inner.protocol, 0);
        Some(Self {
            key,
            generation,
            egress: decision.egress.0,
            mtu: decision.mtu,
            outer_sum: fixed_outer_sum(read_at(&header, ETHERNET)),
            pseudo_header: checksum::fold(pseudo_header),
            header_len: u8::try_from(header_len).ok()?,
            ip_header_len: u8::try_from(inner.l4_offset).ok()?,
            checksum_offset: u8::try_from(checksum_offset).ok()?,
            header,
        })
    }

    #[inline(always)]
    fn matches(&self, key: &Ipv6FlowKey, generation: u32) -> bool {
        self.generation == generation && self.key.equals(key)
    }

    #[inline(always)]
    fn apply<S: IngressSide>(
        &self,
        frame: &mut Frame<'_>,
        checksums_finished: &mut u64,
    ) -> Option<InterfaceId> {
        let packet = frame.packet();
        let (ip_at, end) = if !S::UNDERLAY {
            (ETHERNET, packet.len())
        } else if is_ipv6(packet) {
            (over_v6::PACKET, outer_end_v6(packet)?)
        } else {
            (over_v4::PACKET, outer_end(packet)?)
        };
        let ip = packet.get(ip_at..end)?;
        let length = self.checked_length(ip)?;
        let (l4_at, field) = (
            usize::from(self.ip_header_len),
            usize::from(self.checksum_offset),
        );
        let checksum = *ip.get(l4_at..length.into())?.get(field..)?.first_chunk()?;
        let l4_len = length.wrapping_sub(self.ip_header_len.into());
        let partial = fold(u32::from(self.pseudo_header).wrapping_add(l4_len.into()));

        let header_len = usize::from(self.header_len);
        let start = frame.start().wrapping_add(ip_at).checked_sub(header_len)?;
        let packet = frame.set_bounds(start, header_len.wrapping_add(length.into()))?;
        let ip = packet.get_mut(header_len..)?;
        if l4_at == ipv6::HEADER_LEN {
            let hop_limit = ip.get_mut(ipv6::HOP_LIMIT)?;
            *hop_limit = hop_limit.wrapping_sub(1);
        } else {
            decrement_ttl::<0, { ipv4::HEADER_LEN }>(ip.first_chunk_mut()?);
        }
        let is_partial = u16::from_be_bytes(checksum) == partial;
        if checksums::finish(ip, l4_at, field, is_partial, field == udp::CHECKSUM) {
            *checksums_finished = checksums_finished.wrapping_add(1);
        }
        self.write_headers(packet, length)?;
        Some(InterfaceId(self.egress))
    }
}

impl Ipv6FlowEntry {
    /// Returns an IP packet's length, unless it fails the MTU, hop limit or header checksum check.
    #[inline(always)]
    fn checked_length(&self, ip: &[u8]) -> Option<u16> {
        let header = ip.first_chunk()?;
        let (length, [hop_limit]) = if usize::from(self.ip_header_len) == ipv6::HEADER_LEN {
            let payload = u16::from_be_bytes(read_at(header, ipv6::PAYLOAD_LEN));
            (
                payload.checked_add(self.ip_header_len.into())?,
                read_at(header, ipv6::HOP_LIMIT),
            )
        } else if checksum::is_valid_ipv4_header(header) {
            (
                u16::from_be_bytes(read_at(header, ipv4::TOTAL_LEN)),
                read_at(header, ipv4::TTL),
            )
        } else {
            return None;
        };
        (length <= self.mtu && hop_limit > 1).then_some(length)
    }

    /// Writes the egress headers in front of an IP packet of `ip_len` bytes.
    #[inline(always)]
    fn write_headers(&self, packet: &mut [u8], ip_len: u16) -> Option<()> {
        match usize::from(self.header_len) {
            over_v6::PACKET => {
                let udp_len = u16::try_from(packet.len().wrapping_sub(over_v6::UDP)).ok()?;
                let headers = packet.first_chunk_mut()?;
                *headers = self.header;
                patch_v6(headers, udp_len);
                // The flow's first packet shows whether the tunnel computes UDP checksums.
                if read_at(headers, over_v6::UDP + udp::CHECKSUM) != [0; 2] {
                    put(headers, over_v6::UDP + udp::CHECKSUM, [0; 2]);
                    write_checksum6(packet);
                }
            }
            over_v4::PACKET => {
                let headers = packet.first_chunk_mut::<{ over_v4::PACKET }>()?;
                *headers = read_at(&self.header, 0);
                patch_outer(headers, self.outer_sum, ip_len);
            }
            _ => *packet.first_chunk_mut::<ETHERNET>()? = read_at(&self.header, 0),
        }
        Some(())
    }
}

/// Like [`outer_end`], for an IPv6 tunnel.
#[inline(always)]
fn outer_end_v6(packet: &[u8]) -> Option<usize> {
    let outer = packet.first_chunk::<{ over_v6::VXLAN }>()?;
    let length = read_at(outer, over_v6::UDP + udp::LENGTH);
    let end = over_v6::UDP.wrapping_add(u16::from_be_bytes(length).into());
    let [source, destination] =
        [0, 16].map(|n| read_at::<16, _>(outer, (ETHERNET + ipv6::SOURCE).wrapping_add(n)));
    let is_valid = length == read_at(outer, ETHERNET + ipv6::PAYLOAD_LEN)
        && is_valid_outer_checksum(
            source.into(),
            destination.into(),
            packet.get(over_v6::UDP..end)?,
        );
    is_valid.then_some(end)
}
