//! Socket options for client connections, and the per-connection state that requests can read.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pingora_core::protocols::l4::socket::SocketAddr as PeerAddress;
use pingora_core::protocols::l4::stream::Stream;
use pingora_core::protocols::raw_connect::ProxyDigest;
use pingora_core::protocols::{Digest, GetProxyDigest, GetSocketDigest, IO, SocketDigest};
use pingora_http::ResponseHeader;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use crate::idle::IdleTracker;
use crate::proxy_header::ConnectionAddrs;

/// The idle time before TCP keepalive probes start on a client connection.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// The state of a client connection, shared by all its requests.
pub(crate) struct ClientConnection {
    /// An ID that is unique within the process.
    pub(crate) id: u64,
    pub(crate) addrs: ConnectionAddrs,
    pub(crate) activity: Arc<IdleTracker>,
    /// The Gateway that owned the listening port at the time when the client connected.
    gateway: Arc<str>,
    /// The client's SNI, set after the TLS handshake.
    sni: OnceLock<Box<str>>,
}

impl ClientConnection {
    fn from_proxy_digest(digest: &ProxyDigest) -> Option<&Self> {
        digest.user_data.as_ref()?.downcast_ref()
    }

    /// Returns the connection that a request arrived on.
    pub(crate) fn from_digest(request: &Digest) -> Option<&Self> {
        Self::from_proxy_digest(request.proxy_digest.as_ref()?)
    }
}

/// Returns the SNI of a connection, in lowercase.
pub(crate) fn client_sni(connection: &Digest) -> Option<&str> {
    ClientConnection::from_digest(connection)?
        .sni
        .get()
        .map(|it| &**it)
}

/// Returns whether the listening port was assigned to `gateway` when the connection was accepted.
pub(crate) fn belongs_to_gateway(connection: &Digest, gateway: &str) -> bool {
    ClientConnection::from_digest(connection).is_none_or(|it| &*it.gateway == gateway)
}

/// Sets the TCP options of a client socket. The options include TCP keepalive, which detects
/// clients that vanish.
///
/// `limit` sets `TCP_USER_TIMEOUT`, so the kernel closes a connection whose client stops reading.
/// pingora's write timeout covers neither headers nor the end of a body.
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

/// Wraps a client socket in a pingora stream, and attaches a [`ClientConnection`] to it.
pub(crate) fn wrap_stream(stream: TcpStream, addrs: ConnectionAddrs, gateway: Arc<str>) -> Stream {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let digest = SocketDigest::from_raw_fd(stream.as_raw_fd());
    // The cell is new, so this cannot fail.
    let _ = digest.peer_addr.set(Some(PeerAddress::Inet(addrs.client)));
    let mut stream = Stream::from(stream);
    stream.set_socket_digest(digest);
    // The proxy digest is pingora's only slot for per-connection data that requests can read.
    if let Ok(nothing) = ResponseHeader::build(200, Some(0)) {
        let connection = ClientConnection {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            addrs,
            activity: IdleTracker::new(),
            gateway,
            sni: OnceLock::new(),
        };
        let digest = ProxyDigest::new(Box::new(nothing), Some(Box::new(connection)));
        stream.set_proxy_digest(digest);
    }
    stream
}

/// Returns the idle tracker of a stream created by [`wrap_stream`].
pub(crate) fn activity_of(stream: &impl IO) -> Option<Arc<IdleTracker>> {
    let digest = stream.get_proxy_digest()?;
    Some(Arc::clone(
        &ClientConnection::from_proxy_digest(&digest)?.activity,
    ))
}

/// Stores the SNI in the connection state. Call it after the TLS handshake.
pub(crate) fn store_sni(stream: &impl IO) {
    let digest = stream.get_proxy_digest();
    let connection = digest
        .as_ref()
        .and_then(|it| ClientConnection::from_proxy_digest(it));
    let name = stream.get_ssl().and_then(|it| it.server_name());
    if let Some((connection, name)) = connection.zip(name) {
        // This runs once per connection, so it cannot fail.
        let _ = connection.sni.set(name.to_ascii_lowercase().into());
    }
}
