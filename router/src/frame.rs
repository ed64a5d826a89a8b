//! A packet buffer. Headers are pushed and pulled by moving the packet's start offset.
#![deny(clippy::indexing_slicing, clippy::arithmetic_side_effects)]

/// The size of a UMEM frame in bytes, including its headroom.
pub(crate) const FRAME_SIZE: u32 = 2048;

/// The largest MTU whose packets fit in one UMEM frame, after 384 bytes of headroom.
pub(crate) const SINGLE_BUFFER_MTU: u32 = 1600;

/// The largest MTU with multi-buffer AF_XDP, where a packet may span several frames.
pub(crate) const MULTI_BUFFER_MTU: u32 = 9216;

/// The size of the buffer in which a worker processes a multi-buffer packet, including headroom.
pub(crate) const JUMBO_BUFFER_SIZE: u32 = 10_240;

/// A mutable view of one packet within its buffer (a UMEM chunk). The bytes before the packet are
/// headroom.
pub struct Frame<'a> {
    chunk: &'a mut [u8],
    start: usize,
    len: usize,
}

impl<'a> Frame<'a> {
    /// Wraps the `len` bytes at offset `start` of `chunk`. Returns `None` if they are out of
    /// bounds.
    #[inline]
    pub fn new(chunk: &'a mut [u8], start: usize, len: usize) -> Option<Self> {
        (start.checked_add(len)? <= chunk.len()).then_some(Self { chunk, start, len })
    }

    /// Returns the packet's bytes.
    #[inline]
    pub fn packet(&mut self) -> &mut [u8] {
        let packet = self.chunk.get_mut(self.start..);
        let packet = packet.and_then(|packet| packet.get_mut(..self.len));
        packet.unwrap_or_default()
    }

    /// Returns the packet's offset in the chunk, which equals its headroom.
    pub const fn start(&self) -> usize {
        self.start
    }

    /// Returns the packet's length in bytes.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the packet's length is zero.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the whole chunk: headroom, packet and tailroom.
    pub fn chunk(&mut self) -> &mut [u8] {
        self.chunk
    }

    /// Returns the packet followed by its tailroom.
    pub fn packet_and_tailroom(&mut self) -> &mut [u8] {
        self.chunk.get_mut(self.start..).unwrap_or_default()
    }

    /// Sets the packet's bounds to the `len` bytes at offset `start` of the underlying buffer, and
    /// returns those bytes. Returns `None` and changes nothing if the range is outside the buffer.
    #[inline]
    pub fn set_bounds(&mut self, start: usize, len: usize) -> Option<&mut [u8]> {
        let packet = self.chunk.get_mut(start..)?.get_mut(..len)?;
        (self.start, self.len) = (start, len);
        Some(packet)
    }

    /// Extends the packet into its headroom by `bytes`, like `skb_push`. Returns `None` and changes
    /// nothing if the headroom is too small.
    #[inline]
    pub fn push(&mut self, bytes: usize) -> Option<()> {
        self.start = self.start.checked_sub(bytes)?;
        self.len = self.len.checked_add(bytes)?;
        Some(())
    }

    /// Removes `bytes` from the front of the packet, like `skb_pull`. Returns `None` and changes
    /// nothing if the packet is shorter.
    #[inline]
    pub fn pull(&mut self, bytes: usize) -> Option<()> {
        self.len = self.len.checked_sub(bytes)?;
        self.start = self.start.checked_add(bytes)?;
        Some(())
    }

    /// Appends as many of `bytes` as fit in the tailroom.
    pub(crate) fn append(&mut self, bytes: &[u8]) {
        let len = self.len;
        let tailroom = self.packet_and_tailroom().get_mut(len..);
        let tailroom = tailroom.unwrap_or_default();
        let count = bytes.len().min(tailroom.len());
        if let (Some(to), Some(from)) = (tailroom.get_mut(..count), bytes.get(..count)) {
            to.copy_from_slice(from);
            self.len = len.saturating_add(count);
        }
    }

    /// Replaces the packet with `bytes`, and leaves no headroom. Returns `None` and changes nothing
    /// if they do not fit.
    pub(crate) fn replace(&mut self, bytes: &[u8]) -> Option<()> {
        self.set_bounds(0, bytes.len())?.copy_from_slice(bytes);
        Some(())
    }

    /// Shortens the packet to at most `len` bytes.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }
}
