//! A small HTTP server for metrics and health checks. Any client may connect, so connections are
//! limited in number and duration. All connections share one thread, and never block the packet
//! workers or the control plane.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{self, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::tls;

/// The maximum number of concurrent connections per listen address.
const MAX_CLIENTS: usize = 32;
/// The time limit for a client to send its request and read the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a request header in bytes. This is the lowest limit that hyper accepts.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// The delay after a failed `accept`, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);
/// The first byte of a TLS handshake (RFC 8446, section 5.1). No HTTP method starts with it.
const TLS_HANDSHAKE: u8 = 22;

/// A request's connection, which it has as an extension.
#[derive(Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
    pub(crate) is_tls: bool,
}

impl Connection {
    pub(crate) const fn is_loopback(&self) -> bool {
        self.client.ip().to_canonical().is_loopback()
    }
}

/// The thread that runs the HTTP servers. Dropping the handle stops and joins it.
pub struct HttpThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl HttpThread {
    /// Runs `serving` on a new thread with its own tokio runtime.
    ///
    /// # Errors
    /// Fails if the runtime or the thread cannot be created.
    pub fn start(
        serving: impl Future<Output = Infallible> + Send + 'static,
    ) -> anyhow::Result<Self> {
        let doing = "cannot start the HTTP server thread";
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context(doing)?;
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = thread::Builder::new().name("http".to_owned());
        let serve = move || {
            runtime.block_on(async {
                tokio::select! {
                    never = serving => match never {},
                    // Completes when the sender is dropped.
                    _ = stopped => {}
                }
            });
        };
        let thread = thread.spawn(serve).context(doing)?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for HttpThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        // A panic has already been logged.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// An HTTP server on one address. Dropping it stops the server.
pub struct HttpServer {
    _task: JoinSet<()>,
}

impl HttpServer {
    /// Starts serving HTTP on `address`, and passes each request to `handler`. With the
    /// `certificates` directory, the port serves HTTPS too. Each handshake reads it again.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn start<F>(
        address: SocketAddr,
        certificates: Option<&Path>,
        handler: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
    ) -> io::Result<Self>
    where
        F: Future<Output = Response<String>> + Send + 'static,
    {
        let listener = listen(address)?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let mut task = JoinSet::new();
        task.spawn(accept(listener, certificates.map(Arc::from), handler));
        Ok(Self { _task: task })
    }
}

/// Binds a TCP listener. `[::]` falls back to `0.0.0.0` on a host without IPv6.
///
/// # Errors
/// Fails if the address cannot be bound.
pub fn listen(address: SocketAddr) -> io::Result<net::TcpListener> {
    let all = address.is_ipv6() && address.ip().is_unspecified();
    match net::TcpListener::bind(address) {
        Err(error) if all && error.kind() != io::ErrorKind::AddrInUse => {
            net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        }
        listener => listener,
    }
}

/// Builds a response with the given status, content type and body.
pub fn text_response(
    status: StatusCode,
    content_type: &'static str,
    text: String,
) -> Response<String> {
    let mut response = Response::new(text);
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Serves HTTP on a bound listener until the future is dropped.
pub async fn accept<F>(
    listener: TcpListener,
    certificates: Option<Arc<Path>>,
    handler: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
) where
    F: Future<Output = Response<String>> + Send + 'static,
{
    let mut clients = JoinSet::new();
    let mut connections = VecDeque::<HttpConnection>::new();
    loop {
        tokio::select! {
            Ok((stream, peer)) = listener.accept() => {
                connections.retain(|client| !client.task.is_finished());
                if connections.len() >= MAX_CLIENTS {
                    // Evict the oldest client that has not sent a request, since the others finish
                    // soon. If all have, evict the oldest, which is slow to read its response.
                    let idle = connections.iter().position(|it| !it.sent_request.load(Ordering::Relaxed));
                    if let Some(slow) = connections.remove(idle.unwrap_or(0)) {
                        slow.task.abort();
                    }
                }
                let sent_request = Arc::<AtomicBool>::default();
                let (handler, has_sent) = (handler.clone(), Arc::clone(&sent_request));
                let handler = move |request| {
                    has_sent.store(true, Ordering::Relaxed);
                    handler(request)
                };
                let serving = serve_client(stream, peer, certificates.clone(), handler);
                // A client that disconnects or times out gets no response.
                let serving = timeout(CLIENT_TIMEOUT, serving);
                connections.push_back(HttpConnection { task: clients.spawn(serving), sent_request });
            }
            Some(_) = clients.join_next() => {}
            () = sleep(ACCEPT_BACKOFF) => {}
        }
    }
}

/// An open connection that counts against [`MAX_CLIENTS`].
struct HttpConnection {
    task: AbortHandle,
    sent_request: Arc<AtomicBool>,
}

async fn serve_client<F>(
    stream: TcpStream,
    client: SocketAddr,
    certificates: Option<Arc<Path>>,
    handler: impl Fn(Request<Incoming>) -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = Response<String>>,
{
    let mut first = [0];
    stream.peek(&mut first).await?;
    let certificates = certificates.filter(|_| first == [TLS_HANDSHAKE]);
    let connection = Connection {
        client,
        server: stream.local_addr()?,
        is_tls: certificates.is_some(),
    };
    let Some(directory) = certificates else {
        return serve_request(stream, connection, handler).await;
    };
    let stream = tls::acceptor(&directory)?.accept(stream).await?;
    serve_request(stream, connection, handler).await
}

async fn serve_request<F>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    connection: Connection,
    handler: impl Fn(Request<Incoming>) -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = Response<String>>,
{
    let answer = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection);
        let answer = handler(request);
        async { Ok::<_, Infallible>(answer.await) }
    });
    let mut server = http1::Builder::new();
    let serving = server
        .timer(TokioTimer::new())
        .max_buf_size(MAX_REQUEST_BYTES)
        .keep_alive(false)
        // Some clients shut down their sending side right after the request.
        .half_close(true)
        .serve_connection(TokioIo::new(stream), answer);
    Ok(serving.await?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const LOCALHOST: SocketAddr = SocketAddr::new(net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    /// Runs `test` against an HTTP server whose responses are `length` bytes long.
    async fn with_server<T: Future<Output = ()>>(
        length: usize,
        test: impl FnOnce(SocketAddr) -> T,
    ) {
        let listener = TcpListener::bind(LOCALHOST).await.expect("a free port");
        let at = listener.local_addr().expect("its address");
        let answer = move |_: Request<Incoming>| async move {
            text_response(StatusCode::OK, "text/plain", "x".repeat(length))
        };
        tokio::select! {
            () = accept(listener, None, answer) => {}
            () = test(at) => {}
        }
    }

    /// Reads until the connection closes.
    async fn read_all(stream: &mut TcpStream) -> String {
        let mut all = Vec::new();
        let _ = stream.read_to_end(&mut all).await;
        String::from_utf8(all).expect("text")
    }

    async fn send_request(at: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(at).await.expect("it listens");
        // The server may already have rejected the request.
        let _ = stream.write_all(request.as_bytes()).await;
        read_all(&mut stream).await
    }

    const GET: &str = "GET / HTTP/1.1\r\nHost: x\r\n\r\n";

    #[tokio::test]
    async fn slow_clients_are_evicted() {
        with_server(1, |at| async move {
            let mut slow = Vec::new();
            for n in 0..3 * MAX_CLIENTS {
                let mut client = TcpStream::connect(at).await.expect("it listens");
                if n % 2 == 0 {
                    client.write_all(b"GET / HT").await.expect("open");
                }
                slow.push(client);
            }
            for _ in 0..5 {
                assert!(send_request(at, GET).await.starts_with("HTTP/1.1 200"));
            }
            assert_eq!(read_all(&mut slow[0]).await, "", "it was closed");
        })
        .await;
    }

    #[tokio::test]
    async fn large_responses_complete_and_large_requests_fail() {
        let length = 4 << 20;
        with_server(length, |at| async move {
            let answer = send_request(at, GET).await;
            let body = answer.split("\r\n\r\n").nth(1).expect("a body");
            assert_eq!(body.len(), length);
            let long = format!(
                "GET / HTTP/1.1\r\nLong: {}\r\n\r\n",
                "x".repeat(MAX_REQUEST_BYTES)
            );
            let answer = send_request(at, &long).await;
            assert!(!answer.starts_with("HTTP/1.1 200"), "{answer}");
        })
        .await;
    }
}
