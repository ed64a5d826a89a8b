//! Socket options for client connections, and the per-connection state that requests can read.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::idle::IdleTracker;
use crate::proxy_header::ConnectionAddrs;

/// The idle time before TCP keepalive probes start on a client connection.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// The state of a client connection, shared by all its requests.
pub(crate) struct ClientConnection {
    /// An ID that is unique within the process.
    pub(crate) id: u64,
    pub(crate) addrs: ConnectionAddrs,
    pub(crate) activity: Arc<IdleTracker>,
    /// The listening port that accepted the connection.
    pub(crate) port: u16,
    /// The Gateway that owned the listening port at the time when the client connected.
    pub(crate) gateway: Arc<str>,
    /// Whether the connection uses TLS.
    pub(crate) is_secure: bool,
    pub(crate) is_http2: bool,
    /// The client's SNI, in lowercase.
    pub(crate) sni: Option<String>,
    /// The client's certificate chain, which is not verified yet.
    pub(crate) certificates: Vec<CertificateDer<'static>>,
}

impl ClientConnection {
    /// Returns the state of a new connection without TLS.
    pub(crate) fn new(addrs: ConnectionAddrs, port: u16, gateway: Arc<str>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            addrs,
            activity: IdleTracker::new(),
            port,
            gateway,
            is_secure: false,
            is_http2: false,
            sni: None,
            certificates: Vec::new(),
        }
    }

    /// Returns the client's IP address. An IPv4-mapped IPv6 address is converted to IPv4.
    pub(crate) fn ip(&self) -> IpAddr {
        self.addrs.client.ip().to_canonical()
    }
}

/// Sets the TCP options of a client socket. The options include TCP keepalive, which detects
/// clients that vanish.
///
/// `limit` sets `TCP_USER_TIMEOUT`, so the kernel closes a connection whose client stops reading.
///
/// # Errors
/// Fails if `setsockopt` does.
pub(crate) fn configure(stream: &TcpStream, limit: Option<Duration>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let Some(limit) = limit else {
        return socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME));
    };
    socket.set_tcp_user_timeout(Some(limit))?;
    // `TCP_USER_TIMEOUT` also ends keepalive probing (tcp(7)), so several probes must fit into it.
    let [first, next] = [2, 10].map(|part| (limit / part).max(Duration::from_secs(1)));
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(first).with_interval(next))
}
