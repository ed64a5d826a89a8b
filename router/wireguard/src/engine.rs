//! Starts, configures and stops the workers.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::counters::{Counter, Counters};
use crate::fairness::ReceivePressure;
use crate::key::{PrivateKey, PublicKey};
use crate::peers::{PeerConfig, PeerTable};
use crate::session::{Identity, SessionStatus};
use crate::socket::{ANY_SOURCES, Sockets};
use crate::worker::{self, Shared, TapQueue, lock};

/// A function that the workers call while they run, with the time since the slowest of them was
/// last seen alive. It returns `true` if another WireGuard implementation may have used this node's
/// key since the last call. The workers then renew their sessions.
pub type Heartbeat = Box<dyn Fn(Duration) -> bool + Send + Sync>;

/// The settings of an [`Engine`].
pub struct EngineOptions {
    /// This node's private key.
    pub private_key: PrivateKey,
    /// The UDP port to listen on.
    pub port: u16,
    /// One TAP device per worker. [`PublicKey::worker`] selects the one for a peer.
    pub taps: Vec<TapQueue>,
    /// The UDP ports of the VXLAN packets whose TCP segments are coalesced.
    pub vxlan_ports: Vec<u16>,
    /// The interval of the protocol's timers and of the heartbeat, at most a quarter of a second.
    pub interval: Duration,
    /// The heartbeat.
    pub heartbeat: Heartbeat,
    /// Measures the workers' sockets.
    pub pressure: ReceivePressure,
}

/// The running workers. Dropping this value stops them.
pub struct Engine {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Engine {
    /// Starts one thread named `wireguard` per TAP device, without peers.
    ///
    /// # Errors
    /// Fails if the port is in use, or if a thread cannot be started.
    pub fn start(options: EngineOptions) -> io::Result<Self> {
        let workers = options.taps.len();
        let identity = Arc::new(Identity::new(options.private_key));
        let mut engine = Self {
            shared: Arc::new(Shared {
                table: Mutex::new(Arc::new(PeerTable::new(identity))),
                sources: Mutex::new(ANY_SOURCES),
                counters: (0..workers).map(|_| Counters::default()).collect(),
                rounds: Mutex::new(vec![Instant::now(); workers]),
                interval: options.interval,
                heartbeat: options.heartbeat,
                pressure: options.pressure,
                is_stopping: AtomicBool::new(false),
            }),
            threads: Vec::new(),
        };
        for (index, tap) in options.taps.into_iter().enumerate() {
            let sockets = Sockets::bind(options.port, workers > 1)?;
            let (shared, ports) = (Arc::clone(&engine.shared), options.vxlan_ports.clone());
            let thread = thread::Builder::new().name("wireguard".into());
            let run = move || worker::run(index, &tap, &sockets, &ports, &shared);
            engine.threads.push(thread.spawn(run)?);
            engine.shared.beat(index);
        }
        Ok(engine)
    }

    /// Replaces the peers, whose keys must be distinct. A peer whose key stays keeps its session.
    pub fn set_peers(&mut self, peers: &[PeerConfig]) {
        let table = self.shared.table().with_peers(peers);
        *lock(&self.shared.table) = Arc::new(table);
    }

    /// Sets the source addresses of all messages, at most one per family.
    pub fn set_sources(&mut self, addresses: &[IpAddr]) {
        let mut sources = ANY_SOURCES;
        for address in addresses {
            match *address {
                IpAddr::V4(v4) => sources.0 = v4,
                IpAddr::V6(v6) => sources.1 = v6,
            }
        }
        *lock(&self.shared.sources) = sources;
    }

    /// Replaces this node's key, which ends all sessions.
    pub fn set_private_key(&mut self, key: PrivateKey) {
        let old = self.shared.table();
        let peers: Vec<_> = old.by_key.values().map(|it| it.config.clone()).collect();
        let table = PeerTable::new(Arc::new(Identity::new(key))).with_peers(&peers);
        *lock(&self.shared.table) = Arc::new(table);
    }

    /// Makes the peer's worker start a handshake in its next timer round.
    pub fn start_handshake(&self, peer: &PublicKey) {
        if let Some(peer) = self.shared.table().by_key.get(peer) {
            peer.session().request_handshake(false);
        }
    }

    /// Returns the state of each peer's session. This waits for a worker that is using the session.
    pub fn sessions(&self) -> Vec<(PublicKey, SessionStatus)> {
        let table = self.shared.table();
        let peers = table.by_key.iter();
        peers
            .map(|(key, it)| (*key, it.session().status()))
            .collect()
    }

    /// Returns a counter's value for each worker.
    pub fn counts(&self, counter: Counter) -> impl Iterator<Item = u64> {
        self.shared.counters.iter().map(move |it| it.get(counter))
    }

    /// Returns whether a worker has ended, because it panicked or its TAP device was deleted.
    pub fn has_lost_worker(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }
}

impl Drop for Engine {
    /// Does not wait for the workers, because one of them may hang.
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}
