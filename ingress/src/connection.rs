//! What requests are to know of their connection.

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

use crate::idle::Activity;
use crate::proxy_header::Ends;

/// After how long a client that says nothing is asked whether it is there.
const SILENCE: Duration = Duration::from_secs(60);

/// A client's connection.
pub(crate) struct Connection {
    /// No other one of this process has the same.
    pub(crate) number: u64,
    pub(crate) ends: Ends,
    pub(crate) activity: Arc<Activity>,
    /// Whose port the client has reached.
    gateway: Arc<str>,
    /// The name that it has asked for in its TLS handshake; it is known after that.
    name: OnceLock<Box<str>>,
}

impl Connection {
    fn of(digest: &ProxyDigest) -> Option<&Self> {
        digest.user_data.as_ref()?.downcast_ref()
    }

    /// That of a request.
    pub(crate) fn behind(request: &Digest) -> Option<&Self> {
        Self::of(request.proxy_digest.as_ref()?)
    }
}

/// The name that the client of a connection has asked for in its TLS handshake, in lower case.
pub(crate) fn name_asked_for(connection: &Digest) -> Option<&str> {
    Connection::behind(connection)?.name.get().map(|it| &**it)
}

/// Whether a port that is this Gateway's now was so when a connection was made.
pub(crate) fn is_for(connection: &Digest, gateway: &str) -> bool {
    Connection::behind(connection).is_none_or(|it| &*it.gateway == gateway)
}

/// Sets the options of a client's socket. Keepalive probes find a client that goes without a word. With a `limit`, the kernel also
/// ends a connection whose client takes no data for so long: pingora's write timeout covers neither headers nor the end of a body.
///
/// # Errors
/// The kernel's.
pub(crate) fn configure(stream: &TcpStream, limit: Option<Duration>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let Some(limit) = limit else {
        return socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE));
    };
    socket.set_tcp_user_timeout(Some(limit))?;
    // That limit ends the probing, too (tcp(7)), so several probes have to fit into it.
    let [first, next] = [2, 10].map(|part| (limit / part).max(Duration::from_secs(1)));
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(first).with_interval(next))
}

/// A connection to a port of this Gateway, as the library has them.
pub(crate) fn watched(stream: TcpStream, ends: Ends, gateway: Arc<str>) -> Stream {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let digest = SocketDigest::from_raw_fd(stream.as_raw_fd());
    // It is new, and has none yet.
    let _ = digest.peer_addr.set(Some(PeerAddress::Inet(ends.client)));
    let mut stream = Stream::from(stream);
    stream.set_socket_digest(digest);
    // The library has no better place for what its requests are to know of a connection.
    if let Ok(nothing) = ResponseHeader::build(200, Some(0)) {
        let connection = Connection {
            number: NEXT.fetch_add(1, Ordering::Relaxed),
            ends,
            activity: Activity::new(),
            gateway,
            name: OnceLock::new(),
        };
        let digest = ProxyDigest::new(Box::new(nothing), Some(Box::new(connection)));
        stream.set_proxy_digest(digest);
    }
    stream
}

/// The requests of a connection that [`watched`] has made.
pub(crate) fn activity_of(stream: &impl IO) -> Option<Arc<Activity>> {
    let digest = stream.get_proxy_digest()?;
    Some(Arc::clone(&Connection::of(&digest)?.activity))
}

/// Has a connection know the name that its client has asked for in the TLS handshake, which is over.
pub(crate) fn remember_name(stream: &impl IO) {
    let digest = stream.get_proxy_digest();
    let connection = digest.as_ref().and_then(|it| Connection::of(it));
    let name = stream.get_ssl().and_then(|it| it.server_name());
    if let Some((connection, name)) = connection.zip(name) {
        // It is new, and has none yet.
        let _ = connection.name.set(name.to_ascii_lowercase().into());
    }
}
