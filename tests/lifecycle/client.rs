//! The external client: a stream of new connections, and long-lived ones that keep talking.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Shutdown};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

use socket2::Socket;

use crate::common::{Flow, Namespace, SMALL, Transport};

const CONNECT_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(10);
/// Covers TCP's backoff after a failover.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Drops retransmitted SYNs, so that one lost SYN fails its connection however long it may wait.
const SINGLE_SYN: &str = "nft add table inet once { set seen { typeof tcp sport ; flags dynamic ; } ; \
    chain syns { type filter hook output priority 0 ; tcp flags == syn tcp sport @seen drop ; \
    tcp flags == syn add @seen { tcp sport } ; } ; }";

/// Opens a connection from an unused port.
fn connect(client: &Namespace, ip: IpAddr) -> Flow {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(1024);
    let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let flow = client.flow(Transport::Tcp, (ip, 80).into(), port);
    flow.expect("a route")
}

/// The result of a new connection with one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Served,
    /// The handshake completed, so this is an open connection that broke.
    Broken,
    Failed(ErrorKind),
}

fn request(mut flow: Flow) -> Outcome {
    match flow.exchange([SMALL; 2], TIMEOUT).map_err(|it| it.kind()) {
        Ok(_) => Outcome::Served,
        Err(ErrorKind::ConnectionReset) => Outcome::Broken,
        Err(_) if flow.socket.peer_addr().is_ok() => Outcome::Broken,
        Err(kind) => Outcome::Failed(kind),
    }
}

pub(super) fn probe(client: &Namespace, ip: IpAddr) -> Outcome {
    request(connect(client, ip))
}

/// Connects to each IP at a steady rate, until it is dropped.
pub(super) struct NewConnections {
    attempts: Receiver<(IpAddr, JoinHandle<Outcome>)>,
    thread: Option<JoinHandle<()>>,
}

impl NewConnections {
    pub(super) fn start(client: Namespace, ips: Vec<IpAddr>) -> Self {
        client.run(SINGLE_SYN);
        let (sender, attempts) = channel();
        let attempt = move |ip: &IpAddr| {
            let flow = connect(&client, *ip);
            sender.send((*ip, thread::spawn(|| request(flow)))).is_ok()
        };
        let thread = Some(thread::spawn(move || {
            while ips.iter().all(&attempt) {
                sleep(CONNECT_INTERVAL);
            }
        }));
        Self { attempts, thread }
    }

    /// Returns the attempts since the last call.
    pub(super) fn take(&self) -> Vec<(IpAddr, JoinHandle<Outcome>)> {
        let first = self.attempts.recv().expect("a running client");
        [first]
            .into_iter()
            .chain(self.attempts.try_iter())
            .collect()
    }
}

impl Drop for NewConnections {
    fn drop(&mut self) {
        // The thread ends when its channel closes.
        self.attempts = channel().1;
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A connection that sends requests until it breaks or is dropped.
pub(super) struct OpenConnection {
    /// The backend, whose name is its number.
    pub(super) pod: usize,
    socket: Socket,
    replies: Receiver<()>,
}

impl OpenConnection {
    pub(super) fn open(client: &Namespace, ip: IpAddr) -> io::Result<Self> {
        let mut flow = connect(client, ip);
        let server = flow.exchange([SMALL; 2], TIMEOUT)?.server;
        let (socket, (sender, replies)) = (flow.socket.try_clone()?, channel());
        thread::spawn(move || {
            while flow.exchange([SMALL; 2], STALL_TIMEOUT).is_ok() && sender.send(()).is_ok() {
                sleep(REQUEST_INTERVAL);
            }
        });
        Ok(Self {
            pod: server.parse().expect("a number"),
            socket,
            replies,
        })
    }

    pub(super) fn forget_replies(&self) {
        self.replies.try_iter().for_each(drop);
    }

    /// Waits for a reply. Returns false if the connection is broken.
    pub(super) fn gets_reply(&self) -> bool {
        self.replies.recv().is_ok()
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}
