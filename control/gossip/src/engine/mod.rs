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
mod acceptance;
mod api;
mod awareness;
mod ballots;
mod channel;
mod clones;
mod diagnostics;
mod disputes;
mod dissemination;
mod fragmentation;
mod inbound;
mod isolation;
mod joining;
mod liveness;
mod own_claims;
mod own_record;
mod parts;
mod pod_parts;
mod pods;
mod reachability;
mod seeds;
mod swim;
mod tenure;
mod timers;

use std::collections::{BTreeSet, HashMap};
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::signature::Ed25519KeyPair;

use self::absence::AbsenceTracker;
use self::acceptance::Acceptance;
pub use self::acceptance::OwnRejections;
pub use self::api::{EngineOptions, GossipEvent, NodeSnapshot, SwimTimings};
use self::ballots::Polls;
use self::channel::Channel;
use self::clones::DeferredMove;
use self::diagnostics::PeerDiagnostics;
pub use self::diagnostics::{OneWayPeer, RejectedRecord};
use self::dissemination::{PUSH_INTERVAL, QueuedPush};
use self::fragmentation::RecordTransfers;
use self::joining::Joining;
use self::liveness::Liveness;
use self::own_claims::OwnClaims;
pub use self::own_record::ForgetError;
use self::own_record::{ConflictingRecord, NameState, OwnRecord, Presence};
pub use self::parts::Announcement;
use self::pod_parts::PodParts;
use self::seeds::Seeds;
pub use self::swim::Membership;
use self::tenure::Tenures;
use self::timers::{EngineTimer, TimerQueue};
use crate::certificate::Certificate;
use crate::cipher::DatagramCipher;
use crate::claims::{ClaimHistory, ObservationTime};
use crate::datagram_error::DatagramError;
use crate::record::SignedRecord;
use crate::store::{RecordStore, TableKind};
use crate::trust::GossipAddresses;
use crate::wire::{GossipMessage, Member};

/// How long this node remembers a peer's removal from the cluster, after the peer returns. This node
/// must also have known a peer for this long before asking it about its own removal.
const ABSENCE_WINDOW: Duration = Duration::from_secs(60);

/// The average interval at which this node sends a digest of its records to a random member.
const PULL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which this node contacts its seed addresses while it knows no other members.
const SEEK_INTERVAL_ALONE: Duration = Duration::from_secs(1);
/// The length of the bootstrap period of a node that joins the cluster without cached records.
/// During this period, the node assumes that the prefix claims it receives were made before it
/// joined.
const BOOTSTRAP_PERIOD: Duration = Duration::from_secs(5);

/// The gossip state machine of one node. It does no I/O: the caller feeds it datagrams and time,
/// and collects the datagrams to send.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Engine {
    cluster: String,
    key: Ed25519KeyPair,
    /// The live members.
    pub membership: Membership,
    pub(crate) channel: Channel,
    pub(crate) seeds: Seeds,
    timers: TimerQueue,
    certificate: Option<Certificate>,
    store: RecordStore,
    allowed_addresses: Arc<GossipAddresses>,
    rng: StdRng,
    liveness: Liveness,
    transfers: RecordTransfers,
    pub(crate) diagnostics: PeerDiagnostics,
    acceptance: Acceptance,
    /// The times at which this node first saw the other nodes' prefix claims (prefixes advertised
    /// as a node's own).
    claim_history: ClaimHistory,
    own_claims: OwnClaims,
    polls: Polls,
    joining: Option<Joining>,
    /// Whether the join may end only after a peer has responded.
    needs_peer: bool,
    /// Whether the first join has brought the records and ballots that rank the peers' claims.
    has_released_peers: bool,
    absence: AbsenceTracker,
    /// Whether any records were restored from the cache at startup.
    restored: bool,
    /// The time at which this node first joined the cluster, or rejoined it after having had no
    /// peers for a long time.
    joined_at: Duration,
    follow_up_scheduled: bool,
    /// The deferred `forget` tombstones. Each tombstone would remove a node from the cluster, and
    /// waits until direct probes show whether that node is alive. The map's key is the node's name.
    /// The value is the address of the tombstone's sender and the tombstone itself.
    deferred_forgets: HashMap<String, (SocketAddr, SignedRecord)>,
    /// The records that may come from clones, by node name.
    deferred_moves: HashMap<String, DeferredMove>,
    /// This node's current signed record of its addresses and prefixes. `None` until the node first
    /// publishes them.
    own: Option<OwnRecord>,
    /// This node's pods. If `None`, the node neither advertises pods nor receives pod records
    /// (nodes' signed lists of their pods).
    pods: Option<PodParts>,
    /// The names of the nodes whose pods may have changed.
    pods_changed: BTreeSet<String>,
    name_state: NameState,
    tenures: Tenures,
    presence: Presence,
    /// A gossip record that another agent instance has published under this node's name, and that
    /// this node has not refuted yet. If there are several such records, this field holds the one
    /// with the highest version.
    rival: Option<ConflictingRecord>,
    /// The wall clock, in Unix seconds.
    clock: u64,
    push_queue: Vec<QueuedPush>,
    events: Vec<GossipEvent>,
}

impl Engine {
    /// Creates an engine that knows no other nodes. `key` signs this node's records.
    pub fn new(options: EngineOptions, key: Ed25519KeyPair, now: Duration) -> Self {
        let mut rng = StdRng::from_seed(options.seed);
        let swim_rng = StdRng::from_rng(&mut rng);
        let mut store = RecordStore::new(&options.cluster, options.trust);
        if let Some(verified) = options.verified {
            store.set_signature_cache(verified);
        }
        let cipher = DatagramCipher::new(options.keys, rng.random());
        let mut timers = TimerQueue::default();
        timers.schedule(now, EngineTimer::Seek);
        timers.schedule(now + PULL_INTERVAL, EngineTimer::Pull);
        Self {
            channel: Channel::new(cipher, options.member.address),
            membership: Membership::new(options.member, options.detection, swim_rng),
            seeds: Seeds::default(),
            timers,
            store,
            allowed_addresses: Arc::default(),
            certificate: options.certificate,
            cluster: options.cluster,
            key,
            rng,
            liveness: Liveness::default(),
            transfers: RecordTransfers::default(),
            diagnostics: PeerDiagnostics::default(),
            acceptance: Acceptance::default(),
            claim_history: ClaimHistory::default(),
            own_claims: OwnClaims::default(),
            polls: Polls::default(),
            joining: None,
            needs_peer: false,
            has_released_peers: false,
            absence: AbsenceTracker::default(),
            restored: false,
            joined_at: now,
            follow_up_scheduled: false,
            deferred_forgets: HashMap::new(),
            deferred_moves: HashMap::new(),
            own: None,
            pods: None,
            pods_changed: BTreeSet::new(),
            name_state: NameState::Held,
            tenures: Tenures::default(),
            presence: Presence::Member,
            rival: None,
            clock: 0,
            push_queue: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Returns this node's SWIM identity.
    pub fn member(&self) -> &Member {
        self.membership.me()
    }

    /// Returns the records of all nodes, including this one.
    pub fn store(&self) -> &RecordStore {
        &self.store
    }

    fn observation_time(&self, now: Duration) -> ObservationTime {
        // The first record arrives just before its node becomes the first member.
        let is_new =
            !self.own_claims.has_joined || now.saturating_sub(self.joined_at) < BOOTSTRAP_PERIOD;
        ObservationTime {
            clock: self.clock,
            now,
            bootstrapping: !self.restored && is_new,
        }
    }

    /// Drains the outgoing datagrams, each with its destination.
    pub fn take_datagrams(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        self.channel.take_datagrams()
    }

    /// Drains the events that occurred since the last call.
    pub fn take_events(&mut self) -> Vec<GossipEvent> {
        mem::take(&mut self.events)
    }

    /// Returns the time at which [`handle_timers`](Self::handle_timers) must next be called.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.timers.next_deadline()
    }

    /// Runs all timers that are due at `now`.
    pub fn handle_timers(&mut self, now: Duration) {
        if self.absence.detect_pause(self.clock) {
            self.start_absence_poll(now);
        }
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                EngineTimer::Swim(timer) => {
                    self.run_swim(now, |foca, wanted| foca.handle_timer(timer, wanted));
                }
                EngineTimer::RetryRequests => {
                    self.transfers
                        .retry(&self.store, &mut self.channel, &mut self.timers, now);
                }
                EngineTimer::CompareClaims { last } => self.compare_claims(last, now),
                EngineTimer::Join => self.continue_joining(now),
                EngineTimer::ReviewClaims => self.review_claims(now),
                EngineTimer::PollAbsence => {
                    let me = self.membership.me();
                    self.absence
                        .send_queries(me, &mut self.channel, &mut self.timers, now);
                }
                EngineTimer::Push => {
                    self.push(now);
                    if !self.push_queue.is_empty() {
                        self.timers.schedule(now + PUSH_INTERVAL, EngineTimer::Push);
                    }
                }
                EngineTimer::ResolveNameConflict => self.resolve_name_conflict(now),
                EngineTimer::EndProbation(name) => self.liveness.mark_changed(&name),
                EngineTimer::ProbeUnreachable(name, since) => {
                    self.probe_unreachable(name, since, now);
                }
                EngineTimer::RetryForget(name) => self.retry_deferred_forget(&name, now),
                EngineTimer::RetryMove(name) => self.retry_deferred_move(&name, now),
                EngineTimer::FollowUpPull => {
                    self.follow_up_scheduled = false;
                    self.pull();
                }
                EngineTimer::Pull => {
                    for name in self.store.expire(now) {
                        self.liveness.mark_changed(&name);
                        self.absence.remove(&name);
                        self.claim_history.expire(&name);
                    }
                    self.pull();
                    self.probe_random_unreachable();
                    self.track_awareness(now);
                    self.review_claims(now);
                    // Jitter keeps nodes that started together from pulling at the same time.
                    let wait = PULL_INTERVAL.mul_f64(self.rng.random_range(0.5..1.5));
                    self.timers.schedule(now + wait, EngineTimer::Pull);
                }
                EngineTimer::Seek => {
                    self.seeds
                        .seek(&mut self.membership, &mut self.channel, now);
                    self.timers
                        .schedule(now + SEEK_INTERVAL_ALONE, EngineTimer::Seek);
                }
            }
        }
    }

    /// Decrypts a received datagram in place and handles its message.
    pub fn handle_datagram(&mut self, from: SocketAddr, datagram: &mut [u8], now: Duration) {
        let opened = self.channel.decrypt(datagram, now);
        if opened.is_ok() {
            self.seeds.note_datagram(from, now);
        }
        let message = opened.and_then(GossipMessage::from_bytes);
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
                if member.name != self.membership.me().name {
                    self.diagnostics.note_hello(member, from, now);
                }
                let me = self.membership.me().clone();
                self.channel.send(from, &GossipMessage::Welcome(me));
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
                self.membership.note_packet(&bytes, now);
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
            } => {
                let part = (number, of);
                if let Some(signed) = self.transfers.handle_piece(from, record, part, bytes, now) {
                    self.handle_record(from, &signed, now);
                }
            }
            GossipMessage::NotTaken { node, why } => {
                if node == self.membership.me().name {
                    self.acceptance.note_rejection(from, why, now);
                }
            }
            GossipMessage::ClaimQuery { claim, nonce } => {
                self.handle_claim_query(from, claim, nonce);
            }
            GossipMessage::ClaimBallot {
                claim,
                nonce,
                ballot,
            } => self.handle_ballot(from, &claim, nonce, ballot, now),
            GossipMessage::Tenure { since, wants_reply } => {
                self.handle_tenure(from, since, wants_reply);
            }
            GossipMessage::WasAway(name) => self.handle_absence_query(from, &name, now),
            GossipMessage::Missed(how) => self.absence.record_vote(from, how),
            GossipMessage::RequestPieces(names) => {
                self.transfers.mark_small(from, now);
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

    /// Sets the wall clock, in Unix seconds. The engine tolerates a clock that jumps or is wrong.
    pub fn set_clock(&mut self, seconds: u64) {
        self.clock = seconds;
    }
}
