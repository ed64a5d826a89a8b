//! Adds and removes a worker's interfaces, and sleeps until one of their sockets is readable.

use viaduct_fib::InterfaceId;

use super::pool::FREE;
use super::{InterfaceQueues, WorkerIo};
use crate::xsk::{LoanBudget, Xsk};

impl WorkerIo {
    pub(in crate::worker) fn add(&mut self, link: Box<InterfaceQueues>) {
        if self
            .quarantined
            .take_if(|it| *it == link.interface)
            .is_some()
        {
            self.reclaim(link.interface);
        }
        // All sockets, including the new ones, are registered again before the next sleep.
        self.unwatch();
        let index = self.links.len();
        if let Some(p) = self.link_indexes.get_mut(usize::from(link.interface.0)) {
            *p = Some(index);
        }
        // Never reallocates, because there is capacity for every interface.
        self.links.push(link);
    }

    pub(in crate::worker) fn remove(
        &mut self,
        interface: InterfaceId,
    ) -> Option<Box<InterfaceQueues>> {
        let index = self
            .link_indexes
            .get_mut(usize::from(interface.0))?
            .take()?;
        let link = self.links.swap_remove(index);
        if link.queues.iter().any(|xsk| xsk.options().zero_copy) {
            self.quarantined = Some(interface);
        }
        if let Some(moved) = self.links.get(index).map(|l| l.interface)
            && let Some(p) = self.link_indexes.get_mut(usize::from(moved.0))
        {
            *p = Some(index);
        }
        Some(link)
    }

    /// Returns the UMEM frames of a removed interface to the frame pool. The rings of a closed
    /// socket cannot be read, so the frames are found through the pool's record of each frame's
    /// owner.
    pub(in crate::worker) fn reclaim(&mut self, interface: InterfaceId) {
        // The interface was added again before this request. Its next removal reclaims the frames.
        if self.link_index(interface).is_some() {
            return;
        }
        if let Some(counters) = self.counters(interface) {
            counters.receive_frames.set(0);
        }
        let depths = self.links.iter().flat_map(|link| &link.depths);
        self.loans = LoanBudget::new().without(depths);
        if self.quarantined == Some(interface) {
            return;
        }
        for (index, tag) in self.pool.owners.iter_mut().enumerate() {
            if *tag == interface.0 {
                *tag = FREE;
                self.pool.free.push(self.area.reclaimed(index));
            }
        }
    }

    /// Sleeps until a packet or wake-up arrives, or until the timeout.
    pub(in crate::worker) fn sleep(&mut self, timeout_ms: i32) {
        // A driver can run out of frames just after the last refill has checked for that.
        let underlay = self.link_index(InterfaceId::UNDERLAY);
        if let Some(link) = underlay.and_then(|at| self.links.get_mut(at)) {
            link.queues.iter_mut().for_each(Xsk::wake_receiver);
        }
        // If a socket could not be registered, poll every millisecond instead.
        let timeout_ms = if self.watch() { timeout_ms } else { 1 };
        if self.handoff.prepare_sleep() {
            self.shared.counters.waits.add(1);
            self.shared.sleeper.wait(timeout_ms);
            self.handoff.mark_awake();
        }
    }

    /// Adds all of this worker's AF_XDP sockets to the epoll set. Returns `true` on success.
    fn watch(&mut self) -> bool {
        if !self.watching {
            let mut queues = self.links.iter().flat_map(|link| &link.queues);
            let sleeper = &self.shared.sleeper;
            self.watching = queues.all(|xsk| sleeper.watch(xsk.fd()).is_ok());
        }
        self.watching
    }

    /// Removes all sockets from the epoll set. While a socket is in the set, each packet
    /// transmitted on it costs the kernel over 100 ns extra, even if the worker is awake.
    pub(in crate::worker) fn unwatch(&mut self) {
        if std::mem::take(&mut self.watching) {
            for xsk in self.links.iter().flat_map(|link| &link.queues) {
                // Cannot fail, because the socket is open and registered.
                let _ = self.shared.sleeper.unwatch(xsk.fd());
            }
        }
    }

    /// Updates the gauges that report how many UMEM frames are free and how many are in AF_XDP
    /// rings.
    pub(in crate::worker) fn update_frame_gauges(&mut self) {
        let queues = self.links.iter_mut().flat_map(|it| it.shared_sockets());
        let held: u64 = queues.map(|xsk| u64::from(xsk.frames_in_kernel())).sum();
        let counters = &self.shared.counters;
        for link in &self.links {
            if let Some(interface) = counters.interfaces.get(usize::from(link.interface.0)) {
                let frames = link.queues.iter().map(|xsk| u64::from(xsk.receiving()));
                interface.receive_frames.set(frames.sum());
            }
        }
        counters.ring_frames.set(held);
        counters.free_frames.set(self.pool.free.len() as u64);
    }
}
