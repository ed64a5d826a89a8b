//! Joins consecutive TCP segments inside VXLAN into one GSO packet, by the rules of the kernel's
//! GRO.

use viaduct_encap::checksum::{self, fold};
use viaduct_encap::layout::{ipv4, ipv6, tcp, udp};
use viaduct_encap::{ethernet, vxlan};

use super::{
    ACK, Gso, IPV4_ID, PSH, TCP, TCP_FLAGS, TCP_SEQUENCE, TUNNEL_HEADER_LEN, Tunnel, UDP,
    finish_ip_header, headers_len, is_ipv6, pseudo_header, read_u16, read_u32, write_u16,
};

/// The size limit of a joined packet, which its IPv4 length field sets.
const MAX_LEN: usize = 65_535;
/// The longest headers that are joined: IPv6 in IPv6, with all TCP options.
const MAX_JOINED_HEADERS: usize = 2 * ipv6::HEADER_LEN + 30 + 60;
const DONT_FRAGMENT: u16 = 0x4000;

/// A segment that may be joined with others.
#[derive(Clone, Copy)]
struct Candidate {
    /// The headers, with zeros in the fields that differ among the segments of a GSO packet.
    shared: [u8; MAX_JOINED_HEADERS],
    layout: Gso,
    sequence: u32,
    is_pushed: bool,
}

/// Returns the header length of an IP packet that has the given protocol, fills `ip`, is not a
/// fragment and has no options. Zeroes its varying fields in `shared`.
fn plain_ip_header(ip: &[u8], protocol: u8, shared: &mut [u8]) -> Option<usize> {
    if is_ipv6(ip) {
        let length = ipv6::HEADER_LEN + usize::from(read_u16(ip, ipv6::PAYLOAD_LEN)?);
        write_u16(shared, ipv6::PAYLOAD_LEN, 0)?;
        return (length == ip.len() && ip[ipv6::NEXT_HEADER] == protocol)
            .then_some(ipv6::HEADER_LEN);
    }
    let header = ip.first_chunk::<{ ipv4::HEADER_LEN }>()?;
    let flags = read_u16(header, ipv4::FRAGMENT)?;
    // Without DF, the ID of the TCP packet matters. The tunnel's ends at this node.
    let is_plain = header[0] == ipv4::VERSION_IHL
        && header[ipv4::PROTOCOL] == protocol
        && (flags == DONT_FRAGMENT || (flags == 0 && protocol == UDP))
        && usize::from(read_u16(header, ipv4::TOTAL_LEN)?) == ip.len()
        && checksum::is_valid_ipv4_header(header);
    for field in [ipv4::TOTAL_LEN, IPV4_ID, ipv4::CHECKSUM] {
        write_u16(shared, field, 0)?;
    }
    is_plain.then_some(ipv4::HEADER_LEN)
}

impl Candidate {
    fn parse(packet: &[u8], vxlan_ports: &[u16]) -> Option<Self> {
        let mut shared = [0; MAX_JOINED_HEADERS];
        let copied = packet.len().min(MAX_JOINED_HEADERS);
        shared[..copied].copy_from_slice(&packet[..copied]);
        let udp = plain_ip_header(packet, UDP, &mut shared)?;
        let inner_ip = udp + udp::HEADER_LEN + vxlan::HEADER_LEN + ethernet::HEADER_LEN;
        let inner = packet.get(inner_ip..)?;
        let is_vxlan = vxlan_ports.contains(&read_u16(packet, udp + udp::DESTINATION)?)
            && usize::from(read_u16(packet, udp + udp::LENGTH)?) == packet.len() - udp
            && read_u16(packet, inner_ip - 2)? == ether_type(inner);
        let tcp = inner_ip + plain_ip_header(inner, TCP, &mut shared[inner_ip..])?;
        let payload = headers_len(packet, tcp)?;
        let flags = packet[tcp + TCP_FLAGS];
        if !is_vxlan || flags & !PSH != ACK || payload == packet.len() {
            return None;
        }
        // The joined packet has no checksum, so a segment with a wrong one must stay apart.
        let sum = pseudo_header(inner, TCP, packet.len() - tcp)? + checksum::sum(&packet[tcp..]);
        for (at, length) in [
            (udp + udp::LENGTH, 4),
            (tcp + TCP_SEQUENCE, 4),
            (tcp + TCP_FLAGS, 1),
            (tcp + tcp::CHECKSUM, 2),
            (payload, MAX_JOINED_HEADERS - payload),
        ] {
            shared[at..at + length].fill(0);
        }
        let tunnel = Tunnel {
            udp,
            inner_ip,
            has_checksum: false,
        };
        (fold(sum) == 0xffff).then_some(Self {
            shared,
            layout: Gso {
                size: packet.len() - payload,
                tcp,
                tunnel: Some(tunnel),
            },
            sequence: read_u32(packet, tcp + TCP_SEQUENCE)?,
            is_pushed: flags & PSH != 0,
        })
    }
}

/// Returns the EtherType of an IP packet.
fn ether_type(ip: &[u8]) -> u16 {
    if is_ipv6(ip) { 0x86dd } else { 0x0800 }
}

/// Turns decrypted IP packets into frames for a TAP device. It keeps the packets' order, and holds
/// back at most one frame.
pub(crate) struct Coalescer {
    /// The virtio header, the Ethernet header and the packet that is held back.
    frame: Vec<u8>,
    virtio_len: usize,
    /// The ports of the tunnels whose segments are joined.
    vxlan_ports: Vec<u16>,
    /// The first segment in `frame`, with the sequence number that continues the last one.
    open: Option<Candidate>,
    segments: usize,
}

impl Coalescer {
    /// Creates a coalescer for a device whose virtio header has `virtio_len` bytes. Without the
    /// header's tunnel fields, no segments are joined.
    pub(crate) fn new(virtio_len: usize, vxlan_ports: &[u16]) -> Self {
        let can_join = virtio_len == TUNNEL_HEADER_LEN;
        Self {
            frame: Vec::with_capacity(virtio_len + ethernet::HEADER_LEN + MAX_LEN),
            virtio_len,
            vxlan_ports: if can_join {
                vxlan_ports.to_vec()
            } else {
                Vec::new()
            },
            open: None,
            segments: 0,
        }
    }

    /// Adds an IP packet. `emit` gets each finished frame, with the number of packets in it.
    pub(crate) fn push(&mut self, packet: &[u8], mut emit: impl FnMut(&[u8], usize)) {
        let start = self.virtio_len + ethernet::HEADER_LEN;
        let can_join = !self.vxlan_ports.is_empty();
        let next = can_join
            .then(|| Candidate::parse(packet, &self.vxlan_ports))
            .flatten();
        match (&self.open, &next) {
            (Some(open), Some(next))
                if open.sequence == next.sequence
                    && open.shared == next.shared
                    && next.layout.size <= open.layout.size
                    && self.frame.len() - start + next.layout.size <= MAX_LEN =>
            {
                self.frame
                    .extend(&packet[packet.len() - next.layout.size..]);
                self.frame[start + open.layout.tcp + TCP_FLAGS] |=
                    if next.is_pushed { PSH } else { 0 };
            }
            _ => {
                self.flush(&mut emit);
                // The eBPF program fills in the MACs.
                self.frame.resize(start - 2, 0);
                self.frame.extend(ether_type(packet).to_be_bytes());
                self.frame.extend(packet);
                self.open = next;
            }
        }
        self.segments += 1;
        match (&mut self.open, next) {
            (Some(open), Some(next)) if !next.is_pushed && next.layout.size == open.layout.size => {
                let size = u32::try_from(next.layout.size).unwrap_or(0);
                open.sequence = next.sequence.wrapping_add(size);
            }
            _ => self.flush(emit),
        }
    }

    /// Passes on the frame that is held back, if there is one.
    pub(crate) fn flush(&mut self, mut emit: impl FnMut(&[u8], usize)) {
        let segments = std::mem::take(&mut self.segments);
        if let Some(open) = self.open.take().filter(|_| segments > 1) {
            // This cannot fail: `Candidate::parse` has checked every offset.
            let _ = self.finish_headers(open.layout);
        }
        if segments > 0 {
            emit(&self.frame, segments);
        }
        self.frame.clear();
    }

    fn finish_headers(&mut self, gso: Gso) -> Option<()> {
        let (virtio, frame) = self.frame.split_first_chunk_mut::<TUNNEL_HEADER_LEN>()?;
        let (packet, tunnel) = (&mut frame[ethernet::HEADER_LEN..], gso.tunnel?);
        let length = packet.len();
        finish_ip_header(packet, 0)?;
        finish_ip_header(&mut packet[tunnel.inner_ip..], 0)?;
        write_u16(
            packet,
            tunnel.udp + udp::LENGTH,
            (length - tunnel.udp).try_into().ok()?,
        )?;
        // WireGuard has authenticated the packet, and Viaduct accepts a zero checksum over IPv6.
        write_u16(packet, tunnel.udp + udp::CHECKSUM, 0)?;
        let sum = pseudo_header(&packet[tunnel.inner_ip..], TCP, length - gso.tcp)?;
        write_u16(packet, gso.tcp + tcp::CHECKSUM, fold(sum))?;
        *virtio = gso.to_header(packet)?;
        Some(())
    }
}
