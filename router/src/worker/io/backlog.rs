//! Limits the packets that wait in a worker's queues, and drops those that are late.

use viaduct_fib::Fib;

use super::{BatchSummary, ReceivedPacket, Steering, WorkerIo};
use crate::drop_reason::DropReason;

/// The most packets that XDP has charged to a queue, but the kernel has not published yet. That is
/// one NAPI poll.
const MAX_UNPUBLISHED: u32 = 64;
/// A credit that does not run out before its next renewal.
const UNLIMITED: u32 = 1 << 30;

impl WorkerIo {
    /// Tells XDP how many more frames a queue can take.
    #[inline]
    pub(super) fn renew_credit(&self, link: usize, queue: usize) {
        let Some(link) = self.links.get(link) else {
            return;
        };
        let (Some(xsk), Some(credit)) = (link.queues.get(queue), link.credits.get(queue)) else {
            return;
        };
        credit.renew(|| {
            // A memif client has no fast path: its packets would return through a slow TAP device.
            if !self.memif_ids.is_empty() {
                return UNLIMITED;
            }
            let capacity = xsk.rx_capacity();
            let reserve = MAX_UNPUBLISHED.min(capacity / 4);
            capacity.saturating_sub(xsk.backlog().saturating_add(reserve))
        });
    }

    pub(in crate::worker) fn renew_credits(&self) {
        for link in 0..self.link_count() {
            for queue in 0..self.queue_count(link) {
                self.renew_credit(link, queue);
            }
        }
    }

    /// Drops the packets that wait in a queue. Returns the number of awaited followers among them.
    pub(in crate::worker) fn drop_backlog(
        &mut self,
        link: usize,
        queue: usize,
        table: &Fib,
    ) -> u32 {
        let backlog = self.backlog(link, queue);
        let mut awaited = 0u32;
        self.reap_completions(link, queue);
        for _ in 0..backlog {
            if let Some(received) = self.receive(link, queue, table) {
                self.drop_late(received);
            }
            while let Some((received, is_awaited)) = self.followers.pop_front() {
                awaited = awaited.saturating_add(is_awaited.into());
                self.drop_late(received);
            }
        }
        let batch = BatchSummary {
            any: backlog > 0,
            drained: true,
        };
        self.refill(link, queue, batch);
        awaited
    }

    fn drop_late(&mut self, received: ReceivedPacket) {
        if received.steering == Steering::Leased {
            self.count_received(received.ingress, &received.packet);
        }
        self.drop_packet(received.ingress, DropReason::Late, received.packet);
    }
}
