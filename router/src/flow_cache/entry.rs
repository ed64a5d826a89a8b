//! The cache entry of an IPv4 flow, and the packet rewrite that it replays.

use viaduct_encap::ethernet::HEADER_LEN as ETHERNET;
use viaduct_encap::layout::ipv4::{self, HEADER_LEN as IPV4, VERSION_IHL};
use viaduct_encap::layout::over_v4::{IP, PACKET as TUNNEL, UDP, VXLAN};
use viaduct_encap::layout::{ethernet, udp};
use viaduct_encap::{MIN_TUNNEL_PAYLOAD, checksum, is_valid_outer_checksum, patch_v4};
use viaduct_fib::InterfaceId;
use zerocopy::FromZeros;

use super::key::{FlowCacheKey, read_at};
use super::{CacheEntry, ForwardingDecision, IngressSide, checksums};
use crate::frame::Frame;

/// The number of bytes that VXLAN encapsulation adds to an IP packet.
#[expect(clippy::cast_possible_truncation, reason = "50")]
const TUNNEL_OVERHEAD: u16 = (TUNNEL - IP) as u16;

/// The length of the shortest IP packet that holds a tunnel.
#[expect(clippy::cast_possible_truncation, reason = "56")]
const MIN_TUNNEL_LEN: u16 = (IPV4 + udp::HEADER_LEN + MIN_TUNNEL_PAYLOAD) as u16;

/// The cached forwarding decision for one flow. Occupies two cache lines.
#[derive(Clone, Copy, Debug, FromZeros)]
#[repr(C, align(128))]
pub(crate) struct FlowCacheEntry {
    key: FlowCacheKey,
    /// The generation (version number) that the flow cache had when this entry was created. The
    /// generation advances on every FIB change.
    generation: u32,
    egress: u16,
    /// The route's MTU.
    mtu: u16,
    /// The 16-bit ones' complement sum of the outer IPv4 header, excluding the header's length and
    /// checksum fields.
    outer_sum: u16,
    /// The 16-bit ones' complement sum of the inner packet's pseudo-header, excluding the length
    /// field.
    pseudo_header: u16,
    /// Number of valid bytes in [`header`](Self::header).
    header_len: u8,
    /// Offset of the transport checksum from the start of the IP header.
    checksum_offset: u8,
    may_be_tunnel: bool,
    /// Padding, so that `header` starts on the second cache line.
    _padding: u8,
    header: [u8; TUNNEL],
}

impl CacheEntry for FlowCacheEntry {
    type Key = FlowCacheKey;

    fn new<S: IngressSide>(
        key: FlowCacheKey,
        generation: u32,
        decision: ForwardingDecision,
        packet: &[u8],
    ) -> Option<Self> {
        let header_len = if decision.egress == InterfaceId::UNDERLAY {
            TUNNEL
        } else {
            ETHERNET
        };
        let (rewritten, ip) = packet.split_at_checked(header_len)?;
        let mut header = [0; TUNNEL];
        header.get_mut(..header_len)?.copy_from_slice(rewritten);
        let outer = header.get(IP..UDP)?;
        // An outer IPv6 header does not fit. A CE mark copied to the inner header applies to this
        // packet only.
        let outer_is_ipv4 = header_len == ETHERNET
            || (read_at(&header, ethernet::TYPE) == [8, 0, VERSION_IHL]
                && outer.get(ipv4::PROTOCOL) == Some(&17));
        if !outer_is_ipv4 || ip.get(..2)? != [VERSION_IHL, key.tos()] {
            return None;
        }
        // A truncated packet has no ports, so it does not represent its flow.
        let checksum_at = key.checksum_offset::<S>()?;
        if ip.len() < usize::from(checksum_at).saturating_add(2) {
            return None;
        }
        Some(Self {
            key,
            generation,
            egress: decision.egress.0,
            mtu: decision.mtu,
            outer_sum: fixed_outer_sum(read_at(&header, IP)),
            pseudo_header: key.pseudo_header(),
            header_len: u8::try_from(header_len).ok()?,
            checksum_offset: checksum_at,
            may_be_tunnel: decision.has_offloads
                && usize::from(checksum_at) == IPV4 + udp::CHECKSUM,
            _padding: 0,
            header,
        })
    }

    #[inline(always)]
    fn matches(&self, key: &FlowCacheKey, generation: u32) -> bool {
        self.generation == generation && self.key.equals(key)
    }

    #[inline(always)]
    fn apply<S: IngressSide>(
        &self,
        frame: &mut Frame<'_>,
        checksums_finished: &mut u64,
    ) -> Option<InterfaceId> {
        let ip_at = if S::UNDERLAY { TUNNEL } else { ETHERNET };
        let packet = frame.packet();
        let ip = if S::UNDERLAY {
            let end = outer_end(packet)?;
            packet.get(ip_at..end)?
        } else {
            packet.get(ip_at..)?
        };
        let header = ip.first_chunk::<IPV4>()?;
        let length = u16::from_be_bytes(read_at(header, ipv4::TOTAL_LEN));
        let [ttl] = read_at(header, ipv4::TTL);
        let ip = ip.get(..usize::from(length))?;
        let field = usize::from(self.checksum_offset);
        let checksum = <[u8; 2]>::try_from(ip.get(field..field.wrapping_add(2))?).ok()?;
        if length > self.mtu || ttl <= 1 || !checksum::is_valid_ipv4_header(header) {
            return None;
        }
        let is_partial = u16::from_be_bytes(checksum) == self.partial_checksum(length);
        let header_len = usize::from(self.header_len);
        let start = frame.start().wrapping_add(ip_at).checked_sub(header_len)?;
        let packet = frame.set_bounds(start, header_len.wrapping_add(usize::from(length)))?;
        if header_len == TUNNEL {
            let headers = packet.first_chunk_mut::<{ TUNNEL + IPV4 }>()?;
            put(headers, 0, self.header);
            patch_outer(headers, self.outer_sum, length);
            decrement_ttl::<TUNNEL, _>(headers);
        } else {
            let headers = packet.first_chunk_mut::<{ ETHERNET + IPV4 }>()?;
            put(headers, 0, read_at::<ETHERNET, _>(&self.header, 0));
            decrement_ttl::<ETHERNET, _>(headers);
        }
        let may_be_tunnel = length >= MIN_TUNNEL_LEN && self.may_be_tunnel;
        if (is_partial || may_be_tunnel)
            && let Some(ip) = packet.get_mut(header_len..)
            && checksums::finish(
                ip,
                IPV4,
                field.wrapping_sub(IPV4),
                is_partial,
                may_be_tunnel,
            )
        {
            *checksums_finished = checksums_finished.wrapping_add(1);
        }
        Some(InterfaceId(self.egress))
    }
}

impl FlowCacheEntry {
    /// Reads a word from each of the entry's cache lines, in order to prefetch them.
    #[inline(always)]
    pub(super) fn touch(&self) -> (u32, u8) {
        let [.., last] = self.header;
        (self.generation, last)
    }

    /// Returns the pseudo-header sum, which a sender with checksum offload leaves in the checksum
    /// field.
    #[inline(always)]
    fn partial_checksum(&self, ip_len: u16) -> u16 {
        fold(u32::from(self.pseudo_header).wrapping_add(u32::from(ip_len.wrapping_sub(ipv4::LEN))))
    }
}

/// Returns the sum of an outer IPv4 header, excluding its length and checksum.
pub(super) fn fixed_outer_sum(mut header: [u8; IPV4]) -> u16 {
    put(&mut header, ipv4::TOTAL_LEN, [0; 2]);
    put(&mut header, ipv4::CHECKSUM, [0; 2]);
    checksum::fold(checksum::sum(&header))
}

/// Writes the lengths and the checksum of an IPv4 tunnel, for an inner packet of `ip_len` bytes.
#[inline(always)]
pub(super) fn patch_outer<const N: usize>(headers: &mut [u8; N], fixed_sum: u16, ip_len: u16) {
    let total = ip_len.wrapping_add(TUNNEL_OVERHEAD);
    let sum = !fold(u32::from(fixed_sum).wrapping_add(u32::from(total)));
    patch_v4(headers, total, sum);
}

/// Returns the offset at which the inner frame of a VXLAN packet ends. Returns `None` if a length
/// or checksum in the outer headers is wrong.
#[inline(always)]
pub(super) fn outer_end(packet: &[u8]) -> Option<usize> {
    let outer = packet.first_chunk::<VXLAN>()?;
    let total = u16::from_be_bytes(read_at(outer, IP + ipv4::TOTAL_LEN));
    let length = u16::from_be_bytes(read_at(outer, UDP + udp::LENGTH));
    let end = usize::from(total).wrapping_add(IP);
    let sound = checksum::is_valid_ipv4_header(&read_at(outer, IP))
        && total == length.wrapping_add(ipv4::LEN);
    if !sound || end > packet.len() {
        return None;
    }
    if read_at(outer, UDP + udp::CHECKSUM) != [0; 2]
        && !verify_outer_checksum(outer, packet.get(UDP..end)?)
    {
        return None;
    }
    Some(end)
}

/// Verifies the outer UDP checksum of a VXLAN packet. The function is marked cold because few peers
/// set that checksum.
#[cold]
#[inline(never)]
fn verify_outer_checksum(outer: &[u8; VXLAN], datagram: &[u8]) -> bool {
    let [source, destination] =
        [0, 4].map(|n| read_at::<4, _>(outer, (IP + ipv4::SOURCE).wrapping_add(n)));
    is_valid_outer_checksum(source.into(), destination.into(), datagram)
}

/// Folds the sum of two 16-bit words, like [`checksum::fold`].
#[inline(always)]
pub(super) fn fold(sum: u32) -> u16 {
    ((sum >> 16).wrapping_add(sum) & 0xffff) as u16
}

/// Decrements the TTL of the IPv4 header at offset `IP`, like
/// [`viaduct_encap::decrement_hop_limit`]. The TTL must be above 1. The TTL is the upper byte of
/// its word, so the checksum is updated for a decrease of 0x100 (RFC 1624, equation 3).
#[inline(always)]
pub(super) fn decrement_ttl<const IP: usize, const N: usize>(headers: &mut [u8; N]) {
    let [ttl] = read_at(headers, IP.wrapping_add(ipv4::TTL));
    let sum = !u16::from_be_bytes(read_at(headers, IP.wrapping_add(ipv4::CHECKSUM)));
    let sum = !fold(u32::from(sum).wrapping_add(0xffff - 0x100));
    put(headers, IP.wrapping_add(ipv4::TTL), [ttl.wrapping_sub(1)]);
    put(headers, IP.wrapping_add(ipv4::CHECKSUM), sum.to_be_bytes());
}

/// Writes `bytes` at offset `at`. With constant arguments, the bounds check is optimized away.
#[inline(always)]
pub(super) fn put<const N: usize, const M: usize>(to: &mut [u8; M], at: usize, bytes: [u8; N]) {
    if let Some(place) = to.get_mut(at..at.wrapping_add(N)) {
        place.copy_from_slice(&bytes);
    }
}
