//! A single-producer, single-consumer ring that is shared with the kernel.

use std::io;
use std::os::fd::RawFd;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU32, Ordering};

use super::prefetch;

/// A memory-mapped AF_XDP ring with entries of type `T`.
#[derive(Debug)]
pub(super) struct XskRing<T> {
    map: NonNull<libc::c_void>,
    map_len: usize,
    producer: NonNull<AtomicU32>,
    consumer: NonNull<AtomicU32>,
    flags: NonNull<AtomicU32>,
    entries: NonNull<T>,
    pub(super) size: u32,
    /// The ring index that userspace advances. It is the producer index on fill and TX rings, and
    /// the consumer index on RX and completion rings.
    pub(super) local_index: u32,
    /// A cached copy of the ring index that the kernel advances.
    pub(super) kernel_index: u32,
}

// SAFETY: the pointers point into a mapping that the ring owns. All writes go through `&mut self`,
// and access by the kernel is synchronised by atomics.
unsafe impl<T: Send> Send for XskRing<T> {}

impl<T: Copy> XskRing<T> {
    pub(super) fn map(
        fd: RawFd,
        page_offset: libc::off_t,
        offsets: &libc::xdp_ring_offset,
        size: u32,
    ) -> io::Result<Self> {
        let offset = |o: u64| usize::try_from(o).map_err(io::Error::other);
        let map_len = offset(offsets.desc)? + size as usize * size_of::<T>();
        // SAFETY: mmap(2) of a socket's ring at the offsets that the kernel
        // gave (XDP_MMAP_OFFSETS); the result is checked.
        let map = unsafe {
            libc::mmap(
                ptr::null_mut(),
                map_len,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED | libc::MAP_POPULATE,
                fd,
                page_offset,
            )
        };
        if map == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let map = NonNull::new(map).ok_or(io::ErrorKind::InvalidData)?;
        // SAFETY: the kernel's offsets lie inside the mapping.
        let (producer, consumer, flags, entries) = unsafe {
            (
                map.byte_add(offset(offsets.producer)?),
                map.byte_add(offset(offsets.consumer)?),
                map.byte_add(offset(offsets.flags)?),
                map.byte_add(offset(offsets.desc)?),
            )
        };
        Ok(Self {
            map,
            map_len,
            producer: producer.cast(),
            consumer: consumer.cast(),
            flags: flags.cast(),
            entries: entries.cast(),
            size,
            local_index: 0,
            kernel_index: 0,
        })
    }

    fn slot(&self, index: u32) -> *mut T {
        // SAFETY: sizes are powers of two, so the masked index is below `size`.
        unsafe {
            self.entries
                .as_ptr()
                .add((index & self.size.wrapping_sub(1)) as usize)
        }
    }

    fn producer(&self) -> &AtomicU32 {
        // SAFETY: aligned, inside the mapping, shared with the kernel as an atomic.
        unsafe { self.producer.as_ref() }
    }

    fn consumer(&self) -> &AtomicU32 {
        // SAFETY: aligned, inside the mapping, shared with the kernel as an atomic.
        unsafe { self.consumer.as_ref() }
    }

    /// Returns the number of entries that we have produced and the kernel has not consumed.
    pub(super) fn queued(&mut self) -> u32 {
        self.kernel_index = self.consumer().load(Ordering::Acquire);
        self.local_index.wrapping_sub(self.kernel_index)
    }

    /// Returns whether the driver has stopped polling this ring, and waits for a system call.
    pub(super) fn needs_wakeup(&self) -> bool {
        // SAFETY: aligned, inside the mapping, shared with the kernel as an atomic.
        let flags = unsafe { self.flags.as_ref() };
        flags.load(Ordering::Relaxed) & libc::XDP_RING_NEED_WAKEUP != 0
    }

    /// Returns whether the ring has room for `entries` more entries. The kernel's consumer index is
    /// read only if the cached copy of that index shows too little room.
    #[inline]
    pub(super) fn has_room(&mut self, entries: u32) -> bool {
        let most = self.size.saturating_sub(entries);
        self.local_index.wrapping_sub(self.kernel_index) <= most || self.queued() <= most
    }

    /// Writes an entry, which the kernel sees after [`publish`](Self::publish). The ring must have
    /// room.
    #[inline]
    pub(super) fn put(&mut self, entry: T) {
        // SAFETY: the slot is ours until its index is published.
        unsafe { self.slot(self.local_index).write(entry) };
        self.local_index = self.local_index.wrapping_add(1);
    }

    /// Makes the written entries visible to the kernel.
    #[inline]
    pub(super) fn publish(&mut self) {
        self.producer().store(self.local_index, Ordering::Release);
    }

    /// Returns whether the kernel has produced an entry that we have not consumed.
    #[inline]
    pub(super) fn has_more(&mut self) -> bool {
        if self.local_index == self.kernel_index {
            self.kernel_index = self.producer().load(Ordering::Acquire);
        }
        self.local_index != self.kernel_index
    }

    /// Returns the kernel's current producer index.
    #[inline]
    pub(super) fn produced(&self) -> u32 {
        self.producer().load(Ordering::Acquire)
    }

    /// Consumes the next entry that the kernel has produced.
    #[inline]
    pub(super) fn take(&mut self) -> Option<T> {
        if !self.has_more() {
            return None;
        }
        // SAFETY: the kernel's index is ahead of ours, so the slot is written
        // and stays so until we release it.
        let entry = unsafe { self.slot(self.local_index).read() };
        self.local_index = self.local_index.wrapping_add(1);
        Some(entry)
    }

    /// Returns the entry `n` positions ahead without consuming it. Returns `None` if that position
    /// is beyond the cached copy of the kernel's producer index.
    #[inline]
    pub(super) fn peek(&self, n: u32) -> Option<T> {
        let known = self.kernel_index.wrapping_sub(self.local_index);
        // SAFETY: the kernel's index is ahead of this slot, so it is written and stays valid until
        // we release it.
        (n < known).then(|| unsafe { self.slot(self.local_index.wrapping_add(n)).read() })
    }

    /// Prefetches the slot `n` positions ahead, whether or not it holds an entry yet.
    #[inline]
    pub(super) fn prefetch(&self, n: u32) {
        prefetch(self.slot(self.local_index.wrapping_add(n)).cast());
    }

    #[inline]
    pub(super) fn release(&mut self) {
        self.consumer().store(self.local_index, Ordering::Release);
    }
}

impl<T> Drop for XskRing<T> {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours and nothing refers to it any more.
        unsafe { libc::munmap(self.map.as_ptr(), self.map_len) };
    }
}
