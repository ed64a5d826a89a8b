//! Threads that serve connections, one for each processor. A connection stays with its thread, and so do those to the endpoints that
//! answer it: no thread waits for what another one has to wake it for.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use pingora_core::apps::{HttpServerOptions, ServerApp};
use pingora_core::server::configuration::ServerConf;
use pingora_proxy::{HttpProxy, http_proxy};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::Shared;
use crate::mirror::Copier;
use crate::proxy::Proxy;

/// Connections to endpoints that are kept for the next requests, by all threads together.
const KEPT: usize = 1024;
/// The same by each of them, at least.
const KEPT_BY_EACH: usize = 128;

/// A thread, and what it serves connections with.
pub(crate) struct Core {
    runtime: Handle,
    /// For clients that speak HTTP/1.1, or TLS first.
    pub(crate) app: Arc<HttpProxy<Proxy>>,
    /// For clients that speak HTTP/2 at once.
    pub(crate) http2: Arc<HttpProxy<Proxy>>,
    connections: Arc<AtomicUsize>,
    /// The thread ends when this is dropped.
    _goes_on: oneshot::Sender<()>,
}

/// All threads.
pub(crate) struct Cores(Vec<Arc<Core>>);

/// A connection that a thread has; it counts until this is dropped.
struct Taken(Arc<AtomicUsize>);

impl Drop for Taken {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Cores {
    /// Starts a thread for each processor that this process may use.
    ///
    /// # Errors
    /// When there are no threads to be had.
    pub(crate) fn start(shared: &Arc<Shared>) -> io::Result<Self> {
        let count = thread::available_parallelism().map_or(1, usize::from);
        let copying = Arc::new(Copier::new());
        let kept = KEPT_BY_EACH.max(KEPT / count);
        let cores = (0..count).map(|_| Core::start(shared, &copying, kept));
        Ok(Self(cores.collect::<io::Result<_>>()?))
    }

    /// Has the thread with the fewest connections serve this one.
    pub(crate) fn serve<F>(
        &self,
        stream: TcpStream,
        attend: impl FnOnce(Arc<Core>, tokio::net::TcpStream) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send,
    {
        let fewest = (self.0.iter()).min_by_key(|it| it.connections.load(Ordering::Relaxed));
        let Some(core) = fewest.map(Arc::clone) else {
            return;
        };
        core.connections.fetch_add(1, Ordering::Relaxed);
        let taken = Taken(Arc::clone(&core.connections));
        core.runtime.clone().spawn(async move {
            // Its readiness is this thread's from now on.
            match tokio::net::TcpStream::from_std(stream) {
                Ok(stream) => attend(core, stream).await,
                Err(error) => tracing::debug!("a connection cannot be served: {error}"),
            }
            drop(taken);
        });
    }

    /// Has clients go when they have their answers.
    pub(crate) async fn clean_up(&self) {
        for core in &self.0 {
            core.app.cleanup().await;
            core.http2.cleanup().await;
        }
    }
}

impl Core {
    fn start(shared: &Arc<Shared>, copying: &Arc<Copier>, kept: usize) -> io::Result<Arc<Self>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (goes_on, ended) = oneshot::channel();
        let handle = runtime.handle().clone();
        thread::Builder::new()
            .name("requests".to_owned())
            .spawn(move || runtime.block_on(ended))?;
        Ok(Arc::new(Self {
            runtime: handle,
            app: app(shared, copying, kept, false),
            http2: app(shared, copying, kept, true),
            connections: Arc::default(),
            _goes_on: goes_on,
        }))
    }
}

fn app(
    shared: &Arc<Shared>,
    copying: &Arc<Copier>,
    kept: usize,
    speaks_http2: bool,
) -> Arc<HttpProxy<Proxy>> {
    let conf = ServerConf {
        upstream_keepalive_pool_size: kept,
        ..ServerConf::default()
    };
    let mut app = http_proxy(
        &Arc::new(conf),
        Proxy::new(Arc::clone(shared), Arc::clone(copying)),
    );
    let mut options = HttpServerOptions::default();
    options.h2_idle_timeout = Some(shared.options.client_timeout);
    options.h2c = speaks_http2;
    app.server_options = Some(options);
    Arc::new(app)
}
