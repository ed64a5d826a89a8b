//! Runs one task per IP family, which drives that family's [`Session`]s over UDP.
//!
//! The sessions are independent of BGP's, so they outlive a reconnection or a change of settings.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};

use super::packet::Packet;
use super::session::{Profile, Session, Status};
use super::socket::{self, PORT};

/// The delay before the next attempt to listen.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long an exit waits for the peers to confirm the longer detection time.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings of the session with one peer.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) profile: Profile,
    pub(crate) source: Option<IpAddr>,
    /// The pause that the peer must tolerate in a restart, in seconds.
    pub(crate) restart_time: u16,
}

/// Reads the sessions' reports.
#[derive(Clone)]
pub(crate) struct Monitor(watch::Receiver<BTreeMap<IpAddr, Status>>);

impl Monitor {
    pub(crate) fn status(&self, peer: IpAddr) -> Option<Status> {
        self.0.borrow().get(&peer).cloned()
    }

    /// Waits for the next failure of the session with `peer`.
    pub(crate) async fn failure(mut self, peer: IpAddr) {
        let mut known = u64::MAX;
        let failed = self.0.wait_for(|all| {
            let failures = all.get(&peer).map_or(0, |it| it.failures);
            failures > std::mem::replace(&mut known, failures)
        });
        if failed.await.is_err() {
            pending::<()>().await;
        }
    }
}

/// Controls the tasks, which end when it is dropped. They have no socket while they have no peer.
pub(crate) struct Driver {
    wanted: watch::Sender<BTreeMap<IpAddr, Settings>>,
    pub(crate) monitor: Monitor,
    is_restarting: bool,
}

impl Driver {
    /// Starts the tasks with the previous agent's peers, which may still expect packets.
    pub(crate) fn spawn(runtime: &Handle, peers: BTreeMap<IpAddr, Settings>) -> Self {
        let wanted = watch::Sender::new(peers);
        let (reports, monitor) = watch::channel(BTreeMap::new());
        for wildcard in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
            let mut task = FamilyTask {
                wildcard,
                listener: None,
                neighbors: BTreeMap::new(),
                reports: reports.clone(),
            };
            task.configure(&wanted.borrow());
            runtime.spawn(task.run(wanted.subscribe()));
        }
        Self {
            wanted,
            monitor: Monitor(monitor),
            is_restarting: false,
        }
    }

    /// Sets the peers. A removed peer receives AdminDown.
    pub(crate) fn set(&self, peers: BTreeMap<IpAddr, Settings>) {
        let is_unused = peers.is_empty() && self.wanted.borrow().is_empty();
        if !self.is_restarting && !is_unused {
            self.wanted.send_replace(peers);
        }
    }

    /// Raises each peer's detection time to its restart time. The future waits for their replies.
    pub(crate) fn prepare_restart(&mut self) -> impl Future<Output = ()> + use<> {
        let mut peers = self.wanted.borrow().clone();
        for it in peers.values_mut() {
            it.profile = it.profile.tolerating(it.restart_time);
        }
        self.set(peers.clone());
        self.is_restarting = true;
        let mut reports = self.monitor.0.clone();
        async move {
            let confirmed = reports.wait_for(|all| {
                peers.iter().all(|(peer, settings)| {
                    let agreed = all.get(peer).and_then(|it| it.detection_time);
                    agreed.is_none_or(|it| it.as_secs() >= u64::from(settings.restart_time))
                })
            });
            if timeout(CONFIRM_TIMEOUT, confirmed).await.is_err() {
                tracing::warn!("a BFD peer has not confirmed the restart, and may drop the routes");
            }
        }
    }
}

struct Neighbor {
    session: Session,
    source: IpAddr,
    sender: Option<std::net::UdpSocket>,
    send_error: Option<String>,
}

impl Neighbor {
    fn send(&mut self, packet: Packet, peer: IpAddr) -> io::Result<usize> {
        let sender = match &mut self.sender {
            Some(sender) => sender,
            none => none.insert(socket::sender(self.source, peer)?),
        };
        sender.send_to(&packet.to_bytes(), (peer, PORT))
    }

    /// Sends the packets that are due, and returns the report.
    fn poll(&mut self, peer: IpAddr, now: Instant) -> Status {
        while let Some(packet) = self.session.poll(now, rand::random()) {
            let error = self.send(packet, peer).err();
            self.send_error = error.map(|why| format!("cannot send: {why}"));
        }
        let mut status = self.session.status();
        status.error = status.error.map(|it| self.send_error.clone().unwrap_or(it));
        status
    }
}

struct FamilyTask {
    /// The unspecified address of the family.
    wildcard: IpAddr,
    listener: Option<UdpSocket>,
    neighbors: BTreeMap<IpAddr, Neighbor>,
    reports: watch::Sender<BTreeMap<IpAddr, Status>>,
}

impl FamilyTask {
    async fn run(mut self, mut wanted: watch::Receiver<BTreeMap<IpAddr, Settings>>) {
        // A packet's length field has one byte.
        let mut buffer = [0; 256];
        loop {
            let now = Instant::now();
            let deadline = self.poll(now);
            tokio::select! {
                changed = wanted.changed() => match changed {
                    Ok(()) => self.configure(&wanted.borrow_and_update()),
                    Err(_) => return,
                },
                received = receive(self.listener.as_ref(), &mut buffer) => {
                    if let Ok((length, from)) = received
                        && let Some(it) = self.neighbors.get_mut(&from.ip())
                    {
                        it.session.receive(&buffer[..length], Instant::now());
                    }
                }
                () = sleep_until(deadline.unwrap_or(now).into()), if deadline.is_some() => {}
            }
        }
    }

    fn configure(&mut self, wanted: &BTreeMap<IpAddr, Settings>) {
        let (is_ipv4, known) = (self.wildcard.is_ipv4(), self.neighbors.len());
        for (&peer, settings) in wanted.iter().filter(|it| it.0.is_ipv4() == is_ipv4) {
            let source = settings.source.unwrap_or(self.wildcard);
            let neighbor = self.neighbors.entry(peer).or_insert_with(|| Neighbor {
                session: Session::new(settings.profile, rand::random(), Instant::now()),
                source,
                sender: None,
                send_error: None,
            });
            if neighbor.source != source {
                (neighbor.source, neighbor.sender) = (source, None);
            }
        }
        for (peer, it) in &mut self.neighbors {
            it.session.configure(wanted.get(peer).map(|it| it.profile));
        }
        if self.neighbors.len() > known
            && let Some(listener) = &self.listener
            && socket::admit(&SockRef::from(listener), &self.peers()).is_err()
        {
            // The next poll tries again, and reports the error.
            self.listener = None;
        }
    }

    fn peers(&self) -> Vec<IpAddr> {
        self.neighbors.keys().copied().collect()
    }

    /// Advances the sessions, and returns the next deadline. Nothing is sent without the listener,
    /// because its port may belong to another daemon that has a session with the same router.
    fn poll(&mut self, now: Instant) -> Option<Instant> {
        let mut error = None;
        if self.listener.is_none() && !self.neighbors.is_empty() {
            match socket::listener(self.wildcard, &self.peers()) {
                Ok(listener) => self.listener = Some(listener),
                Err(why) => error = Some(format!("cannot listen on UDP port {PORT}: {why}")),
            }
        }
        self.neighbors.retain(|&peer, neighbor| {
            let status = match error.clone() {
                None => neighbor.poll(peer, now),
                error => Status {
                    error,
                    ..Status::default()
                },
            };
            let stays = !neighbor.session.is_finished(now);
            report(&self.reports, peer, stays.then_some(status));
            stays
        });
        if self.neighbors.is_empty() {
            self.listener = None;
        }
        if error.is_some() {
            return Some(now + RETRY_DELAY);
        }
        let all = self.neighbors.values();
        all.filter_map(|it| it.session.deadline()).min()
    }
}

async fn receive(from: Option<&UdpSocket>, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    match from {
        Some(socket) => socket.recv_from(buffer).await,
        None => pending().await,
    }
}

/// Publishes or removes a peer's report, and logs a change of state.
fn report(reports: &watch::Sender<BTreeMap<IpAddr, Status>>, peer: IpAddr, new: Option<Status>) {
    let old = reports.borrow().get(&peer).cloned();
    if old == new {
        return;
    }
    let Some(new) = new else {
        return reports.send_modify(|all| drop(all.remove(&peer)));
    };
    let old = old.unwrap_or_default();
    if let (None, Some(why)) = (old.error, &new.error) {
        tracing::warn!(%peer, "the BFD session is down: {why}");
    } else if old.detection_time.is_none() && new.detection_time.is_some() {
        tracing::info!(%peer, "the BFD session is up");
    }
    reports.send_modify(|all| drop(all.insert(peer, new)));
}
