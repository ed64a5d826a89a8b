//! Transmits packets, on this worker's TX rings or by hand-off to the worker of a memif client.

use viaduct_fib::InterfaceId;

use super::private_umem::memory_of;
use super::{ReceivedPacket, Steering, WorkerIo, multi_buffer};
use crate::drop_reason::DropReason;
use crate::frame::Frame;
use crate::upcall;
use crate::worker::handoff::HandoffPacket;
use crate::xsk::{UmemPacket, Xsk};

/// The number of packets from other workers that a worker queues before it flushes its TX rings.
/// The value is half the size of a pod's TX ring.
const HANDOFF_FLUSH_BATCH: usize = 256;

impl WorkerIo {
    /// Runs `work` on a packet's frame. Returns `None` if the packet lies outside its frame, but
    /// the kernel never delivers such a packet.
    #[inline]
    pub(in crate::worker) fn edit<R>(
        &self,
        packet: &mut UmemPacket,
        work: impl FnOnce(&mut Frame<'_>) -> R,
    ) -> Option<R> {
        self.area.edit(packet, work)
    }

    /// Allocates an empty packet that has room for `len` bytes, and the same headroom as a received
    /// packet. Returns `None` if no frame is free.
    #[inline]
    pub(in crate::worker) fn empty_packet(&mut self, len: usize) -> Option<UmemPacket> {
        let free = if self.area.fits_frame(len) {
            &mut self.pool.free
        } else {
            &mut self.pool.jumbo
        };
        Some(self.area.empty(free.pop()?))
    }

    /// Sends a packet to the interface `to`, or to its memif client.
    #[inline]
    pub(in crate::worker) fn send(&mut self, to: InterfaceId, received: ReceivedPacket) {
        if let Some(received) = self.send_to_memif(to, received) {
            self.transmit(to, received);
        }
    }

    /// Queues a packet on one of the interface's TX rings. The ring is chosen by the index of the
    /// RX queue on which the packet arrived. Drops the packet if the ring is full.
    #[inline]
    fn transmit(&mut self, to: InterfaceId, received: ReceivedPacket) {
        let queue = received.queue;
        let index = self.io_link_index(to);
        let link = index.and_then(|at| self.links.get_mut(at));
        let owner = link.as_ref().map_or(to, |link| link.interface);
        let xsk = link.and_then(|l| {
            let queue = queue.checked_rem(l.senders)?;
            Some((l.queues.get_mut(queue)?, l.private.get_mut(queue)))
        });
        let Some((xsk, private)) = xsk else {
            return self.drop_packet(
                received.ingress,
                DropReason::UnknownInterface,
                received.packet,
            );
        };
        let ReceivedPacket {
            mut packet,
            ingress,
            ..
        } = received;
        let len = packet.len;
        self.pool.tag(&packet.frame, owner.0);
        if owner == self.upcall_interface {
            let tagged = self.area.edit(&mut packet, |frame| {
                upcall::encode_target_port(frame.packet(), to);
            });
            debug_assert!(tagged.is_some(), "it has been edited before");
        }
        let first = !xsk.has_unpublished();
        let reason = DropReason::TxRingFull;
        let needs_copy = matches!(private, Some(Some(_))) || self.area.is_jumbo(&packet);
        let (area, pool) = memory_of(private, &self.area, &mut self.pool);
        let descriptors = multi_buffer::descriptors(area, len);
        if !xsk.has_room(descriptors) {
            // Try to make room by flushing now instead of at the end of the iteration.
            pool.reap_completions(xsk, area);
            if !xsk.is_stuck() {
                xsk.flush();
            }
        }
        let queued = if !needs_copy {
            xsk.transmit(packet).map_err(|packet| (reason, packet))
        } else if xsk.has_room(descriptors) {
            let copied = self.area.edit(&mut packet, |frame| {
                multi_buffer::scatter(xsk, area, pool, owner, frame.packet())
            });
            if let Some(Err(reason)) = copied {
                Err((reason, packet))
            } else {
                self.release(packet);
                Ok(())
            }
        } else {
            Err((reason, packet))
        };
        if let Err((reason, packet)) = queued {
            return self.drop_packet(ingress, reason, packet);
        }
        self.destinations = self.destinations.saturating_add(usize::from(first));
        self.count_sent(to, len);
    }

    /// Returns a packet to the tc programs of its ingress interface, which count it. It follows
    /// all queued packets, and precedes all later ones.
    #[cold]
    pub(in crate::worker) fn reinject(&mut self, ingress: InterfaceId, mut packet: UmemPacket) {
        self.flush();
        let (owner, area) = (self.upcall_interface, &self.area);
        let link = self.link_index(owner).and_then(|at| self.links.get_mut(at));
        let descriptors = multi_buffer::descriptors(area, packet.len);
        let mut queued = None;
        if let Some(xsk) = link.and_then(|it| it.queues.first_mut())
            && xsk.has_room(descriptors)
        {
            queued = area.edit(&mut packet, |frame| {
                upcall::encode_reinjection(frame.packet(), ingress);
                multi_buffer::scatter(xsk, area, &mut self.pool, owner, frame.packet())
            });
        }
        if let Err(reason) = queued.unwrap_or(Err(DropReason::TxRingFull)) {
            self.count_received(ingress, &packet);
            self.count_drop(ingress, reason, &mut packet);
        }
        self.release(packet);
        self.flush();
    }

    #[inline]
    pub(super) fn count_sent(&self, to: InterfaceId, len: u32) {
        if let Some(c) = self.counters(to) {
            c.tx_packets.add(1);
            c.tx_bytes.add(u64::from(len));
        }
    }

    /// Passes a packet to another worker, which transmits the packet on the interface `to` on
    /// behalf of this worker.
    pub(super) fn hand_off(&mut self, via: usize, to: InterfaceId, received: ReceivedPacket) {
        let ReceivedPacket {
            mut packet,
            ingress,
            ..
        } = received;
        let frame = self.area.frame(&mut packet);
        if !frame.is_some_and(|mut f| self.handoff.send(via, f.packet(), Some(ingress), to)) {
            return self.drop_packet(ingress, DropReason::HandoffFull, packet);
        }
        self.shared.counters.handed_over.add(1);
        self.release(packet);
    }

    /// Transmits the packets that other workers have handed off. Returns whether there were any.
    pub(in crate::worker) fn receive_handoffs(&mut self) -> bool {
        let arrived = self.handoff.arrived();
        for n in 1..=arrived {
            let Some(handed) = self.handoff.take() else {
                break;
            };
            self.accept(&handed);
            self.handoff.recycle(handed);
            if n.is_multiple_of(HANDOFF_FLUSH_BATCH) {
                self.flush();
            }
        }
        arrived > 0
    }

    /// Copies a packet that another worker handed off into one of this worker's UMEM frames, and
    /// queues the copy for transmission.
    fn accept(&mut self, handed: &HandoffPacket) {
        let Some(ingress) = handed.ingress else {
            return self.accept_ordinary(handed);
        };
        self.shared.counters.taken_over.add(1);
        let Some(mut packet) = self.empty_packet(handed.packet().len()) else {
            if let Some(c) = self.counters(ingress) {
                c.drop(DropReason::NoFrame);
            }
            return;
        };
        // No headroom is needed, because the packet already has all its headers.
        let copied = self.edit(&mut packet, |frame| frame.replace(handed.packet()));
        if copied.flatten().is_none() {
            return self.drop_packet(ingress, DropReason::UnknownInterface, packet);
        }
        let received = ReceivedPacket {
            packet,
            ingress,
            queue: 0,
            steering: Steering::Plain,
        };
        self.send(handed.egress, received);
    }

    /// Wakes the workers to which this worker has handed packets, and flushes all of this worker's
    /// TX rings. Returns whether any flush succeeded.
    pub(in crate::worker) fn flush(&mut self) -> bool {
        self.handoff.wake();
        self.flush_memif();
        let mut sent = false;
        for link in &mut self.links {
            for (queue, xsk) in link.queues.iter_mut().enumerate() {
                if !xsk.has_unsent() {
                    continue;
                }
                if xsk.completion_may_overflow() {
                    let private = link.private.get_mut(queue);
                    let (area, pool) = memory_of(private, &self.area, &mut self.pool);
                    pool.reap_completions(xsk, area);
                }
                sent |= xsk.flush();
            }
        }
        sent
    }

    /// Returns whether packets are still queued for a busy device.
    pub(in crate::worker) fn has_pending_tx(&mut self) -> bool {
        let mut queues = self.links.iter_mut().flat_map(|link| &mut link.queues);
        queues.any(Xsk::has_unsent)
    }

    /// Counts a packet as dropped and frees its UMEM frame.
    #[inline]
    pub(in crate::worker) fn drop_packet(
        &mut self,
        ingress: InterfaceId,
        reason: DropReason,
        mut packet: UmemPacket,
    ) {
        self.count_drop(ingress, reason, &mut packet);
        self.release(packet);
    }

    /// Counts a drop and records a sample of the packet.
    pub(in crate::worker) fn count_drop(
        &self,
        ingress: InterfaceId,
        reason: DropReason,
        packet: &mut UmemPacket,
    ) {
        if let Some(c) = self.counters(ingress) {
            c.drop(reason);
        }
        self.edit(packet, |frame| {
            self.shared
                .drops
                .record(ingress, reason, false, frame.packet());
        });
    }

    /// Frees a packet's frame without updating any counter. The packet must already have been
    /// counted.
    pub(in crate::worker) fn release(&mut self, packet: UmemPacket) {
        self.pool.release(packet.frame);
    }
}
