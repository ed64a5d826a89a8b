//! Copies a multi-buffer packet from its UMEM frames into one jumbo buffer, and back.
//!
//! The forwarding pipeline thus sees only contiguous packets. A jumbo buffer is free again as soon
//! as its packet is queued, so a slow receiver cannot use them up.
//!
//! Multi-buffer packets need Linux 6.6 and copy mode: in zero-copy mode, the kernel can deliver
//! part of a packet when the RX ring fills up.

use viaduct_fib::InterfaceId;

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
        append(area, &mut whole, (area, pool), first);
    }
    while xsk.is_mid_packet()
        && let Some(part) = xsk.receive(area)
    {
        append(area, &mut whole, (area, pool), part);
    }
    whole
}

/// Appends as much of `part` to `whole` as fits, and frees the frame of `part`.
#[inline]
pub(super) fn append(
    area: &FrameArena,
    whole: &mut UmemPacket,
    (part_area, pool): (&FrameArena, &mut FramePool),
    mut part: UmemPacket,
) {
    if let Some(mut source) = part_area.frame(&mut part) {
        area.edit(whole, |frame| frame.append(source.packet()));
    }
    pool.release(part.frame);
}

/// Returns the number of frames that a packet of `len` bytes needs for transmission.
#[inline]
pub(super) const fn descriptors(area: &FrameArena, len: u32) -> u32 {
    if len <= area.frame_size() {
        1
    } else {
        len.div_ceil(area.frame_size())
    }
}

/// Copies a packet into frames of a socket's UMEM, and queues them for transmission. The TX ring,
/// which belongs to the interface `owner`, must have room.
///
/// # Errors
/// Returns the reason for dropping the packet.
pub(super) fn scatter(
    xsk: &mut Xsk,
    area: &FrameArena,
    pool: &mut FramePool,
    owner: InterfaceId,
    packet: &[u8],
) -> Result<(), DropReason> {
    let parts = packet.chunks(area.frame_size() as usize);
    if parts.len() > 1 && !xsk.options().multi_buffer {
        return Err(DropReason::TooBig);
    }
    if pool.free.len() < parts.len() {
        pool.reap_completions(xsk, area);
    }
    let remaining = pool.free.len().checked_sub(parts.len());
    let remaining = remaining.ok_or(DropReason::NoFrame)?;
    for bytes in parts {
        let Some(frame) = pool.free.pop() else { break };
        pool.tag(&frame, owner.0);
        let mut part = area.empty(frame);
        area.edit(&mut part, |frame| frame.replace(bytes));
        xsk.transmit_part(part, pool.free.len() > remaining);
    }
    Ok(())
}
