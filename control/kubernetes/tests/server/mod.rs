//! A fake API server on the loopback interface, with fault injection. It implements only the
//! requests that Viaduct makes.

#![allow(dead_code, unused_imports, reason = "each test file uses a part")]

mod daemon;
mod http;
mod store;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep, sleep_until};
use viaduct_kubernetes::ApiServerConfig;

pub(crate) use self::daemon::{NODE, WatchingAgent};
pub(crate) use self::http::RecordedRequest;
pub(crate) use self::store::FakeObjectStore;

pub(crate) const NODES: &str = "/api/v1/nodes";
pub(crate) const PODS: &str = "/api/v1/pods";
pub(crate) const NAMESPACES: &str = "/api/v1/namespaces";
pub(crate) const SERVICES: &str = "/api/v1/services";
pub(crate) const EVENTS: &str = "/apis/events.k8s.io/v1/namespaces/default/events";

/// A fault that the server injects instead of a normal response.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// Responds with this status code and these extra headers.
    Status(u16, &'static str),
    /// Accepts a watch, then sends an `ERROR` event with this code.
    ErrorInWatch(u16),
    /// Closes a watch in the middle of an object.
    Truncate,
    /// Accepts the request, then hangs.
    Hang,
    /// Responds with this body.
    Body(Value),
}

type FaultInjector = Box<dyn FnMut(&RecordedRequest) -> Option<Fault> + Send>;

/// The server's objects, request log and fault injector.
struct FakeServerState {
    store: FakeObjectStore,
    requests: Vec<(Instant, RecordedRequest)>,
    faults: FaultInjector,
}

/// A fake API server that lives as long as the test's runtime.
#[derive(Clone)]
pub(crate) struct FakeApiServer {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<FakeServerState>>,
    /// A counter of changes to the fake server's store. Each increment wakes up the open watches.
    /// The next field, `ends`, counts how many times the server has closed all watches.
    changes: watch::Sender<u64>,
    ends: watch::Sender<u64>,
}

impl FakeApiServer {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let server = Self {
            address: listener.local_addr().expect("an address"),
            state: Arc::new(Mutex::new(FakeServerState {
                store: FakeObjectStore::default(),
                requests: Vec::new(),
                faults: Box::new(|_| None),
            })),
            changes: watch::Sender::new(0),
            ends: watch::Sender::new(0),
        };
        let this = server.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let this = this.clone();
                // The client may have disconnected.
                tokio::spawn(async move { this.serve(stream).await.ok() });
            }
        });
        server
    }

    /// Starts a server on its own thread, for a test without a runtime.
    pub(crate) fn start_detached() -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().expect("a runtime");
        let server = runtime.block_on(Self::start());
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        server
    }

    fn state(&self) -> MutexGuard<'_, FakeServerState> {
        self.state.lock().expect("no test has panicked")
    }

    /// Writes a kubeconfig for this server and `user` into `directory`, and returns the client
    /// settings.
    pub(crate) fn servers(&self, directory: &Path, user: &Value) -> ApiServerConfig {
        let kubeconfig = directory.join("kubeconfig");
        let text = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{ "name": "c", "cluster": { "server": format!("http://{}", self.address) } }],
            "users": [{ "name": "c", "user": user }],
            "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "c" } }],
        });
        std::fs::write(&kubeconfig, text.to_string()).expect("written");
        ApiServerConfig {
            urls: Vec::new(),
            kubeconfig: Some(kubeconfig),
        }
    }

    /// Modifies the store and notifies the watches.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut FakeObjectStore) -> T) -> T {
        let done = change(&mut self.state().store);
        self.changes.send_modify(|news| *news += 1);
        done
    }

    /// Installs a fault injector. Closes all watches, so that clients must restart them.
    pub(crate) fn inject_faults(
        &self,
        faults: impl FnMut(&RecordedRequest) -> Option<Fault> + Send + 'static,
    ) {
        self.state().faults = Box::new(faults);
        self.ends.send_modify(|ends| *ends += 1);
    }

    /// Removes the fault injector, and closes all watches.
    pub(crate) fn clear_faults(&self) {
        self.inject_faults(|_| None);
    }

    /// Returns the requests received at or after `since`.
    pub(crate) fn requests_since(&self, since: Instant) -> Vec<RecordedRequest> {
        let inside = self.state();
        let asked = inside.requests.iter().filter(|(at, _)| *at >= since);
        asked.map(|(_, request)| request.clone()).collect()
    }

    async fn serve(&self, stream: TcpStream) -> std::io::Result<()> {
        let mut stream = tokio::io::BufReader::new(stream);
        let Some(request) = RecordedRequest::read(&mut stream).await? else {
            return Ok(());
        };
        let fault = {
            let mut inside = self.state();
            inside.requests.push((Instant::now(), request.clone()));
            (inside.faults)(&request)
        };
        match fault {
            Some(Fault::Status(code, headers)) => {
                http::respond(&mut stream, code, headers, &store::status(code)).await
            }
            Some(Fault::Body(body)) => http::respond(&mut stream, 200, "", &body).await,
            Some(Fault::Hang) => {
                if request.is_watch() {
                    http::begin_chunked(&mut stream).await?;
                }
                // Longer than any client waits.
                sleep(Duration::from_secs(86_400)).await;
                Ok(())
            }
            Some(Fault::ErrorInWatch(code)) => {
                http::begin_chunked(&mut stream).await?;
                let error = json!({ "type": "ERROR", "object": store::status(code) });
                http::chunk(&mut stream, &format!("{error}\n")).await?;
                http::chunk(&mut stream, "").await
            }
            Some(Fault::Truncate) => {
                http::begin_chunked(&mut stream).await?;
                let half = "{\"type\":\"MODIFIED\",\"object\":{\"metadata\":{\"na";
                http::chunk(&mut stream, half).await?;
                stream.shutdown().await
            }
            None if request.is_watch() => self.serve_watch(&mut stream, &request).await,
            None => {
                let (code, answer) = self.change(|store| store.handle(&request));
                let date = self.state().store.date.clone();
                let date = date.map_or_else(String::new, |date| format!("Date: {date}\r\n"));
                http::respond(&mut stream, code, &date, &answer).await
            }
        }
    }

    /// Serves a watch request. Streams the changes, and sends a bookmark every minute, until the
    /// watch is closed or times out.
    async fn serve_watch(
        &self,
        stream: &mut http::Stream,
        request: &RecordedRequest,
    ) -> std::io::Result<()> {
        let (mut news, mut ends) = (self.changes.subscribe(), self.ends.subscribe());
        let mut minutes = interval(Duration::from_secs(60));
        minutes.tick().await;
        let end = Instant::now() + Duration::from_secs(request.number("timeoutSeconds"));
        let bookmarks = !self.state().store.omits_bookmarks;
        let mut known = request.number("resourceVersion");
        http::begin_chunked(stream).await?;
        loop {
            news.borrow_and_update();
            let (lines, last) = self.state().store.events_since(&request.path, known);
            known = last;
            if !lines.is_empty() {
                http::chunk(stream, &lines).await?;
            }
            tokio::select! {
                Ok(()) = news.changed() => {}
                Ok(()) = ends.changed() => return http::chunk(stream, "").await,
                () = sleep_until(end) => return http::chunk(stream, "").await,
                _ = minutes.tick(), if bookmarks => http::chunk(stream, &store::bookmark(known)).await?,
            }
        }
    }
}
