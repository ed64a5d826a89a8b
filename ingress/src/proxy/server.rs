//! Serves HTTP/1 or HTTP/2 on a client connection.
//!
//! An HTTP/1 connection gets hyper's [full options](crate::transport::screen) from the first request
//! that needs them.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Poll;
use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tokio::task::spawn_local;

use super::exchange::Exchange;
use super::{Session, handle};
use crate::headers::forwarded::ClientInfo;
use crate::transport::connection::ClientConnection;
use crate::transport::idle::TrackedStream;
use crate::transport::lenient::LenientStream;
use crate::transport::runtime::{LocalExecutor, MAX_HEADERS, Stream};
use crate::transport::screen::{Messages, Screen, ScreenedStream};
use crate::workers::ProxyWorker;

/// The time that an idle connection gets to close gracefully.
const GRACE: Duration = Duration::from_secs(1);
/// The maximum size of an HTTP/1 request header.
const MAX_HTTP1_HEADER: usize = 1 << 20;
/// The maximum size of an HTTP/2 request header.
const MAX_HTTP2_HEADER: u32 = 64 << 10;
/// The maximum number of concurrent streams on an HTTP/2 connection.
const MAX_STREAMS: u32 = 100;
/// The HTTP/2 flow-control window of a stream. That of the connection is four times as large.
const STREAM_WINDOW: u32 = 256 << 10;
/// The maximum size of the response data that is buffered for one HTTP/2 stream.
const STREAM_BUFFER: usize = 64 << 10;
/// The size of the smallest write that counts as activity. Replies to HTTP/2 pings are smaller.
const MIN_ACTIVE_WRITE: usize = 128;

/// Serves requests until the connection closes or reaches its idle timeout. Once `draining` is
/// `true`, the connection closes after the requests in flight.
pub(crate) async fn serve(
    worker: Rc<ProxyWorker>,
    client: ClientConnection,
    mut stream: Box<dyn Stream>,
    draining: watch::Receiver<bool>,
) {
    let is_lenient = worker.shared.options.behavior.lenient_requests
        && client.gateway.is_empty()
        && !client.is_http2;
    let expects_header = is_lenient.then(|| Arc::new(AtomicBool::new(true)));
    if let Some(flag) = &expects_header {
        stream = Box::new(LenientStream::new(stream, Arc::clone(flag)));
    }
    let screen = Arc::<Screen>::default();
    let io = TokioIo::new(TrackedStream {
        stream: ScreenedStream::new(stream, Messages::Requests, Arc::clone(&screen)),
        tracker: Arc::clone(&client.activity),
        min_write: MIN_ACTIVE_WRITE,
    });
    let is_trusted = worker.shared.options.trusts(client.ip());
    let session = Rc::new(Session {
        info: ClientInfo::new(client.ip(), is_trusted, client.is_secure),
        worker,
        client: Rc::new(client),
        last_rule: Cell::new(None),
        verified: RefCell::default(),
        expects_header,
        screen,
        requests: Cell::new(0),
        tunnel: Cell::new(None),
    });
    let respond = |request| handle(Exchange::begin(Rc::clone(&session), request));
    if session.client.is_http2 {
        session.screen.open();
        // Boxed, because hyper and tokio move the future several times to spawn a stream's task.
        let service = service_fn(|request| Box::pin(respond(request)));
        let connection = http2::Builder::new(LocalExecutor)
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(MAX_HTTP2_HEADER)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(4 * STREAM_WINDOW)
            .max_send_buf_size(STREAM_BUFFER)
            .serve_connection(io, service);
        let close = http2::Connection::graceful_shutdown;
        run(&session, Box::pin(connection).as_mut(), close, draining).await;
        return;
    }
    let mut builder = http1::Builder::new();
    builder
        .title_case_headers(true)
        .allow_multiple_spaces_in_request_line_delimiters(is_lenient)
        .max_buf_size(MAX_HTTP1_HEADER)
        // The idle timeout covers the header.
        .header_read_timeout(None);
    let mut plain = Box::new(builder.serve_connection(io, service_fn(respond)));
    let close = http1::Connection::graceful_shutdown;
    if !run(&session, Pin::new(&mut *plain), close, draining.clone()).await {
        return;
    }
    session.screen.open();
    let full = (builder.preserve_header_case(true).max_headers(MAX_HEADERS))
        .serve_connection(plain.into_parts().io, service_fn(respond))
        .with_upgrades();
    let close = http1::UpgradeableConnection::graceful_shutdown;
    run(&session, Box::pin(full).as_mut(), close, draining).await;
    if let Some(tunnel) = session.tunnel.take() {
        tunnel.await;
    }
}

/// Polls `connection` to its end. Calls `close` when the connection is idle or must drain.
/// Returns `true` if the screen has stopped the next request instead.
async fn run<C: Future>(
    session: &Session,
    mut connection: Pin<&mut C>,
    close: fn(Pin<&mut C>),
    mut draining: watch::Receiver<bool>,
) -> bool {
    let limit = session.worker.shared.options.client_timeout;
    let activity = Arc::clone(&session.client.activity);
    // A task of its own, so that requests poll neither the timer nor the shared channel.
    let mut closing = spawn_local(async move {
        tokio::select! {
            () = activity.idle_for(limit) => {}
            _ = draining.wait_for(|it| *it) => {}
        }
    });
    let earlier_requests = session.requests.get();
    let finished = poll_fn(|cx| match connection.as_mut().poll(cx) {
        Poll::Pending if session.screen.is_stopped() => Poll::Ready(true),
        polled => polled.map(|_| false),
    });
    tokio::select! {
        biased;
        is_stopped = finished => {
            closing.abort();
            return is_stopped;
        }
        _ = &mut closing => close(connection.as_mut()),
    }
    // hyper would wait for the rest of a header, which it takes for the client's first one.
    if earlier_requests > 0 && session.requests.get() == earlier_requests {
        return false;
    }
    tokio::select! {
        biased;
        _ = connection => {}
        () = session.client.activity.idle_for(limit + GRACE) => {}
    }
    false
}
