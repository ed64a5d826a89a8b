//! Turns a packet from the kernel into the complete packets that it stands for.

use viaduct_encap::checksum::{self, fold};
use viaduct_encap::layout::{tcp, udp};

use super::{
    CWR, FIN, Gso, MAX_HEADERS_LEN, Offload, PSH, TCP_FLAGS, TCP_SEQUENCE, Tunnel, UDP,
    finish_ip_header, headers_len, pseudo_header, read_u16, read_u32, write_u16,
};

/// Performs the `offload` of an IP packet in place, and passes each resulting packet to `emit`.
/// Returns `None` if the offsets do not fit the packet.
pub(crate) fn segment(
    packet: &mut [u8],
    offload: Offload,
    mut emit: impl FnMut(&[u8]),
) -> Option<()> {
    match offload {
        Offload::None => {}
        Offload::Checksum { start, field } => {
            read_u16(packet, start + field)?;
            checksum::finish(packet.get_mut(start..)?, field);
        }
        Offload::Gso(gso) => return segment_tcp(packet, gso, emit),
    }
    emit(packet);
    Some(())
}

/// Writes each segment's headers directly before its payload. That overwrites the end of the
/// previous segment, and saves a copy of the payload.
fn segment_tcp(packet: &mut [u8], gso: Gso, mut emit: impl FnMut(&[u8])) -> Option<()> {
    let length = headers_len(packet, gso.tcp)?;
    let mut headers = [0; MAX_HEADERS_LEN];
    let headers = &mut headers[..length];
    headers.copy_from_slice(&packet[..length]);
    let sequence = read_u32(headers, gso.tcp + TCP_SEQUENCE)?;
    // The checksum field holds the pseudo-header's sum. This removes the length from it.
    let whole = u16::try_from(packet.len() - gso.tcp).ok()?;
    let seed = u64::from(read_u16(headers, gso.tcp + tcp::CHECKSUM)?) + u64::from(!whole);
    let payload = packet.len() - length;
    for (number, start) in (0..).zip((0..payload.max(1)).step_by(gso.size)) {
        let end = payload.min(start + gso.size);
        let segment = &mut packet[start..length + end];
        segment[..length].copy_from_slice(headers);
        let tcp = &mut segment[gso.tcp..];
        let sequence = sequence.wrapping_add(start.try_into().ok()?);
        tcp[TCP_SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
        if start > 0 {
            tcp[TCP_FLAGS] &= !CWR;
        }
        if end < payload {
            tcp[TCP_FLAGS] &= !(FIN | PSH);
        }
        let tcp_pseudo_header = fold(seed + tcp.len() as u64);
        write_u16(tcp, tcp::CHECKSUM, tcp_pseudo_header)?;
        checksum::finish(tcp, tcp::CHECKSUM);
        finish_ip_header(segment, number)?;
        if let Some(tunnel) = gso.tunnel {
            finish_ip_header(segment.get_mut(tunnel.inner_ip..)?, number)?;
            finish_udp_header(segment, tunnel, gso.tcp, tcp_pseudo_header)?;
        }
        emit(segment);
    }
    Some(())
}

/// Sets the tunnel's UDP length and checksum. A TCP segment with a valid checksum sums to the
/// complement of its pseudo-header, so its payload need not be read again.
fn finish_udp_header(
    segment: &mut [u8],
    tunnel: Tunnel,
    tcp: usize,
    tcp_pseudo_header: u16,
) -> Option<()> {
    let length = segment.len().checked_sub(tunnel.udp)?;
    write_u16(segment, tunnel.udp + udp::LENGTH, length.try_into().ok()?)?;
    write_u16(segment, tunnel.udp + udp::CHECKSUM, 0)?;
    if !tunnel.has_checksum {
        return Some(());
    }
    let sum = pseudo_header(segment, UDP, length)?
        + checksum::sum(segment.get(tunnel.udp..tcp)?)
        + u64::from(!tcp_pseudo_header);
    // Zero would mean that there is no checksum (RFC 768).
    let value = Some(!fold(sum)).filter(|it| *it != 0).unwrap_or(0xffff);
    write_u16(segment, tunnel.udp + udp::CHECKSUM, value)
}
