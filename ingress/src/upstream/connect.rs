//! Opens HTTP/1.1 and HTTP/2 connections to endpoints.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;

use hyper::client::conn::http2;
use hyper_util::rt::TokioIo;
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};

use super::Versions;
use super::http1::{Http1, MAX_BUFFER};
use crate::backend::{CONNECT_TIMEOUT, ServiceBackend};
use crate::failure::Failure;
use crate::proxy_header::ConnectionAddrs;
use crate::transport::cleartext::CleartextStream;
use crate::transport::connection::ClientConnection;
use crate::transport::runtime::{LocalExecutor, Stream};
use crate::upload::RequestBody;

/// The maximum number of concurrent streams on an HTTP/2 connection.
const MAX_STREAMS: u32 = 100;
/// The HTTP/2 flow-control window of a stream, in bytes (RFC 9113, section 6.9).
const STREAM_WINDOW: u32 = 512 << 10;

type Io = TokioIo<Box<dyn Stream>>;

/// A connection to an endpoint.
pub(super) enum Connection {
    Http1(Http1),
    Http2(Rc<Http2>),
}

/// An HTTP/2 connection, which many requests share.
pub(super) struct Http2 {
    pub(super) sender: http2::SendRequest<RequestBody>,
    /// The future that the connection's task polls. It knows the endpoint's stream limit.
    driver: Rc<RefCell<http2::Connection<Io, RequestBody, LocalExecutor>>>,
    pub(super) last_used: Cell<Instant>,
    /// Whether the connection must take no further requests.
    pub(super) is_retired: Cell<bool>,
}

impl Http2 {
    pub(super) fn is_usable(&self) -> bool {
        !self.is_retired.get() && !self.sender.is_closed()
    }

    /// Returns whether the connection can take another request, beside `streams` in flight.
    pub(super) fn has_room(&self, streams: usize) -> bool {
        self.is_usable()
            && streams < MAX_STREAMS as usize
            && streams < self.driver.borrow().current_max_send_streams()
    }
}

/// Connects to the endpoint of `backend` at `address`. `client` supplies the addresses for the
/// PROXY protocol header.
pub(super) async fn connect(
    backend: &ServiceBackend,
    address: SocketAddr,
    versions: Versions,
    client: &ClientConnection,
) -> Result<Connection, Failure> {
    let limit = backend.connect_timeout.unwrap_or(CONNECT_TIMEOUT);
    let opened = timeout(limit, open(backend, address, versions, &client.addrs)).await;
    let (stream, is_http2) = opened.map_err(|_| Failure::Connect(ErrorKind::TimedOut))??;
    let connection = if is_http2 {
        start_http2(TokioIo::new(stream)).await
    } else {
        (Http1::start(stream, !client.is_http2).await).map(Connection::Http1)
    };
    connection.map_err(|_| Failure::Connect(ErrorKind::Other))
}

/// Returns a TCP or TLS stream, and whether it uses HTTP/2.
async fn open(
    backend: &ServiceBackend,
    address: SocketAddr,
    versions: Versions,
    client: &ConnectionAddrs,
) -> Result<(Box<dyn Stream>, bool), Failure> {
    let stream = backend.connect(address, client).await;
    let stream = stream.map_err(|error| Failure::Connect(error.kind()))?;
    let Some(tls) = backend.http_tls() else {
        return Ok((
            Box::new(CleartextStream(stream)),
            versions == Versions::Http2,
        ));
    };
    let protocols: &[&[u8]] = match versions {
        Versions::Http1 => &[b"http/1.1"],
        Versions::Http2 => &[b"h2"],
        Versions::Either => &[b"h2", b"http/1.1"],
    };
    let stream = tls.handshake(stream, protocols).await;
    let stream = stream.map_err(|error| handshake_failure(&error))?;
    let is_http2 = versions == Versions::Http2 || stream.get_ref().1.alpn_protocol() == Some(b"h2");
    Ok((Box::new(stream), is_http2))
}

fn handshake_failure(error: &io::Error) -> Failure {
    match error.get_ref().and_then(|it| it.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => Failure::Certificate,
        _ => Failure::Handshake,
    }
}

async fn start_http2(io: Io) -> hyper::Result<Connection> {
    let (sender, driver) = http2::Builder::new(LocalExecutor)
        .initial_stream_window_size(STREAM_WINDOW)
        // With a smaller window, a few stalled clients could exhaust it and block all other streams.
        .initial_connection_window_size(2 * MAX_STREAMS * STREAM_WINDOW)
        .max_header_list_size(MAX_BUFFER)
        .max_send_buf_size(MAX_BUFFER as usize)
        .handshake(io)
        .await?;
    let driver = Rc::new(RefCell::new(driver));
    let polled = Rc::clone(&driver);
    spawn_local(poll_fn(move |cx| {
        Pin::new(&mut *polled.borrow_mut()).poll(cx)
    }));
    Ok(Connection::Http2(Rc::new(Http2 {
        sender,
        driver,
        last_used: Cell::new(Instant::now()),
        is_retired: Cell::new(false),
    })))
}
