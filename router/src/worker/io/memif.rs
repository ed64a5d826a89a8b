//! Sends packets to memif clients.

use std::sync::atomic::Ordering::Relaxed;

use viaduct_fib::InterfaceId;

use super::{ReceivedPacket, WorkerIo};
use crate::drop_reason::DropReason;
use crate::memif::{MemifSender, Queue};
use crate::worker::handoff::HandoffPacket;
use crate::xsk::UmemPacket;

impl WorkerIo {
    pub(in crate::worker) fn add_memif(&mut self, sender: Box<MemifSender>) {
        let interface = sender.interface.config.interface;
        if let Some(slot) = self.memif.get_mut(usize::from(interface.0)) {
            *slot = Some(sender);
            self.memif_ids.push(interface);
        }
    }

    pub(in crate::worker) fn remove_memif(
        &mut self,
        interface: InterfaceId,
    ) -> Option<Box<MemifSender>> {
        self.memif_ids.retain(|it| *it != interface);
        self.memif.get_mut(usize::from(interface.0))?.take()
    }

    pub(in crate::worker) fn memif_sender(
        &mut self,
        interface: InterfaceId,
    ) -> Option<&mut MemifSender> {
        self.memif.get_mut(usize::from(interface.0))?.as_deref_mut()
    }

    /// Returns this worker's ring for a frame, if the whole frame goes straight to a client.
    pub(in crate::worker) fn memif_ring(&self, to: InterfaceId, frame: &[u8]) -> Option<u8> {
        let sender = self.memif.get(usize::from(to.0))?.as_ref()?;
        let is_limited = *self.ingress_limits.get(usize::from(to.0))?;
        match sender.select_queue(frame) {
            Queue::Own(ring) if !sender.is_ip_mode() && sender.accepts(frame, is_limited) => {
                Some(ring)
            }
            _ => None,
        }
    }

    /// Adds packets to the rate by which the worker decides whether to sleep.
    pub(in crate::worker) fn count_memif(&mut self, packets: usize) {
        self.memif_packets = self
            .memif_packets
            .wrapping_add(packets.try_into().unwrap_or(0));
    }

    /// Sends a packet to the client of the interface `to`. Returns the packet if it is for the
    /// veth.
    #[inline]
    pub(super) fn send_to_memif(
        &mut self,
        to: InterfaceId,
        mut received: ReceivedPacket,
    ) -> Option<ReceivedPacket> {
        let (Some(Some(sender)), Some(&is_limited)) = (
            self.memif.get_mut(usize::from(to.0)),
            self.ingress_limits.get(usize::from(to.0)),
        ) else {
            return Some(received);
        };
        let Some(mut frame) = self.area.frame(&mut received.packet) else {
            return Some(received);
        };
        let frame = frame.packet();
        if !sender.accepts(frame, is_limited || self.sends_followers) {
            return Some(received);
        }
        let ring = match sender.select_queue(frame) {
            Queue::Own(ring) => ring,
            Queue::OfWorker(via) => {
                self.hand_off(via, to, received);
                return None;
            }
        };
        if let Err(reason) = sender.send(ring, frame) {
            self.drop_packet(to, reason, received.packet);
        } else {
            self.count_sent(to, received.packet.len);
            self.release(received.packet);
        }
        None
    }

    /// Copies a frame from the ordinary path, which has counted it as delivered, to the client.
    pub(in crate::worker) fn deliver_ordinary(&mut self, to: InterfaceId, packet: &mut UmemPacket) {
        let Some(Some(sender)) = self.memif.get_mut(usize::from(to.0)) else {
            return;
        };
        let result = self.area.edit(packet, |frame| {
            let frame = frame.packet();
            // The pod's kernel may send its own neighbour discovery. After a hand-off, the
            // interface ID may belong to another pod.
            if !frame.starts_with(&sender.interface.config.mac.0) {
                return Ok(());
            }
            match sender.select_queue(frame) {
                Queue::Own(ring) => sender.send(ring, frame).inspect(|()| {
                    sender.interface.tx_ordinary.fetch_add(1, Relaxed);
                }),
                Queue::OfWorker(via) if self.handoff.send(via, frame, None, to) => Ok(()),
                Queue::OfWorker(_) => Err(DropReason::HandoffFull),
            }
        });
        if let Some(Err(reason)) = result {
            self.counters(to).inspect(|it| it.originated.add(1));
            self.count_drop(to, reason, packet);
        }
    }

    /// Delivers a frame that another worker has read from the ordinary path.
    pub(super) fn accept_ordinary(&mut self, handed: &HandoffPacket) {
        if let Some(mut packet) = self.empty_packet(handed.packet().len()) {
            self.edit(&mut packet, |frame| frame.replace(handed.packet()));
            self.deliver_ordinary(handed.egress, &mut packet);
            self.release(packet);
        } else if let Some(counters) = self.counters(handed.egress) {
            counters.originated.add(1);
            counters.drop(DropReason::NoFrame);
        }
    }

    pub(super) fn flush_memif(&mut self) {
        for interface in &self.memif_ids {
            if let Some(Some(sender)) = self.memif.get_mut(usize::from(interface.0)) {
                sender.flush();
            }
        }
    }
}
