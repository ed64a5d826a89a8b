//! One worker's share of a connection.
#![deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::panic)]

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crossbeam::channel::Sender;
use crossbeam::queue::ArrayQueue;
use rustix::event::epoll;
use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::flow::flow_hash;
use viaduct_encap::{Fragments, IpPacket};

use super::endpoint::EndpointState;
use super::interrupt::Interrupter;
use super::neighbour;
use super::ring::Ring;
use crate::drop_reason::DropReason;
use crate::flow_cache::UDP;
use crate::frame::JUMBO_BUFFER_SIZE;
use crate::leases::{Leases, PlainPacket};
use crate::sys::Sleeper;

/// The state of a connection that all workers share.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) is_closed: AtomicBool,
    /// Whether the packets in the rings have no Ethernet header.
    pub(super) is_ip_mode: bool,
    /// The client's last source MAC, in the first bytes.
    pub(super) client_mac: AtomicU64,
    pub(super) interrupter: Arc<Interrupter>,
}

impl Connection {
    pub(super) fn set_client_mac(&self, [a, b, c, d, e, f]: [u8; 6]) {
        let mac = u64::from_ne_bytes([a, b, c, d, e, f, 0, 0]);
        if self.client_mac.load(Relaxed) != mac {
            self.client_mac.store(mac, Relaxed);
        }
    }

    #[inline]
    fn acquire(&self, ring: &mut Ring) {
        if !ring.acquire() {
            self.is_closed.store(true, Relaxed);
        }
    }
}

/// A worker's new links, and the events of those that it has.
#[derive(Debug)]
pub(crate) struct LinkInbox {
    pub(crate) links: ArrayQueue<MemifLink>,
    /// An epoll set of the links' files. A TAP queue's event has its interface ID, and an
    /// interrupt's has no valid one.
    pub(crate) events: OwnedFd,
    pub(super) sleeper: Arc<Sleeper>,
}

impl LinkInbox {
    pub(crate) fn new(interfaces: usize, sleeper: Arc<Sleeper>) -> io::Result<Self> {
        let events = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        sleeper.watch(events.as_raw_fd())?;
        Ok(Self {
            links: ArrayQueue::new(interfaces),
            events,
            sleeper,
        })
    }
}

#[derive(Debug)]
pub(crate) struct MemifLink {
    pub(crate) receiver: Box<MemifReceiver>,
    pub(crate) sender: Box<MemifSender>,
}

impl MemifLink {
    /// Returns the link to its endpoint's thread, because closing and unmapping take time.
    pub(crate) fn give_back(mut self) {
        self.sender.flush();
        // The channel has room for all links.
        let _ = self.receiver.owner.clone().try_send(self);
    }
}

/// The rings from the client, and a queue of the ordinary path.
#[derive(Debug)]
pub(crate) struct MemifReceiver {
    pub(crate) interface: Arc<EndpointState>,
    pub(super) connection: Arc<Connection>,
    pub(crate) rings: Vec<Ring>,
    pub(crate) leases: Leases,
    pub(crate) tap: Arc<File>,
    /// The iterations for which the worker skips the rings.
    pub(crate) pause: u64,
    pub(super) owner: Sender<MemifLink>,
}

impl MemifReceiver {
    pub(crate) fn is_closed(&self) -> bool {
        self.connection.is_closed.load(Relaxed) || self.interface.is_removed.load(Relaxed)
    }

    #[inline]
    pub(crate) fn is_ip_mode(&self) -> bool {
        self.connection.is_ip_mode
    }

    /// Looks for new packets, and returns whether any wait.
    #[inline]
    pub(crate) fn poll(&mut self) -> bool {
        self.rings.iter_mut().fold(false, |any, ring| {
            self.connection.acquire(ring);
            any || ring.available() > 0
        })
    }

    pub(crate) fn set_interrupts(&self, is_enabled: bool) {
        self.rings
            .iter()
            .for_each(|it| it.set_interrupts(is_enabled));
    }

    pub(crate) fn learn_mac(&self, frame: &[u8]) {
        if let Some(mac) = frame.get(6..).and_then(<[u8]>::first_chunk) {
            self.connection.set_client_mac(*mac);
        }
    }

    /// Gives a frame the MACs of the pod's veth.
    #[inline]
    pub(crate) fn set_macs(&self, frame: &mut [u8]) {
        if !self.interface.is_underlay()
            && let Some(([destination, source], _)) =
                frame.get_mut(..12).map(<[u8]>::as_chunks_mut::<6>)
        {
            *source = self.interface.config.mac.0;
            if destination[0] & 1 == 0 {
                *destination = self.interface.config.gateway_mac.0;
            }
        }
    }

    /// Sends a frame by the ordinary path. The veth would silently drop a packet above its `mtu`,
    /// so such a packet is fragmented here, or fails with [`DropReason::TooBig`].
    pub(crate) fn send_ordinary(&self, frame: &[u8], mtu: u16) -> Result<(), DropReason> {
        self.interface.rx_ordinary.fetch_add(1, Relaxed);
        let (header, ip) = frame.split_first_chunk().ok_or(DropReason::Malformed)?;
        let packet = parse_ip(frame);
        // The fast path leaves padded frames to the kernel.
        let len = packet.as_ref().map_or(ip.len(), |it| it.len);
        if len <= usize::from(mtu) {
            return self.write_tap(frame, len);
        }
        let fragments = packet.and_then(|it| Fragments::new(ip, &it, mtu.into()));
        self.send_fragments(header, ip, &fragments.ok_or(DropReason::TooBig)?)
    }

    #[cold]
    #[inline(never)]
    fn send_fragments(
        &self,
        header: &[u8; ethernet::HEADER_LEN],
        ip: &[u8],
        fragments: &Fragments,
    ) -> Result<(), DropReason> {
        let mut frame = [0; JUMBO_BUFFER_SIZE as usize];
        (0..fragments.count()).try_for_each(|index| {
            let (start, rest) = frame.split_at_mut(header.len());
            start.copy_from_slice(header);
            let len = fragments.write(index, ip, rest);
            self.write_tap(&frame, len.ok_or(DropReason::Malformed)?)
        })
    }

    /// Writes a frame's Ethernet header, and the next `len` bytes.
    fn write_tap(&self, frame: &[u8], len: usize) -> Result<(), DropReason> {
        let frame = frame.get(..ethernet::HEADER_LEN + len);
        let written = (&*self.tap).write(frame.ok_or(DropReason::Malformed)?);
        written.map(drop).map_err(|_| DropReason::PuntFailed)
    }
}

#[inline(never)]
fn parse_ip(frame: &[u8]) -> Option<IpPacket> {
    let ether_type = Ethernet::parse(frame)?.ether_type;
    IpPacket::parse(frame.get(ethernet::HEADER_LEN..)?, ether_type).ok()
}

/// One worker's view of a receive queue of the client.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Queue {
    /// The index of this worker's ring.
    Own(u8),
    /// The index of the worker that has the ring.
    OfWorker(usize),
}

/// The rings to the client.
#[derive(Debug)]
pub(crate) struct MemifSender {
    pub(crate) interface: Arc<EndpointState>,
    pub(super) connection: Arc<Connection>,
    pub(super) rings: Vec<(Ring, OwnedFd)>,
    /// All of the client's queues, in its order.
    pub(super) queues: Vec<Queue>,
    /// The packets since the last flush.
    pub(super) queued: u64,
}

impl MemifSender {
    /// Returns whether a frame for the pod goes straight to the client. The ordinary path sorts out
    /// the others. A pod's packet `needs_veth` under a bandwidth limit, or behind a fragment.
    #[inline]
    pub(crate) fn accepts(&self, frame: &[u8], needs_veth: bool) -> bool {
        if self.interface.is_underlay() {
            return true;
        }
        // The interface ID may belong to another pod already.
        frame.first_chunk() == Some(&self.interface.config.mac.0)
            && match PlainPacket::parse(frame, 0) {
                Some(PlainPacket { flow, .. }) => {
                    !needs_veth
                        && self
                            .interface
                            .has_port(flow.protocol_and_vni().0 == UDP, flow.ports()[1])
                }
                None => neighbour::is_reply(frame),
            }
    }

    /// Addresses a frame to the client, and copies it to a ring.
    pub(crate) fn send(&mut self, ring: u8, frame: &mut [u8]) -> Result<(), DropReason> {
        if self.is_ip_mode() {
            return self.send_ip(ring, frame);
        }
        if let Some((mac, destination)) = self.client_mac().zip(frame.first_chunk_mut()) {
            *destination = mac;
        }
        self.write(ring, frame)
    }

    #[inline(never)]
    fn send_ip(&mut self, ring: u8, frame: &[u8]) -> Result<(), DropReason> {
        self.write(ring, frame.get(ethernet::HEADER_LEN..).unwrap_or_default())
    }

    #[inline]
    pub(crate) fn is_ip_mode(&self) -> bool {
        self.connection.is_ip_mode
    }

    /// Returns the destination MAC that frames get, unless they keep theirs.
    #[inline]
    pub(crate) fn client_mac(&self) -> Option<[u8; 6]> {
        let [mac @ .., _, _] = self.connection.client_mac.load(Relaxed).to_ne_bytes();
        (!self.interface.is_underlay()).then_some(mac)
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "as for the ring")]
    pub(crate) fn write(&mut self, ring: u8, frame: &[u8]) -> Result<(), DropReason> {
        let (ring, _) = self
            .rings
            .get_mut(usize::from(ring))
            .ok_or(DropReason::UnknownInterface)?;
        if usize::from(ring.available()) < super::ring::MAX_CHAIN {
            self.connection.acquire(ring);
        }
        ring.write(frame)?;
        self.queued += 1;
        Ok(())
    }

    /// Selects the queue of a frame's flow. As with RSS, the result depends only on the headers,
    /// not on the worker or the path. Fragments are hashed by their addresses.
    #[inline]
    pub(crate) fn select_queue(&self, frame: &[u8]) -> Queue {
        if let &[only] = self.queues.as_slice() {
            return only;
        }
        let hash = match PlainPacket::parse(frame, 0) {
            Some(packet) => (packet.flow.hash([1, 3, 5, 7]) >> 48) as usize,
            None => parse_ip(frame).map_or(0, |it| flow_hash(&it) as usize >> 16),
        };
        let queue = self.queues.get((hash * self.queues.len()) >> 16);
        queue.copied().unwrap_or(Queue::Own(0))
    }

    /// Publishes the queued frames, and wakes the client if it sleeps.
    #[inline]
    pub(crate) fn flush(&mut self) {
        if self.queued == 0 {
            return;
        }
        self.interface
            .tx_packets
            .fetch_add(std::mem::take(&mut self.queued), Relaxed);
        for (ring, interrupt) in &mut self.rings {
            if ring.release() && ring.wants_interrupt() {
                self.connection.interrupter.signal(interrupt);
            }
        }
    }
}
