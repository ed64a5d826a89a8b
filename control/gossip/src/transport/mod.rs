//! Runs the gossip engine with a real UDP socket and the system clocks, as a task on the agent's
//! control thread.

mod commands;
mod events;
mod handle;
mod key_mismatch;
mod listener;
mod log_limiter;
mod peers;
mod persistence;
mod publication;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tracing::{debug, warn};

use self::commands::warn_of_omitted_pods;
use self::handle::GossipCommand;
pub use self::handle::{GossipHandle, GossipStatus, OneWayStatus, RejectedRecordStatus};
use self::key_mismatch::KeyMismatches;
use self::listener::GossipSocket;
use self::log_limiter::SourceLogLimiter;
use self::peers::ConfiguredPeers;
pub use self::peers::PeerStatus;
use self::persistence::{PERSIST_INTERVAL, restore};

use crate::certificate::Certificate;
use crate::cipher::MAX_DATAGRAM;
use crate::datagram_error::DatagramError;
use crate::departure::Departure;
use crate::engine::{Announcement, Engine, EngineOptions, GossipEvent, SwimTimings};
use crate::identity::{IdentityError, NodeIdentity, random, unix_seconds};
use crate::keys::KeyFile;
use crate::node::GossipNodes;
use crate::pods::{PodGroup, PodsByNode};
use crate::record::RecordError;
use crate::store::StoreError;
use crate::trust::TrustPolicy;
use crate::wire::Member;

/// The interval between DNS lookups of the configured peers.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between DNS retries while this node knows no other members and the hostname of a
/// configured peer is unresolved.
const RESOLVE_ALONE: Duration = Duration::from_secs(5);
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
    /// Whether this node has a prefix that it has not yet compared with its peers' prefixes.
    is_unchecked: bool,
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
            is_unchecked: false,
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
        gossip.load_unchecked();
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
        self.track_unchecked();
        self.publish();
        if changed {
            self.persist_soon();
        }
    }
}
