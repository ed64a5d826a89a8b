//! A flow cache entry, and the packet rewrite that it replays.

use viaduct_encap::ethernet::HEADER_LEN as ETHERNET;
use viaduct_encap::layout::ipv4::{self, HEADER_LEN as IPV4, VERSION_IHL};
use viaduct_encap::layout::over_v4::{IP, PACKET as TUNNEL, UDP, VXLAN};
use viaduct_encap::layout::{ethernet, udp};
use viaduct_encap::{checksum, is_valid_outer_checksum, patch_v4};
use viaduct_fib::PortId;

use super::key::{FlowCacheKey, read_at};
use super::{ForwardingDecision, IngressSide};
use crate::frame::Frame;

/// The number of bytes that VXLAN encapsulation adds to an IP packet.
#[expect(clippy::cast_possible_truncation, reason = "50")]
const TUNNEL_OVERHEAD: u16 = (TUNNEL - IP) as u16;

/// The cached forwarding decision for one flow. Occupies two cache lines.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(128))]
pub(super) struct FlowCacheEntry {
    pub(super) key: FlowCacheKey,
    /// The generation (version number) that the flow cache had when this entry was created. The
    /// generation advances on every FIB change.
    pub(super) generation: u32,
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
    /// Padding, so that `header` starts on the second cache line.
    _padding: u16,
    header: [u8; TUNNEL],
}

impl Default for FlowCacheEntry {
    fn default() -> Self {
        Self {
            key: FlowCacheKey::default(),
            generation: 0,
            egress: 0,
            mtu: 0,
            outer_sum: 0,
            pseudo_header: 0,
            header_len: 0,
            checksum_offset: 0,
            _padding: 0,
            header: [0; TUNNEL],
        }
    }
}

impl FlowCacheEntry {
    /// Builds a flow cache entry from a forwarding decision and the rewritten packet. Returns
    /// `None` if later packets of the flow cannot be rewritten in the same way by copying a stored
    /// header.
    pub(super) fn new<S: IngressSide>(
        key: FlowCacheKey,
        generation: u32,
        decision: ForwardingDecision,
        packet: &[u8],
    ) -> Option<Self> {
        let header_len = if decision.egress == PortId::UNDERLAY {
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
        if !decision.cacheable || !outer_is_ipv4 || ip.get(..2)? != [VERSION_IHL, key.tos()] {
            return None;
        }
        // A truncated packet has no ports, so it does not represent its flow.
        let checksum_at = key.checksum_offset::<S>()?;
        if ip.len() < usize::from(checksum_at).saturating_add(2) {
            return None;
        }
        let variable =
            u64::from(u16::from_be_bytes(read_at(&header, IP + ipv4::TOTAL_LEN))).wrapping_add(
                u64::from(u16::from_be_bytes(read_at(&header, IP + ipv4::CHECKSUM))),
            );
        // Subtract both words in ones' complement, by adding their complements.
        let outer_sum = checksum::sum(outer)
            .wrapping_add(2 * 0xffff)
            .wrapping_sub(variable);
        Some(Self {
            key,
            generation,
            egress: decision.egress.0,
            mtu: decision.mtu,
            outer_sum: checksum::fold(outer_sum),
            pseudo_header: key.pseudo_header(),
            header_len: u8::try_from(header_len).ok()?,
            checksum_offset: checksum_at,
            _padding: 0,
            header,
        })
    }

    /// Reads a word from each of the entry's cache lines, in order to prefetch them.
    #[inline(always)]
    pub(super) fn touch(&self) -> (u32, u8) {
        let [.., last] = self.header;
        (self.generation, last)
    }

    /// Rewrites a packet of this flow, and returns the ID of the egress interface. Returns `None`
    /// and leaves the packet unchanged if the packet fails the length, TTL or checksum check.
    #[inline(always)]
    pub(super) fn apply<S: IngressSide>(
        &self,
        frame: &mut Frame<'_>,
        checksums_finished: &mut u64,
    ) -> Option<PortId> {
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
            let headers = packet.first_chunk_mut()?;
            self.write_tunnel(headers, length);
            decrement_ttl::<TUNNEL, _>(headers);
        } else {
            let headers = packet.first_chunk_mut::<{ ETHERNET + IPV4 }>()?;
            put(headers, 0, read_at::<ETHERNET, _>(&self.header, 0));
            decrement_ttl::<ETHERNET, _>(headers);
        }
        if is_partial {
            self.finish_checksum(packet);
            *checksums_finished = checksums_finished.wrapping_add(1);
        }
        Some(PortId(self.egress))
    }

    fn finish_checksum(&self, packet: &mut [u8]) {
        let l4 = packet.get_mut(usize::from(self.header_len)..);
        if let Some(l4) = l4.and_then(|ip| ip.get_mut(IPV4..)) {
            checksum::finish(l4, usize::from(self.checksum_offset).wrapping_sub(IPV4));
        }
    }

    /// Returns the pseudo-header sum, which a sender with checksum offload leaves in the checksum
    /// field.
    #[inline(always)]
    fn partial_checksum(&self, ip_len: u16) -> u16 {
        fold(u32::from(self.pseudo_header).wrapping_add(u32::from(ip_len.wrapping_sub(ipv4::LEN))))
    }

    #[inline(always)]
    fn write_tunnel(&self, to: &mut [u8; TUNNEL + IPV4], ip_len: u16) {
        let total = ip_len.wrapping_add(TUNNEL_OVERHEAD);
        let sum = !fold(u32::from(self.outer_sum).wrapping_add(u32::from(total)));
        put(to, 0, self.header);
        patch_v4(to, total, sum);
    }
}

/// Returns the offset at which the inner frame of a VXLAN packet ends. Returns `None` if a length
/// or checksum in the outer headers is wrong.
#[inline(always)]
fn outer_end(packet: &[u8]) -> Option<usize> {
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
fn fold(sum: u32) -> u16 {
    ((sum >> 16).wrapping_add(sum) & 0xffff) as u16
}

/// Decrements the TTL of the IPv4 header at offset `IP`, like
/// [`viaduct_encap::decrement_hop_limit`]. The TTL must be above 1. The TTL is the upper byte of
/// its word, so the checksum is updated for a decrease of 0x100 (RFC 1624, equation 3).
#[inline(always)]
fn decrement_ttl<const IP: usize, const N: usize>(headers: &mut [u8; N]) {
    let [ttl] = read_at(headers, IP.wrapping_add(ipv4::TTL));
    let sum = !u16::from_be_bytes(read_at(headers, IP.wrapping_add(ipv4::CHECKSUM)));
    let sum = !fold(u32::from(sum).wrapping_add(0xffff - 0x100));
    put(headers, IP.wrapping_add(ipv4::TTL), [ttl.wrapping_sub(1)]);
    put(headers, IP.wrapping_add(ipv4::CHECKSUM), sum.to_be_bytes());
}

/// Writes `bytes` at offset `at`. With constant arguments, the bounds check is optimized away.
#[inline(always)]
fn put<const N: usize, const M: usize>(to: &mut [u8; M], at: usize, bytes: [u8; N]) {
    if let Some(place) = to.get_mut(at..at.wrapping_add(N)) {
        place.copy_from_slice(&bytes);
    }
}
