//! One-way UDP traffic, which shows a leak in one direction even if the reply would be denied.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use super::sockets::WILDCARDS;
use super::{Background, Transport, bind, socket_address};
use crate::common::{Namespace, Pod};

fn receiver(at: &Namespace, address: SocketAddr) -> UdpSocket {
    let socket = bind(at, Transport::Udp, address).expect("a free port");
    socket.set_nonblocking(true).expect("a socket");
    socket.into()
}

/// A socket on [`Receivers::PORT`] for each family in several namespaces.
pub struct Receivers(Vec<UdpSocket>);

impl Receivers {
    pub const PORT: u16 = 9000;

    pub fn new<'a>(namespaces: impl IntoIterator<Item = &'a Namespace>) -> Self {
        let open = |at: &Namespace| WILDCARDS.map(|ip| receiver(at, (ip, Self::PORT).into()));
        Self(namespaces.into_iter().flat_map(open).collect())
    }

    /// Counts the sockets that have ever received a datagram.
    pub fn reached(&self) -> usize {
        self.0.iter().filter(|it| it.peek(&mut [0]).is_ok()).count()
    }
}

/// A thread that sends to [`Receivers`] until this value is dropped.
pub struct Sender {
    _thread: Background,
}

impl Sender {
    /// Sends 50 datagrams a second to each address.
    pub fn paced(from: &Namespace, to: &[impl AsRef<str>]) -> Self {
        Self::start(from, to, b"x", Duration::from_millis(20))
    }

    /// Sends 64-byte datagrams as fast as possible.
    pub fn flood(from: &Namespace, to: &[impl AsRef<str>]) -> Self {
        Self::start(from, to, &[0; 64], Duration::ZERO)
    }

    fn start(
        from: &Namespace,
        to: &[impl AsRef<str>],
        payload: &'static [u8],
        pause: Duration,
    ) -> Self {
        // Linux accepts IPv4 destinations on a dual-stack socket.
        let socket = from.enter(|| UdpSocket::bind("[::]:0").expect("a socket"));
        let to = to
            .iter()
            .map(|it| socket_address(it.as_ref(), Receivers::PORT));
        let targets: Vec<_> = to.collect();
        (socket.set_write_timeout(Background::TIMEOUT)).expect("a socket");
        let send = move || {
            for target in &targets {
                // The address may not exist yet.
                let _ = socket.send_to(payload, target);
            }
            sleep(pause);
            Ok(())
        };
        Self {
            _thread: Background::repeat(send),
        }
    }
}

impl Pod {
    /// Starts a [`Sender::flood`] to one address.
    pub fn flood(&self, address: &str) -> Sender {
        Sender::flood(&self.namespace, &[address])
    }
}

/// Sends from each of a namespace's addresses to many targets, and receives on the same ports.
pub struct Mesh {
    senders: Vec<UdpSocket>,
    receivers: Vec<UdpSocket>,
    targets: Vec<SocketAddr>,
}

impl Mesh {
    pub fn new(at: &Namespace, own: &[IpAddr], others: &[IpAddr], ports: &[u16]) -> Self {
        let ends = |ip: IpAddr| ports.iter().map(move |port| SocketAddr::new(ip, *port));
        let sender = |ip: &IpAddr| UdpSocket::bind((*ip, 0)).expect("a local address");
        at.enter(|| Self {
            senders: own.iter().map(sender).collect(),
            receivers: own
                .iter()
                .copied()
                .flat_map(ends)
                .map(|it| receiver(at, it))
                .collect(),
            targets: others.iter().copied().flat_map(ends).collect(),
        })
    }

    pub fn send(&self) {
        for socket in &self.senders {
            let is_ipv6 = socket.local_addr().expect("an address").is_ipv6();
            for target in self.targets.iter().filter(|it| it.is_ipv6() == is_ipv6) {
                socket.send_to(b"x", target).expect("a route");
            }
            // A longer burst could overflow a queue.
            sleep(Duration::from_millis(2));
        }
    }

    /// Returns the datagrams received since the last call, each as `FROM TO PORT`.
    pub fn take(&self) -> BTreeSet<String> {
        let mut datagrams = BTreeSet::new();
        for socket in &self.receivers {
            let to = socket.local_addr().expect("an address");
            while let Ok((_, from)) = socket.recv_from(&mut [0]) {
                datagrams.insert(format!("{} {} {}", from.ip(), to.ip(), to.port()));
            }
        }
        datagrams
    }
}
