//! Backends, their endpoints, and load balancing among the endpoints.

pub(crate) mod address_owners;
pub(crate) mod auth_reach;
pub(crate) mod external_name;
pub(crate) mod resolver;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IndexedRandom;
use ring::digest::{SHA256, digest};
use tokio::net::TcpStream;
use viaduct_model::ProxyProtocol;

use crate::proxy_header::{self, ConnectionAddrs};
use crate::tls::backend_tls::BackendTls;

/// The timeout for connecting to an endpoint.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The read timeout for an endpoint's response, unless the rule sets its own timeouts.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of endpoints to try for one request or connection.
pub(crate) const MAX_ATTEMPTS: usize = 3;
/// How long load balancing avoids an unreachable endpoint, provided that other endpoints are
/// available.
const FAILURE_BACKOFF: Duration = Duration::from_secs(10);

/// The application protocol that a backend's endpoints use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BackendProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// Cleartext HTTP/2 (h2c), as used by gRPC servers.
    Http2,
    /// HTTP over TLS. The endpoint's certificate is verified only if a `BackendTLSPolicy` applies.
    Https,
    /// HTTP/2 over TLS, with the verification of [`Https`](Self::Https).
    Http2OverTls,
}

impl BackendProtocol {
    /// Parses a Service port's `appProtocol`. Missing or unknown values mean HTTP/1.1.
    pub(crate) fn from_app_protocol(name: Option<&str>) -> Self {
        match name {
            Some("kubernetes.io/h2c" | "grpc" | "h2c") => Self::Http2,
            Some("https") => Self::Https,
            _ => Self::Http1,
        }
    }
}

/// An endpoint of a Service, with its load and failure state.
#[derive(Debug)]
pub(crate) struct BackendEndpoint {
    pub(crate) address: SocketAddr,
    /// The number of requests in flight. All threads share it: a thread that counted only its own
    /// would rarely see that an endpoint is slow.
    in_flight: AtomicUsize,
    /// The time until which load balancing avoids the endpoint after a failure. The time is
    /// measured in milliseconds from the instant in the `since` field. Zero means that the endpoint
    /// has never failed.
    backoff_until: AtomicU64,
    since: Instant,
    token: OnceLock<u64>,
}

impl BackendEndpoint {
    fn new(address: SocketAddr) -> Self {
        Self {
            address,
            in_flight: AtomicUsize::new(0),
            backoff_until: AtomicU64::new(0),
            since: Instant::now(),
            token: OnceLock::new(),
        }
    }

    /// Returns the endpoint's token for affinity cookies, which is the same on all proxies.
    pub(crate) fn token(&self) -> u64 {
        *self.token.get_or_init(|| {
            let hash = digest(&SHA256, self.address.to_string().as_bytes());
            u64::from_be_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
        })
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Marks the endpoint as unreachable, so that load balancing avoids it for a backoff period.
    pub(crate) fn mark_failed(&self) {
        let rest = u64::try_from(FAILURE_BACKOFF.as_millis()).unwrap_or(u64::MAX);
        (self.backoff_until).store(self.elapsed_ms().saturating_add(rest), Ordering::Relaxed);
    }

    fn is_backing_off(&self) -> bool {
        let until = self.backoff_until.load(Ordering::Relaxed);
        until != 0 && self.elapsed_ms() < until
    }
}

/// A guard that counts as one request in flight on an endpoint, for as long as the guard exists.
#[derive(Debug)]
pub(crate) struct EndpointLease(pub(crate) Arc<BackendEndpoint>);

impl EndpointLease {
    fn new(endpoint: &Arc<BackendEndpoint>) -> Self {
        endpoint.in_flight.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(endpoint))
    }
}

impl Drop for EndpointLease {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The backend endpoints, keyed by address, for all routing tables that are still in use. The
/// tables share these entries, so an endpoint keeps its count of requests in flight and its failure
/// backoff when the routing table is rebuilt.
#[derive(Debug, Default)]
pub(crate) struct EndpointRegistry(Mutex<HashMap<SocketAddr, Weak<BackendEndpoint>>>);

impl EndpointRegistry {
    pub(crate) fn get_or_insert(&self, at: SocketAddr) -> Arc<BackendEndpoint> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.get(&at).and_then(Weak::upgrade) {
            return known;
        }
        let new = Arc::new(BackendEndpoint::new(at));
        all.insert(at, Arc::downgrade(&new));
        new
    }

    /// Removes the endpoints that are no longer referenced.
    pub(crate) fn prune(&self) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, it| it.strong_count() > 0);
    }
}

/// A Service port that requests are forwarded to, with its endpoints.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServiceBackend {
    /// The display name, as `namespace/name:port`.
    pub(crate) name: String,
    pub(crate) protocol: BackendProtocol,
    /// The version of the PROXY protocol header to send to endpoints, if any.
    pub(crate) proxy_protocol: Option<ProxyProtocol>,
    /// The TLS configuration, including certificate verification, if a `BackendTLSPolicy` applies
    /// to this backend. It overrides the TLS setting of `protocol`.
    pub(crate) tls: Option<Arc<BackendTls>>,
    /// A replacement for [`CONNECT_TIMEOUT`].
    pub(crate) connect_timeout: Option<Duration>,
    /// The `host:port` of an `ExternalName` Service, whose endpoints each request looks up.
    pub(crate) external_name: Option<String>,
    pub(crate) endpoints: Vec<Arc<BackendEndpoint>>,
}

impl ServiceBackend {
    /// Returns whether the backend has neither endpoints nor a name to resolve.
    pub(crate) fn is_empty(&self) -> bool {
        self.endpoints.is_empty() && self.external_name.is_none()
    }

    /// Returns the TLS configuration for HTTP requests, or `None` for cleartext.
    pub(crate) fn http_tls(&self) -> Option<&BackendTls> {
        let is_https = matches!(
            self.protocol,
            BackendProtocol::Https | BackendProtocol::Http2OverTls
        );
        (self.tls.as_deref()).or_else(|| is_https.then(BackendTls::unverified))
    }

    /// Connects to the endpoint `to`, and sends a PROXY protocol header if the Service requires
    /// one.
    ///
    /// # Errors
    /// Fails if the endpoint is unreachable.
    pub(crate) async fn connect(
        &self,
        to: SocketAddr,
        addrs: &ConnectionAddrs,
    ) -> io::Result<TcpStream> {
        proxy_header::connect(to, self.proxy_protocol.zip(Some(addrs))).await
    }

    /// Returns the endpoint with an affinity `token`, unless it has recently failed.
    pub(crate) fn with_token(&self, token: u64) -> Option<EndpointLease> {
        let found = self.endpoints.iter().find(|it| it.token() == token);
        found
            .filter(|it| !it.is_backing_off())
            .map(EndpointLease::new)
    }

    /// Picks two endpoints at random and returns the one with fewer requests in flight (power of
    /// two choices). Skips the endpoints in `tried`. An endpoint that has recently failed is used
    /// only as a last resort. An IP family that has not been tried is preferred, because the pods
    /// of a dual-stack Service may listen on only one.
    pub(crate) fn choose(&self, tried: &[SocketAddr]) -> Option<EndpointLease> {
        if let ([only], []) = (&self.endpoints[..], tried) {
            return Some(EndpointLease::new(only));
        }
        let open = |it: &&Arc<BackendEndpoint>| it.in_flight.load(Ordering::Relaxed);
        // Usually every endpoint qualifies, and the choice must not cost a pass over all of them.
        if tried.is_empty() {
            let one = || self.endpoints.choose(&mut rand::rng());
            let two = [one()?, one()?];
            if !two.iter().any(|it| it.is_backing_off()) {
                return two.into_iter().min_by_key(open).map(EndpointLease::new);
            }
        }
        let fresh = |it: &&Arc<BackendEndpoint>| !tried.contains(&it.address);
        let any = |wanted: &dyn Fn(&&Arc<BackendEndpoint>) -> bool| {
            let count = self.endpoints.iter().filter(wanted).count();
            let one = || {
                let place = rand::rng().random_range(0..count);
                self.endpoints.iter().filter(wanted).nth(place)
            };
            let two = (count > 0).then(|| [one(), one()])?;
            two.into_iter().flatten().min_by_key(open)
        };
        let is_new_family = |at: SocketAddr| tried.iter().all(|it| it.is_ipv6() != at.is_ipv6());
        any(&|it| is_new_family(it.address) && !it.is_backing_off())
            .or_else(|| any(&|it| fresh(it) && !it.is_backing_off()))
            .or_else(|| any(&|it| fresh(it)))
            .map(EndpointLease::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_attempt_uses_the_other_ip_family() {
        let registry = EndpointRegistry::default();
        let addresses = ["10.0.0.1:80", "10.0.0.2:80", "[fd00::1]:80", "[fd00::2]:80"];
        let addresses = addresses.map(|it| it.parse().expect("an address"));
        let backend = ServiceBackend {
            endpoints: addresses.map(|it| registry.get_or_insert(it)).into(),
            ..ServiceBackend::default()
        };
        for first in addresses.repeat(20) {
            let second = backend.choose(&[first]).expect("an endpoint");
            assert_ne!(second.0.address.is_ipv6(), first.is_ipv6());
        }
    }

    #[test]
    fn choose_balances_load_and_avoids_failed_endpoints() {
        let endpoints = EndpointRegistry::default();
        let at = |last: u8| SocketAddr::from(([192, 0, 2, last], 80));
        let backend = ServiceBackend {
            endpoints: (1..=3)
                .map(|last| endpoints.get_or_insert(at(last)))
                .collect(),
            ..ServiceBackend::default()
        };
        let mut turns = Vec::new();
        for _ in 0..300 {
            turns.extend(backend.choose(&[]));
        }
        for endpoint in &backend.endpoints {
            let open = endpoint.in_flight.load(Ordering::Relaxed);
            assert!((80..120).contains(&open), "{open}");
        }
        turns.clear();
        backend.endpoints[0].mark_failed();
        for _ in 0..50 {
            let turn = backend.choose(&[at(2)]).expect("one is left");
            assert_eq!(turn.0.address, at(3));
        }
        // An endpoint in backoff is used as a last resort.
        let turn = backend.choose(&[at(2), at(3)]).expect("one is left");
        assert_eq!(turn.0.address, at(1));
        drop(turn);
        assert!(backend.choose(&[at(1), at(2), at(3)]).is_none());
        // An endpoint's state lasts as long as any table references it.
        assert!(endpoints.get_or_insert(at(1)).is_backing_off());
        drop(backend);
        endpoints.prune();
        assert!(!endpoints.get_or_insert(at(1)).is_backing_off());
    }
}
