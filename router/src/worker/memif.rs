//! Serves a worker's memif links: the rings from the clients, and the ordinary path to them.

use std::io::Read;
use std::mem::{self, MaybeUninit};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use rustix::event::{Timespec, epoll};
use viaduct_encap::ethernet;
use viaduct_fib::InterfaceId;

use super::batch::{BatchContext, apply_verdict};
use super::exceptions::DeferredWork;
use super::io::{ReceivedPacket, WorkerIo};
use super::memif_staging::Staging;
use super::{BATCH, MAX_EXCEPTIONS, Worker};
use crate::drop_reason::DropReason;
use crate::flow_cache::{FromPod, FromUnderlay, IngressSide};
use crate::forward::{Pipeline, Verdict};
use crate::leases::Egress;
use crate::memif::{LinkInbox, MemifLink, MemifReceiver, answer_neighbour_request};
use crate::sys;
use crate::tick::Tick;

/// The most packets that are taken from one client in an iteration.
const MEMIF_BATCH: usize = 256;
/// The nanoseconds that such a batch may take. A client skips an iteration for each further one.
const TIME_SLICE: u64 = 50_000;
const MAX_PAUSE: u64 = 32;

/// The receiving halves of a worker's links. `WorkerIo` has the sending halves.
pub(super) struct MemifLinks {
    inbox: Arc<LinkInbox>,
    receivers: Vec<Box<MemifReceiver>>,
    staging: Staging,
    /// The number of links that have come or gone.
    changes: u64,
    has_interrupts: bool,
}

impl MemifLinks {
    pub(super) fn new(inbox: Arc<LinkInbox>) -> Self {
        Self {
            receivers: Vec::with_capacity(inbox.links.capacity()),
            staging: Staging::new(),
            changes: 0,
            inbox,
            has_interrupts: false,
        }
    }

    /// Returns whether that is a change for any client.
    pub(super) fn set_interrupts(&mut self, is_enabled: bool) -> bool {
        if mem::replace(&mut self.has_interrupts, is_enabled) == is_enabled {
            return false;
        }
        self.receivers
            .iter()
            .for_each(|it| it.set_interrupts(is_enabled));
        !self.receivers.is_empty()
    }

    /// Enables interrupts, and returns how many milliseconds the worker may sleep.
    pub(super) fn prepare_sleep(&mut self, timeout: i32) -> i32 {
        // DPDK reads the flag without a fence, so it can miss a change.
        let timeout = if self.set_interrupts(true) {
            1
        } else {
            timeout
        };
        if self.receivers.iter_mut().any(|it| it.poll()) {
            0
        } else {
            timeout
        }
    }

    /// Gives back the links of closed connections, and takes new ones.
    fn update(&mut self, io: &mut WorkerIo) {
        loop {
            // An interface's previous link is closed before its next one is queued.
            let new = self.inbox.links.pop();
            for receiver in self.receivers.extract_if(.., |it| it.is_closed()) {
                self.changes = self.changes.wrapping_add(1);
                if let Some(sender) = io.remove_memif(receiver.interface.config.interface) {
                    MemifLink { receiver, sender }.give_back();
                }
            }
            match new {
                None => return,
                Some(link) if link.receiver.is_closed() => link.give_back(),
                Some(link) => {
                    link.receiver.set_interrupts(self.has_interrupts);
                    self.changes = self.changes.wrapping_add(1);
                    io.add_memif(link.sender);
                    self.receivers.push(link.receiver);
                }
            }
        }
    }

    /// Delivers the frames that have come by the ordinary path, and returns their number.
    fn read_taps(&self, io: &mut WorkerIo) -> usize {
        let mut events = [MaybeUninit::uninit(); 16];
        let Ok((events, _)) =
            epoll::wait(&self.inbox.events, &mut events, Some(&Timespec::default()))
        else {
            return 0;
        };
        let ready = events.iter().filter_map(|event| {
            let interface = InterfaceId({ event.data }.u64().try_into().ok()?);
            self.receivers
                .iter()
                .find(|it| it.interface.config.interface == interface)
        });
        ready
            .map(|link| (0..BATCH).map_while(|_| read_tap(link, io)).count())
            .sum()
    }

    /// Forwards one client's packets, and returns their number.
    fn serve(&mut self, index: usize, turn: usize, batch: &mut BatchContext<'_>) -> Option<usize> {
        let link = self.receivers.get_mut(index)?;
        let is_sweeping = link.leases.sweep(batch.tick);
        if !link.poll() {
            link.pause = link.pause.saturating_sub(1);
            return is_sweeping.then_some(BATCH);
        }
        if let Some(pause) = link.pause.checked_sub(1) {
            link.pause = pause;
            return Some(BATCH);
        }
        let (start, interface) = (sys::now(), link.interface.config.interface);
        link.leases.begin_batch(
            interface,
            start,
            batch.table.epoch().wrapping_add(self.changes),
        );
        let (rings, mut packets, mut calls) = (link.rings.len(), 0usize, 0usize);
        for ring in (0..rings)
            .cycle()
            .skip(turn.checked_rem(rings)?)
            .take(rings)
        {
            while packets < MEMIF_BATCH
                && calls < MAX_EXCEPTIONS
                && let Some(ring) = self.receivers.get_mut(index)?.rings.get_mut(ring)
                && ring.available() > 0
            {
                packets = packets.saturating_add(self.staging.fill(ring, interface, batch.io));
                let more = match interface {
                    InterfaceId::UNDERLAY => self.dispatch::<FromUnderlay>(index, batch),
                    _ => self.dispatch::<FromPod>(index, batch),
                };
                calls = calls.saturating_add(more?);
            }
        }
        let link = self.receivers.get_mut(index)?;
        link.interface.rx_packets.fetch_add(packets as u64, Relaxed);
        for ring in &mut link.rings {
            ring.release();
        }
        // System calls and page faults must not take the other interfaces' time.
        link.pause = (sys::now().0.saturating_sub(start.0) / TIME_SLICE).min(MAX_PAUSE);
        batch.io.count_memif(packets);
        Some(packets)
    }

    /// Sends each staged packet on its path, in order. Returns the number of system calls.
    fn dispatch<S: IngressSide>(
        &mut self,
        index: usize,
        batch: &mut BatchContext<'_>,
    ) -> Option<usize> {
        let mut link = &mut **self.receivers.get_mut(index)?;
        let (interface, requests, mut calls) = (
            link.interface.config.interface,
            link.leases.requests,
            0usize,
        );
        if link.is_ip_mode() {
            self.staging.push_ethernet_headers();
        }
        self.staging.look_up::<S>(&link.leases);
        while let Some(missed) =
            self.staging
                .take_shortcuts::<S>(&mut link.leases, interface, batch.io)
        {
            let Some(ordinary) = forward_leased::<S>(link, missed, batch) else {
                continue;
            };
            batch.io.flush();
            send_ordinary(link, ordinary, batch);
            calls = calls.saturating_add(1);
            // If it is for another client, the flow's next packet must not overtake it.
            if self.receivers.len() > 1 {
                self.read_taps(batch.io);
            }
            link = self.receivers.get_mut(index)?;
        }
        Some(calls.saturating_add(link.leases.requests.wrapping_sub(requests)))
    }
}

/// Delivers the frames that wait on the ordinary path, so that no later one overtakes them.
pub(super) fn drain_taps(links: Option<&MemifLinks>, io: &mut WorkerIo) {
    if let Some(links) = links.filter(|it| !it.receivers.is_empty()) {
        let frames = links.read_taps(io);
        io.count_memif(frames);
    }
}

/// Runs a packet through the pipeline. Returns the packet if its flow gets no lease.
#[inline(never)]
fn forward_leased<S: IngressSide>(
    link: &mut MemifReceiver,
    mut received: ReceivedPacket,
    batch: &mut BatchContext<'_>,
) -> Option<ReceivedPacket> {
    let (io, interface) = (&mut *batch.io, received.ingress);
    let grant = io.edit(&mut received.packet, |frame| {
        let grant = link.leases.admit::<S>(frame.packet());
        link.learn_mac(frame.packet());
        link.set_macs(frame.packet());
        grant
    });
    let Some(Some(grant)) = grant else {
        return Some(received);
    };
    io.count_received(interface, &received.packet);
    let mut pipeline = Pipeline::<S>::new(batch.table, batch.state, interface, batch.tick);
    let verdict = io.edit(&mut received.packet, |frame| {
        let prefetched = pipeline.prefetch(frame);
        let verdict = pipeline.forward_with(frame, prefetched, grant.admission.as_ref());
        if let (Verdict::Send(to), rewritten) = (verdict, &*frame.packet()) {
            let ring = || io.memif_ring(to, rewritten).unwrap_or(Egress::NO_RING);
            link.leases.learn_shortcut::<S>(&grant, to, rewritten, ring);
        }
        verdict
    });
    apply_verdict(verdict, received, &mut pipeline, io, batch.exceptions);
    None
}

/// Answers ARP and NDP, and passes any other frame to the ordinary path, which counts it.
#[inline(never)]
fn send_ordinary(link: &MemifReceiver, mut received: ReceivedPacket, batch: &mut BatchContext<'_>) {
    let (io, interface, packet) = (&mut *batch.io, received.ingress, &mut received.packet);
    let reply = io.edit(packet, |frame| {
        answer_neighbour_request(frame, &link.interface.config)
    });
    if reply.flatten().is_some() {
        io.count_received(interface, packet);
        return io.send(interface, received);
    }
    let pod = batch.table.interface(interface);
    let mtu = pod.map_or(u16::MAX, |it| it.mtu);
    let sent = io.edit(packet, |frame| link.send_ordinary(frame.packet(), mtu));
    let Err(reason) = sent.unwrap_or(Err(DropReason::Malformed)) else {
        return io.release(received.packet);
    };
    io.count_received(interface, packet);
    if reason == DropReason::TooBig {
        io.edit(packet, |frame| frame.pull(ethernet::HEADER_LEN));
        let work = DeferredWork::TooBigForLink { mtu };
        batch.exceptions.push(io, received, work);
    } else {
        io.drop_packet(interface, reason, received.packet);
    }
}

/// Moves one frame from the ordinary path to the client. Returns `None` if none waits.
fn read_tap(link: &MemifReceiver, io: &mut WorkerIo) -> Option<()> {
    let mut packet = io.empty_packet(usize::MAX)?;
    let read = io.edit(&mut packet, |frame| {
        let len = (&*link.tap).read(frame.packet_and_tailroom()).ok()?;
        frame.set_bounds(frame.start(), len).map(drop)
    });
    if read.flatten().is_some() {
        io.deliver_ordinary(link.interface.config.interface, &mut packet);
    }
    io.release(packet);
    read.flatten()
}

impl Worker {
    /// Serves all memif links once, and returns the number of packets.
    pub(super) fn serve_memif(&mut self, tick: Tick) -> usize {
        let Some(links) = &mut self.memif else {
            return 0;
        };
        links.update(&mut self.io);
        if links.receivers.is_empty() {
            return 0;
        }
        let table = self.reader.load();
        let mut batch = BatchContext {
            io: &mut self.io,
            exceptions: &mut self.exceptions,
            state: &mut self.state,
            ahead: &mut self.ahead,
            leases: None,
            drain_taps: &|_| {},
            table: &table,
            tick,
        };
        let ordinary = links.read_taps(batch.io);
        batch.io.count_memif(ordinary);
        // Times pick the first ring, because a count of iterations would resonate with the pauses.
        let turn = (tick.0 >> 10 & 0xffff) as usize;
        let served = (0..links.receivers.len()).filter_map(|it| links.serve(it, turn, &mut batch));
        served.fold(ordinary, usize::saturating_add)
    }
}
