//! Failover between API servers: after a failed request, the client moves to the next server.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Request, Response, StatusCode, header};
use kube::client::Body;
use kube::{Client, Config};
use tokio::time::{Instant, sleep_until};
use tower::service_fn;

use super::clock;
use super::health::{ApiHealth, HealthKey, root_cause, status_problem};

/// The longest `Retry-After` that is honoured.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// One API server, with its client and its throttling state.
pub(crate) struct ApiEndpoint {
    pub(crate) url: String,
    config: Config,
    client: Mutex<Client>,
    /// The time at which the server's last `Retry-After` expires.
    throttled_until: Mutex<Option<Instant>>,
}

impl ApiEndpoint {
    pub(crate) fn new(config: Config) -> Result<Self, kube::Error> {
        Ok(Self {
            url: config.cluster_url.to_string(),
            client: Mutex::new(Client::try_from(config.clone())?),
            config,
            throttled_until: Mutex::default(),
        })
    }

    pub(crate) fn client(&self) -> Client {
        let client = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        client.clone()
    }

    /// Returns a new handle to the same API server. The new handle tracks `Retry-After` throttling
    /// independently of this one.
    fn fork(&self) -> Self {
        Self {
            url: self.url.clone(),
            config: self.config.clone(),
            client: Mutex::new(self.client()),
            throttled_until: Mutex::default(),
        }
    }

    /// Returns the time at which the server's `Retry-After` expires, if that is in the future.
    fn throttled_until(&self) -> Option<Instant> {
        let rests = self
            .throttled_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        rests.filter(|until| *until > Instant::now())
    }

    /// Honours a response's `Retry-After` header, and reloads the credentials after a 401.
    fn handle_response<B>(&self, response: &Response<B>) {
        if let Some(rest) = retry_after(response) {
            let until = Instant::now() + rest.min(MAX_RETRY_AFTER);
            *self
                .throttled_until
                .lock()
                .unwrap_or_else(PoisonError::into_inner) = Some(until);
        }
        // The token or certificate may have been rotated. A new client rereads the files.
        if response.status() == StatusCode::UNAUTHORIZED
            && let Ok(client) = Client::try_from(self.config.clone())
        {
            *self.client.lock().unwrap_or_else(PoisonError::into_inner) = client;
        }
    }
}

fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let seconds = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    seconds.trim().parse().ok().map(Duration::from_secs)
}

/// A set of API servers. A client keeps using one server until a request to that server fails.
pub(crate) struct ServerPool(Mutex<Arc<[ApiEndpoint]>>);

/// The API server that a client currently uses, stored as an index into `servers`. The index is
/// taken modulo the number of servers.
struct PoolCursor {
    servers: Arc<[ApiEndpoint]>,
    next: usize,
}

impl ServerPool {
    pub(crate) fn new(servers: Vec<ApiEndpoint>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(servers.into())))
    }

    /// Returns a new pool of the same API servers. The new pool tracks `Retry-After` throttling
    /// independently of this one.
    pub(crate) fn fork(&self) -> Arc<Self> {
        Self::new(self.servers().iter().map(ApiEndpoint::fork).collect())
    }

    /// Replaces the pool's servers. Every client then starts again with the first server in the new
    /// list.
    pub(crate) fn replace(&self, servers: Vec<ApiEndpoint>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = servers.into();
    }

    fn servers(&self) -> Arc<[ApiEndpoint]> {
        let servers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&servers)
    }

    /// Returns a client that fails over to the next server when a request fails. The caller must
    /// retry the failed request.
    pub(crate) fn client(self: &Arc<Self>, health: Arc<ApiHealth>) -> Client {
        let this = Arc::clone(self);
        let turn = PoolCursor {
            servers: this.servers(),
            next: 0,
        };
        let cursor = Arc::new(Mutex::new(turn));
        let service = service_fn(move |request: Request<Body>| {
            let (this, turn) = (Arc::clone(&this), Arc::clone(&cursor));
            let health = Arc::clone(&health);
            async move { this.send(request, &turn, &health).await }
        });
        Client::new(service, "default")
    }

    async fn send(
        &self,
        request: Request<Body>,
        cursor: &Mutex<PoolCursor>,
        health: &ApiHealth,
    ) -> Result<Response<Body>, kube::Error> {
        let turn = || cursor.lock().unwrap_or_else(PoisonError::into_inner);
        let servers = self.servers();
        let next = {
            let mut turn = turn();
            if !Arc::ptr_eq(&turn.servers, &servers) {
                *turn = PoolCursor {
                    servers: Arc::clone(&servers),
                    next: 0,
                };
            }
            turn.next
        };
        let server = available(&servers, next).await;
        let (url, key) = (&server.url, HealthKey::for_request(&request));
        let what = format!("{} {}", request.method(), request.uri().path());
        let response = server.client().send(request).await;
        let problem = match &response {
            Err(error) => Some(format!("{url} is unreachable: {}", root_cause(error))),
            Ok(answer) => {
                server.handle_response(answer);
                if let Some(ahead) = clock::skew_seconds(answer) {
                    health.record(HealthKey::Clock, clock::skew_problem(ahead, url));
                }
                status_problem(answer.status(), &key).map(|why| format!("{url}, {what}: {why}"))
            }
        };
        let mut turn = turn();
        // A concurrent request may have failed over already.
        if problem.is_some() && turn.next == next && Arc::ptr_eq(&turn.servers, &servers) {
            turn.next = next.wrapping_add(1);
        }
        drop(turn);
        health.record(key, problem);
        response
    }
}

/// Returns the first server that is not throttled, searching from index `start`. If all servers are
/// throttled, waits for the one whose `Retry-After` expires first.
async fn available(servers: &[ApiEndpoint], start: usize) -> &ApiEndpoint {
    let mut turns = (0..servers.len()).map(|it| &servers[start.wrapping_add(it) % servers.len()]);
    let first = turns.by_ref().min_by_key(|server| server.throttled_until());
    let server = first.unwrap_or(&servers[0]);
    if let Some(until) = server.throttled_until() {
        sleep_until(until).await;
    }
    server
}
