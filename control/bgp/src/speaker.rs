//! Runs one task per peer, which drives a [`Session`] over TCP and reconnects after a failure.

use std::collections::BTreeMap;
use std::mem::take;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use ipnet::IpNet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until, timeout};

use crate::bfd;
use crate::bfd::driver::{Driver, Monitor, Settings};
use crate::connect::{SetMd5Key, connect};
use crate::error::{MALFORMED_OPEN, SessionError};
use crate::link::Link;
use crate::peer::Peer;
use crate::route::{NextHops, Routes};
use crate::session::Session;

/// The delay before reconnecting doubles from the first value to the second.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(4)];
/// A session that lasts this long resets the delay.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// How long a peer gets to read the last NOTIFICATION.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long [`flush_stale_routes`] tries. Routers refuse connections for some seconds after a loss.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
const READ_SIZE: usize = 16 * 1024;

/// The state of the session with one peer. The counters span reconnections.
#[derive(Clone, Debug, Default)]
pub struct SessionStatus {
    /// The time at which the session was established, or `None` while it is down.
    pub established: Option<Instant>,
    /// Whether both sides support graceful restart.
    pub graceful_restart: bool,
    /// The next hops of the families that are announced.
    pub next_hops: NextHops,
    /// The peer's interface, if it has no address in the family that the connection does not use.
    /// That family's next hop is then off the link, which a single-hop eBGP peer may reject.
    pub unaddressed_link: Option<String>,
    /// The BFD session, if there is one.
    pub bfd: Option<bfd::Status>,
    /// The latest failure. It stays after the session has recovered.
    pub last_error: Option<String>,
    /// The number of failures, by [`SessionError::reason`].
    pub failures: BTreeMap<&'static str, u64>,
    /// The number of UPDATEs sent.
    pub updates: u64,
    routes: Option<Arc<Routes>>,
}

impl SessionStatus {
    /// Returns the status of a session that has not been started, for this reason.
    pub fn down(why: &str) -> Self {
        Self {
            last_error: Some(why.to_owned()),
            ..Self::default()
        }
    }

    /// Returns the prefixes that the session announces.
    pub fn announced(&self) -> impl Iterator<Item = &IpNet> {
        let all = self.routes.iter().flat_map(|it| it.keys());
        all.filter(|it| self.next_hops.covers(it))
    }
}

/// The sessions of this node. Dropping the speaker closes the connections without a Cease, so
/// peers with graceful restart keep the routes.
pub struct Speaker {
    peers: BTreeMap<SocketAddr, PeerHandle>,
    bfd: Driver,
    runtime: Handle,
    set_key: SetMd5Key,
    /// Ends the thread when it is dropped.
    _stop: oneshot::Sender<()>,
}

impl Speaker {
    /// Starts the thread `bgp`, without peers. It takes over the BFD sessions of the `previous`
    /// agent's peers, so that [`set`](Self::set) either resumes them or turns them off.
    ///
    /// # Errors
    /// If the process is out of threads or file descriptors.
    pub fn start(set_key: SetMd5Key, previous: &[Peer]) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (started, handle) = std::sync::mpsc::channel();
        thread::Builder::new()
            .name("bgp".to_owned())
            .spawn(
                move || match Builder::new_current_thread().enable_all().build() {
                    Ok(runtime) => {
                        let _ = started.send(Ok(runtime.handle().clone()));
                        let _ = runtime.block_on(stopped);
                    }
                    Err(error) => drop(started.send(Err(error))),
                },
            )?;
        let runtime = handle.recv().map_err(io::Error::other)??;
        Ok(Self {
            peers: BTreeMap::new(),
            bfd: Driver::spawn(&runtime, bfd_settings(previous.iter())),
            runtime,
            set_key,
            _stop: stop,
        })
    }

    /// Sets the peers, which must have distinct addresses, and all routes for each. A peer whose
    /// settings have changed is restarted gracefully, and a removed peer receives a Cease.
    pub fn set(&mut self, peers: impl IntoIterator<Item = (Peer, Arc<Routes>)>) {
        let mut old = take(&mut self.peers);
        for (peer, routes) in peers {
            // BFD applies its own settings, without a new BGP session.
            if let Some(handle) = old.get_mut(&peer.address) {
                handle.peer.bfd = peer.bfd;
            }
            // A task ends by itself only if it panics.
            let is_usable = |it: &PeerHandle| it.peer == peer && !it.task.is_finished();
            let handle = if let Some(handle) = old.remove(&peer.address).filter(is_usable) {
                handle.routes.send_replace(Some(routes));
                handle
            } else {
                let bfd = Some(self.bfd.monitor.clone());
                PeerHandle::spawn(&self.runtime, peer, routes, self.set_key, bfd)
            };
            self.peers.insert(handle.peer.address, handle);
        }
        for removed in old.into_values() {
            drop(removed.cease());
        }
        let peers = self.peers.values().map(|it| &it.peer);
        self.bfd.set(bfd_settings(peers));
    }

    /// Asks the BFD peers to wait for the next agent. The future ends when they have agreed.
    pub fn prepare_restart(&mut self) -> impl Future<Output = ()> + use<> {
        self.bfd.prepare_restart()
    }

    /// Returns the state of the session with the peer at `address`.
    pub fn status(&self, address: SocketAddr) -> Option<SessionStatus> {
        let mut status = self.peers.get(&address)?.status.borrow().clone();
        status.bfd = self.bfd.monitor.status(address.ip());
        Some(status)
    }

    /// Withdraws all routes by sending a Cease to every connected peer.
    pub async fn cease(mut self) {
        let peers = take(&mut self.peers).into_values();
        for task in peers.map(PeerHandle::cease).collect::<Vec<_>>() {
            let _ = task.await;
        }
    }
}

fn bfd_settings<'a>(peers: impl Iterator<Item = &'a Peer>) -> BTreeMap<IpAddr, Settings> {
    let all = peers.filter_map(|peer| {
        let settings = Settings {
            profile: peer.bfd?,
            source: peer.source,
            restart_time: peer.restart_time.unwrap_or(0),
        };
        Some((peer.address.ip(), settings))
    });
    all.collect()
}

/// Makes `peer` remove the routes that it has kept for a stopped agent, by opening a session
/// without graceful restart (RFC 4724 section 4.2).
///
/// # Errors
/// Returns why no session could be established.
pub async fn flush_stale_routes(mut peer: Peer, set_key: SetMd5Key) -> Result<(), String> {
    peer.restart_time = None;
    let mut handle = PeerHandle::spawn(&Handle::current(), peer, Arc::default(), set_key, None);
    let end_of_rib = handle.status.wait_for(|it| it.updates > 0);
    if !matches!(timeout(FLUSH_TIMEOUT, end_of_rib).await, Ok(Ok(_))) {
        let why = handle.status.borrow().last_error.clone();
        return Err(why.unwrap_or_else(|| "the peer does not respond".to_owned()));
    }
    // A router may act on the Cease before it has processed the messages that precede it.
    sleep(CLOSE_TIMEOUT).await;
    handle.cease().await.map_err(|it| it.to_string())
}

/// Controls a [`PeerTask`]. Dropping the handle ends the task without a Cease.
struct PeerHandle {
    peer: Peer,
    /// The routes to announce. `None` requests a Cease.
    routes: watch::Sender<Option<Arc<Routes>>>,
    status: watch::Receiver<SessionStatus>,
    task: JoinHandle<()>,
}

impl PeerHandle {
    fn spawn(
        runtime: &Handle,
        peer: Peer,
        routes: Arc<Routes>,
        set_key: SetMd5Key,
        bfd: Option<Monitor>,
    ) -> Self {
        let (routes, wanted) = watch::channel(Some(routes));
        let (report, status) = watch::channel(SessionStatus::default());
        let task = PeerTask {
            peer: peer.clone(),
            routes: wanted,
            status: report,
            bfd,
            restarted: true,
            extends_open: false,
            protocol_error: None,
            transport_error: None,
        };
        Self {
            peer,
            routes,
            status,
            task: runtime.spawn(task.run(set_key)),
        }
    }

    fn cease(self) -> JoinHandle<()> {
        self.routes.send_replace(None);
        self.task
    }
}

struct PeerTask {
    peer: Peer,
    routes: watch::Receiver<Option<Arc<Routes>>>,
    status: watch::Sender<SessionStatus>,
    bfd: Option<Monitor>,
    /// Whether no session has been established yet.
    restarted: bool,
    /// Whether the OPEN has the format of RFC 9072. FRR with `extended-optional-parameters` takes
    /// any other for malformed, so that error makes the formats alternate.
    extends_open: bool,
    /// The latest NOTIFICATION of this outage. A router refuses connections for a while after one,
    /// and those failures must not hide the cause.
    protocol_error: Option<SessionError>,
    /// The latest connection failure of this outage.
    transport_error: Option<SessionError>,
}

impl PeerTask {
    async fn run(mut self, set_key: SetMd5Key) {
        let mut delay = Duration::ZERO;
        loop {
            let connecting = async {
                sleep(delay).await;
                connect(&self.peer, set_key).await
            };
            let connected = tokio::select! {
                connected = connecting => connected,
                () = self.status.closed() => return,
            };
            let result = match connected {
                Ok(stream) => self.serve(stream).await,
                Err(error) => Err(error),
            };
            let Err(error) = result else { return };
            if let (Some(code @ [1 | 2, _]), None) = (error.code, &error.reply) {
                self.extends_open = !self.extends_open && code == MALFORMED_OPEN;
            }
            let since = self.status.borrow().established;
            if since.is_some_and(|it| it.elapsed() >= STABLE_AFTER) {
                delay = Duration::ZERO;
            }
            delay = (delay * 2).clamp(RETRY_DELAYS[0], RETRY_DELAYS[1]);
            self.report_failure(&error);
        }
    }

    /// Runs a session until it fails, or until the handle ends it.
    async fn serve(&mut self, mut stream: TcpStream) -> Result<(), SessionError> {
        let local = stream.local_addr();
        let local = local
            .map_err(|it| SessionError::transport(it.to_string()))?
            .ip();
        let link = Link::find(&self.peer, local).await;
        let mut peer = self.peer.clone();
        // The identifier does not depend on the link's other addresses.
        peer.next_hops = peer.next_hops.with(local);
        peer.router_id = Some(peer.identifier());
        if let Some(next_hop) = link.as_ref().and_then(|it| it.next_hop) {
            peer.next_hops = peer.next_hops.with(next_hop);
        } else if !peer.multihop && !peer.is_internal() {
            let name = link.as_ref().map(|it| it.name.clone());
            self.status.send_modify(|it| it.unaddressed_link = name);
        }
        let mut session = Session::new(peer, local, self.restarted, Instant::now());
        if self.extends_open {
            session.extend_open();
        }
        let (peer, bfd) = (self.peer.clone(), self.bfd.clone());
        let readdressed = async {
            link?.changed(&peer, local).await;
            Some("the interface's addresses have changed")
        };
        let path_failed = async {
            bfd?.failure(peer.address.ip()).await;
            Some("the BFD session has failed")
        };
        // Neither event sends a NOTIFICATION, so the router decides whether the routes stay.
        let result = tokio::select! {
            result = self.exchange(&mut stream, &mut session) => result,
            Some(why) = readdressed => Err(SessionError::transport(why)),
            Some(why) = path_failed => Err(SessionError::transport(why)),
        };
        // Closing with unread input would reset the connection, and could lose the NOTIFICATION.
        let close = async {
            stream.write_all(session.output()).await?;
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
        result
    }

    async fn exchange(
        &mut self,
        stream: &mut TcpStream,
        session: &mut Session,
    ) -> Result<(), SessionError> {
        let (mut reader, mut writer) = stream.split();
        let mut buffer = vec![0; READ_SIZE];
        loop {
            let Some(routes) = self.routes.borrow_and_update().clone() else {
                session.cease();
                return Ok(());
            };
            let now = Instant::now();
            session.poll(&routes, now)?;
            self.report(session, now);
            let (output, deadline) = (session.output(), session.deadline());
            tokio::select! {
                read = reader.read(&mut buffer) => {
                    let count = transferred(read, session)?;
                    session.receive(&buffer[..count], Instant::now())?;
                }
                written = writer.write(output), if !output.is_empty() => {
                    let count = transferred(written, session)?;
                    session.sent(count, Instant::now());
                }
                changed = self.routes.changed() => if changed.is_err() {
                    return Ok(());
                },
                () = sleep_until(deadline.unwrap_or(now).into()), if deadline.is_some() => {}
            }
        }
    }

    fn report(&mut self, session: &mut Session, now: Instant) {
        if !session.is_established() {
            return;
        }
        if self.status.borrow().established.is_none() {
            tracing::info!(peer = %self.peer.address, "the BGP session is established");
            (self.restarted, self.protocol_error, self.transport_error) = (false, None, None);
        }
        self.status.send_modify(|status| {
            status.established.get_or_insert(now);
            status.graceful_restart = session.has_graceful_restart();
            status.next_hops = session.next_hops();
            status.routes = session.advertised().cloned();
            status.updates += session.take_update_count();
        });
    }

    fn report_failure(&mut self, error: &SessionError) {
        let (text, previous) = match (error.code, &self.protocol_error) {
            (Some(_), _) => (error.to_string(), &mut self.protocol_error),
            (None, None) => (error.to_string(), &mut self.transport_error),
            (None, Some(cause)) => (
                format!("{cause}; since then, {error}"),
                &mut self.transport_error,
            ),
        };
        if previous.replace(error.clone()).as_ref() != Some(error) {
            tracing::warn!(peer = %self.peer.address, "the BGP session is down: {error}");
        }
        self.status.send_modify(|status| {
            *status.failures.entry(error.reason()).or_default() += 1;
            *status = SessionStatus {
                last_error: Some(text),
                failures: take(&mut status.failures),
                updates: status.updates,
                ..SessionStatus::default()
            };
        });
    }
}

/// Returns the byte count of a read or write, or the reason why the connection has ended.
fn transferred(result: io::Result<usize>, session: &Session) -> Result<usize, SessionError> {
    use io::ErrorKind::{BrokenPipe, ConnectionReset};
    match result {
        Ok(count @ 1..) => Ok(count),
        Err(why) if !matches!(why.kind(), BrokenPipe | ConnectionReset) => Err(
            SessionError::transport(format!("the connection failed: {why}")),
        ),
        _ if session.is_established() => {
            Err(SessionError::transport("the peer closed the connection"))
        }
        _ => Err(SessionError::transport(
            "the peer closes new connections: this node is not its neighbor, has another session \
             from the same address, or must wait after an error",
        )),
    }
}
