//! A small UMEM for a single copy-mode socket. The worker copies packets between it and its own.
//!
//! The kernel allocates 128 bytes per socket for every frame of the socket's UMEM. One UMEM with a
//! share for each of many sockets therefore costs memory by the square of their number. The copy
//! costs a small part of what the kernel spends on a packet in copy mode.

use std::io;

use super::multi_buffer::append;
use super::pool::FramePool;
use crate::frame::FRAME_SIZE;
use crate::xsk::{FillDepth, FrameArena, RingSizes, UmemPacket, Xsk};

/// The frames for a burst of received packets, and those for transmission.
const RX_FRAMES: u32 = 640;
const TX_FRAMES: u32 = 256;

#[derive(Debug)]
pub(crate) struct PrivateUmem {
    pub(super) area: FrameArena,
    pub(super) pool: FramePool,
}

impl PrivateUmem {
    pub(crate) const FRAMES: u32 = RX_FRAMES + TX_FRAMES;

    /// Allocates a UMEM, and binds its socket to a queue.
    pub(crate) fn bind(interface: &str, queue: u32) -> io::Result<(Xsk, FillDepth, Self)> {
        let (area, frames) = FrameArena::new(Self::FRAMES, FRAME_SIZE)?;
        let sizes = RingSizes {
            fill_and_completion: Self::FRAMES.next_power_of_two(),
            receive: RX_FRAMES.next_power_of_two(),
            transmit: TX_FRAMES,
        };
        let xsk = Xsk::bind_private(&area.umem(), interface, queue, sizes)?;
        let pool = FramePool::without_jumbo_buffers(frames);
        Ok((xsk, FillDepth::new(RX_FRAMES, 1), Self { area, pool }))
    }

    /// Moves the socket's next packet to the worker's memory. It waits if that has no room.
    #[inline]
    pub(super) fn receive(
        &mut self,
        xsk: &mut Xsk,
        area: &FrameArena,
        pool: &mut FramePool,
    ) -> Option<UmemPacket> {
        if pool.free.is_empty() || pool.jumbo.is_empty() {
            return None;
        }
        let mut part = xsk.receive(&self.area)?;
        let free = if xsk.is_mid_packet() {
            &mut pool.jumbo
        } else {
            &mut pool.free
        };
        let mut whole = area.empty(free.pop()?);
        loop {
            append(area, &mut whole, (&self.area, &mut self.pool), part);
            match xsk.is_mid_packet().then(|| xsk.receive(&self.area)) {
                Some(Some(next)) => part = next,
                _ => return Some(whole),
            }
        }
    }
}

/// Returns the UMEM and the frames of a socket: its private ones, or else the worker's.
#[inline]
pub(super) fn memory_of<'a>(
    private: Option<&'a mut Option<PrivateUmem>>,
    area: &'a FrameArena,
    pool: &'a mut FramePool,
) -> (&'a FrameArena, &'a mut FramePool) {
    match private.and_then(Option::as_mut) {
        Some(it) => (&it.area, &mut it.pool),
        None => (area, pool),
    }
}
