//! Listens in each memif pod's network namespace, and hands its client's rings to the workers.
//!
//! Each endpoint has a thread, which nothing waits for. So a client can stall only its own
//! endpoint.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam::channel::{Sender, bounded};
use nix::sched::{CloneFlags, setns};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::stat;
use socket2::{Domain, SockAddr, Socket, Type};
use viaduct_fib::InterfaceId;

use super::budget::Budget;
use super::endpoint::{EndpointState, MemifEndpoint, MemifStatus};
use super::handshake::{Disconnect, HELLO, Handshake};
use super::interrupt::{Interrupter, is_eventfd};
use super::link::{Connection, LinkInbox, MemifLink, MemifReceiver, MemifSender, Queue};
use super::message::Message;
use super::ordinary_path::{self, OrdinaryPath};
use super::reserved_ports::ReservedPorts;
use crate::bpf::LeaseProgram;
use crate::leases::Leases;
use crate::netns::on_temporary_thread;

/// The name of the abstract socket.
pub const SOCKET_NAME: &str = "viaduct/memif";

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a connection or a failure. Each connection takes the kernel's RTNL lock.
const PAUSE: Duration = Duration::from_millis(200);
/// How often the namespace, the drop counter and the workers' verdict on the rings are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The resources that all endpoints share.
struct Node {
    budget: Budget,
    inboxes: Vec<Arc<LinkInbox>>,
    /// One for each worker, or the reason why they cannot be loaded.
    programs: Result<Vec<Arc<LeaseProgram>>, String>,
}

/// Stops an endpoint's thread when it is dropped.
struct InterfaceHandle {
    state: Arc<EndpointState>,
    stop: Option<Arc<OwnedFd>>,
}

impl Drop for InterfaceHandle {
    fn drop(&mut self) {
        self.state.is_removed.store(true, Relaxed);
        let _ = self
            .stop
            .as_ref()
            .map(|it| rustix::io::write(it, &1u64.to_ne_bytes()));
    }
}

/// A node's memif endpoints.
pub(crate) struct MemifServer {
    node: Arc<Node>,
    interfaces: BTreeMap<InterfaceId, InterfaceHandle>,
}

impl MemifServer {
    pub(crate) fn new(
        limit: u64,
        inboxes: Vec<Arc<LinkInbox>>,
        programs: Result<Vec<Arc<LeaseProgram>>, String>,
    ) -> Self {
        Self {
            node: Arc::new(Node {
                budget: Budget::new(limit),
                inboxes,
                programs,
            }),
            interfaces: BTreeMap::new(),
        }
    }

    pub(crate) fn set_interfaces(&mut self, wanted: Vec<MemifEndpoint>) {
        self.interfaces.retain(|_, it| {
            let is_wanted = wanted.contains(&it.state.config);
            it.state.is_withdrawn.store(!is_wanted, Relaxed);
            it.stop.is_some() && is_wanted
        });
        for config in wanted {
            self.interfaces.entry(config.interface).or_insert_with(|| {
                let state = Arc::new(EndpointState::new(config));
                let stop = InterfaceThread::spawn(&self.node, &state);
                let stop = stop
                    .map_err(|e| state.lock().error = Some(e.to_string()))
                    .ok();
                InterfaceHandle { state, stop }
            });
        }
    }

    pub(crate) fn status(&self, interface: InterfaceId) -> Option<MemifStatus> {
        self.interfaces.get(&interface).map(|it| it.state.status())
    }
}

struct InterfaceThread {
    node: Arc<Node>,
    interface: Arc<EndpointState>,
    stop: Arc<OwnedFd>,
}

struct Listener {
    socket: Socket,
    /// The index of the pod's end of its veth.
    interface: u32,
    interrupter: Arc<Interrupter>,
    programs: Vec<Arc<LeaseProgram>>,
    reserved: ReservedPorts,
}

/// A file in a worker's epoll set. Closing it would not remove it, because the client has it too.
struct Watched<'a>(&'a LinkInbox, Arc<File>);

impl<'a> Watched<'a> {
    fn new(
        inbox: &'a LinkInbox,
        file: Arc<File>,
        data: u64,
        flags: EventFlags,
    ) -> io::Result<Self> {
        epoll::add(
            &inbox.events,
            &file,
            EventData::new_u64(data),
            EventFlags::IN | flags,
        )?;
        Ok(Self(inbox, file))
    }
}

impl Drop for Watched<'_> {
    fn drop(&mut self) {
        let _ = epoll::delete(&self.0.events, &self.1);
    }
}

impl InterfaceThread {
    /// Returns the eventfd that stops the thread.
    fn spawn(node: &Arc<Node>, interface: &Arc<EndpointState>) -> io::Result<Arc<OwnedFd>> {
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC)?);
        let this = Self {
            node: Arc::clone(node),
            interface: Arc::clone(interface),
            stop: Arc::clone(&stop),
        };
        thread::Builder::new()
            .name("memif".into())
            .spawn(move || this.run())?;
        Ok(stop)
    }

    fn run(&self) {
        for attempt in 0u64.. {
            let Err(error) = on_temporary_thread(|| self.accept_clients(&self.listen()?)) else {
                return;
            };
            self.interface.lock().listening = false;
            // The endpoint's previous thread may still be closing its socket.
            if attempt > 4 || error.kind() != ErrorKind::AddrInUse {
                let namespace = self.interface.config.namespace.display();
                self.interface.lock().error = Some(format!(
                    "cannot serve @{SOCKET_NAME} in {namespace}: {error}"
                ));
            }
            if self.wait([], PAUSE).is_err() {
                return;
            }
        }
    }

    /// Waits for a readable socket, and returns which are. Fails if the endpoint has been removed.
    fn wait<const N: usize>(
        &self,
        sockets: [&Socket; N],
        timeout: Duration,
    ) -> Result<[bool; N], Disconnect> {
        let files = sockets
            .into_iter()
            .map(AsFd::as_fd)
            .chain([self.stop.as_fd()]);
        let mut files: Vec<_> = files
            .map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN))
            .collect();
        let timeout = timeout.try_into().ok();
        let _ = rustix::io::retry_on_intr(|| poll(&mut files, timeout.as_ref()));
        if self.interface.is_removed.load(Relaxed) {
            return Err(Disconnect::new("closed", "the agent has closed the port"));
        }
        Ok(std::array::from_fn(|at| !files[at].revents().is_empty()))
    }

    fn listen(&self) -> io::Result<Listener> {
        let pod = &self.interface.config;
        let programs = self.node.programs.clone().map_err(io::Error::other)?;
        setns(File::open(&pod.namespace)?, CloneFlags::CLONE_NEWNET)?;
        let interface = ordinary_path::find_interface(pod)?;
        let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        socket.bind(&SockAddr::unix(format!("\0{SOCKET_NAME}"))?)?;
        socket.listen(8)?;
        ordinary_path::remove_stale_filter(interface)?;
        let failed = |doing| move |e| io::Error::other(format!("cannot {doing}: {e}"));
        let interrupter = Interrupter::new()
            .map_err(failed("set up AIO (see fs.aio-max-nr)"))?
            .into();
        let reserved =
            ReservedPorts::reserve(pod).map_err(failed("set net.ipv4.ip_local_reserved_ports"))?;
        self.interface.lock().error = None;
        self.interface.lock().listening = true;
        Ok(Listener {
            socket,
            interface,
            interrupter,
            programs,
            reserved,
        })
    }

    /// Fails once the namespace has lost its name, because the endpoint would keep it alive.
    fn check_namespace(&self) -> io::Result<()> {
        let (named, own) = (
            stat(&self.interface.config.namespace)?,
            stat("/proc/thread-self/ns/net")?,
        );
        let is_same = (named.st_dev, named.st_ino) == (own.st_dev, own.st_ino);
        is_same.then_some(()).ok_or(ErrorKind::NotFound.into())
    }

    fn accept_clients(&self, listener: &Listener) -> io::Result<()> {
        while let Ok([has_client]) = self.wait([&listener.socket], CHECK_INTERVAL) {
            self.check_namespace()?;
            if !has_client {
                continue;
            }
            let (client, _) = listener.socket.accept()?;
            if self.interface.is_underlay()
                && !rustix::net::sockopt::socket_peercred(&client)?
                    .uid
                    .is_root()
            {
                continue;
            }
            let mut handshake = Handshake::new(&self.node.budget, &self.interface.config.namespace);
            let end = match self.shake_hands(&client, &mut handshake) {
                Ok(()) => self.serve(listener, &client, &mut handshake),
                Err(end) => end,
            };
            self.disconnect(client, end);
        }
        // The endpoint's next thread waits for the socket, so it reserves its ports after this.
        if self.interface.is_withdrawn.load(Relaxed) {
            listener.reserved.release()?;
        }
        Ok(())
    }

    fn disconnect(&self, client: Socket, Disconnect(label, text): Disconnect) {
        let mut status = self.interface.lock();
        *status.disconnects.entry(label).or_default() += 1;
        status.last_disconnect = Some(text.clone());
        drop(status);
        let _ = Message::Disconnect(text).send(client, None);
        thread::sleep(PAUSE);
    }

    fn shake_hands(
        &self,
        client: &Socket,
        handshake: &mut Handshake<'_>,
    ) -> Result<(), Disconnect> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let mut response = HELLO;
        loop {
            response.send(client, None).map_err(|e| socket_error(&e))?;
            if self.wait([client], deadline.saturating_duration_since(Instant::now()))? == [false] {
                return Err(Disconnect::new("timeout", "the handshake took over 5 s"));
            }
            let (message, file) = Message::receive(client).map_err(|e| socket_error(&e))?;
            if handshake.handle(message, file)? {
                return Ok(());
            }
            response = Message::Ack;
        }
    }

    /// Runs a connection, until the workers have returned its rings.
    fn serve(
        &self,
        listener: &Listener,
        client: &Socket,
        handshake: &mut Handshake<'_>,
    ) -> Disconnect {
        let mut rings = handshake.from_client.iter().chain(&handshake.to_client);
        if !rings.all(|it| is_eventfd(&it.1)) {
            return Disconnect::new("bad-ring", "an interrupt must be an eventfd");
        }
        let connection = Arc::new(Connection {
            is_closed: false.into(),
            is_ip_mode: handshake.is_ip_mode,
            client_mac: 0.into(),
            interrupter: Arc::clone(&listener.interrupter),
        });
        connection.set_client_mac(self.interface.config.client_mac.0);
        let (owner, returned) = bounded(self.node.inboxes.len());
        let ended = match self.start_links(listener, handshake, &connection, &owner) {
            Ok(_steering) => self.supervise(listener, client, &connection),
            Err(error) => Err(Disconnect::new("set-up-failed", error)),
        };
        connection.is_closed.store(true, Relaxed);
        self.node.inboxes.iter().for_each(|it| it.sleeper.wake());
        drop(owner);
        returned.into_iter().for_each(drop);
        let mut status = self.interface.lock();
        (
            status.client,
            status.region_bytes,
            status.rx_workers,
            status.tx_workers,
        ) = Default::default();
        drop(status);
        // This comes last, because closing a file that came with the message can block.
        ended
            .err()
            .unwrap_or_else(|| match Message::receive(client) {
                Ok((Message::Disconnect(reason), _)) => Disconnect("closed", reason),
                Ok(_) => Disconnect::new("bad-message", "a message came after the handshake"),
                Err(error) => socket_error(&error),
            })
    }

    /// Spreads the rings over the workers. Each gets a link, so that it recognises the endpoint's
    /// packets.
    fn start_links(
        &self,
        listener: &Listener,
        handshake: &mut Handshake<'_>,
        connection: &Arc<Connection>,
        owner: &Sender<MemifLink>,
    ) -> io::Result<(OrdinaryPath, Vec<Watched<'_>>)> {
        let (pod, workers) = (&self.interface.config, self.node.inboxes.len());
        let worker_of = |ring| (usize::from(pod.interface.0) + ring) % workers;
        let [rx_workers, tx_workers]: [Vec<_>; 2] = [&handshake.from_client, &handshake.to_client]
            .map(|it| (0..it.len()).map(worker_of).collect());
        let senders = tx_workers.len().min(workers);
        let (path, taps) = OrdinaryPath::open(&self.interface, listener.interface, senders)?;
        let taps: Vec<_> = taps.into_iter().map(Arc::new).collect();
        let receivers = rx_workers.len().min(workers);
        let slots = handshake.reserve_leases(receivers);
        let queue = |rank, ring: usize| match u8::try_from(ring / workers) {
            Ok(index) if ring % workers == rank => Queue::Own(index),
            _ => Queue::OfWorker(worker_of(ring)),
        };
        let new_link = |rank| MemifLink {
            receiver: Box::new(MemifReceiver {
                interface: Arc::clone(&self.interface),
                connection: Arc::clone(connection),
                rings: Vec::new(),
                leases: Leases::new(
                    Arc::clone(&listener.programs[worker_of(rank)]),
                    pod.ifindex,
                    if rank < receivers { slots } else { 0 },
                ),
                tap: Arc::clone(&taps[rank % senders]),
                pause: 0,
                owner: owner.clone(),
            }),
            sender: Box::new(MemifSender {
                interface: Arc::clone(&self.interface),
                connection: Arc::clone(connection),
                rings: Vec::new(),
                queues: (0..tx_workers.len()).map(|it| queue(rank, it)).collect(),
                queued: 0,
            }),
        };
        let mut links: Vec<_> = (0..workers).map(new_link).collect();
        let inbox = |ring| &*self.node.inboxes[worker_of(ring)];
        let mut watched = Vec::new();
        for (number, (ring, interrupt)) in handshake.from_client.drain(..).enumerate() {
            // With edge triggering, the eventfd need not be read.
            watched.push(Watched::new(
                inbox(number),
                Arc::new(interrupt.into()),
                u64::MAX,
                EventFlags::ET,
            )?);
            links[number % workers].receiver.rings.push(ring);
        }
        for (number, ring) in handshake.to_client.drain(..).enumerate() {
            links[number % workers].sender.rings.push(ring);
        }
        for (rank, link) in links.into_iter().enumerate() {
            inbox(rank)
                .links
                .push(link)
                .map_err(|_| io::Error::other("a worker is not responding"))?;
            inbox(rank).sleeper.wake();
        }
        for (rank, tap) in taps.into_iter().enumerate() {
            watched.push(Watched::new(
                inbox(rank),
                tap,
                pod.interface.0.into(),
                EventFlags::empty(),
            )?);
        }
        let mut status = self.interface.lock();
        (status.client, status.region_bytes) = (handshake.client.take(), handshake.region_bytes);
        (status.rx_workers, status.tx_workers) = (rx_workers, tx_workers);
        Ok((path, watched))
    }

    /// Waits until the client closes or sends a message, and refuses other clients meanwhile.
    fn supervise(
        &self,
        listener: &Listener,
        client: &Socket,
        connection: &Connection,
    ) -> Result<(), Disconnect> {
        Message::Connected
            .send(client, None)
            .map_err(|e| socket_error(&e))?;
        let earlier_drops = self.interface.lock().tap_drops;
        loop {
            let [has_ended, has_rival] = self.wait([client, &listener.socket], CHECK_INTERVAL)?;
            self.check_namespace()
                .map_err(|e| Disconnect::new("closed", e))?;
            let drops = ordinary_path::queue_drops();
            let drops =
                drops.ok_or_else(|| Disconnect::new("set-up-failed", "the TAP device is gone"))?;
            self.interface.lock().tap_drops = earlier_drops + drops;
            if connection.is_closed.load(Relaxed) {
                return Err(Disconnect::new("bad-ring", "a ring's head is out of range"));
            }
            if has_ended {
                return Ok(());
            }
            if has_rival && let Ok((rival, _)) = listener.socket.accept() {
                self.disconnect(
                    rival,
                    Disconnect::new("busy", "another client is connected"),
                );
            }
        }
    }
}

fn socket_error(error: &io::Error) -> Disconnect {
    match error.kind() {
        ErrorKind::InvalidData => Disconnect::new("bad-message", "a message is invalid"),
        _ => Disconnect::new("closed", "the client has closed the socket"),
    }
}
