//! The private copies of a few memif packets, side by side in the L1 cache.
//!
//! Each step runs on all packets before the next begins. That overlaps the cache misses, and no load
//! waits for a store that has just been made. A packet between two rings needs no UMEM frame.
#![expect(
    clippy::arithmetic_side_effects,
    reason = "all sums are within one small buffer"
)]

use std::ops::Range;

use viaduct_encap::ethernet;
use viaduct_encap::layout::over_v4;
use viaduct_fib::InterfaceId;

use super::PREFETCH_BATCH;
use super::io::{ReceivedPacket, Steering, WorkerIo};
use crate::drop_reason::DropReason;
use crate::flow_cache::IngressSide;
use crate::frame::{Frame, MULTI_BUFFER_MTU};
use crate::leases::{Egress, Leases};
use crate::memif::Ring;
use crate::xsk::CACHE_LINE;

/// No packet starts beyond this offset.
const BATCH_BYTES: usize = 8192;
const MAX_FRAME_LEN: usize = MULTI_BUFFER_MTU as usize + ethernet::HEADER_LEN;
/// Room for all headers that a shortcut writes in front of an IP packet.
const HEADROOM: usize = CACHE_LINE;
const _: () = assert!(HEADROOM >= over_v4::INNER + ethernet::HEADER_LEN);

#[repr(align(64))]
struct Bytes([u8; BATCH_BYTES + MAX_FRAME_LEN]);

struct Staged {
    range: Range<usize>,
    slot: u16,
    ring: u8,
}

pub(super) struct Staging {
    bytes: Box<Bytes>,
    packets: Vec<Staged>,
    /// The number of packets that have left.
    done: usize,
}

impl Staging {
    pub(super) fn new() -> Self {
        Self {
            bytes: Box::new(Bytes(zerocopy::FromZeros::new_zeroed())),
            packets: Vec::with_capacity(PREFETCH_BATCH),
            done: 0,
        }
    }

    /// Copies the next packets from a ring, and returns their number.
    #[inline(never)]
    pub(super) fn fill(&mut self, ring: &mut Ring, interface: InterfaceId, io: &WorkerIo) -> usize {
        self.packets.clear();
        self.done = 0;
        let (mut count, mut start) = (0, HEADROOM);
        while count < PREFETCH_BATCH
            && ring.available() > 0
            && let Some(room) = self.bytes.0.get_mut(start..start + MAX_FRAME_LEN)
        {
            count += 1;
            match ring.read(room) {
                Some(len @ ..=MAX_FRAME_LEN) => {
                    self.packets.push(Staged {
                        range: start..start + len,
                        slot: 0,
                        ring: 0,
                    });
                    start += len.next_multiple_of(CACHE_LINE) + HEADROOM;
                }
                Some(_) => reject(io, interface, DropReason::TooBig, room),
                None => reject(io, interface, DropReason::MemifBadDescriptor, &[]),
            }
        }
        count
    }

    /// Turns the packets of a client in IP mode into frames. The worker sets the MACs later.
    #[inline(never)]
    pub(super) fn push_ethernet_headers(&mut self) {
        for packet in &mut self.packets {
            packet.range.start -= ethernet::HEADER_LEN;
            if let Some(frame) = self.bytes.0.get_mut(packet.range.clone())
                && let Some((header, ip)) = frame.split_first_chunk_mut()
            {
                let [high, low] = match ip.first().map(|it| it >> 4) {
                    Some(6) => ethernet::IPV6.to_be_bytes(),
                    _ => ethernet::IPV4.to_be_bytes(),
                };
                *header = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, high, low];
            }
        }
    }

    #[inline(never)]
    pub(super) fn look_up<S: IngressSide>(&mut self, leases: &Leases) {
        for packet in &mut self.packets {
            let frame = self.bytes.0.get(packet.range.clone());
            packet.slot = frame.and_then(|it| leases.look_up::<S>(it)).unwrap_or(0);
        }
    }

    /// Forwards the packets up to the first that has no shortcut, and returns that one.
    #[inline(never)]
    pub(super) fn take_shortcuts<S: IngressSide>(
        &mut self,
        leases: &mut Leases,
        ingress: InterfaceId,
        io: &mut WorkerIo,
    ) -> Option<ReceivedPacket> {
        loop {
            let (first, mut next, mut bytes, mut run_interface) =
                (self.done, self.done, 0, ingress);
            while let Some(packet) = self.packets.get_mut(next)
                && let Range { start, end } = packet.range
                && let Some(mut frame) = Frame::new(&mut self.bytes.0, start, end - start)
                && let Some(Egress { interface, ring }) =
                    leases.take_shortcut::<S>(packet.slot, &mut frame)
            {
                bytes += end - start;
                (packet.range, packet.ring) = (frame.start()..frame.start() + frame.len(), ring);
                if interface != run_interface {
                    self.send_run(next, ingress, run_interface, io);
                    run_interface = interface;
                }
                next += 1;
            }
            count_received(io, ingress, next - first, bytes);
            self.send_run(next, ingress, run_interface, io);
            let missed = self.bytes.0.get(self.packets.get(next)?.range.clone())?;
            self.done += 1;
            match to_umem(missed, ingress, io) {
                None => reject(io, ingress, DropReason::NoFrame, missed),
                packet => return packet,
            }
        }
    }

    /// Sends the rewritten packets before `end`, which all go to the interface `to`.
    #[inline(never)]
    fn send_run(
        &mut self,
        end: usize,
        ingress: InterfaceId,
        to: InterfaceId,
        io: &mut WorkerIo,
    ) -> Option<()> {
        let run = self
            .packets
            .get(std::mem::replace(&mut self.done, end)..end)
            .filter(|it| !it.is_empty())?;
        let (bytes, mut sent, mut sent_bytes) = (&mut self.bytes.0, 0, 0);
        let mut sender = io.memif_sender(to);
        if let Some(mac) = sender.as_ref().and_then(|it| it.client_mac()) {
            for packet in run.iter().filter(|it| it.ring != Egress::NO_RING) {
                *bytes.get_mut(packet.range.start..)?.first_chunk_mut()? = mac;
            }
        }
        for packet in run {
            let frame = bytes.get(packet.range.clone())?;
            if packet.ring != Egress::NO_RING
                && let Some(sender) = &mut sender
            {
                let Err(reason) = sender.write(packet.ring, frame) else {
                    sent += 1;
                    sent_bytes += frame.len();
                    continue;
                };
                count_drop(io, to, reason, frame);
            } else if let Some(packet) = to_umem(frame, ingress, io) {
                io.send(to, packet);
            } else {
                count_drop(io, ingress, DropReason::NoFrame, frame);
            }
            sender = io.memif_sender(to);
        }
        let counters = io.counters(to)?;
        counters.tx_packets.add(sent);
        counters.tx_bytes.add(sent_bytes as u64);
        Some(())
    }
}

fn to_umem(bytes: &[u8], ingress: InterfaceId, io: &mut WorkerIo) -> Option<ReceivedPacket> {
    let mut packet = io.empty_packet(bytes.len())?;
    io.edit(&mut packet, |frame| frame.append(bytes));
    Some(ReceivedPacket {
        packet,
        ingress,
        queue: 0,
        steering: Steering::Plain,
    })
}

fn count_received(io: &WorkerIo, interface: InterfaceId, packets: usize, bytes: usize) {
    if let Some(counters) = io.counters(interface) {
        counters.rx_packets.add(packets as u64);
        counters.rx_bytes.add(bytes as u64);
    }
}

#[cold]
fn count_drop(io: &WorkerIo, interface: InterfaceId, reason: DropReason, frame: &[u8]) {
    if let Some(counters) = io.counters(interface) {
        counters.drop(reason);
    }
    io.shared.drops.record(interface, reason, false, frame);
}

#[cold]
fn reject(io: &WorkerIo, interface: InterfaceId, reason: DropReason, frame: &[u8]) {
    count_received(io, interface, 1, frame.len());
    count_drop(io, interface, reason, frame);
}
