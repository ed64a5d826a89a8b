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
/// The byte offsets of two counters within a worker's slot in the heartbeat map. Each counter
/// numbers the accounting rounds, which are the periods over which the quotas on queued packets
/// apply. The first counter is for the veth that passes packets to the worker (the upcall veth),
/// and the second is for the queues of the underlay interface.
const UPCALL_ROUND_OFFSET: usize = 64;
const UNDERLAY_ROUND_OFFSET: usize = 68;
const FOLLOWERS_SENT_OFFSET: usize = 72;
const FUTEX_OFFSET: usize = 16;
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

    /// Returns the heartbeat for the eBPF programs, and the one for other workers.
    fn timestamps(&self) -> &[AtomicU64; 2] {
        // SAFETY: the offset is that of two aligned u64 inside the mapping.
        unsafe {
            self.map
                .map
                .byte_add(self.offset)
                .cast::<[AtomicU64; 2]>()
                .as_ref()
        }
    }

    /// Records that the worker runs. The eBPF programs get the heartbeat only if it `can_send`.
    #[inline]
    pub(crate) fn record(&self, tick: Tick, can_send: bool) {
        let values = [if can_send { tick.0 } else { 0 }, tick.0];
        for (timestamp, value) in self.timestamps().iter().zip(values) {
            if value.abs_diff(timestamp.load(Ordering::Relaxed)) >= WRITE_INTERVAL_NS {
                timestamp.store(value, Ordering::Relaxed);
            }
        }
    }

    /// Starts a new accounting round for the upcall veth, which passes packets to this worker. Each
    /// interface can queue only a limited number of packets on that veth per round, so this call
    /// resets those quotas.
    #[inline]
    pub(crate) fn begin_upcall_round(&self) {
        self.add(UPCALL_ROUND_OFFSET, 1);
    }

    /// Resets the quotas on packets queued for the worker's AF_XDP sockets on the underlay
    /// interface. The quotas apply per accounting round, and this call starts a new round.
    #[inline]
    pub(crate) fn begin_underlay_round(&self) {
        self.add(UNDERLAY_ROUND_OFFSET, 1);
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
        Tick(self.timestamps()[0].load(Ordering::Relaxed))
    }

    /// Returns when the worker last ran, even if it has withheld its heartbeat.
    #[inline]
    pub(crate) fn last_run(&self) -> Tick {
        Tick(self.timestamps()[1].load(Ordering::Relaxed))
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
        ("running_ns", 8),
        ("futex", FUTEX_OFFSET),
        ("timestamp_pad", 20),
        ("upcall_round", UPCALL_ROUND_OFFSET),
        ("underlay_round", UNDERLAY_ROUND_OFFSET),
        ("followers_sent", FOLLOWERS_SENT_OFFSET),
        ("followers_queued", 76),
        ("follower_queued_ns", 80),
        ("round_pad", 88),
    ];
    crate::layout::assert_layout("worker_heartbeat", SLOT_BYTES, &fields);
}
