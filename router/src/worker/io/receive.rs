//! Receives packets from a queue and refills its fill ring.

use viaduct_fib::{Fib, PortId};

use super::{BatchSummary, ReceivedPacket, WorkerIo, multi_buffer};
use crate::upcall;
use crate::xsk::{QueueSnapshot, TX_RESERVE, Xsk};

/// Target number of packets per TX system call.
const PACKETS_PER_SYSCALL: usize = 8;

impl WorkerIo {
    /// Frees the frames in a queue's completion ring.
    pub(in crate::worker) fn reap_completions(&mut self, link: usize, queue: usize) {
        let link = self.links.get_mut(link);
        if let Some(xsk) = link.and_then(|l| l.queues.get_mut(queue)) {
            self.pool.reap_completions(xsk, &self.area);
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

    /// Returns whether the current accounting round of a port's queues is over, and starts the next
    /// round if so. The eBPF programs limit how many packets each interface can queue per round. A
    /// round is over when the worker has received every packet that was queued when the round began
    /// (`router/bpf/upcall.h`).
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
            xsk.prefetch(&self.area, count, link.port == PortId::UNDERLAY);
        }
    }

    /// Receives and counts a queue's next packet. If the packet came through the upcall veth, which
    /// passes packets from the tc programs to the worker, this also determines the port on which
    /// the packet originally arrived.
    #[inline]
    pub(in crate::worker) fn receive(
        &mut self,
        link: usize,
        queue: usize,
        table: &Fib,
    ) -> Option<ReceivedPacket> {
        let at = self.links.get_mut(link)?;
        let xsk = at.queues.get_mut(queue)?;
        let mut packet = xsk.receive(&self.area)?;
        if xsk.is_mid_packet() {
            packet = multi_buffer::gather(xsk, &self.area, &mut self.pool, packet);
        }
        let mut ingress = at.port;
        if ingress == self.upcall_port {
            let from = self.edit(&mut packet, |frame| {
                upcall::decode_source_port(frame.packet(), table)
            });
            ingress = from.flatten().unwrap_or(ingress);
        }
        if let Some(c) = self.counters(ingress) {
            c.rx_packets.add(1);
            c.rx_bytes.add(u64::from(packet.len));
        }
        Some(ReceivedPacket {
            packet,
            ingress,
            queue,
        })
    }

    /// Ends a batch: tops up the fill ring, then releases the consumed RX descriptors. In this
    /// order, a worker that hangs at any point withholds at most one RX ring of frames.
    pub(in crate::worker) fn refill(&mut self, link: usize, queue: usize, batch: BatchSummary) {
        self.top_up(link, queue, batch);
        let link = self.links.get_mut(link).filter(|_| batch.any);
        if let Some(xsk) = link.and_then(|link| link.queues.get_mut(queue)) {
            xsk.receive_done();
        }
    }

    fn top_up(&mut self, link: usize, queue: usize, batch: BatchSummary) {
        let Some(link) = self.links.get_mut(link) else {
            return;
        };
        let (Some(xsk), Some(depth)) = (link.queues.get_mut(queue), link.depths.get_mut(queue))
        else {
            return;
        };
        let visit = QueueSnapshot {
            now: self.now.0,
            drained: batch.drained,
            limited: batch.any.then_some(batch.limited),
            filled: xsk.filled(),
            receiving: xsk.receiving(),
        };
        let missing = depth.frames_to_add(&visit, &mut self.loans);
        if missing == 0 {
            return;
        }
        for _ in 0..missing {
            // Borrowing must leave the reserve for packets in flight and for other queues' own
            // shares.
            if xsk.receiving() >= depth.guaranteed() && self.pool.free.len() <= TX_RESERVE {
                break;
            }
            let Some(frame) = self.pool.free.pop() else {
                self.shared.counters.short_fills.add(1);
                break;
            };
            self.pool.tag(&frame, link.port.0);
            xsk.fill(&self.area, frame);
        }
        depth.record_refill(xsk.filled(), xsk.receiving(), &mut self.loans);
        xsk.fill_done();
    }
}
