//! The gossip UDP socket, bound to this node's underlay address. It copes with an address that
//! changes or is missing, and with a port that is already in use.
//!
//! Binding sets the source address of outgoing datagrams, so source-based routing applies to them.

use std::future::pending;
use std::io;
use std::net::{SocketAddr, UdpSocket as StdSocket};
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tracing::{info, warn};

/// The initial and maximum backoff between attempts to bind.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));

/// A UDP socket that rebinds when its address changes, and retries a failed bind with backoff.
#[derive(Debug)]
pub(super) struct GossipSocket {
    address: Option<SocketAddr>,
    socket: Option<UdpSocket>,
    /// A duplicate of `socket` that is used to send without delay. Sending on the tokio socket
    /// would first wait for a readiness event.
    sender: Option<StdSocket>,
    retry_at: Instant,
    backoff: Duration,
    problem: Option<String>,
}

impl GossipSocket {
    /// Creates an unbound socket that waits for an address.
    pub(super) fn new() -> Self {
        Self {
            address: None,
            socket: None,
            sender: None,
            retry_at: Instant::now(),
            backoff: BACKOFF.0,
            problem: Some("gossip is waiting for an underlay address".to_owned()),
        }
    }

    /// Listens on `at`.
    pub(super) fn listen(&mut self, at: SocketAddr) {
        if self.address != Some(at) {
            self.address = Some(at);
            (self.socket, self.sender) = (None, None);
            self.backoff = BACKOFF.0;
            self.bind();
        }
    }

    /// Returns the reason why the socket is not bound, with advice for the operator.
    pub(super) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Returns the time of the next bind attempt, if the last one failed.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        (self.address.is_some() && self.socket.is_none()).then_some(self.retry_at)
    }

    /// Tries to bind again if the backoff has elapsed.
    pub(super) fn retry(&mut self, now: Instant) {
        if self.retry_at().is_some_and(|at| now >= at) {
            self.bind();
        }
    }

    fn bind(&mut self) {
        let Some(at) = self.address else { return };
        let bound = StdSocket::bind(at).and_then(|socket| {
            socket.set_nonblocking(true)?;
            let sender = socket.try_clone()?;
            Ok((UdpSocket::from_std(socket)?, sender))
        });
        match bound {
            Ok((socket, sender)) => {
                if self.problem.take().is_some() {
                    info!(address = %at, "gossip is listening");
                }
                (self.socket, self.sender) = (Some(socket), Some(sender));
            }
            Err(error) => {
                let problem = describe_bind_error(at, &error);
                if self.problem.as_ref() != Some(&problem) {
                    warn!("{problem}");
                }
                self.problem = Some(problem);
                self.retry_at = Instant::now() + self.backoff;
                self.backoff = (self.backoff * 2).min(BACKOFF.1);
            }
        }
    }

    /// Receives the next datagram. The future never completes while no socket is bound.
    pub(super) async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.socket {
            Some(socket) => socket.recv_from(buffer).await,
            None => pending().await,
        }
    }

    pub(super) fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let none = || io::Error::from(io::ErrorKind::WouldBlock);
        self.socket.as_ref().ok_or_else(none)?.try_recv_from(buffer)
    }

    /// Sends a datagram. Drops it silently if the socket is unbound or would block.
    pub(super) fn send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        match self
            .sender
            .as_ref()
            .map(|socket| socket.send_to(datagram, to))
        {
            Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }
}

fn describe_bind_error(at: SocketAddr, error: &io::Error) -> String {
    let help = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "; another program is using it: stop that program, or set another `port` in [gossip]"
        }
        io::ErrorKind::AddrNotAvailable => "; this node does not have the address now",
        _ => "",
    };
    format!(
        "cannot listen for gossip on UDP port {} of {}: {error}{help}",
        at.port(),
        at.ip()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bind_is_retried_while_the_port_is_in_use() {
        let other = StdSocket::bind("127.0.0.1:0").expect("a free port");
        let at = other.local_addr().expect("bound");
        let mut listener = GossipSocket::new();
        listener.listen(at);
        let problem = listener.problem().expect("it is taken").to_owned();
        assert!(
            problem.contains(&format!("UDP port {}", at.port())),
            "{problem}"
        );
        assert!(problem.contains("stop that program"), "{problem}");
        assert!(listener.send(b"lost", at).is_ok());
        drop(other);
        let soon = listener.retry_at().expect("it will try");
        let before = soon.checked_sub(Duration::from_millis(1));
        listener.retry(before.expect("the clock has run for a while"));
        assert!(listener.problem().is_some());
        listener.retry(soon);
        assert_eq!((listener.problem(), listener.retry_at()), (None, None));
        listener.send(b"to itself", at).expect("sent");
        let mut buffer = [0; 16];
        let (len, from) = listener.recv_from(&mut buffer).await.expect("received");
        assert_eq!((&buffer[..len], from), (&b"to itself"[..], at));
    }

    #[tokio::test]
    async fn missing_address_is_reported() {
        let mut listener = GossipSocket::new();
        assert!(listener.problem().is_some() && listener.retry_at().is_none());
        listener.listen("192.0.2.77:7950".parse().expect("one"));
        let problem = listener.problem().expect("not this machine's");
        assert!(problem.contains("does not have the address"), "{problem}");
    }
}
