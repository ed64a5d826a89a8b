//! A worker's packet memory: the UMEM, its frames and the packets in them.
//!
//! A multi-buffer packet is processed in a *jumbo buffer*. These buffers are outside the UMEM, and
//! their IDs follow those of its frames.

use std::io;
use std::ptr::NonNull;

use super::{CACHE_LINE, Umem, prefetch};
use crate::frame::{Frame, JUMBO_BUFFER_SIZE};

/// Bytes of headroom before each received packet, in addition to the kernel's 256.
const HEADROOM: u32 = 128;
/// The bytes of XDP headroom that the kernel reserves in each frame, in front of Viaduct's own
/// headroom (`include/uapi/linux/bpf.h`).
const XDP_PACKET_HEADROOM: u32 = 256;
/// The offset of a received packet in its frame.
pub(crate) const PACKET_OFFSET: u32 = XDP_PACKET_HEADROOM + HEADROOM;

/// A token that represents ownership of one frame of a [`FrameArena`]. The token is not `Copy`, so
/// it must be moved into a ring or back to the pool of free frames.
#[derive(Debug, PartialEq, Eq)]
pub struct FrameId(pub(super) u32);

impl FrameId {
    pub(crate) const fn index(&self) -> usize {
        self.0 as usize
    }
}

/// A packet in a UMEM: the frame that it owns, and its address and length.
#[derive(Debug)]
pub struct UmemPacket {
    pub(crate) frame: FrameId,
    /// Offset from the start of the UMEM, in bytes.
    pub(crate) address: u64,
    /// Length in bytes.
    pub(crate) len: u32,
}

impl UmemPacket {
    /// Discards the packet and returns its frame for reuse.
    pub fn into_frame(self) -> FrameId {
        self.frame
    }

    /// Updates the packet's UMEM address and length after an edit. `before` is the packet's old
    /// offset in its frame, and `start` is the new offset.
    #[inline]
    fn relocate(&mut self, before: usize, start: usize, len: usize) {
        self.address = self
            .address
            .wrapping_sub(before as u64)
            .wrapping_add(start as u64);
        self.len = u32::try_from(len).unwrap_or(0);
    }
}

/// A UMEM divided into frames, with safe access to the packets in them.
#[derive(Debug)]
pub struct FrameArena {
    umem: Umem,
    base: NonNull<u8>,
    frames: u32,
    pub(super) frame_size: u32,
    /// The base-2 logarithm of `frame_size`.
    frame_bits: u32,
    /// The jumbo buffers. Only pointers from `Vec::as_mut_ptr` access them.
    jumbo: Vec<u8>,
    jumbo_base: *mut u8,
}

// SAFETY: the pointers point into memory that `umem` and `jumbo` keep alive. Only one worker uses
// the value at a time, and the pointers are not tied to a thread.
unsafe impl Send for FrameArena {}

impl FrameArena {
    /// Maps and registers a UMEM of `frames` frames. Each frame has `frame_size` bytes, and
    /// `frame_size` must be a power of two.
    ///
    /// # Errors
    /// Returns the kernel's error, for example if the memory cannot be locked.
    pub fn new(frames: u32, frame_size: u32) -> io::Result<(Self, Vec<FrameId>)> {
        let umem = Umem::new(frames, frame_size, HEADROOM)?;
        let base = umem.start();
        let area = Self {
            umem,
            base,
            frames,
            frame_size,
            frame_bits: frame_size.trailing_zeros(),
            jumbo: Vec::new(),
            jumbo_base: std::ptr::null_mut(),
        };
        Ok((area, (0..frames).map(FrameId).collect()))
    }

    /// Allocates `count` jumbo buffers. Returns none if the arena already has some.
    pub(crate) fn add_jumbo_buffers(&mut self, count: u32) -> Vec<FrameId> {
        if !self.jumbo.is_empty() {
            return Vec::new();
        }
        self.jumbo = vec![0; count as usize * JUMBO_BUFFER_SIZE as usize];
        self.jumbo_base = self.jumbo.as_mut_ptr();
        (self.frames..self.frames + count).map(FrameId).collect()
    }

    /// Returns whether a packet is in a jumbo buffer, which the kernel cannot transmit from.
    #[inline]
    pub(crate) const fn is_jumbo(&self, packet: &UmemPacket) -> bool {
        packet.frame.0 >= self.frames
    }

    /// Returns whether a packet of `len` bytes fits in a UMEM frame, after the usual headroom.
    pub(crate) const fn fits_frame(&self, len: usize) -> bool {
        len <= (self.frame_size - PACKET_OFFSET) as usize
    }

    pub(crate) const fn frame_size(&self) -> u32 {
        self.frame_size
    }

    pub(crate) const fn frames(&self) -> u32 {
        self.frames
    }

    /// Returns a handle for binding sockets to this UMEM.
    pub fn umem(&self) -> Umem {
        self.umem.clone()
    }

    /// Returns a view of the packet's frame. Returns `None` if the packet lies outside its frame,
    /// but the kernel never delivers such a packet.
    #[inline]
    pub(crate) fn frame<'a>(&'a self, packet: &'a mut UmemPacket) -> Option<Frame<'a>> {
        let start = u64::from(packet.frame.0).checked_mul(u64::from(self.frame_size))?;
        let offset = packet.address.checked_sub(start)?;
        let (base, at, size) = match packet.frame.0.checked_sub(self.frames) {
            None => (self.base.as_ptr(), start, self.frame_size),
            Some(n) => {
                let at = u64::from(n) * u64::from(JUMBO_BUFFER_SIZE);
                (self.jumbo_base, at, JUMBO_BUFFER_SIZE)
            }
        };
        // SAFETY: every function that creates a `FrameId` ensures that it names a frame of the
        // mapping or a jumbo buffer. The exclusive borrow of the chunk's only `FrameId` rules out
        // other references and any use by a ring.
        let chunk = unsafe {
            std::slice::from_raw_parts_mut(base.add(usize::try_from(at).ok()?), size as usize)
        };
        Frame::new(chunk, usize::try_from(offset).ok()?, packet.len as usize)
    }

    /// Runs `work` on a packet's frame, then updates the packet's address and length. Returns
    /// `None` if the packet lies outside its frame, but the kernel never delivers such a packet.
    #[inline]
    pub fn edit<R>(
        &self,
        packet: &mut UmemPacket,
        work: impl FnOnce(&mut Frame<'_>) -> R,
    ) -> Option<R> {
        let mut frame = self.frame(packet)?;
        let before = frame.start();
        let result = work(&mut frame);
        let (start, len) = (frame.start(), frame.len());
        packet.relocate(before, start, len);
        Some(result)
    }

    /// Creates an empty packet in `frame`, with the same headroom as a received packet.
    pub fn empty(&self, frame: FrameId) -> UmemPacket {
        let start = u64::from(frame.0).wrapping_mul(u64::from(self.frame_size));
        UmemPacket {
            address: start.wrapping_add(u64::from(PACKET_OFFSET)),
            frame,
            len: 0,
        }
    }

    /// Recreates the ownership token of the UMEM frame number `index`. The AF_XDP socket that held
    /// the frame must already be closed.
    pub(crate) fn reclaimed(&self, index: usize) -> FrameId {
        FrameId(
            u32::try_from(index)
                .unwrap_or(0)
                .min(self.frames.saturating_sub(1)),
        )
    }

    /// Takes ownership of the frame at a UMEM address that was read from a ring. Returns `None` if
    /// the address is out of range.
    #[inline]
    pub(super) fn frame_at(&self, address: u64) -> Option<FrameId> {
        let index = u32::try_from(address >> self.frame_bits).ok()?;
        (index < self.frames).then_some(FrameId(index))
    }

    /// Prefetches a packet's first cache line. For a packet from the underlay, also prefetches the
    /// second cache line.
    #[inline]
    pub(super) fn prefetch(&self, address: u64, underlay: bool) {
        let Ok(address) = usize::try_from(address) else {
            return;
        };
        let at = self.base.as_ptr().wrapping_add(address);
        prefetch(at);
        if underlay {
            prefetch(at.wrapping_add(CACHE_LINE));
        }
    }
}
