//! A descriptor ring in shared memory.
//!
//! In both directions, the client advances `head` to pass buffers to the server, and the server
//! advances `tail` to return them. The peer may change anything at any time. So a descriptor is
//! copied before it is checked, and this side's position is never read back.
#![allow(unsafe_code)]
#![allow(
    clippy::inline_always,
    reason = "a call costs as much as a small packet's copy"
)]
#![deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::panic)]

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU16, AtomicU32, fence};

use super::region::Region;
use crate::drop_reason::DropReason;
use crate::xsk::{CACHE_LINE, prefetch};

pub(super) const COOKIE: u32 = 0x03e3_1f20;
pub(super) const MAX_LOG2_SIZE: u8 = 14;
/// The most rings in each direction.
pub(super) const MAX_RINGS: u16 = 16;
/// The most buffers of one packet.
pub(super) const MAX_CHAIN: usize = 32;
/// A descriptor's flag: the packet continues in the next buffer.
const NEXT: u16 = 1;
/// A ring's flag: the receiver polls.
const MASK_INTERRUPTS: u16 = 1;
/// How many slots ahead buffers are prefetched.
const LOOKAHEAD: u16 = 16;

#[repr(C)]
pub(super) struct Header {
    pub(super) cookie: AtomicU32,
    flags: AtomicU16,
    pub(super) head: AtomicU16,
    _first_line: [AtomicU16; 28],
    pub(super) tail: AtomicU16,
    _second_line: [AtomicU16; 31],
}

#[repr(C)]
struct Descriptor {
    flags: AtomicU16,
    region: AtomicU16,
    len: AtomicU32,
    offset: AtomicU32,
    _metadata: AtomicU32,
}

/// One side's view of a ring.
#[derive(Debug)]
pub(crate) struct Ring {
    regions: Arc<[Region]>,
    header: *const Header,
    mask: u16,
    /// This side owns the slots from `next` up to `limit`.
    pub(super) next: u16,
    pub(super) limit: u16,
    published: u16,
}

// SAFETY: `header` points into `regions`, which are `Send` and `Sync`.
unsafe impl Send for Ring {}

impl Ring {
    /// Returns the bytes of a ring's header and descriptors.
    pub(super) const fn bytes(log2_size: u8) -> u32 {
        128 + (16 << log2_size)
    }

    /// Returns `None` if the ring is too large, misaligned or outside its region.
    pub(super) fn new(
        regions: &Arc<[Region]>,
        region: u16,
        offset: u32,
        log2_size: u8,
    ) -> Option<Self> {
        if log2_size > MAX_LOG2_SIZE || !offset.is_multiple_of(4) {
            return None;
        }
        let start = regions
            .get(usize::from(region))?
            .range(offset, Self::bytes(log2_size))?;
        Some(Self {
            regions: Arc::clone(regions),
            header: start.cast_const().cast(),
            mask: (1 << log2_size) - 1,
            next: 0,
            limit: 0,
            published: 0,
        })
    }

    #[inline]
    pub(super) fn header(&self) -> &Header {
        // SAFETY: `new` has checked the bounds and the alignment, and all fields are atomic.
        unsafe { &*self.header }
    }

    #[inline]
    fn descriptor(&self, slot: u16) -> &Descriptor {
        // SAFETY: as in `header`. The mask keeps the index within the ring.
        unsafe {
            &*self
                .header
                .add(1)
                .cast::<Descriptor>()
                .add(usize::from(slot & self.mask))
        }
    }

    /// Returns a slot's buffer and its length, if it is within a region.
    #[inline(always)]
    fn buffer(&self, slot: u16) -> Option<(*mut u8, usize)> {
        let descriptor = self.descriptor(slot);
        let len = descriptor.len.load(Relaxed);
        let region = self
            .regions
            .get(usize::from(descriptor.region.load(Relaxed)))?;
        Some((
            region.range(descriptor.offset.load(Relaxed), len)?,
            len as usize,
        ))
    }

    /// Points a slot to its buffer in an array at `offset` of region 0. Only a client does that.
    #[inline]
    pub(super) fn assign_buffer(&self, slot: u16, offset: u32, len: u32) {
        let descriptor = self.descriptor(slot);
        descriptor.len.store(len, Relaxed);
        descriptor
            .offset
            .store(offset + u32::from(slot & self.mask) * len, Relaxed);
    }

    pub(super) const fn size(&self) -> u16 {
        self.mask + 1
    }

    #[inline]
    pub(crate) const fn available(&self) -> u16 {
        self.limit.wrapping_sub(self.next)
    }

    /// Takes the slots that the client has passed. Returns false if its `head` is impossible.
    #[inline]
    pub(super) fn acquire(&mut self) -> bool {
        let head = self.header().head.load(Acquire);
        let is_valid = head.wrapping_sub(self.next) <= self.size();
        self.limit = if is_valid { head } else { self.next };
        is_valid
    }

    /// Returns whether slots were used since the last call.
    #[inline]
    pub(super) fn has_advanced(&mut self) -> bool {
        std::mem::replace(&mut self.published, self.next) != self.next
    }

    /// Returns the used slots to the client, and whether there were any.
    #[inline]
    pub(crate) fn release(&mut self) -> bool {
        let has_advanced = self.has_advanced();
        if has_advanced {
            self.header().tail.store(self.next, Release);
        }
        has_advanced
    }

    /// A receiver enables interrupts, and then checks the ring once more before it sleeps.
    pub(super) fn set_interrupts(&self, is_enabled: bool) {
        self.header()
            .flags
            .store(if is_enabled { 0 } else { MASK_INTERRUPTS }, Relaxed);
        fence(SeqCst);
    }

    /// A sender calls this after it has published packets.
    pub(super) fn wants_interrupt(&self) -> bool {
        fence(SeqCst);
        self.header().flags.load(Relaxed) & MASK_INTERRUPTS == 0
    }

    /// Prefetches the first `len` bytes of a later buffer. They are in the cache of the peer's CPU.
    #[inline(always)]
    fn look_ahead(&self, len: usize, fetch: impl Fn(*const u8)) {
        let ahead = if len > 4 * CACHE_LINE { 1 } else { LOOKAHEAD };
        if self.available() > ahead
            && let Some((start, _)) = self.buffer(self.next.wrapping_add(ahead))
        {
            let later = self.descriptor(self.next.wrapping_add(2 * LOOKAHEAD));
            fetch(std::ptr::from_ref(later).cast());
            for line in 0..2 {
                if len > line * CACHE_LINE {
                    fetch(start.wrapping_add(line * CACHE_LINE));
                }
            }
            if len > 2 * CACHE_LINE {
                fetch_rest(start, len, fetch);
            }
        }
    }

    /// Takes the next packet, copies what fits, and returns its whole length. Returns `None` if a
    /// descriptor is invalid, or if the packet has too many buffers or does not end.
    #[inline(always)]
    pub(crate) fn read(&mut self, to: &mut [u8]) -> Option<usize> {
        let slot = self.next;
        if slot == self.limit {
            return None;
        }
        if self.descriptor(slot).flags.load(Relaxed) & NEXT != 0 {
            return self.read_chain(to);
        }
        self.read_buffer(to)
    }

    #[inline(always)]
    fn read_buffer(&mut self, to: &mut [u8]) -> Option<usize> {
        let slot = self.next;
        let len = self.buffer(slot).map(|(start, len)| {
            let count = len.min(to.len());
            self.look_ahead(count, prefetch);
            if count > 0 {
                // SAFETY: `buffer` has checked the source, and `to` is private memory. If the peer
                // writes meanwhile, the copy has arbitrary bytes, like any packet.
                unsafe { start.copy_to_nonoverlapping(to.as_mut_ptr(), count) };
            }
            len
        });
        self.next = slot.wrapping_add(1);
        len
    }

    #[inline(never)]
    fn read_chain(&mut self, to: &mut [u8]) -> Option<usize> {
        let (mut total, mut is_valid) = (0, true);
        for index in 0..usize::from(self.available()) {
            let flags = self.descriptor(self.next).flags.load(Relaxed);
            let len = self.read_buffer(to.get_mut(total..).unwrap_or_default());
            is_valid &= len.is_some() && index < MAX_CHAIN;
            total += len.unwrap_or(0);
            if flags & NEXT == 0 {
                return is_valid.then_some(total);
            }
        }
        None
    }

    /// Copies a packet into the next buffers. After an error, no slot is used.
    #[inline(always)]
    pub(super) fn write(&mut self, packet: &[u8]) -> Result<(), DropReason> {
        let slot = self.next;
        self.look_ahead(packet.len(), prefetch_for_write);
        let rest = self.write_buffer(slot, packet)?;
        if !rest.is_empty() {
            return self.write_chain(rest);
        }
        self.next = slot.wrapping_add(1);
        Ok(())
    }

    /// Fills one buffer, and returns the bytes that do not fit.
    #[inline(always)]
    fn write_buffer<'a>(&self, slot: u16, packet: &'a [u8]) -> Result<&'a [u8], DropReason> {
        if slot == self.limit {
            return Err(DropReason::MemifRingFull);
        }
        let descriptor = self.descriptor(slot);
        let (start, room) = self.buffer(slot).ok_or(DropReason::MemifBadDescriptor)?;
        let (part, rest) = packet.split_at(room.min(packet.len()));
        descriptor
            .len
            .store(u32::try_from(part.len()).unwrap_or(0), Relaxed);
        descriptor
            .flags
            .store(if rest.is_empty() { 0 } else { NEXT }, Relaxed);
        // SAFETY: `buffer` has checked the destination, and `part` is private memory.
        unsafe { start.copy_from_nonoverlapping(part.as_ptr(), part.len()) };
        Ok(rest)
    }

    #[inline(never)]
    fn write_chain(&mut self, mut rest: &[u8]) -> Result<(), DropReason> {
        let mut slot = self.next;
        for _ in 1..MAX_CHAIN {
            slot = slot.wrapping_add(1);
            rest = self.write_buffer(slot, rest)?;
            if rest.is_empty() {
                self.next = slot.wrapping_add(1);
                return Ok(());
            }
        }
        Err(DropReason::MemifBadDescriptor)
    }
}

#[inline(never)]
fn fetch_rest(start: *const u8, len: usize, fetch: impl Fn(*const u8)) {
    (2..len.div_ceil(CACHE_LINE)).for_each(|line| fetch(start.wrapping_add(line * CACHE_LINE)));
}

#[inline]
fn prefetch_for_write(at: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch is only a hint, and never faults on any address.
    unsafe {
        std::arch::asm!("prefetchw [{}]", in(reg) at, options(nostack, preserves_flags, readonly));
    }
    #[cfg(not(target_arch = "x86_64"))]
    prefetch(at);
}
