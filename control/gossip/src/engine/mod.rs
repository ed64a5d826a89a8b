//! The gossip state machine of one node, driven by datagrams and timers.
//!
//! Three mechanisms run side by side:
//!
//! - SWIM, from the foca crate, detects which members are alive.
//! - Push sends changed records to a few members every [`PUSH_INTERVAL`], often enough to reach all
//!   nodes with high probability.
//! - Pull periodically sends a digest to one member, which replies with the differences. This
//!   repairs whatever the pushes missed, for example during a partition.

mod absence;
mod api;
mod diagnostics;
mod dissemination;
mod fragmentation;
mod inbound;
mod liveness;
mod outdated;
mod own_claims;
mod own_record;
mod parts;
mod pod_parts;
mod pods;
mod reachability;
mod swim;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use foca::{Foca, NoCustomBroadcast, PostcardCodec, Timer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::signature::Ed25519KeyPair;

use self::absence::AbsenceTracker;
pub use self::api::{EngineOptions, GossipEvent, NodeSnapshot, SwimTimings};
use self::diagnostics::PeerDiagnostics;
pub use self::diagnostics::{OneWayPeer, RejectedRecord};
use self::dissemination::{PUSH_INTERVAL, QueuedPush};
use self::fragmentation::FragmentationState;
use self::liveness::Liveness;
pub use self::outdated::OutdatedNode;
use self::outdated::V1Senders;
use self::own_claims::OwnClaims;
pub use self::own_record::ForgetError;
use self::own_record::{ConflictingRecord, NameState, OwnRecord};
pub use self::parts::Announcement;
use self::pod_parts::PodParts;
use self::swim::swim_config;
use crate::certificate::Certificate;
use crate::cipher::{DatagramCipher, KeyId, KeyRing, MAX_MESSAGE, is_v1};
use crate::claims::{ClaimHistory, ObservationTime};
use crate::datagram_error::DatagramError;
use crate::record::{NameHash, SignedRecord};
use crate::store::{RecordStore, StoredRecord, TableKind};
use crate::wire::{GossipMessage, Member};

/// The average interval at which this node sends a digest of its records to a random member.
const PULL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which this node contacts its seed addresses while it knows no other members.
const SEEK_INTERVAL_ALONE: Duration = Duration::from_secs(1);
/// The interval at which this node contacts the seed addresses that do not belong to a known
/// member. This interval applies once the node knows other members.
const SEEK_INTERVAL: Duration = Duration::from_secs(30);
/// The length of the bootstrap period of a node that joins the cluster without cached records.
/// During this period, the node assumes that the prefix claims it receives were made before it
/// joined.
const BOOTSTRAP_PERIOD: Duration = Duration::from_secs(5);

/// An action in the engine's timer queue.
#[derive(Clone, Debug)]
enum EngineTimer {
    Swim(Timer<Member>),
    Push,
    Pull,
    /// Starts another digest exchange early, because the last exchange may have been incomplete.
    FollowUpPull,
    Seek,
    ResolveNameConflict,
    /// Retries the requests for records that have not arrived.
    RetryRequests,
    CompareClaims {
        last: bool,
    },
    /// Asks the polled peers that have not voted yet whether this node was absent (unreachable for
    /// a long time, or removed from the cluster).
    PollAbsence,
    /// Ends the probation period of the named node's prefix claims (prefixes advertised as a node's
    /// own). During that period, the claims lose conflicts with claims that were already known.
    EndProbation(String),
    /// Probes the named node, which has been unreachable since the given time. If the outage has
    /// lasted long enough, marks the node as stale instead, so that other nodes can take over its
    /// prefixes.
    ProbeUnreachable(String, Duration),
    /// Re-evaluates a deferred `forget` tombstone, which would remove the named node from the
    /// cluster. This timer fires once the direct probes of that node have had time to finish.
    RetryForget(String),
}

/// The gossip state machine of one node. It does no I/O: the caller feeds it datagrams and time,
/// and collects the datagrams to send.
pub struct Engine {
    cluster: String,
    key: Ed25519KeyPair,
    foca: Foca<Member, PostcardCodec, StdRng, NoCustomBroadcast>,
    detection: SwimTimings,
    certificate: Option<Certificate>,
    /// The cluster size, excluding this node, for which the current SWIM timings were computed.
    sized_for: usize,
    cipher: DatagramCipher,
    /// The time of the last datagram received under each cluster key.
    key_last_seen: HashMap<KeyId, Duration>,
    store: RecordStore,
    rng: StdRng,
    /// The addresses of the other live members, copied from foca for random sampling.
    members: Vec<SocketAddr>,
    liveness: Liveness,
    fragmentation: FragmentationState,
    diagnostics: PeerDiagnostics,
    v1_senders: V1Senders,
    /// The times at which this node first saw the other nodes' prefix claims (prefixes advertised
    /// as a node's own).
    claim_history: ClaimHistory,
    own_claims: OwnClaims,
    absence: AbsenceTracker,
    /// Whether any records were restored from the cache at startup.
    restored: bool,
    /// The time at which this node first joined the cluster, or rejoined it after having had no
    /// peers for a long time.
    joined_at: Duration,
    /// The time of the last authenticated datagram from each seed address.
    seed_last_seen: HashMap<SocketAddr, Duration>,
    /// Whether `members` needs to be refreshed from foca.
    members_stale: bool,
    follow_up_scheduled: bool,
    /// The deferred `forget` tombstones. Each tombstone would remove a node from the cluster, and
    /// waits until direct probes show whether that node is alive. The map's key is the node's name.
    /// The value is the address of the tombstone's sender and the tombstone itself.
    deferred_forgets: HashMap<String, (SocketAddr, SignedRecord)>,
    seeds: Vec<SocketAddr>,
    /// This node's current signed record of its addresses and prefixes. `None` until the node first
    /// publishes them.
    own: Option<OwnRecord>,
    /// This node's pods. If `None`, the node neither advertises pods nor receives pod records
    /// (nodes' signed lists of their pods).
    pods: Option<PodParts>,
    /// The names of the nodes whose pods may have changed.
    pods_changed: BTreeSet<String>,
    /// The time at which this node last contacted its seed addresses to look for peers.
    last_seek: Option<Duration>,
    name_state: NameState,
    /// A gossip record that another agent instance has published under this node's name, and that
    /// this node has not refuted yet. If there are several such records, this field holds the one
    /// with the highest version.
    rival: Option<ConflictingRecord>,
    /// The wall clock, in Unix seconds.
    clock: u64,
    push_queue: Vec<QueuedPush>,
    timers: BTreeMap<(Duration, u64), EngineTimer>,
    /// A sequence number that orders timers with the same deadline.
    timer_seq: u64,
    outbox: Vec<(SocketAddr, Vec<u8>)>,
    events: Vec<GossipEvent>,
}

impl Engine {
    /// Creates an engine that knows no other nodes. `key` signs this node's records.
    pub fn new(options: EngineOptions, key: Ed25519KeyPair, now: Duration) -> Self {
        let mut rng = StdRng::from_seed(options.seed);
        let swim = swim_config(options.detection, 0);
        let swim_rng = StdRng::from_rng(&mut rng);
        let mut store = RecordStore::new(&options.cluster, options.trust);
        if let Some(verified) = options.verified {
            store.set_signature_cache(verified);
        }
        let mut engine = Self {
            cipher: DatagramCipher::new(options.keys, rng.random()),
            key_last_seen: HashMap::new(),
            store,
            foca: Foca::new(options.member, swim, swim_rng, PostcardCodec),
            detection: options.detection,
            certificate: options.certificate,
            sized_for: 0,
            cluster: options.cluster,
            key,
            rng,
            members: Vec::new(),
            liveness: Liveness::default(),
            fragmentation: FragmentationState::default(),
            diagnostics: PeerDiagnostics::default(),
            v1_senders: V1Senders::new(),
            claim_history: ClaimHistory::default(),
            own_claims: OwnClaims::default(),
            absence: AbsenceTracker::default(),
            restored: false,
            joined_at: now,
            seed_last_seen: HashMap::new(),
            members_stale: false,
            follow_up_scheduled: false,
            deferred_forgets: HashMap::new(),
            seeds: Vec::new(),
            own: None,
            pods: None,
            pods_changed: BTreeSet::new(),
            last_seek: None,
            name_state: NameState::Held,
            rival: None,
            clock: 0,
            push_queue: Vec::new(),
            timers: BTreeMap::new(),
            timer_seq: 0,
            outbox: Vec::new(),
            events: Vec::new(),
        };
        engine.schedule(now, EngineTimer::Seek);
        engine.schedule(now + PULL_INTERVAL, EngineTimer::Pull);
        engine
    }

    /// Returns this node's SWIM identity.
    pub fn member(&self) -> &Member {
        self.foca.identity()
    }

    /// Returns the records of all nodes, including this one.
    pub fn store(&self) -> &RecordStore {
        &self.store
    }

    fn observation_time(&self, now: Duration) -> ObservationTime {
        ObservationTime {
            clock: self.clock,
            now,
            bootstrapping: !self.restored && now.saturating_sub(self.joined_at) < BOOTSTRAP_PERIOD,
        }
    }

    fn head(&self, name: &str) -> Option<&StoredRecord> {
        self.store.get(NameHash::of(name))
    }

    /// Replaces the cluster keys that encrypt and decrypt datagrams.
    pub fn set_keys(&mut self, keys: KeyRing) {
        self.key_last_seen
            .retain(|id, _| keys.ids().any(|known| known == *id));
        self.cipher.set_ring(keys);
    }

    /// Returns the ID of each cluster key, with the time at which this node last received a
    /// datagram encrypted with that key. The first entry is the key that this node uses for
    /// encryption.
    pub fn keys(&self) -> impl Iterator<Item = (KeyId, Option<Duration>)> {
        let ids = self.cipher.ring().ids();
        ids.map(|id| (id, self.key_last_seen.get(&id).copied()))
    }

    /// Drains the outgoing datagrams, each with its destination.
    pub fn take_datagrams(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        mem::take(&mut self.outbox)
    }

    /// Drains the events that occurred since the last call.
    pub fn take_events(&mut self) -> Vec<GossipEvent> {
        mem::take(&mut self.events)
    }

    /// Returns the time at which [`handle_timers`](Self::handle_timers) must next be called.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.timers.keys().next().map(|(at, _)| *at)
    }

    /// Runs all timers that are due at `now`.
    pub fn handle_timers(&mut self, now: Duration) {
        self.detect_pause(now);
        while let Some(entry) = self.timers.first_entry() {
            if entry.key().0 > now {
                break;
            }
            match entry.remove() {
                EngineTimer::Swim(timer) => {
                    self.run_swim(now, |foca, wanted| foca.handle_timer(timer, wanted));
                }
                EngineTimer::RetryRequests => self.retry_requests(now),
                EngineTimer::CompareClaims { last } => self.compare_claims(last, now),
                EngineTimer::PollAbsence => self.send_absence_queries(now),
                EngineTimer::Push => {
                    self.push(now);
                    if !self.push_queue.is_empty() {
                        self.schedule(now + PUSH_INTERVAL, EngineTimer::Push);
                    }
                }
                EngineTimer::ResolveNameConflict => self.resolve_name_conflict(now),
                EngineTimer::EndProbation(name) => self.liveness.mark_changed(&name),
                EngineTimer::ProbeUnreachable(name, since) => {
                    self.probe_unreachable(name, since, now);
                }
                EngineTimer::RetryForget(name) => self.retry_deferred_forget(&name, now),
                EngineTimer::FollowUpPull => {
                    self.follow_up_scheduled = false;
                    self.pull();
                }
                EngineTimer::Pull => {
                    for name in self.store.expire(now) {
                        self.liveness.mark_changed(&name);
                        self.absence.remove(&name);
                    }
                    self.pull();
                    self.probe_random_unreachable();
                    // Jitter keeps nodes that started together from pulling at the same time.
                    let wait = PULL_INTERVAL.mul_f64(self.rng.random_range(0.5..1.5));
                    self.schedule(now + wait, EngineTimer::Pull);
                }
                EngineTimer::Seek => {
                    let over = |at: Duration| now >= at + SEEK_INTERVAL;
                    if self.foca.num_members() == 0 || self.last_seek.is_none_or(over) {
                        self.last_seek = Some(now);
                        self.contact_seeds();
                    }
                    self.schedule(now + SEEK_INTERVAL_ALONE, EngineTimer::Seek);
                }
            }
        }
    }

    /// Decrypts a received datagram in place and handles its message.
    pub fn handle_datagram(&mut self, from: SocketAddr, datagram: &mut [u8], now: Duration) {
        if is_v1(datagram) {
            self.note_v1(from, datagram, now);
        }
        let opened = self.cipher.decrypt(datagram).map(|(key, bytes)| {
            self.key_last_seen.insert(key, now);
            self.v1_senders.remove(&from.ip());
            bytes
        });
        if opened.is_ok() && self.seeds.contains(&from) {
            self.seed_last_seen.insert(from, now);
        }
        let message = opened.and_then(|bytes| GossipMessage::from_bytes(bytes));
        let taken = message.and_then(|message| self.handle_message(from, message, now));
        if let Err(why) = taken {
            self.events.push(GossipEvent::DatagramDropped { from, why });
        }
    }

    fn handle_message(
        &mut self,
        from: SocketAddr,
        message: GossipMessage,
        now: Duration,
    ) -> Result<(), DatagramError> {
        match message {
            GossipMessage::Hello(member) => {
                self.note_source_address(&member, from, now);
                if member.name != self.foca.identity().name {
                    self.diagnostics.note_hello(member, from, now);
                }
                let me = self.foca.identity().clone();
                self.send(from, &GossipMessage::Welcome(me));
            }
            GossipMessage::Welcome(member) => {
                self.note_source_address(&member, from, now);
                self.note_probe_reply(&member, from, now);
                let to = member.address;
                self.run_swim(now, |foca, wanted| foca.announce(member, wanted));
                self.send_digest(to);
            }
            GossipMessage::Swim(bytes) => {
                // foca's header starts with the sender's identity.
                if let Ok((member, _)) = postcard::take_from_bytes::<Member>(&bytes) {
                    self.note_source_address(&member, from, now);
                }
                self.run_swim(now, |foca, wanted| foca.handle_data(&bytes, wanted));
            }
            GossipMessage::Records(records) => {
                for signed in &records {
                    self.handle_record(from, signed, now);
                }
            }
            GossipMessage::Digest { first, hashes } => {
                self.handle_digest(from, TableKind::Nodes, first, &hashes)?;
            }
            GossipMessage::PodDigest { first, hashes } => {
                self.handle_digest(from, TableKind::Pods, first, &hashes)?;
            }
            GossipMessage::Ranges(ranges) => {
                self.handle_ranges(from, TableKind::Nodes, &ranges, now);
            }
            GossipMessage::PodRanges(ranges) => {
                self.handle_ranges(from, TableKind::Pods, &ranges, now);
            }
            GossipMessage::Piece {
                record,
                number,
                of,
                bytes,
            } => self.handle_piece(from, record, (number, of), bytes, now),
            GossipMessage::NotTaken { node, why } => {
                if node == self.foca.identity().name {
                    self.diagnostics.note_rejected_by(from, why, now);
                }
            }
            GossipMessage::WasAway(name) => self.handle_absence_query(from, &name, now),
            GossipMessage::Missed(how) => self.handle_absence_vote(from, how),
            GossipMessage::RequestPieces(names) => {
                self.mark_small_path(from, now);
                return self.handle_message(from, GossipMessage::Request(names), now);
            }
            GossipMessage::Request(names) => {
                let held = names.iter().filter_map(|name| self.store.get(*name));
                let held = held.filter(|held| !held.v1);
                let records: Vec<_> = held.map(|held| held.signed.clone()).collect();
                self.send_records(from, &records, now);
            }
        }
        Ok(())
    }

    fn schedule(&mut self, deadline: Duration, timer: EngineTimer) {
        self.timer_seq += 1;
        self.timers.insert((deadline, self.timer_seq), timer);
    }

    fn send(&mut self, to: SocketAddr, message: &GossipMessage) {
        self.send_bytes(to, &message.to_bytes());
    }

    fn send_bytes(&mut self, to: SocketAddr, message: &[u8]) {
        if self.foca.identity().address.ip().is_unspecified() {
            return;
        }
        debug_assert!(message.len() <= MAX_MESSAGE, "{message:?}");
        self.outbox.push((to, self.cipher.encrypt(message)));
    }

    /// Sets the wall clock, in Unix seconds. The engine tolerates a clock that jumps or is wrong.
    pub fn set_clock(&mut self, seconds: u64) {
        self.clock = seconds;
    }
}
