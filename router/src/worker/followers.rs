//! Sends the followers of a flow that moves to the fast path
//! (`router/bpf/workers/flow_handover.h`).

use viaduct_fib::InterfaceId;

use super::Worker;
use super::batch::BatchContext;
use super::memif::drain_taps;
use crate::forward::Prefetched;
use crate::tick::Tick;

impl Worker {
    /// Sends each follower after the packets that its interface has queued. Returns their number.
    ///
    /// A run from one interface is reported before the next is sent. That may hold the ACKs on
    /// which the sender resumes.
    #[cold]
    pub(super) fn forward_followers(&mut self, tick: Tick) -> usize {
        let count = self.io.followers.len();
        while let Some(ingress) = self.io.followers.front().map(|it| it.0.ingress) {
            self.forward_backlog(ingress, tick);
            self.io.sends_followers = true;
            let awaited = self.forward_run(ingress, tick);
            self.io.sends_followers = false;
            self.io.flush();
            drain_taps(self.memif.as_ref(), &mut self.io);
            self.heartbeat.count_followers(awaited);
        }
        count
    }

    fn forward_backlog(&mut self, interface: InterfaceId, tick: Tick) {
        let link = self.io.link_index(interface);
        let Some(link) = link.filter(|it| !self.io.is_upcall(*it)) else {
            return;
        };
        for queue in 0..self.io.queue_count(link) {
            let mut left = self.io.backlog(link, queue);
            while left > 0
                && let served @ 1.. = self.serve(link, queue, tick)
            {
                left = left.saturating_sub(served);
            }
        }
        // The followers may get another TX queue.
        self.io.flush();
    }

    /// Forwards the leading followers from `ingress`, and returns how many were awaited.
    fn forward_run(&mut self, ingress: InterfaceId, tick: Tick) -> u32 {
        let table = self.reader.load();
        let mut batch = BatchContext {
            io: &mut self.io,
            exceptions: &mut self.exceptions,
            state: &mut self.state,
            ahead: &mut self.ahead,
            leases: self.leases.as_mut(),
            drain_taps: &|io| drain_taps(self.memif.as_ref(), io),
            table: &table,
            tick,
        };
        let mut awaited = 0u32;
        while batch.io.followers.front().map(|it| it.0.ingress) == Some(ingress)
            && let Some((packet, is_awaited)) = batch.io.followers.pop_front()
        {
            awaited = awaited.saturating_add(is_awaited.into());
            batch.ahead.push((packet, Prefetched::default()));
            batch.forward_from(ingress, 1);
        }
        awaited
    }
}
