//! Receives packets from a queue and refills its fill ring.

use viaduct_fib::{Fib, InterfaceId};

use super::private_umem::memory_of;
use super::{BatchSummary, ReceivedPacket, Steering, WorkerIo, multi_buffer};
use crate::upcall;
use crate::worker::BATCH;
use crate::xsk::{LoanBudget, QueueSnapshot, TX_RESERVE, UmemPacket, Xsk};

/// Target number of packets per TX system call.
const PACKETS_PER_SYSCALL: usize = 8;

impl WorkerIo {
    /// Frees the frames in a queue's completion ring.
    pub(in crate::worker) fn reap_completions(&mut self, link: usize, queue: usize) {
        if let Some(link) = self.links.get_mut(link)
            && let Some(xsk) = link.queues.get_mut(queue)
        {
            let (area, pool) = memory_of(link.private.get_mut(queue), &self.area, &mut self.pool);
            pool.reap_completions(xsk, area);
        }
    }

    /// Starts a new batch.
    #[inline]
    pub(in crate::worker) fn begin_batch(&mut self) {
        self.destinations = 0;
    }

    /// Returns the target size of the current batch, which is [`PACKETS_PER_SYSCALL`] packets for
    /// each TX queue that the batch has used so far.
    #[inline]
    pub(in crate::worker) fn target_batch_size(&self) -> usize {
        self.destinations.saturating_mul(PACKETS_PER_SYSCALL)
    }

    /// Returns whether a queue has a packet to receive.
    #[inline]
    pub(in crate::worker) fn has_received(&mut self, link: usize, queue: usize) -> bool {
        let link = self.links.get_mut(link);
        let xsk = link.and_then(|link| link.queues.get_mut(queue));
        xsk.is_some_and(Xsk::has_received)
    }

    /// Returns whether the current accounting round of an interface's queues is over, and starts
    /// the next round if so. The eBPF programs limit how many packets each interface can queue per
    /// round. A round is over when the worker has received every packet that was queued when the
    /// round began (`router/bpf/workers/upcall.h`).
    #[inline]
    pub(in crate::worker) fn try_advance_round(&mut self, link: usize) -> bool {
        let Some(link) = self.links.get_mut(link) else {
            return false;
        };
        if !link.queues.iter().all(Xsk::is_round_over) {
            return false;
        }
        link.queues.iter_mut().for_each(Xsk::begin_round);
        true
    }

    /// Prefetches the headers of a queue's next `count` packets.
    #[inline]
    pub(in crate::worker) fn prefetch(&self, link: usize, queue: usize, count: usize) {
        if let Some(link) = self.links.get(link)
            && let Some(xsk) = link.queues.get(queue)
        {
            let count = u32::try_from(count).unwrap_or(0);
            let private = link.private.get(queue).and_then(Option::as_ref);
            let area = private.map_or(&self.area, |it| &it.area);
            xsk.prefetch(area, count, link.interface == InterfaceId::UNDERLAY);
        }
    }

    /// Returns the number of descriptors that wait in a queue.
    pub(in crate::worker) fn backlog(&self, link: usize, queue: usize) -> usize {
        let xsk = self.links.get(link).and_then(|it| it.queues.get(queue));
        xsk.map_or(0, |it| it.backlog() as usize)
    }

    /// Receives a queue's next packet.
    #[inline]
    pub(in crate::worker) fn receive(
        &mut self,
        link: usize,
        queue: usize,
        table: &Fib,
    ) -> Option<ReceivedPacket> {
        let ingress = self.interface(link)?;
        if ingress == self.upcall_interface {
            return self.receive_upcall(link, table);
        }
        Some(ReceivedPacket {
            packet: self.take(link, queue)?,
            ingress,
            queue,
            steering: Steering::Leased,
        })
    }

    /// Receives the upcall veth's next packet. Sets followers and awaited fragments aside, and with
    /// them the rest of the batch, which must not overtake them.
    fn receive_upcall(&mut self, link: usize, table: &Fib) -> Option<ReceivedPacket> {
        while self.followers.len() < BATCH {
            let mut packet = self.take(link, 0)?;
            let source = self.edit(&mut packet, |frame| {
                upcall::decode_source_port(frame.packet(), table)
            });
            let (ingress, flags) = source.flatten().unwrap_or((self.upcall_interface, 0));
            let is_follower = flags & upcall::FOLLOWER_FLAG != 0;
            let steering = if flags & upcall::LEASED_FLAG != 0 {
                Steering::Leased
            } else {
                self.count_received(ingress, &packet);
                if is_follower {
                    Steering::Follower
                } else {
                    Steering::Plain
                }
            };
            let received = ReceivedPacket {
                packet,
                ingress,
                queue: 0,
                steering,
            };
            let is_awaited = flags & upcall::AWAITED_FLAG != 0;
            if !is_follower && !is_awaited && self.followers.is_empty() {
                return Some(received);
            }
            self.followers.push_back((received, is_awaited));
        }
        None
    }

    /// Takes a queue's next packet, in one buffer of the worker's memory.
    #[inline]
    fn take(&mut self, link: usize, queue: usize) -> Option<UmemPacket> {
        let link = self.links.get_mut(link)?;
        let xsk = link.queues.get_mut(queue)?;
        if let Some(Some(private)) = link.private.get_mut(queue) {
            return private.receive(xsk, &self.area, &mut self.pool);
        }
        let packet = xsk.receive(&self.area)?;
        if xsk.is_mid_packet() {
            return Some(multi_buffer::gather(
                xsk,
                &self.area,
                &mut self.pool,
                packet,
            ));
        }
        Some(packet)
    }

    #[inline]
    pub(in crate::worker) fn count_received(&self, ingress: InterfaceId, packet: &UmemPacket) {
        if let Some(counters) = self.counters(ingress) {
            counters.rx_packets.add(1);
            counters.rx_bytes.add(u64::from(packet.len));
        }
    }

    /// Ends a batch: tops up the fill ring, then releases the consumed RX descriptors. In this
    /// order, a worker that hangs at any point withholds at most one RX ring of frames.
    pub(in crate::worker) fn refill(&mut self, link: usize, queue: usize, batch: BatchSummary) {
        if self.top_up(link, queue, batch) {
            self.renew_credit(link, queue);
        }
        let link = self.links.get_mut(link).filter(|_| batch.any);
        if let Some(xsk) = link.and_then(|link| link.queues.get_mut(queue)) {
            xsk.receive_done();
        }
    }

    /// Returns whether the fill ring lacked frames.
    fn top_up(&mut self, link: usize, queue: usize, batch: BatchSummary) -> bool {
        let Some(link) = self.links.get_mut(link) else {
            return false;
        };
        let (Some(xsk), Some(depth)) = (link.queues.get_mut(queue), link.depths.get_mut(queue))
        else {
            return false;
        };
        let visit = QueueSnapshot {
            now: self.now.0,
            drained: batch.drained,
            filled: xsk.filled(),
            receiving: xsk.receiving(),
        };
        let mut no_loans = LoanBudget::EMPTY;
        let (area, pool, loans) = match link.private.get_mut(queue) {
            Some(Some(it)) => (&it.area, &mut it.pool, &mut no_loans),
            _ => (&self.area, &mut self.pool, &mut self.loans),
        };
        let missing = depth.frames_to_add(&visit, loans);
        if missing == 0 {
            return false;
        }
        for _ in 0..missing {
            // Borrowing must leave the reserve for packets in flight and for other queues' own
            // shares.
            if xsk.receiving() >= depth.guaranteed() && pool.free.len() <= TX_RESERVE {
                break;
            }
            let Some(frame) = pool.free.pop() else {
                self.shared.counters.short_fills.add(1);
                break;
            };
            pool.tag(&frame, link.interface.0);
            xsk.fill(area, frame);
        }
        depth.record_refill(xsk.filled(), xsk.receiving(), loans);
        xsk.fill_done();
        true
    }
}
