//! Layer 4 proxying for TLSRoutes, TCPRoutes and `ssl-passthrough`. The SNI selects the backend.

use std::sync::Arc;
use std::time::Duration;

use rustls::server::Acceptor;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::ProxyShared;
use crate::backend::{CONNECT_TIMEOUT, EndpointLease, MAX_ATTEMPTS, ServiceBackend};
use crate::proxy_header::ConnectionAddrs;

/// The timeout for receiving the TLS `ClientHello`.
const CLIENT_HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a `ClientHello`, in bytes. The limit is large enough for one full TLS
/// record, which is more than clients need.
const MAX_CLIENT_HELLO_SIZE: usize = 17 << 10;
/// The initial delay before peeking at the socket again when only part of a message has arrived.
/// The delay doubles with each attempt.
pub(crate) const MIN_PEEK_DELAY: Duration = Duration::from_millis(10);
pub(crate) const MAX_PEEK_DELAY: Duration = Duration::from_secs(1);
/// The idle time before TCP keepalive probes start on a connection to an endpoint.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// The backend selected for a TLSRoute or TCPRoute connection.
pub(crate) struct StreamTarget {
    backend: Option<Arc<ServiceBackend>>,
    /// Whether the proxy terminates the client's TLS.
    pub(crate) terminates_tls: bool,
}

impl StreamTarget {
    /// Selects the backend for a connection to `port` of `gateway`. `name` is the SNI that the
    /// client sent. Returns `None` if no rule applies.
    pub(crate) fn select(
        shared: &ProxyShared,
        (port, gateway): (u16, &str),
        name: &str,
    ) -> Option<Self> {
        let table = shared.table.load();
        // The port may have been reassigned to another Gateway since the accept.
        let port = table
            .ports
            .get(&port)
            .filter(|it| &*it.gateway == gateway && it.is_stream(name))?;
        let rule = port.find_by_sni(name)?;
        let backends = &rule.action.backends;
        Some(Self {
            backend: backends.get(backends.choose()?)?.backend.clone(),
            terminates_tls: port.listeners.matching(name).next()?.terminates_tls,
        })
    }

    /// Copies data between the client and an endpoint until the connection ends. Returns `false` if
    /// the proxy could not connect to any endpoint.
    pub(crate) async fn forward(
        &self,
        mut client: impl AsyncRead + AsyncWrite + Unpin,
        addrs: &ConnectionAddrs,
    ) -> bool {
        let connected = match &self.backend {
            Some(backend) => connect(backend, addrs).await,
            None => None,
        };
        let Some((_turn, mut endpoint)) = connected else {
            return false;
        };
        // Backend TLS applies only if the proxy has terminated the client's TLS.
        let tls = self.backend.as_ref().and_then(|it| it.tls.as_ref());
        if let Some(tls) = tls.filter(|_| self.terminates_tls) {
            let secured = timeout(CONNECT_TIMEOUT, tls.handshake(endpoint, &[])).await;
            let Ok(Ok(mut endpoint)) = secured else {
                return false;
            };
            let _ = copy_bidirectional(&mut client, &mut endpoint).await;
            return true;
        }
        // Either side may disconnect abruptly.
        let _ = copy_bidirectional(&mut client, &mut endpoint).await;
        true
    }
}

async fn connect(
    backend: &ServiceBackend,
    addrs: &ConnectionAddrs,
) -> Option<(EndpointLease, TcpStream)> {
    let mut tried = Vec::new();
    while tried.len() < MAX_ATTEMPTS {
        let lease = backend.choose(&tried)?;
        let connected = backend.connect(lease.0.address, addrs);
        if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, connected).await {
            let alive = TcpKeepalive::new().with_time(KEEPALIVE_TIME);
            let _ = SockRef::from(&stream).set_tcp_keepalive(&alive);
            return Some((lease, stream));
        }
        lease.0.mark_failed();
        tried.push(lease.0.address);
    }
    None
}

/// Returns the lowercase SNI from the client's `ClientHello`, without consuming any data. Returns
/// an empty string if there is no SNI, and `None` after an error or a timeout.
pub(crate) async fn peek_sni(client: &TcpStream) -> Option<String> {
    timeout(CLIENT_HELLO_TIMEOUT, peek_client_hello(client))
        .await
        .ok()?
}

async fn peek_client_hello(client: &TcpStream) -> Option<String> {
    let mut peeked = vec![0; MAX_CLIENT_HELLO_SIZE];
    let (mut before, mut pause) = (0, MIN_PEEK_DELAY);
    loop {
        let count = client.peek(&mut peeked).await.ok()?;
        if count == 0 || before == MAX_CLIENT_HELLO_SIZE {
            return None;
        }
        if count > before {
            before = count;
            let mut acceptor = Acceptor::default();
            let mut rest = &peeked[..count];
            while !rest.is_empty() {
                acceptor.read_tls(&mut rest).ok()?;
            }
            if let Some(accepted) = acceptor.accept().ok()? {
                let hello = accepted.client_hello();
                // A client without SNI, such as one that connects by IP, matches the catch-all.
                return Some(hello.server_name().unwrap_or_default().to_ascii_lowercase());
            }
        }
        sleep(pause).await;
        pause = MAX_PEEK_DELAY.min(2 * pause);
    }
}
