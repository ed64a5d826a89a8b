//! Disseminates records: pushes changes to random members, and repairs gaps by exchanging digests.
//! A record is a node's signed advertisement of its prefixes or pods.

use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::{IndexedRandom, SliceRandom};

use super::{Engine, EngineTimer, GossipEvent};
use crate::datagram_error::DatagramError;
use crate::record::{NameHash, RecordContent, SignedRecord};
use crate::record_cache::RecordCache;
use crate::store::{BUCKETS, OfferOutcome, SummaryRange, TableKind};
use crate::wire::{BUCKETS_PER_MESSAGE, GossipMessage, MAX_PAYLOAD, SMALL_PAYLOAD};

/// The interval at which changed gossip records are pushed to peers, for as long as any are queued.
pub(super) const PUSH_INTERVAL: Duration = Duration::from_millis(200);
/// The number of cluster members to which changed records are sent in each push round.
const FANOUT: usize = 4;
/// The maximum number of messages that one member is sent in each round of pushing changed records.
const PUSH_MESSAGES: usize = 4;
/// The delay before this node sends another digest of its stored records, if the previous exchange
/// of digests might have been incomplete.
const FOLLOW_UP_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of messages sent in reply to one message.
const MAX_REPLIES: usize = 16;
/// The maximum number of records requested in response to one message.
const MAX_REQUESTED: usize = 100;
/// The maximum number of queued records that are considered for sending in one push round.
const MAX_PUSH_RECORDS: usize = 64;

/// A changed record in the push queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedPush {
    name: NameHash,
    /// The number of transmissions that remain.
    remaining: usize,
}

impl Engine {
    /// Loads the records cached by an earlier run, and returns how many were accepted. A record is
    /// loaded even if its node is unreachable. Peers later supply any newer versions.
    pub fn restore(&mut self, cache: RecordCache, now: Duration) -> usize {
        let RecordCache {
            records,
            nodes,
            stale,
        } = cache;
        self.claim_history.restore(nodes);
        // In a cache of release 0.3.0, a stale node has lost its contested prefixes.
        let mut replaced = stale.clone();
        replaced.retain(|it| self.claim_history.lacks_identifiers(it));
        self.liveness.restore(stale);
        let me = NameHash::of(&self.membership.me().name);
        let mut accepted = 0;
        for signed in &records {
            // Skip records in this node's own name, since it publishes its own.
            let name = signed.peek().map(|(name, ..)| NameHash::of(name));
            if name == Some(me) {
                if let Ok(RecordContent::Here { gossip, .. }) = signed.decode().map(|it| it.content)
                {
                    self.tenures.cached_address = Some(gossip);
                }
                continue;
            }
            if let OfferOutcome::Accepted { name, .. } = self.store.restore(signed, self.clock, now)
            {
                self.absence.restore(&self.store, name, now);
                self.note_record_change(name, now);
                accepted += 1;
            }
        }
        for name in &replaced {
            self.demote_claims(name);
        }
        self.restored = accepted > 0;
        accepted
    }

    /// Returns the state to cache across restarts. It consists of other nodes' signed records of
    /// their prefixes and pods, the history of their prefix claims (prefixes advertised as a node's
    /// own), and the names of the nodes that were declared stale after a long outage. A record can
    /// have several datagram-sized parts, and the first parts of all records are listed before any
    /// other parts. The first part of this node's record comes last, for its [tenure](super::tenure).
    pub fn to_cache(&self) -> RecordCache {
        let me = &self.membership.me().name;
        let heads = self.store.iter().filter(|held| held.record.part == 0);
        let parts = self.store.iter().filter(|held| held.record.part > 0);
        let pods = self.store.table(TableKind::Pods).iter();
        let all = heads.chain(parts).chain(pods);
        let others = all.filter(|held| held.record.name != *me);
        let mut records: Vec<_> = others.map(|held| held.signed.clone()).collect();
        let own = self.store.head(me).filter(|_| !records.is_empty());
        records.extend(own.map(|held| held.signed.clone()));
        RecordCache {
            records,
            nodes: self.claim_history.to_persisted(),
            stale: self.liveness.stale_nodes().cloned().collect(),
        }
    }

    /// Handles a record that was just stored under the key `name`. Marks the record's node as
    /// changed, updates the history of that node's prefix claims (prefixes advertised as a node's
    /// own), and emits an event.
    fn note_record_change(&mut self, name: NameHash, now: Duration) {
        let held = self.store.get(name).map(|held| &held.record);
        let has_pods = held.is_some_and(|it| matches!(it.content, RecordContent::Pods { .. }));
        let node = held.map(|it| it.name.clone());
        self.pods_changed.extend(node.clone());
        if has_pods {
            // A pod part does not affect the node's addresses or claims.
        } else if let Some(head) = node.as_deref().and_then(|node| self.store.head(node)) {
            let whole = self.store.merged_record(head);
            self.liveness.mark_changed(&whole.name);
            if whole.name != self.membership.me().name
                && let Some(at) = self
                    .claim_history
                    .observe(&whole, self.observation_time(now))
            {
                self.timers
                    .schedule(at, EngineTimer::EndProbation(whole.name.clone()));
            }
            self.dispute_backdated_claims(&whole.name, now);
        }
        self.events.push(GossipEvent::Record(name));
    }

    /// Queues a changed record to be pushed to peers. If `replaced` is `true`, the earlier version
    /// of the record is removed from the queue.
    pub(super) fn queue_push(&mut self, name: NameHash, replaced: bool, now: Duration) {
        self.note_record_change(name, now);
        if self.push_queue.is_empty() {
            self.timers.schedule(now, EngineTimer::Push);
        }
        if replaced {
            self.push_queue.retain(|news| news.name != name);
        }
        // As in memberlist: four transmissions per decimal digit of the cluster size.
        let digits = (self.membership.count() + 1).ilog10() + 1;
        let left = 4 * usize::try_from(digits).unwrap_or(1);
        self.push_queue.push(QueuedPush {
            name,
            remaining: left,
        });
    }

    /// Sends queued records to [`FANOUT`] random members, starting with the records that have been
    /// sent least often.
    pub(super) fn push(&mut self, now: Duration) {
        let members = self.membership.addresses();
        if members.is_empty() {
            // A member that joins later pulls all records anyway.
            self.push_queue.clear();
            return;
        }
        self.push_queue
            .sort_by_key(|news| usize::MAX - news.remaining);
        let targets: Vec<_> = members.sample(&mut self.rng, FANOUT).copied().collect();
        let store = &self.store;
        let records = self
            .push_queue
            .iter()
            .filter_map(|news| store.get(news.name));
        let stored: Vec<_> = records.take(MAX_PUSH_RECORDS).collect();
        let mut records: Vec<_> = stored.iter().map(|held| held.signed.clone()).collect();
        let (messages, packed) = pack(records.iter(), PUSH_MESSAGES);
        records.truncate(packed);
        // Not all nodes accept pod records, so prepare a list without them.
        let node_records = stored.iter().take(packed);
        let node_records =
            node_records.filter(|it| !matches!(it.record.content, RecordContent::Pods { .. }));
        let node_records: Vec<_> = node_records.map(|held| held.signed.clone()).collect();
        if packed == 0 {
            // The queue holds only parts that were removed together with their head.
            self.push_queue.clear();
        }
        let messages: Vec<_> = messages.iter().map(GossipMessage::to_bytes).collect();
        for &to in &targets {
            if node_records.len() < records.len() && !self.accepts_pod_records(to) {
                self.send_records(to, &node_records, now);
                continue;
            }
            let channel = &mut self.channel;
            if self.transfers.send_in_pieces(channel, to, &records, now) {
                continue;
            }
            for message in &messages {
                self.channel.send_bytes(to, message);
            }
        }
        for news in self.push_queue.iter_mut().take(packed) {
            news.remaining = news.remaining.saturating_sub(targets.len());
        }
        self.push_queue.retain(|news| news.remaining > 0);
    }

    pub(super) fn pull(&mut self) {
        if let Some(&to) = self.membership.addresses().choose(&mut self.rng) {
            self.send_digest(to);
        }
    }

    pub(super) fn send_digest(&mut self, to: SocketAddr) {
        self.send_digest_of(to, TableKind::Nodes);
        // If this node has no pod records, it gets them when a peer sends its own digest.
        if !self.store.table(TableKind::Pods).is_empty() && self.accepts_pod_records(to) {
            self.send_digest_of(to, TableKind::Pods);
        }
    }

    fn send_digest_of(&mut self, to: SocketAddr, kind: TableKind) {
        let mut digest = self.store.table(kind).short_digest();
        // A peer replies only to a difference, and a joining node must tell agreement from loss.
        if let Some(hash) = digest.first_mut().filter(|_| self.is_joining()) {
            *hash = !*hash;
        }
        for (number, hashes) in digest.chunks(BUCKETS_PER_MESSAGE).enumerate() {
            let first = u8::try_from(number * BUCKETS_PER_MESSAGE).unwrap_or(u8::MAX);
            let hashes = hashes.to_vec();
            let message = match kind {
                TableKind::Nodes => GossipMessage::Digest { first, hashes },
                TableKind::Pods => GossipMessage::PodDigest { first, hashes },
            };
            self.channel.send(to, &message);
        }
    }

    /// Replies to a peer's digest, which holds one hash for each bucket of records. The reply
    /// summarises the records in each bucket whose local hash differs from the peer's hash.
    /// `hashes` holds the peer's hashes, starting at bucket number `first`.
    ///
    /// # Errors
    /// Fails if the bucket range is out of bounds.
    pub(super) fn handle_digest(
        &mut self,
        to: SocketAddr,
        kind: TableKind,
        first: u8,
        hashes: &[u32],
    ) -> Result<(), DatagramError> {
        let first = usize::from(first);
        if first + hashes.len() > BUCKETS {
            return Err(DatagramError::Malformed);
        }
        let own = NameHash::of(&self.membership.me().name);
        if self.store.table(kind).is_shared(own, first, hashes) {
            self.acceptance.note_holder(to);
        }

        let to_message = match kind {
            TableKind::Nodes => GossipMessage::Ranges,
            TableKind::Pods => GossipMessage::PodRanges,
        };
        let mut ranges = self.store.table(kind).differing_ranges(first, hashes);
        // Shuffle, so that successive replies cover different ranges if not all fit.
        ranges.shuffle(&mut self.rng);
        let (mut message, mut len, mut sent) = (Vec::new(), 0, 0);
        for range in ranges {
            let bytes = postcard::to_stdvec(&range).map_or(0, |bytes| bytes.len());
            if len + bytes > SMALL_PAYLOAD {
                self.channel.send(to, &to_message(mem::take(&mut message)));
                (len, sent) = (0, sent + 1);
                if sent == MAX_REPLIES {
                    return Ok(());
                }
            }
            message.push(range);
            len += bytes;
        }
        if !message.is_empty() {
            self.channel.send(to, &to_message(message));
        }
        Ok(())
    }

    pub(super) fn handle_ranges(
        &mut self,
        from: SocketAddr,
        kind: TableKind,
        ranges: &[SummaryRange],
        now: Duration,
    ) {
        if let Some(joining) = &mut self.joining {
            joining.has_reply = true;
        }
        let (mut wanted, mut lacked) = (Vec::new(), Vec::new());
        for range in ranges {
            let (names, records) = self.store.table(kind).compare(range);
            wanted.extend(names);
            lacked.extend(records.into_iter().cloned());
        }
        let complete = wanted.len() < MAX_REQUESTED && lacked.is_empty();
        wanted.truncate(MAX_REQUESTED);
        if !wanted.is_empty() {
            let (channel, timers) = (&mut self.channel, &mut self.timers);
            self.transfers
                .request(&self.store, channel, timers, from, &wanted, now);
        }
        self.send_records(from, &lacked, now);
        if !complete && !mem::replace(&mut self.follow_up_scheduled, true) {
            self.timers
                .schedule(now + FOLLOW_UP_DELAY, EngineTimer::FollowUpPull);
        }
    }

    pub(super) fn send_records(&mut self, to: SocketAddr, records: &[SignedRecord], now: Duration) {
        let channel = &mut self.channel;
        if self.transfers.send_in_pieces(channel, to, records, now) {
            return;
        }
        let (messages, _) = pack(records.iter(), MAX_REPLIES);
        for message in &messages {
            self.channel.send(to, message);
        }
    }
}

/// Packs records into at most `max` messages. Also returns the number of records that fit.
fn pack<'a>(
    records: impl Iterator<Item = &'a SignedRecord>,
    max: usize,
) -> (Vec<GossipMessage>, usize) {
    let (mut messages, mut message, mut len, mut packed) = (Vec::new(), Vec::new(), 0, 0);
    for signed in records {
        if len + signed.len() > MAX_PAYLOAD {
            messages.push(GossipMessage::Records(mem::take(&mut message)));
            len = 0;
            if messages.len() == max {
                return (messages, packed);
            }
        }
        len += signed.len();
        packed += 1;
        message.push(signed.clone());
    }
    if !message.is_empty() {
        messages.push(GossipMessage::Records(message));
    }
    (messages, packed)
}
