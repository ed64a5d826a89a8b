//! Worker heartbeats, in memory shared with the eBPF programs.

use std::sync::atomic::Ordering;

use super::shared_array::SharedValue;
use crate::tick::Tick;

/// The size of one worker's slot in the heartbeat map, which is two cache lines
/// (`struct worker_heartbeat` in `router/bpf/workers/heartbeat.h`).
pub(super) const HEARTBEAT_BYTES: usize = 128;
/// The byte offsets of fields within a slot.
const FUTEX_OFFSET: usize = 8;
const INTAKE_OFFSET: usize = 12;
const OVERFLOWS_OFFSET: usize = 24;
const UPCALL_ROUND_OFFSET: usize = 64;
const FOLLOWERS_SENT_OFFSET: usize = 68;
/// The shortest interval between two writes of a heartbeat, in nanoseconds. After each write, the
/// next packet on every other CPU misses the cache. Must match `HEARTBEAT_INTERVAL_NS`.
const WRITE_INTERVAL_NS: u64 = 1_000_000;
pub(crate) const MAX_WORKERS: usize = 64;

/// Whether XDP steers flows to a worker (`enum intake`).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Intake {
    Open,
    Stalled,
    HeldDown,
}

/// One worker's slot in the heartbeat map.
#[derive(Debug, Clone)]
pub(crate) struct WorkerHeartbeat(pub(super) SharedValue<HEARTBEAT_BYTES>);

impl WorkerHeartbeat {
    /// Records that the worker runs.
    #[inline]
    pub(crate) fn record(&self, tick: Tick) {
        if tick.0.abs_diff(self.last().0) >= WRITE_INTERVAL_NS {
            self.0.u64::<0>().store(tick.0, Ordering::Relaxed);
        }
    }

    /// Starts a new accounting round for the upcall veth, which passes packets to this worker. Each
    /// interface can queue only a limited number of packets on that veth per round, so this call
    /// resets those quotas.
    #[inline]
    pub(crate) fn begin_upcall_round(&self) {
        self.add::<UPCALL_ROUND_OFFSET>(1);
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
        let futex = self.0.u32::<FUTEX_OFFSET>().as_ptr().expose_provenance();
        // `struct robust_list_head`: an empty list, no offset, and the futex as the pending entry.
        *head = [head.as_ptr().expose_provenance(), 0, futex];
        // SAFETY: gettid(2) has no arguments. The list and the mapping are never freed.
        unsafe {
            self.add::<FUTEX_OFFSET>(libc::gettid().unsigned_abs());
            libc::syscall(libc::SYS_set_robust_list, head.as_ptr(), size_of_val(head));
        }
    }

    /// Reports followers as sent (`router/bpf/workers/flow_handover.h`).
    pub(crate) fn count_followers(&self, sent: u32) {
        self.add::<FOLLOWERS_SENT_OFFSET>(sent);
    }

    fn add<const AT: usize>(&self, amount: u32) {
        let counter = self.0.u32::<AT>();
        // Only this worker writes the counter, so a load and a store suffice.
        let next = counter.load(Ordering::Relaxed).wrapping_add(amount);
        counter.store(next, Ordering::Relaxed);
    }

    /// Returns whether XDP has moved the worker's flows ahead of their queued packets.
    #[inline]
    pub(crate) fn is_stalled(&self) -> bool {
        self.0.u32::<INTAKE_OFFSET>().load(Ordering::Relaxed) == Intake::Stalled as u32
    }

    pub(crate) fn set_intake(&self, intake: Intake) {
        let field = self.0.u32::<INTAKE_OFFSET>();
        field.store(intake as u32, Ordering::Release);
    }

    /// Returns the number of times that XDP has found one of the worker's queues full.
    pub(crate) fn overflows(&self) -> u32 {
        self.0.u32::<OVERFLOWS_OFFSET>().load(Ordering::Relaxed)
    }

    /// Returns the time of the worker's last heartbeat.
    #[inline]
    pub(crate) fn last(&self) -> Tick {
        Tick(self.0.u64::<0>().load(Ordering::Relaxed))
    }
}

#[test]
fn a_slot_matches_the_btf() {
    let fields = [
        ("timestamp_ns", 0),
        ("futex", FUTEX_OFFSET),
        ("intake", INTAKE_OFFSET),
        ("waiting_since_ns", 16),
        ("overflows", OVERFLOWS_OFFSET),
        ("timestamp_pad", 28),
        ("upcall_round", UPCALL_ROUND_OFFSET),
        ("followers_sent", FOLLOWERS_SENT_OFFSET),
        ("unused", 72),
        ("followers_queued", 76),
        ("follower_queued_ns", 80),
        ("round_pad", 88),
    ];
    crate::layout::assert_layout("worker_heartbeat", HEARTBEAT_BYTES, &fields);
}
