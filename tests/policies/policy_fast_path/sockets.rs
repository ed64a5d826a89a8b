//! Both ends of connections between pods, whose segments a test sends one by one.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use super::fixture::Path;
use crate::common::{Pod, Transport, bind, is_timeout, socket_address, wildcard};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Above `ip_local_port_range`, so that a client port identifies one connection.
const FIRST_UNUSED_PORT: u16 = 61_000;

/// A TCP connection or a UDP flow.
#[derive(Clone)]
pub(super) struct Connection<'a> {
    pub(super) path: Path<'a>,
    pub(super) client: End,
    pub(super) server: End,
}

/// One end of a [`Connection`].
#[derive(Clone)]
pub(super) struct End(Rc<Socket>);

/// The result of waiting at an [`End`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Received {
    Bytes(usize),
    Eof,
    Reset,
    Nothing,
}

impl End {
    pub(super) fn send(&self, size: usize) {
        (&*self.0).write_all(&vec![0; size]).expect("sent");
    }

    /// Sends `count` bytes one by one, and receives each at `peer`.
    #[track_caller]
    pub(super) fn transfer(&self, peer: &Self, count: u64) {
        for _ in 0..count {
            self.send(1);
            assert_eq!(peer.receive(TIMEOUT), Received::Bytes(1));
        }
    }

    pub(super) fn receive(&self, timeout: Duration) -> Received {
        // A timeout of zero would wait forever.
        let timeout = timeout.max(Duration::from_micros(1));
        self.0.set_read_timeout(Some(timeout)).expect("a socket");
        match (&*self.0).read(&mut [0; 4096]) {
            Ok(0) => Received::Eof,
            Ok(length) => Received::Bytes(length),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Received::Reset,
            Err(error) if is_timeout(&error) => Received::Nothing,
            Err(error) => panic!("{error}"),
        }
    }

    pub(super) fn fin(&self) {
        self.0.shutdown(Shutdown::Write).expect("a connection");
    }

    pub(super) fn rst(&self) {
        rustix::net::connect_unspec(&*self.0).expect("a connection");
    }
}

/// Opens connections, and keeps them open so that no FIN disturbs a later step.
#[derive(Default)]
pub(super) struct Sockets {
    /// By the server's namespace and its address.
    listeners: RefCell<HashMap<(String, SocketAddr), Rc<Socket>>>,
    ends: RefCell<Vec<End>>,
    used_ports: Cell<u16>,
}

fn server_address(path: Path<'_>) -> SocketAddr {
    socket_address(&path.address(path.server), path.port)
}

fn bound(pod: &Pod, transport: Transport, address: SocketAddr) -> Socket {
    let socket = bind(&pod.namespace, transport, wildcard(address, 0)).expect("a socket");
    // A pod may listen on a port and connect from it.
    socket.set_reuse_port(true).expect("a socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let address = wildcard(address, address.port());
    socket.bind(&address.into()).expect("a free port");
    socket
}

impl Sockets {
    fn listener(&self, path: Path<'_>) -> Rc<Socket> {
        let key = (path.server.namespace.name.clone(), server_address(path));
        let mut listeners = self.listeners.borrow_mut();
        Rc::clone(listeners.entry(key).or_insert_with(|| {
            let socket = bound(path.server, Transport::Tcp, server_address(path));
            socket.listen(4096).expect("a listener");
            Rc::new(socket)
        }))
    }

    /// Returns the client's socket, and the path with the client's port.
    fn client<'a>(&self, transport: Transport, mut path: Path<'a>) -> (Socket, Path<'a>) {
        if path.client_port == 0 {
            path.client_port = FIRST_UNUSED_PORT + self.used_ports.get();
            self.used_ports.set(self.used_ports.get() + 1);
        }
        let source = wildcard(server_address(path), path.client_port);
        (bound(path.client, transport, source), path)
    }

    /// Connects to `target`: the server's address, or one that is DNATed to it.
    fn connect<'a>(
        &self,
        transport: Transport,
        path: Path<'a>,
        target: SocketAddr,
    ) -> Connection<'a> {
        let listener = (transport == Transport::Tcp).then(|| self.listener(path));
        let (client, path) = self.client(transport, path);
        let connected = client.connect_timeout(&target.into(), TIMEOUT);
        connected.unwrap_or_else(|error| panic!("{path}: {error}"));
        let source = client.local_addr().expect("an address");
        let server = if let Some(listener) = listener {
            // `syn_arrives` leaves its connections in the queue.
            let mut clients = std::iter::repeat_with(|| listener.accept().expect("a client"));
            let is_ours = |it: &(_, SockAddr)| it.1.as_socket() == source.as_socket();
            clients.find(is_ours).expect("a client").0
        } else {
            let server = bound(path.server, transport, server_address(path));
            server.connect(&source).expect("a route");
            server
        };
        let [client, server] = [client, server].map(|it| End(Rc::new(it)));
        Connection {
            path,
            client,
            server,
        }
    }

    /// Opens a connection, or a UDP flow that sends nothing yet.
    pub(super) fn open<'a>(&self, transport: Transport, path: Path<'a>) -> Connection<'a> {
        self.open_via(transport, path, server_address(path))
    }

    /// Like [`open`](Self::open), through an address that is DNATed to the path's server.
    pub(super) fn open_via<'a>(
        &self,
        transport: Transport,
        path: Path<'a>,
        target: SocketAddr,
    ) -> Connection<'a> {
        let connection = self.connect(transport, path, target);
        let ends = [&connection.client, &connection.server].map(End::clone);
        self.ends.borrow_mut().extend(ends);
        connection
    }

    /// Completes `count` short TCP connections, one after another. Each end closes first in turn.
    pub(super) fn requests(&self, path: Path<'_>, count: u64) {
        for number in 0..count {
            let Connection { client, server, .. } =
                self.connect(Transport::Tcp, path, server_address(path));
            client.transfer(&server, 1);
            server.transfer(&client, 1);
            let [first, second] = if number % 2 == 0 {
                [client, server]
            } else {
                [server, client]
            };
            drop(first);
            assert_eq!(second.receive(TIMEOUT), Received::Eof, "{path}");
        }
    }

    /// Returns whether a SYN reaches the server. Only a positive result is conclusive under load.
    /// It watches for the SYN itself, because a denied SYN-ACK would hide a SYN that got through.
    pub(super) fn syn_arrives(&self, path: Path<'_>, timeout: Duration) -> bool {
        let target = server_address(path);
        self.listener(path);
        let open = || Socket::new(Domain::for_address(target), Type::RAW, Some(Protocol::TCP));
        let raw = path.server.namespace.enter(open).expect("a raw socket");
        let (client, path) = self.client(Transport::Tcp, path);
        client.set_nonblocking(true).expect("a socket");
        let _in_progress = client.connect(&target.into());
        let ports = [path.client_port, path.port].map(u16::to_be_bytes).concat();
        // Only an IPv4 raw socket receives the IP header.
        let offset = if path.is_ipv6 { 0 } else { 20 };
        let (deadline, mut packet) = (Instant::now() + timeout, [0; 128]);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            (raw.set_read_timeout(Some(left.max(Duration::from_micros(1))))).expect("a socket");
            match (&raw).read(&mut packet) {
                Ok(_) if packet[offset..].starts_with(&ports) => return true,
                Ok(_) => {}
                Err(_) => return false,
            }
        }
    }
}
