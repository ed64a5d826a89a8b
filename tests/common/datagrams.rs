//! One-way UDP traffic, which shows a leak in one direction even if the reply would be denied.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, TryRecvError};
use std::thread::{self, sleep};
use std::time::Duration;

use super::peer::{WILDCARDS, bind};
use super::{Namespace, Transport, socket_address};

const PORT: u16 = 9000;

fn receiver(address: SocketAddr) -> UdpSocket {
    let socket = bind(Transport::Udp, address).expect("a free port");
    socket.set_nonblocking(true).expect("a socket");
    socket.into()
}

/// A socket on port 9000 for each family in several namespaces.
pub struct Receivers(Vec<UdpSocket>);

impl Receivers {
    pub fn new<'a>(namespaces: impl IntoIterator<Item = &'a Namespace>) -> Self {
        let open = |at: &Namespace| at.enter(|| WILDCARDS.map(|ip| receiver((ip, PORT).into())));
        Self(namespaces.into_iter().flat_map(open).collect())
    }

    /// Counts the sockets that have ever received a datagram.
    pub fn reached(&self) -> usize {
        self.0.iter().filter(|it| it.peek(&mut [0]).is_ok()).count()
    }
}

/// A thread that sends to [`Receivers`] until this value is dropped.
pub struct Sender {
    _running: mpsc::Sender<()>,
}

impl Sender {
    /// Sends 50 datagrams a second to each address.
    pub fn paced(from: &Namespace, to: &[impl AsRef<str>]) -> Self {
        Self::start(from, to, Duration::from_millis(20))
    }

    /// Sends as fast as possible.
    pub fn flood(from: &Namespace, to: &[impl AsRef<str>]) -> Self {
        Self::start(from, to, Duration::ZERO)
    }

    fn start(from: &Namespace, to: &[impl AsRef<str>], pause: Duration) -> Self {
        // Linux accepts IPv4 destinations on a dual-stack socket.
        let socket = from.enter(|| UdpSocket::bind("[::]:0").expect("a socket"));
        let to = to.iter().map(|it| socket_address(it.as_ref(), PORT));
        let targets: Vec<_> = to.collect();
        let (running, owner) = mpsc::channel();
        thread::spawn(move || {
            while owner.try_recv() == Err(TryRecvError::Empty) {
                for target in &targets {
                    // The address may not exist yet.
                    let _ = socket.send_to(b"x", target);
                }
                sleep(pause);
            }
        });
        Self { _running: running }
    }
}
