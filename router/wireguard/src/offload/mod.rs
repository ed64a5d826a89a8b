//! Segmentation and coalescing of TCP, inside VXLAN or not, as described by a virtio header (Linux
//! `include/uapi/linux/virtio_net.h`).
//!
//! All offsets in this module count from the outermost IP header.

mod coalesce;
mod segment;
#[cfg(test)]
mod tests;

use viaduct_encap::layout::{ipv4, ipv6};
use viaduct_encap::{checksum, ethernet};

pub(crate) use self::coalesce::Coalescer;
pub(crate) use self::segment::segment;

/// The size of `struct virtio_net_hdr_v1`.
pub(crate) const PLAIN_HEADER_LEN: usize = 12;
/// The size of `struct virtio_net_hdr_v1_hash_tunnel`.
pub(crate) const TUNNEL_HEADER_LEN: usize = 24;

// The flags in the header's first byte.
const NEEDS_CHECKSUM: u8 = 1;
const TUNNEL_CHECKSUM: u8 = 8;
// The GSO types in its second byte.
const GSO_TCP_V4: u8 = 1;
const GSO_TCP_V6: u8 = 4;
const GSO_TUNNEL_V4: u8 = 0x20;
const GSO_TUNNEL_V6: u8 = 0x40;
// The offsets of its other fields, which are little-endian.
const HEADERS_LEN: usize = 2;
const GSO_SIZE: usize = 4;
const CHECKSUM_START: usize = 6;
const CHECKSUM_OFFSET: usize = 8;
const OUTER_UDP: usize = 20;
const INNER_IP: usize = 22;

/// The longest chain of headers, from the outer IP header to the end of the TCP options.
const MAX_HEADERS_LEN: usize = 512;
const IPV4_ID: usize = 4;
const TCP_SEQUENCE: usize = 4;
const TCP_DATA_OFFSET: usize = 12;
const TCP_FLAGS: usize = 13;
const TCP_HEADER_LEN: usize = 20;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
const CWR: u8 = 0x80;

/// The work that the sender of a packet has left to its receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Offload {
    /// The packet is complete.
    #[default]
    None,
    /// The checksum at `field` of the transport header at `start` holds the pseudo-header's sum.
    Checksum { start: usize, field: usize },
    /// The packet is TCP that needs segmentation and checksums.
    Gso(Gso),
}

/// The layout of a TCP GSO packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gso {
    /// The payload bytes in each segment but the last.
    size: usize,
    tcp: usize,
    tunnel: Option<Tunnel>,
}

/// The layout of the UDP tunnel around a GSO packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tunnel {
    udp: usize,
    inner_ip: usize,
    has_checksum: bool,
}

impl Offload {
    /// Parses a virtio header that precedes an Ethernet frame.
    pub(crate) fn parse(header: &[u8]) -> Option<Self> {
        let field = |at| Some(u16::from_le_bytes(*header.get(at..)?.first_chunk()?).into());
        let offset = |at| usize::checked_sub(field(at)?, ethernet::HEADER_LEN);
        let &[flags, gso_type] = header.first_chunk()?;
        let is_tunnel = gso_type & (GSO_TUNNEL_V4 | GSO_TUNNEL_V6) != 0;
        match (
            gso_type & !(GSO_TUNNEL_V4 | GSO_TUNNEL_V6),
            flags & NEEDS_CHECKSUM != 0,
        ) {
            (0, false) => Some(Self::None),
            (0, true) => Some(Self::Checksum {
                start: offset(CHECKSUM_START)?,
                field: field(CHECKSUM_OFFSET)?,
            }),
            (GSO_TCP_V4 | GSO_TCP_V6, true) => Some(Self::Gso(Gso {
                size: field(GSO_SIZE).filter(|size| *size > 0)?,
                tcp: offset(CHECKSUM_START)?,
                tunnel: if is_tunnel {
                    Some(Tunnel {
                        udp: offset(OUTER_UDP)?,
                        inner_ip: offset(INNER_IP)?,
                        has_checksum: flags & TUNNEL_CHECKSUM != 0,
                    })
                } else {
                    None
                },
            })),
            _ => None,
        }
    }
}

impl Gso {
    /// Encodes the virtio header of `packet`, which must be in a tunnel.
    fn to_header(self, packet: &[u8]) -> Option<[u8; TUNNEL_HEADER_LEN]> {
        let tunnel = self.tunnel?;
        let mut header = [0; TUNNEL_HEADER_LEN];
        let inner = if is_ipv6(packet.get(tunnel.inner_ip..)?) {
            GSO_TCP_V6
        } else {
            GSO_TCP_V4
        };
        let outer = if is_ipv6(packet) {
            GSO_TUNNEL_V6
        } else {
            GSO_TUNNEL_V4
        };
        header[..2].copy_from_slice(&[NEEDS_CHECKSUM, inner | outer]);
        for (at, value) in [
            (
                HEADERS_LEN,
                ethernet::HEADER_LEN + headers_len(packet, self.tcp)?,
            ),
            (GSO_SIZE, self.size),
            (CHECKSUM_START, ethernet::HEADER_LEN + self.tcp),
            (CHECKSUM_OFFSET, viaduct_encap::layout::tcp::CHECKSUM),
            (OUTER_UDP, ethernet::HEADER_LEN + tunnel.udp),
            (INNER_IP, ethernet::HEADER_LEN + tunnel.inner_ip),
        ] {
            header[at..at + 2].copy_from_slice(&u16::try_from(value).ok()?.to_le_bytes());
        }
        Some(header)
    }
}

pub(crate) fn is_ipv6(ip: &[u8]) -> bool {
    ip.first().is_some_and(|first| first >> 4 == 6)
}

pub(crate) fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn write_u16(bytes: &mut [u8], at: usize, value: u16) -> Option<()> {
    *bytes.get_mut(at..)?.first_chunk_mut()? = value.to_be_bytes();
    Some(())
}

/// Returns the offset of the payload behind the TCP header at `tcp`.
fn headers_len(packet: &[u8], tcp: usize) -> Option<usize> {
    let length = usize::from(packet.get(tcp + TCP_DATA_OFFSET)? >> 4) * 4;
    let end = tcp + length;
    (length >= TCP_HEADER_LEN && end <= packet.len().min(MAX_HEADERS_LEN)).then_some(end)
}

/// Makes an IP header state the length of `ip`. For IPv4, also adds `id_step` to the ID and renews
/// the checksum.
fn finish_ip_header(ip: &mut [u8], id_step: u16) -> Option<()> {
    if is_ipv6(ip) {
        let payload = ip.len().checked_sub(ipv6::HEADER_LEN)?;
        return write_u16(ip, ipv6::PAYLOAD_LEN, payload.try_into().ok()?);
    }
    let (total, header_len) = (
        ip.len().try_into().ok()?,
        usize::from(ip.first()? & 0xf) * 4,
    );
    let id = read_u16(ip, IPV4_ID)?.wrapping_add(id_step);
    write_u16(ip, ipv4::TOTAL_LEN, total)?;
    write_u16(ip, IPV4_ID, id)?;
    write_u16(ip, ipv4::CHECKSUM, 0)?;
    let sum = checksum::fold(checksum::sum(ip.get(..header_len)?));
    write_u16(ip, ipv4::CHECKSUM, !sum)
}

/// Returns the sum of the pseudo-header for `length` bytes of `protocol` in the packet `ip`.
fn pseudo_header(ip: &[u8], protocol: u8, length: usize) -> Option<u64> {
    let addresses = if is_ipv6(ip) {
        ipv6::SOURCE..ipv6::HEADER_LEN
    } else {
        ipv4::SOURCE..ipv4::HEADER_LEN
    };
    Some(checksum::sum(ip.get(addresses)?) + u64::from(protocol) + length as u64)
}
