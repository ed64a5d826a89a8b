//! HTTP connections to endpoints: one pool for each worker thread.

mod connect;
mod http1;
mod lease;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ahash::HashMap;
use tokio::time::{Instant, sleep};

use self::connect::{Connection, Http2, connect};
use self::http1::Http1;
pub(crate) use self::lease::{BackendBody, ConnectionLease};
use crate::backend::{BackendProtocol, ServiceBackend};
use crate::failure::Failure;
use crate::transport::connection::ClientConnection;

/// How long an idle connection stays in the pool.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an idle connection with a PROXY protocol header stays in the pool. Only the client
/// that the header names can reuse it.
const PER_CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between checks for connections that have expired or that the endpoint has closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The HTTP versions that a connection may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Versions {
    Http1,
    Http2,
    /// The endpoint selects the version by ALPN.
    Either,
}

impl Versions {
    /// Returns the versions that `backend` may be offered.
    pub(crate) fn of(backend: &ServiceBackend) -> Self {
        match backend.protocol {
            BackendProtocol::Http2 | BackendProtocol::Http2OverTls => Self::Http2,
            _ if backend.http_tls().is_some() => Self::Either,
            _ => Self::Http1,
        }
    }
}

/// The properties that make connections interchangeable.
#[derive(PartialEq, Eq, Hash)]
struct PoolKey {
    address: SocketAddr,
    versions: Versions,
    /// The ID of the TLS configuration that verified the endpoint.
    tls: Option<u64>,
    /// The ID of the client connection that the PROXY protocol header names.
    client: Option<u64>,
    /// Whether responses keep the spelling of their header names. HTTP/2 clients do not need it.
    keeps_case: bool,
}

/// The pooled connections with one [`PoolKey`].
#[derive(Default)]
struct Group {
    /// The idle HTTP/1 connections, each with the time of its last use. The oldest comes first.
    idle: RefCell<VecDeque<(Http1, Instant)>>,
    /// The HTTP/2 connections, which stay in the pool while they are in use.
    shared: RefCell<Vec<Rc<Http2>>>,
}

/// A worker's connections to endpoints.
pub(crate) struct ConnectionPool {
    groups: RefCell<HashMap<PoolKey, Rc<Group>>>,
    /// The number of idle HTTP/1 connections in all groups.
    idle: Cell<usize>,
    max_idle: usize,
}

impl ConnectionPool {
    pub(crate) fn new(max_idle: usize) -> Self {
        Self {
            groups: RefCell::default(),
            idle: Cell::new(0),
            max_idle,
        }
    }

    /// Returns a pooled or a new connection to the endpoint of `backend` at `address`.
    ///
    /// # Errors
    /// Fails if the endpoint is unreachable or the TLS handshake fails.
    pub(crate) async fn lease(
        self: &Rc<Self>,
        (backend, address): (&ServiceBackend, SocketAddr),
        versions: Versions,
        client: &ClientConnection,
    ) -> Result<ConnectionLease, Failure> {
        let group = self.group(PoolKey {
            address,
            versions,
            tls: backend.http_tls().map(|it| it.id),
            client: backend.proxy_protocol.map(|_| client.id),
            keeps_case: !client.is_http2 && versions != Versions::Http2,
        });
        let pooled = self.take(&group);
        let is_reused = pooled.is_some();
        let connection = if let Some(pooled) = pooled {
            pooled
        } else {
            // Boxed, to keep the future of every request small.
            let new = Box::pin(connect(backend, address, versions, client)).await?;
            if let Connection::Http2(new) = &new {
                group.shared.borrow_mut().push(Rc::clone(new));
            }
            new
        };
        Ok(ConnectionLease {
            connection,
            pool: Rc::clone(self),
            group,
            is_reused,
        })
    }

    fn group(&self, key: PoolKey) -> Rc<Group> {
        let mut groups = self.groups.borrow_mut();
        Rc::clone(groups.entry(key).or_default())
    }

    fn take(&self, group: &Group) -> Option<Connection> {
        while let Some((mut connection, _)) = group.idle.borrow_mut().pop_back() {
            self.idle.set(self.idle.get() - 1);
            if connection.is_reusable() {
                return Some(Connection::Http1(connection));
            }
        }
        let shared = group.shared.borrow();
        // The pool holds one reference, and each request in flight holds another.
        let free = (shared.iter()).find(|it| it.has_room(Rc::strong_count(it) - 1));
        free.map(|it| Connection::Http2(Rc::clone(it)))
    }

    /// Adds an idle connection. If the pool is full, the connection that has been idle the longest
    /// is closed.
    fn put(&self, group: &Group, connection: Http1) {
        (group.idle.borrow_mut()).push_back((connection, Instant::now()));
        if self.idle.get() < self.max_idle {
            self.idle.set(self.idle.get() + 1);
            return;
        }
        let groups = self.groups.borrow();
        let ages = (groups.values()).filter_map(|it| Some((it.idle.borrow().front()?.1, it)));
        if let Some((_, oldest)) = ages.min_by_key(|(since, _)| *since) {
            oldest.idle.borrow_mut().pop_front();
        }
    }

    /// Periodically removes the connections that have expired or are closed. Never returns.
    pub(crate) async fn sweep(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let mut count = 0;
            self.groups.borrow_mut().retain(|key, group| {
                let limit = key.client.map_or(IDLE_TIMEOUT, |_| PER_CLIENT_IDLE_TIMEOUT);
                let mut idle = group.idle.borrow_mut();
                idle.retain_mut(|(it, since)| since.elapsed() < limit && it.is_reusable());
                count += idle.len();
                let mut shared = group.shared.borrow_mut();
                shared.retain(|it| {
                    if Rc::strong_count(it) > 1 {
                        it.last_used.set(Instant::now());
                    }
                    it.is_usable() && it.last_used.get().elapsed() < limit
                });
                !idle.is_empty() || !shared.is_empty() || Rc::strong_count(group) > 1
            });
            self.idle.set(count);
        }
    }
}
