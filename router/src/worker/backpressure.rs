//! The worker's part in moving its flows to the fast path while it falls behind
//! (`router/bpf/workers/backpressure.h`).

use std::time::Duration;

use super::Worker;
use super::hold_down::HoldDown;
use crate::bpf::{Intake, max_queue_wait};
use crate::tick::Tick;

/// The interval between reviews, in nanoseconds. No heartbeat timeout is shorter.
const REVIEW_NS: u64 = 100_000_000;

pub(super) struct Backpressure {
    hold_down: HoldDown,
    next_review: Tick,
    /// The gap between heartbeats after which queued packets are late, even if XDP has seen no
    /// stall. The programs have then bypassed the worker as dead.
    max_gap: Duration,
}

impl Backpressure {
    pub(super) fn new(heartbeat_timeout: Duration) -> Self {
        let max_wait = max_queue_wait();
        Self {
            hold_down: HoldDown::default(),
            next_review: Tick(max_wait.map_or(u64::MAX, |_| 0)),
            max_gap: heartbeat_timeout.max(max_wait.unwrap_or_default()),
        }
    }
}

impl Worker {
    /// Handles a stall, and the end of its hold-down. Call this before recording a heartbeat.
    #[inline]
    pub(super) fn check_backpressure(&mut self, tick: Tick) {
        if tick >= self.backpressure.next_review || self.heartbeat.is_stalled() {
            self.review(tick);
        }
    }

    #[cold]
    fn review(&mut self, tick: Tick) {
        let is_stalled = self.heartbeat.is_stalled();
        let gap = Duration::from_nanos(tick.0.saturating_sub(self.heartbeat.last().0));
        if is_stalled || gap > self.backpressure.max_gap {
            self.drop_backlog();
        }
        // A refill renews a credit, but a queue that has lost all its credit gets no refill.
        self.io.renew_credits();
        let (hold_down, counters) = (&mut self.backpressure.hold_down, &self.io.shared.counters);
        if is_stalled {
            hold_down.start(tick);
            self.heartbeat.set_intake(Intake::HeldDown);
            counters.stalls.add(1);
        } else if hold_down.expire(tick) {
            // Followers may have waited during the hold-down, which is no new stall.
            self.heartbeat.record(tick);
            self.heartbeat.set_intake(Intake::Open);
        }
        counters.is_held_down.set(hold_down.is_active().into());
        counters.overflows.set(self.heartbeat.overflows().into());
        self.backpressure.next_review = Tick(tick.0.saturating_add(REVIEW_NS));
    }

    fn drop_backlog(&mut self) {
        let table = self.reader.load();
        for link in 0..self.io.link_count() {
            for queue in 0..self.io.queue_count(link) {
                let awaited = self.io.drop_backlog(link, queue, &table);
                self.heartbeat.count_followers(awaited);
            }
        }
    }
}
