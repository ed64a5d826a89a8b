//! Worker heartbeats, in memory shared with the eBPF programs.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use aya::maps::MapData;

use crate::error::RouterError;
use crate::tick::Tick;

/// The size of one worker's slot in the heartbeat map, which is two cache lines
/// (`struct worker_heartbeat` in `router/bpf/workers/heartbeat.h`).
const SLOT_BYTES: usize = 128;
/// The byte offsets of fields within a slot.
const FUTEX_OFFSET: usize = 8;
const UPCALL_ROUND_OFFSET: usize = 64;
const FOLLOWERS_SENT_OFFSET: usize = 68;
/// The shortest interval between two writes of a heartbeat, in nanoseconds. After each write, the
/// next packet on every other CPU misses the cache.
const WRITE_INTERVAL_NS: u64 = 1_000_000;
pub(crate) const MAX_WORKERS: usize = 64;

/// The BPF map in which the workers record their heartbeats, mapped into this process's memory.
#[derive(Debug)]
pub(super) struct HeartbeatMap {
    map: NonNull<libc::c_void>,
}

// SAFETY: the mapping is only read and written as atomics.
unsafe impl Send for HeartbeatMap {}
// SAFETY: as above.
unsafe impl Sync for HeartbeatMap {}

impl Drop for HeartbeatMap {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and every `WorkerHeartbeat` holds an `Arc` of it.
        unsafe { libc::munmap(self.map.as_ptr(), SLOT_BYTES * MAX_WORKERS) };
    }
}

/// One worker's slot in the heartbeat map.
#[derive(Debug, Clone)]
pub(crate) struct WorkerHeartbeat {
    map: Arc<HeartbeatMap>,
    offset: usize,
}

impl WorkerHeartbeat {
    pub(super) fn new(map: &Arc<HeartbeatMap>, worker: usize) -> Self {
        Self {
            map: Arc::clone(map),
            offset: worker.min(MAX_WORKERS - 1) * SLOT_BYTES,
        }
    }

    fn timestamp(&self) -> &AtomicU64 {
        // SAFETY: the offset is that of an aligned u64 inside the mapping.
        unsafe { self.map.map.byte_add(self.offset).cast().as_ref() }
    }

    /// Records that the worker runs.
    #[inline]
    pub(crate) fn record(&self, tick: Tick) {
        if tick.0.abs_diff(self.last().0) >= WRITE_INTERVAL_NS {
            self.timestamp().store(tick.0, Ordering::Relaxed);
        }
    }

    /// Starts a new accounting round for the upcall veth, which passes packets to this worker. Each
    /// interface can queue only a limited number of packets on that veth per round, so this call
    /// resets those quotas.
    #[inline]
    pub(crate) fn begin_upcall_round(&self) {
        self.add(UPCALL_ROUND_OFFSET, 1);
    }

    /// Makes the kernel void the heartbeat as soon as this thread dies. A killed process closes its
    /// sockets much later, and the packets that reach them meanwhile are lost. If the kernel
    /// declines, the heartbeat still times out.
    ///
    /// Call this once, on a thread that locks no robust mutex: it replaces the thread's robust
    /// futex list (Documentation/locking/robust-futex-ABI.rst).
    pub(crate) fn bind_to_thread(&self) {
        // The kernel reads the list and the futex after the thread's destructors have run.
        let head = Box::leak(Box::new([0usize; 3]));
        std::mem::forget(self.clone());
        let futex = self.map.map.as_ptr().expose_provenance() + self.offset + FUTEX_OFFSET;
        // `struct robust_list_head`: an empty list, no offset, and the futex as the pending entry.
        *head = [head.as_ptr().expose_provenance(), 0, futex];
        // SAFETY: gettid(2) has no arguments. The list and the mapping are never freed.
        unsafe {
            self.add(FUTEX_OFFSET, libc::gettid().unsigned_abs());
            libc::syscall(libc::SYS_set_robust_list, head.as_ptr(), size_of_val(head));
        }
    }

    /// Reports followers as sent (`router/bpf/workers/flow_handover.h`).
    pub(crate) fn count_followers(&self, sent: u32) {
        self.add(FOLLOWERS_SENT_OFFSET, sent);
    }

    fn add(&self, offset: usize, amount: u32) {
        // SAFETY: the counter follows the slot's timestamp. It is inside the mapping, aligned, and
        // only accessed atomically.
        let counter = unsafe {
            let at = self.map.map.byte_add(self.offset + offset);
            at.cast::<AtomicU32>().as_ref()
        };
        // Only this worker writes the counter, so a load and a store suffice.
        let next = counter.load(Ordering::Relaxed).wrapping_add(amount);
        counter.store(next, Ordering::Relaxed);
    }

    /// Returns the time of the worker's last heartbeat.
    #[inline]
    pub(crate) fn last(&self) -> Tick {
        Tick(self.timestamp().load(Ordering::Relaxed))
    }
}

pub(super) fn map_heartbeat(data: &MapData) -> Result<HeartbeatMap, RouterError> {
    // SAFETY: mmap(2) of a BPF_F_MMAPABLE array; the result is checked.
    let map = unsafe {
        libc::mmap(
            ptr::null_mut(),
            SLOT_BYTES * MAX_WORKERS,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_SHARED,
            data.fd().as_fd().as_raw_fd(),
            0,
        )
    };
    let map = NonNull::new(map).filter(|_| map != libc::MAP_FAILED);
    map.map(|map| HeartbeatMap { map }).ok_or_else(|| {
        RouterError::new(
            "cannot map the heartbeat",
            io::Error::last_os_error().to_string(),
        )
    })
}

#[test]
fn a_slot_matches_the_btf() {
    let fields = [
        ("timestamp_ns", 0),
        ("futex", FUTEX_OFFSET),
        ("timestamp_pad", 12),
        ("upcall_round", UPCALL_ROUND_OFFSET),
        ("followers_sent", FOLLOWERS_SENT_OFFSET),
        ("unused", 72),
        ("followers_queued", 76),
        ("follower_queued_ns", 80),
        ("round_pad", 88),
    ];
    crate::layout::assert_layout("worker_heartbeat", SLOT_BYTES, &fields);
}
