//! The smallest useful hyper proxy, as a ceiling for `./dev bench ingress --ceiling`. It has no
//! routing, forwarding headers, timeouts, retries or metrics.
//!
//! Usage: `bare_proxy HTTP_ADDRESS HTTPS_ADDRESS BACKEND_ADDRESS PEM_FILE`

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::{env, thread};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use http::header::{CONNECTION, HOST};
use http::{Request, Response, Version};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{Connection, SendRequest, handshake};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::spawn_local;
use tokio_rustls::TlsAcceptor;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

thread_local! {
    static POOL: RefCell<Vec<Backend>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone)]
struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, task: F) {
        spawn_local(task);
    }
}

/// A backend connection, which the request that uses it polls.
struct Backend {
    sender: SendRequest<Incoming>,
    driver: Option<Box<Connection<TokioIo<TcpStream>, Incoming>>>,
}

impl Backend {
    fn drive(&mut self, cx: &mut Context<'_>) {
        if (self.driver.as_mut()).is_some_and(|it| Pin::new(it).poll(cx).is_ready()) {
            self.driver = None;
        }
    }
}

/// A response body that returns its connection to the pool.
struct PooledBody(Incoming, Option<Backend>);

impl Body for PooledBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.0).poll_frame(cx) {
            return Poll::Ready(frame);
        }
        if let Some(backend) = &mut self.1 {
            backend.drive(cx);
        }
        Pin::new(&mut self.0).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

impl Drop for PooledBody {
    fn drop(&mut self) {
        if let Some(mut backend) = self.1.take() {
            backend.drive(&mut Context::from_waker(Waker::noop()));
            if backend.sender.is_ready() {
                POOL.with_borrow_mut(|it| it.push(backend));
            }
        }
    }
}

async fn forward(mut request: Request<Incoming>, to: SocketAddr) -> Result<Response<PooledBody>> {
    if request.version() == Version::HTTP_2 {
        let host = request.uri().host().unwrap_or_default().parse()?;
        request.headers_mut().insert(HOST, host);
        let target = request.uri().path_and_query().cloned();
        *request.uri_mut() = target.context("no path")?.into();
        *request.version_mut() = Version::HTTP_11;
    }
    let mut backend = if let Some(idle) = POOL.with_borrow_mut(Vec::pop) {
        idle
    } else {
        let stream = TcpStream::connect(to).await?;
        stream.set_nodelay(true)?;
        let (sender, driver) = Box::pin(handshake(TokioIo::new(stream))).await?;
        let driver = Some(Box::new(driver));
        Backend { sender, driver }
    };
    let mut response = pin!(backend.sender.send_request(request));
    let mut response = poll_fn(|cx| {
        backend.drive(cx);
        response.as_mut().poll(cx)
    })
    .await?;
    response.headers_mut().remove(CONNECTION);
    Ok(response.map(|it| PooledBody(it, Some(backend))))
}

/// Serves HTTP/1.1, or HTTP/2 over `tls`.
async fn listen(at: SocketAddr, tls: Option<TlsAcceptor>, to: SocketAddr) -> Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseport(true)?;
    socket.bind(at)?;
    let listener = socket.listen(4096)?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let service = service_fn(move |request| forward(request, to));
        let Some(tls) = &tls else {
            spawn_local(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            continue;
        };
        let accepted = tls.accept(stream);
        spawn_local(async move {
            let io = TokioIo::new(accepted.await?);
            let served = http2::Builder::new(LocalExecutor).serve_connection(io, service);
            anyhow::Ok(served.await?)
        });
    }
}

fn main() -> Result<()> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [http, https, backend, pem] = &arguments[..] else {
        bail!("usage: bare_proxy HTTP_ADDRESS HTTPS_ADDRESS BACKEND_ADDRESS PEM_FILE");
    };
    let (http, https, backend) = (http.parse()?, https.parse()?, backend.parse()?);
    let chain = vec![CertificateDer::from_pem_file(pem)?];
    #[expect(deprecated, reason = "the proxy uses this provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(pem)?)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tls = TlsAcceptor::from(Arc::new(config));
    let work = move || {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_all().build_local(LocalOptions::default())?;
        runtime.block_on(async {
            tokio::try_join!(
                listen(http, None, backend),
                listen(https, Some(tls), backend)
            )
        })
    };
    for _ in 1..thread::available_parallelism()?.get() {
        thread::spawn(work.clone());
    }
    work().map(drop)
}
