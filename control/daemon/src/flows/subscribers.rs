//! Streams sampled packets to subscribed clients of the control socket.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use viaduct_api::flows::{FlowVerdict, PacketSubscription, UnknownFilterName, WatchEvent};
use viaduct_api::socket::to_json;
use viaduct_fib::InterfaceId;
use viaduct_router::{
    self as router, DropSample, MAX_SAMPLE_LEN, Observer, PacketSample, SampleFilter,
};

use super::filter::unknown_names;
use super::packet::{PacketEvent, TracedPacket};
use crate::ipcache::IpCache;

const MAX_SUBSCRIBERS: usize = 8;
/// The maximum number of JSON lines, one per packet, that are queued for a slow subscriber. Further
/// packets are only counted as lost.
const QUEUE_LEN: usize = 4096;
/// How long a sampled packet is delayed before it is sent to subscribers, so that a worker's
/// verdict on the packet can still be added.
const HOLD_TIME: Duration = Duration::from_millis(100);
const MAX_HELD_PACKETS: usize = 8192;

/// An address to put in the sample filter when no packet should match.
const NO_MATCH_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

struct PacketSubscriber {
    subscription: PacketSubscription,
    lines: Sender<String>,
    /// Whether the eBPF sample filter includes this subscriber's packets.
    in_filter: bool,
    start_sent: bool,
    /// The number of lost packets not yet reported to the subscriber.
    lost: u64,
    /// A pair of an IP cache version and the IP addresses that the subscriber's filter resolved to
    /// in that version. Packets are sampled for these addresses. An empty list matches all packets.
    addresses: (Option<u64>, Vec<IpAddr>),
    /// The names in the filter that currently match nothing.
    unknown: Vec<UnknownFilterName>,
}

impl PacketSubscriber {
    /// Queues an event as one line of JSON. Returns `false` if the subscriber's queue is full or
    /// the subscriber has disconnected.
    fn try_send(&self, event: &WatchEvent) -> bool {
        self.lines.try_send(format!("{}\n", to_json(event))).is_ok()
    }

    /// Returns whether the subscription excludes forwarded packets.
    fn wants_only_drops(&self) -> bool {
        let verdict = self.subscription.filter.verdict;
        self.subscription.drops || verdict.is_some_and(|it| it != FlowVerdict::Forwarded)
    }

    /// Sends the subscriber two kinds of notice: that packet sampling has started, and how many
    /// packets were lost. Each notice is sent only if it is due and the subscriber's queue has
    /// room.
    fn send_notices(&mut self) {
        if self.in_filter && !self.start_sent {
            self.start_sent = self.try_send(&WatchEvent::Started {
                watching: true,
                unknown: self.unknown.clone(),
            });
        }
        if self.lost > 0 && self.try_send(&WatchEvent::Lost { lost: self.lost }) {
            self.lost = 0;
        }
    }

    fn send_event(&mut self, event: &PacketEvent<'_>) {
        if !event.matches(&self.subscription) {
            return;
        }
        self.send_notices();
        let packet = Box::new(event.to_reply(&self.subscription));
        // A disconnected subscriber is removed on the next filter update.
        if !self.try_send(&WatchEvent::Packet(packet)) {
            self.lost += 1;
        }
    }

    /// Resolves the filter's addresses again if the IP cache has changed.
    fn refresh(&mut self, ipcache: &IpCache) {
        if self.addresses.0 != Some(ipcache.version) {
            self.addresses = (Some(ipcache.version), self.filter_addresses(ipcache));
            self.unknown = unknown_names(&self.subscription.filter, ipcache);
        }
    }

    fn filter_addresses(&self, ipcache: &IpCache) -> Vec<IpAddr> {
        let filter = &self.subscription.filter;
        let Some(pod) = &filter.pod else {
            let peer = filter
                .peer
                .as_deref()
                .and_then(|it| it.parse::<IpAddr>().ok());
            return peer.into_iter().collect();
        };
        let mut addresses = ipcache.addresses(pod);
        if addresses.is_empty() {
            // The pod may appear later. Until then, match nothing.
            addresses.push(NO_MATCH_ADDRESS);
        }
        addresses
    }
}

/// The clients that are subscribed to packets.
#[derive(Default)]
pub(super) struct PacketSubscribers(Mutex<Vec<PacketSubscriber>>);

impl PacketSubscribers {
    fn lock(&self) -> MutexGuard<'_, Vec<PacketSubscriber>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a subscriber, and returns the channel on which it receives packets as lines of JSON.
    /// Dropping the receiver ends the subscription.
    pub(super) fn add(&self, subscription: PacketSubscription) -> anyhow::Result<Receiver<String>> {
        let mut clients = self.lock();
        clients.retain(|it| !it.lines.is_closed());
        ensure!(
            clients.len() < MAX_SUBSCRIBERS,
            "{MAX_SUBSCRIBERS} clients are already watching, which is the limit"
        );
        let (lines, reader) = channel(QUEUE_LEN);
        clients.push(PacketSubscriber {
            subscription,
            lines,
            in_filter: false,
            start_sent: false,
            lost: 0,
            addresses: (None, Vec::new()),
            unknown: Vec::new(),
        });
        Ok(reader)
    }

    /// Returns the number of connected subscribers.
    pub(super) fn count(&self) -> usize {
        let clients = self.lock();
        clients.iter().filter(|it| !it.lines.is_closed()).count()
    }

    /// Returns the eBPF filter that samples the packets that any subscriber wants. Returns `None`
    /// if there are no subscribers.
    fn sample_filter(&self, ipcache: &IpCache) -> Option<SampleFilter> {
        let mut clients = self.lock();
        clients.retain(|it| !it.lines.is_closed());
        if clients.is_empty() {
            return None;
        }
        for client in clients.iter_mut() {
            client.in_filter = true;
            client.refresh(ipcache);
        }
        let addresses = clients.iter().map(|it| &it.addresses.1[..]);
        let all = addresses.clone().any(<[_]>::is_empty);
        let mut addresses = if all {
            Vec::new()
        } else {
            addresses.collect::<Vec<_>>().concat()
        };
        addresses.sort_unstable();
        addresses.dedup();
        let of_drops = |it: &PacketSubscriber| it.subscription.bytes == 0 && it.wants_only_drops();
        let bytes = clients.iter().map(|it| it.subscription.bytes).max();
        Some(SampleFilter {
            addresses,
            drops: clients.iter().all(of_drops),
            bytes: bytes.unwrap_or(0).min(MAX_SAMPLE_LEN),
            sent: clients
                .iter()
                .any(|it| it.subscription.outer && it.subscription.bytes > 0),
        })
    }
}

/// Controls packet sampling, matches each sampled packet with a worker's verdict on it, and
/// delivers the packets to subscribers.
#[derive(Default)]
pub(super) struct PacketTracer {
    subscribers: Arc<PacketSubscribers>,
    filter: Option<SampleFilter>,
    held: VecDeque<(Instant, TracedPacket)>,
    /// The number of lost packet samples that the `Observer` reported when it was last checked.
    lost: u64,
}

impl PacketTracer {
    pub(super) fn new(clients: Arc<PacketSubscribers>) -> Self {
        Self {
            subscribers: clients,
            ..Self::default()
        }
    }

    /// Updates the eBPF sample filter for the current subscribers. If there are no subscribers,
    /// turns sampling off and returns `false`.
    pub(super) fn update_filter(&mut self, observer: &mut Observer, ipcache: &IpCache) -> bool {
        let wanted = self.subscribers.sample_filter(ipcache);
        if wanted != self.filter {
            if self.filter.is_none() {
                // Losses from before the first subscription affect no subscriber.
                self.lost = observer.lost();
            }
            if let Err(error) = observer.set_filter(wanted.as_ref()) {
                tracing::warn!("cannot update the eBPF packet sampling filter: {error}");
            }
            self.filter = wanted;
        }
        let lost = observer.lost();
        let more = lost.saturating_sub(self.lost);
        self.lost = lost;
        for client in self.subscribers.lock().iter_mut() {
            client.lost += more;
            client.send_notices();
        }
        if self.filter.is_none() {
            self.held.clear();
        }
        self.filter.is_some()
    }

    pub(super) fn is_active(&self) -> bool {
        self.filter.is_some()
    }

    fn hold(&mut self, packet: TracedPacket) {
        if self.held.len() < MAX_HELD_PACKETS {
            self.held.push_back((Instant::now(), packet));
        } else {
            self.subscribers
                .lock()
                .iter_mut()
                .for_each(|it| it.lost += 1);
        }
    }

    /// Finds the sampled packet that matches the IP packet `ip`, among the undelivered packets that
    /// still await a worker's verdict.
    fn find_pending(&mut self, ip: &[u8]) -> Option<&mut TracedPacket> {
        let held = self.held.iter_mut().map(|(_, packet)| packet);
        let mut of_workers = held.filter(|it| it.awaits_worker_verdict());
        of_workers.find(|it| it.is_same(ip))
    }

    /// Handles a packet sample from an eBPF program. If the sampled frame was sent by a userspace
    /// worker, this method updates the earlier sample of the same packet, which has not been
    /// delivered to subscribers yet.
    pub(super) fn add_sample(&mut self, sample: PacketSample) {
        if !sample.sent {
            return self.hold(TracedPacket::from_sample(sample));
        }
        let ip = sample.frame.get(sample.ip..).unwrap_or_default();
        if let Some(packet) = self.find_pending(ip) {
            packet.record_sent(sample);
        }
    }

    /// Handles a userspace worker's report of a packet that the worker dropped or passed to the
    /// kernel.
    pub(super) fn add_drop_sample(&mut self, dropped: &DropSample, ipcache: &IpCache) {
        if let Some(packet) = self.find_pending(dropped.packet()) {
            packet.record_drop(dropped);
            return;
        }
        let sender = match dropped.ingress {
            InterfaceId::UNDERLAY => None,
            InterfaceId(port) => ipcache.pod_by_interface(port).and_then(|it| it.ifindex),
        };
        let sender = sender.map_or(router::FlowOrigin::Host, router::FlowOrigin::Pod);
        if let Some(packet) = TracedPacket::from_drop_sample(dropped, sender) {
            self.hold(packet);
        }
    }

    /// Sends subscribers the sampled packets that have waited long enough for a worker's verdict.
    /// `to_event` receives each packet and a callback, and must call the callback with the event
    /// for that packet.
    pub(super) fn publish(
        &mut self,
        mut to_event: impl FnMut(&TracedPacket, &mut dyn FnMut(&PacketEvent<'_>)),
    ) {
        let is_due = |(since, _): &(Instant, TracedPacket)| since.elapsed() >= HOLD_TIME;
        while self.held.front().is_some_and(is_due)
            && let Some((_, packet)) = self.held.pop_front()
        {
            to_event(&packet, &mut |event| {
                for client in self.subscribers.lock().iter_mut() {
                    client.send_event(event);
                }
            });
        }
    }
}
