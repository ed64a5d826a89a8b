//! Copies a multi-buffer packet from its UMEM frames into one jumbo buffer, and back.
//!
//! The forwarding pipeline thus sees only contiguous packets. A jumbo buffer is free again as soon
//! as its packet is queued, so a slow or rate-limited receiver cannot use them up.
//!
//! Multi-buffer packets need Linux 6.6 and copy mode: in zero-copy mode, the kernel can deliver
//! part of a packet when the RX ring fills up.

use viaduct_fib::PortId;

use super::pool::FramePool;
use crate::drop_reason::DropReason;
use crate::xsk::{FrameArena, UmemPacket, Xsk};

/// Receives the rest of the packet that begins with `first`. A packet that is too long for the
/// buffer is truncated, and the pipeline then drops it as malformed.
#[cold]
pub(super) fn gather(
    xsk: &mut Xsk,
    area: &FrameArena,
    pool: &mut FramePool,
    first: UmemPacket,
) -> UmemPacket {
    let mut whole = first;
    if let Some(buffer) = pool.jumbo.pop() {
        let first = std::mem::replace(&mut whole, area.empty(buffer));
        append(area, pool, &mut whole, first);
    }
    while xsk.is_mid_packet()
        && let Some(part) = xsk.receive(area)
    {
        append(area, pool, &mut whole, part);
    }
    whole
}

/// Appends as much of `part` to `whole` as fits, and frees the frame of `part`.
fn append(area: &FrameArena, pool: &mut FramePool, whole: &mut UmemPacket, mut part: UmemPacket) {
    if let Some(mut source) = area.frame(&mut part) {
        area.edit(whole, |frame| frame.append(source.packet()));
    }
    pool.release(part.frame);
}

/// Returns the number of TX descriptors that a packet needs.
#[inline]
pub(super) const fn descriptors(area: &FrameArena, packet: &UmemPacket) -> u32 {
    if area.is_jumbo(packet) {
        packet.len.div_ceil(area.frame_size())
    } else {
        1
    }
}

/// Copies a packet from its jumbo buffer into frames, queues them for transmission, and frees the
/// buffer. The TX ring, which belongs to the port `owner`, must have room.
///
/// # Errors
/// Returns the packet with the reason for dropping it.
#[cold]
pub(super) fn scatter(
    xsk: &mut Xsk,
    area: &FrameArena,
    pool: &mut FramePool,
    owner: PortId,
    mut packet: UmemPacket,
) -> Result<(), (DropReason, UmemPacket)> {
    let needed = descriptors(area, &packet) as usize;
    if needed > 1 && !xsk.options().multi_buffer {
        return Err((DropReason::TooBig, packet));
    }
    let Some(remaining) = pool.free.len().checked_sub(needed) else {
        return Err((DropReason::NoFrame, packet));
    };
    if let Some(mut source) = area.frame(&mut packet) {
        for bytes in source.packet().chunks(area.frame_size() as usize) {
            let Some(frame) = pool.free.pop() else { break };
            pool.tag(&frame, owner.0);
            let mut part = area.empty(frame);
            area.edit(&mut part, |frame| frame.replace(bytes));
            xsk.transmit_part(part, pool.free.len() > remaining);
        }
    }
    pool.release(packet.frame);
    Ok(())
}
