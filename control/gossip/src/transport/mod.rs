//! Runs the gossip engine with a real UDP socket and the system clocks, as a task on the agent's
//! control thread.

mod handle;
mod key_mismatch;
mod listener;
mod log_limiter;
mod peers;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tracing::{debug, info, warn};

use self::handle::GossipCommand;
pub use self::handle::{GossipHandle, GossipStatus, OneWayStatus, RejectedRecordStatus};
use self::key_mismatch::KeyMismatches;
use self::listener::GossipSocket;
use self::log_limiter::SourceLogLimiter;
use self::peers::ConfiguredPeers;
pub use self::peers::PeerStatus;

use crate::certificate::Certificate;
use crate::cipher::MAX_DATAGRAM;
use crate::datagram_error::DatagramError;
use crate::departure::Departure;
use crate::engine::{Announcement, Engine, EngineOptions, GossipEvent, NodeSnapshot, SwimTimings};
use crate::identity::{
    IdentityError, NodeIdentity, persist, raise_claim_timestamps, random, unix_seconds,
};
use crate::keys::{ClusterKeyStatus, KeyChange, KeyError, KeyFile};
use crate::node::{GossipNodeState, GossipNodes};
use crate::pods::{PodGroup, PodsByNode};
use crate::record::RecordError;
use crate::record_cache;
use crate::store::StoreError;
use crate::trust::TrustPolicy;
use crate::wire::Member;

/// The interval between DNS lookups of the configured peers.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between DNS retries while this node knows no other members and the hostname of a
/// configured peer is unresolved.
const RESOLVE_ALONE: Duration = Duration::from_secs(5);
/// The delay between a change to the stored records and the write of the record cache file.
const PERSIST_DELAY: Duration = Duration::from_secs(2);
/// The interval at which an unchanged record cache is rewritten, so that it does not expire.
const PERSIST_INTERVAL: Duration = Duration::from_secs(3600);
/// The maximum number of extra datagrams read per wakeup, so that a flood cannot starve the timers.
const BATCH: usize = 64;

/// The options for starting [`Gossip`].
#[derive(Clone, Debug)]
pub struct GossipOptions {
    /// This node's name.
    pub node: String,
    /// The UDP port to listen on.
    pub port: u16,
    /// The cluster's name.
    pub cluster: String,
    /// The path of the cluster key file.
    pub key_file: PathBuf,
    /// The directory for the state that persists across restarts.
    pub state: PathBuf,
    /// The peers to contact, each as a hostname or IP and a port.
    pub peers: Vec<(String, u16)>,
    /// The timings of failure detection.
    pub detection: SwimTimings,
    /// The policy for trusting other nodes' keys.
    pub trust: TrustPolicy,
    /// This node's certificate, if the cluster has a CA.
    pub certificate: Option<Certificate>,
    /// This node's addresses and prefixes. `None` while the underlay has no address.
    pub announcement: Option<Announcement>,
    /// This node's pods. If `None`, the node neither advertises pods nor receives pod records
    /// (nodes' signed lists of their pods).
    pub pods: Option<Vec<PodGroup>>,
}

/// An error that prevents gossip from starting, or this node from leaving or joining.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The keys or the state directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// This node's signed record of its addresses and prefixes is invalid or too large.
    #[error("cannot announce this node: {0}")]
    Record(#[from] RecordError),
}

/// The gossip task, which runs an [`Engine`] on a UDP socket.
pub struct Gossip {
    engine: Engine,
    cluster: String,
    key_file: KeyFile,
    listener: GossipSocket,
    /// The instant that corresponds to zero in engine time.
    start: Instant,
    peers: ConfiguredPeers,
    /// The path of the record cache, `NODE.records`.
    cache_path: PathBuf,
    state_dir: PathBuf,
    departure: Departure,
    /// The time of the next write of the record cache.
    persist_at: Instant,
    persist_task: Option<JoinHandle<()>>,
    /// The time of the next DNS lookup of the configured peers.
    resolve_at: Instant,
    requests: mpsc::Receiver<GossipCommand>,
    handle: GossipHandle,
    nodes: watch::Sender<GossipNodes>,
    pods: watch::Sender<PodsByNode>,
    log_limiter: SourceLogLimiter,
    dropped_datagrams: BTreeMap<DatagramError, u64>,
    rejected_records: BTreeMap<StoreError, u64>,
    key_mismatches: KeyMismatches,
    yielded: Option<Member>,
}

impl Gossip {
    /// Loads the keys and cached records, and signs this node's first record.
    ///
    /// The socket is bound and the peers are resolved in [`run`](Self::run), which retries if the
    /// port is in use or the address is missing.
    ///
    /// # Errors
    /// Fails if the keys or state cannot be loaded, or if this node's record is invalid.
    pub fn start(options: GossipOptions) -> Result<Self, GossipError> {
        let key_file = KeyFile::read(&options.key_file)?;
        let cluster = options.cluster;
        let cache_path = options.state.join(format!("{}.records", options.node));
        let departure = Departure::new(&options.state, &options.node);
        let NodeIdentity { key, incarnation } =
            NodeIdentity::load_and_advance(&options.state, &options.node)?;
        let engine = EngineOptions {
            keys: key_file.ring(&cluster),
            cluster: cluster.clone(),
            member: Member {
                name: options.node,
                // A placeholder until the first announcement provides the address.
                address: (Ipv4Addr::UNSPECIFIED, options.port).into(),
                incarnation,
                instance: u64::from_be_bytes(random()?),
                renewal: 0,
            },
            detection: options.detection,
            trust: options.trust,
            certificate: options.certificate,
            verified: None,
            seed: random()?,
        };
        let mut engine = Engine::new(engine, key, Duration::ZERO);
        engine.set_clock(unix_seconds());
        restore(&mut engine, &cache_path);
        let omitted = engine.set_pods(options.pods.as_deref(), Duration::ZERO)?;
        warn_of_omitted_pods(omitted);
        if departure.is_recorded() {
            // The engine gets no address, so it sends nothing.
            warn!("this node has left the cluster; `viaduct join` undoes that");
            engine.leave(Duration::ZERO);
        }
        if let Some(announcement) = options.announcement {
            engine.announce(announcement, Duration::ZERO)?;
        }
        let (send_request, requests) = mpsc::channel(16);
        let (nodes, watched) = watch::channel(GossipNodes::new());
        let (pods, watched_pods) = watch::channel(PodsByNode::new());
        let mut gossip = Self {
            engine,
            cluster,
            key_file,
            listener: GossipSocket::new(),
            start: Instant::now(),
            peers: ConfiguredPeers::new(options.peers),
            cache_path,
            state_dir: options.state,
            departure,
            persist_at: Instant::now() + PERSIST_INTERVAL,
            persist_task: None,
            resolve_at: Instant::now(),
            requests,
            handle: GossipHandle {
                requests: send_request,
                nodes: watched,
                pods: watched_pods,
                allowed_addresses: watch::Sender::default(),
            },
            nodes,
            pods,
            log_limiter: SourceLogLimiter::default(),
            dropped_datagrams: BTreeMap::new(),
            rejected_records: BTreeMap::new(),
            key_mismatches: KeyMismatches::default(),
            yielded: None,
        };
        // Make the cached records visible before the task runs.
        gossip.publish();
        Ok(gossip)
    }

    /// Returns a handle for querying and controlling the task while it runs.
    pub fn handle(&self) -> GossipHandle {
        self.handle.clone()
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Runs the event loop until the future is dropped.
    pub async fn run(mut self) -> Infallible {
        let mut buffer = [0; MAX_DATAGRAM + 1];
        let mut allowed = self.handle.allowed_addresses.subscribe();
        (self.engine).set_allowed_addresses(Arc::clone(&allowed.borrow_and_update()));
        self.engine.set_seeds(self.peers.addresses());
        self.flush();
        loop {
            let wake = self.next_deadline();
            tokio::select! {
                received = self.listener.recv_from(&mut buffer) => {
                    self.receive(received, &mut buffer);
                    for _ in 0..BATCH {
                        let Ok(next) = self.listener.try_recv_from(&mut buffer) else { break };
                        self.receive(Ok(next), &mut buffer);
                    }
                }
                () = tokio::time::sleep_until(wake.into()) => {}
                () = self.peers.finish_lookup() => {
                    if self.peers.has_unresolved() && self.engine.membership.count() == 0 {
                        self.resolve_at = self.resolve_at.min(Instant::now() + RESOLVE_ALONE);
                    }
                    self.engine.set_seeds(self.peers.addresses());
                }
                Ok(()) = allowed.changed() => {
                    self.engine.set_allowed_addresses(Arc::clone(&allowed.borrow_and_update()));
                }
                Some(request) = self.requests.recv() => self.handle_command(request),
            }
            self.handle_timers();
            self.flush();
        }
    }

    /// Returns the earliest time at which a timer is due: an engine timer, a bind retry, a DNS
    /// lookup or a write of the record cache.
    fn next_deadline(&self) -> Instant {
        let engine = self.engine.next_deadline().map(|at| self.start + at);
        let all = [engine, self.listener.retry_at()];
        let first = self.resolve_at.min(self.persist_at);
        all.into_iter().flatten().fold(first, Instant::min)
    }

    fn handle_timers(&mut self) {
        let now = Instant::now();
        if now >= self.resolve_at {
            self.resolve_at = now + RESOLVE_INTERVAL;
            self.peers.start_lookups();
        }
        if now >= self.persist_at {
            self.persist_cache();
        }
        self.listener.retry(now);
        let now = self.now();
        self.engine.set_clock(unix_seconds());
        self.engine.handle_timers(now);
    }

    /// Writes the record cache on a blocking thread. Postpones the write if one is in progress.
    fn persist_cache(&mut self) {
        if self
            .persist_task
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            self.persist_at = Instant::now() + PERSIST_DELAY;
            return;
        }
        self.persist_at = Instant::now() + PERSIST_INTERVAL;
        let Some(bytes) = record_cache::encode(&self.engine.to_cache(), unix_seconds()) else {
            warn!("other nodes' records are too large to cache for the next start");
            return;
        };
        let path = self.cache_path.clone();
        self.persist_task = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = persist(&path, &bytes) {
                warn!("cannot cache other nodes' records for the next start: {error}");
            }
        }));
    }

    fn receive(&mut self, received: io::Result<(usize, SocketAddr)>, buffer: &mut [u8]) {
        let (datagram, from) = match received {
            Ok((len, from)) => (&mut buffer[..len], from),
            // This is an ICMP error for a sent datagram. SWIM detects the failure by itself.
            Err(error) => return debug!(%error, "gossip"),
        };
        let now = self.now();
        let cipher = self.engine.channel.cipher();
        if (self.key_mismatches).receive(from, datagram, cipher.session(), now) {
            return;
        }
        if let Some(session) = cipher.foreign_session(datagram)
            && let Some(notice) = (self.key_mismatches).notice(session, self.engine.standing(), now)
        {
            // The sender tries again if the notice is lost.
            let _ = self.listener.send(&notice, from);
        }
        self.engine.handle_datagram(from, datagram, now);
    }

    fn handle_command(&mut self, request: GossipCommand) {
        match request {
            GossipCommand::Status(reply) => {
                let _ = reply.send(self.status());
            }
            GossipCommand::Forget(name, reply) => {
                let now = self.now();
                let _ = reply.send(self.engine.forget(&name, now));
            }
            GossipCommand::Peers(peers, reply) => {
                // This also cancels the DNS lookups for the old list.
                self.peers.set(peers);
                self.engine.set_seeds(self.peers.addresses());
                self.resolve_at = Instant::now();
                let _ = reply.send(());
            }
            GossipCommand::Keys(change, reply) => {
                let _ = reply.send(self.change_keys(&change));
            }
            GossipCommand::Announce(announcement, reply) => {
                let now = self.now();
                let _ = reply.send(self.engine.announce(announcement, now));
            }
            GossipCommand::SetPods(pods, reply) => {
                let now = self.now();
                let result = self.engine.set_pods(pods.as_deref(), now);
                let _ = reply.send(result.map(warn_of_omitted_pods));
            }
            GossipCommand::Certificate(certificate, reply) => {
                let now = self.now();
                let _ = reply.send(self.engine.set_certificate(certificate, now));
            }
            GossipCommand::Leave(reply) => {
                let _ = reply.send(self.leave());
            }
            GossipCommand::Join(reply) => {
                let _ = reply.send(self.join());
            }
        }
    }

    fn leave(&mut self) -> Result<(), GossipError> {
        self.departure.record()?;
        warn!("this node leaves the cluster; `viaduct join` undoes that");
        self.engine.leave(self.now());
        self.flush();
        Ok(())
    }

    fn join(&mut self) -> Result<(), GossipError> {
        self.departure.erase()?;
        Ok(self.engine.join(self.now())?)
    }

    fn change_keys(&mut self, change: &KeyChange) -> Result<Vec<ClusterKeyStatus>, KeyError> {
        let changed = self.key_file.apply(change, &self.cluster)?;
        if changed != self.key_file {
            self.engine.channel.set_keys(changed.ring(&self.cluster));
            self.key_file = changed;
            info!(
                keys = self.engine.channel.keys().count(),
                "the cluster's keys were changed"
            );
        }
        let now = self.now();
        let keys = self.engine.channel.keys().enumerate();
        let keys = keys.map(|(place, (id, heard))| ClusterKeyStatus {
            id,
            used: place == 0,
            heard_s: heard.map(|at| now.saturating_sub(at).as_secs()),
        });
        Ok(keys.collect())
    }

    fn status(&self) -> GossipStatus {
        let now = self.now();
        let at = |at: Duration| self.start + at;
        let one_way = self.engine.one_way_peers(now).into_iter();
        let diagnostics = &self.engine.diagnostics;
        let records = diagnostics.rejected_records(now).into_iter();
        let unrecorded = diagnostics.members_without_record(now).into_iter();
        GossipStatus {
            problem: self.listener.problem().map(str::to_owned),
            configured: (self.peers).status(|seed| self.engine.seeds.last_seen(seed).map(at)),
            refused_records: records
                .map(|record| RejectedRecordStatus {
                    node: record.node,
                    from: record.from,
                    why: record.why,
                    count: record.count,
                })
                .collect(),
            refused_by: self.engine.own_rejections(now),
            key_rejected_by: (self.key_mismatches).outranked_by(self.engine.standing(), now),
            one_way: one_way
                .map(|way| OneWayStatus {
                    node: way.member.name,
                    from: way.from,
                    since: at(way.since),
                })
                .collect(),
            unrecorded: unrecorded.map(|(node, since)| (node, at(since))).collect(),
            me: self.engine.member().clone(),
            members: self.engine.membership.members().cloned().collect(),
            nodes: self.nodes.borrow().clone(),
            refused: self.dropped_datagrams.clone(),
            records_refused: self.rejected_records.clone(),
            yielded: self.yielded.clone(),
            has_left: self.engine.has_left(),
        }
    }

    /// Binds the socket if needed, sends the queued datagrams, handles events and publishes
    /// changes.
    fn flush(&mut self) {
        let at = self.engine.member().address;
        if !at.ip().is_unspecified() {
            self.listener.listen(at);
        }
        for (to, datagram) in self.engine.take_datagrams() {
            // A datagram that would block is dropped, like any lost packet.
            let sent = self.listener.send(&datagram, to);
            self.peers.record_send_result(to, &sent);
        }
        let mut changed = false;
        for event in self.engine.take_events() {
            changed |= matches!(event, GossipEvent::Record(_));
            self.handle_event(event);
        }
        self.publish();
        if changed {
            self.persist_at = self.persist_at.min(Instant::now() + PERSIST_DELAY);
        }
    }

    /// Publishes the changed nodes and pods to the watch channels. The work done depends only on
    /// the size of the changes, not on the size of the cluster.
    fn publish(&mut self) {
        self.publish_pods();
        let now = self.now();
        let changed = self.engine.take_changed(now);
        if changed.is_empty() {
            return;
        }
        let known = |name: &String| Some(self.to_node_state(self.engine.node(name, now)?));
        let changed: Vec<_> = changed
            .into_iter()
            .map(|name| (known(&name), name))
            .collect();
        let mut stale_changed = false;
        self.nodes.send_if_modified(|nodes| {
            let mut modified = false;
            for (node, name) in changed {
                let overdue =
                    |node: Option<&GossipNodeState>| node.is_some_and(|node| node.overdue);
                let before = nodes.get(&name).map(|node| &**node);
                stale_changed |= overdue(before) != overdue(node.as_ref());
                modified |= match node {
                    Some(node) if nodes.get(&name).is_some_and(|old| **old == node) => false,
                    Some(node) => {
                        nodes.insert(name, Arc::new(node));
                        true
                    }
                    None => nodes.remove(&name).is_some(),
                };
            }
            modified
        });
        // Staleness must survive a restart.
        if stale_changed {
            self.persist_at = self.persist_at.min(Instant::now() + PERSIST_DELAY);
        }
    }

    /// Publishes the pods of the nodes whose pod records changed. A pod record is a signed list of
    /// some of a node's pods.
    fn publish_pods(&mut self) {
        let changed = self.engine.take_changed_pods();
        if changed.is_empty() {
            return;
        }
        let engine = &self.engine;
        self.pods.send_if_modified(|all| {
            let mut modified = false;
            for name in changed {
                let pods = match all.get(&name) {
                    Some(before) => engine.store().pods_with_fallback(&name, before),
                    None => engine.store().pods(&name),
                };
                if pods.is_empty() {
                    modified |= all.remove(&name).is_some();
                } else if all.get(&name).is_none_or(|known| **known != pods) {
                    all.insert(name, Arc::new(pods));
                    modified = true;
                }
            }
            modified
        });
    }

    /// Converts an engine snapshot to the published form, which uses `Instant` for times.
    fn to_node_state(&self, snapshot: NodeSnapshot) -> GossipNodeState {
        let me = self.engine.member();
        GossipNodeState {
            is_joining: snapshot.record.name == me.name
                && self.engine.is_joining()
                && self.peers.has_others(me.address),
            ages: Arc::new(snapshot.ages),
            since: self.start + snapshot.since,
            answers: snapshot.answers,
            silent_since: snapshot.silent_since.map(|at| self.start + at),
            overdue: snapshot.overdue,
            heard_from: snapshot.heard_from,
            first_held: snapshot.first_held,
            record: snapshot.record,
        }
    }

    fn handle_event(&mut self, event: GossipEvent) {
        let now = Instant::now();
        match event {
            GossipEvent::Up(member) => {
                info!(node = member.name, address = %member.address, "a node is reachable");
            }
            GossipEvent::Down(member) => {
                warn!(node = member.name, address = %member.address, "a node is unreachable; its routes are kept");
            }
            GossipEvent::Record(_) => {}
            GossipEvent::DatagramDropped { from, why } => {
                *self.dropped_datagrams.entry(why).or_default() += 1;
                if self.log_limiter.allow(from.ip(), now) {
                    warn!(%from, "a gossip datagram was dropped: {why}");
                }
            }
            GossipEvent::RecordRejected { node, from, why } => {
                *self.rejected_records.entry(why).or_default() += 1;
                if self.log_limiter.allow(from.ip(), now) {
                    warn!(node, %from, "a node's record was rejected: {why}");
                }
            }
            GossipEvent::Yielded { to } => {
                tracing::error!(address = %to.address, "another node has the same name; this node announces nothing until it is \
                     restarted with a different name");
                self.yielded = Some(to);
            }
            GossipEvent::ClaimsYielded(claims) => {
                for ((_, prefix), since) in &claims {
                    warn!(%prefix, since, "another node claimed an overlapping prefix first: this node's claim \
                         counts as newer");
                }
                let (state, node) = (self.state_dir.clone(), self.engine.member().name.clone());
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = raise_claim_timestamps(&state, &node, &claims) {
                        warn!(
                            "cannot persist the timestamps of this node's prefix claims: {error}"
                        );
                    }
                });
            }
            GossipEvent::AnnounceFailed(error) => {
                tracing::error!("cannot announce this node: {error}");
            }
        }
    }
}

/// Logs a warning if any pod IPs could not be advertised.
fn warn_of_omitted_pods(addresses: usize) {
    if addresses > 0 {
        warn!(
            addresses,
            "some pods are not advertised, as their labels are malformed, too long or too many: \
             network policies on other nodes cannot match them"
        );
    }
}

/// Loads the record cache into the engine. The cache is optional, so errors are only logged.
fn restore(engine: &mut Engine, path: &Path) {
    match record_cache::read(path, unix_seconds()) {
        Ok(kept) if kept.records.is_empty() => {}
        Ok(kept) => {
            let of = kept.records.len();
            let taken = engine.restore(kept, Duration::ZERO);
            info!(taken, of, "restored other nodes' records from the cache");
        }
        Err(error) => {
            warn!(file = %path.display(), "ignoring the cache of other nodes' records: {error}");
        }
    }
}
