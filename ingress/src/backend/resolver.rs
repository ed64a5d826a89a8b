//! Resolves and caches the hostnames of authentication services and `ExternalName` backends.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use http::uri::Authority;
use tokio::net::lookup_host;
use tokio::sync::OnceCell;

use super::{EndpointRegistry, ServiceBackend};
use crate::tls::backend_tls::BackendTls;

/// How long the addresses of a service are cached.
const ADDRESS_TTL: Duration = Duration::from_secs(10);
/// How long a lookup without a usable address is cached.
const FAILURE_TTL: Duration = Duration::from_secs(1);

/// The resolved services, by authority and use of TLS.
#[derive(Debug, Default)]
pub(crate) struct Resolver {
    resolved: Mutex<HashMap<(String, bool), Arc<Lookup>>>,
    endpoints: EndpointRegistry,
}

/// A DNS lookup, which all concurrent requests for the service share.
#[derive(Debug)]
struct Lookup {
    began: Instant,
    tls: Option<Arc<BackendTls>>,
    backend: OnceCell<Arc<ServiceBackend>>,
}

impl Lookup {
    fn is_fresh(&self) -> bool {
        let has_failed = self.backend.get().is_some_and(|it| it.endpoints.is_empty());
        self.began.elapsed() < if has_failed { FAILURE_TTL } else { ADDRESS_TTL }
    }
}

/// Returns whether a service may have this address. Link-local addresses include the metadata
/// services of clouds, and Linux takes an unspecified address for the local host.
pub(crate) fn is_permitted(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(it) => !it.is_link_local() && !it.is_unspecified(),
        IpAddr::V6(it) => !it.is_unicast_link_local() && !it.is_unspecified(),
    }
}

impl Resolver {
    /// Returns a backend with the permitted addresses of `authority`, of which there may be none.
    pub(crate) async fn resolve(&self, authority: &str, is_https: bool) -> Arc<ServiceBackend> {
        let Ok(parsed) = authority.parse::<Authority>() else {
            return Arc::default();
        };
        let host = parsed.host().trim_matches(['[', ']']);
        let port = parsed.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let lookup = self.lookup((authority.to_owned(), is_https), host);
        let backend = lookup.backend.get_or_init(|| async {
            let found = lookup_host((host, port)).await.into_iter().flatten();
            let (permitted, refused): (Vec<_>, Vec<_>) =
                found.partition(|it| is_permitted(it.ip()));
            if !refused.is_empty() {
                tracing::warn!(authority, "a service may not use the addresses {refused:?}");
            }
            let endpoints = permitted.into_iter();
            Arc::new(ServiceBackend {
                endpoints: endpoints
                    .map(|it| self.endpoints.get_or_insert(it))
                    .collect(),
                tls: lookup.tls.clone(),
                ..ServiceBackend::default()
            })
        });
        Arc::clone(backend.await)
    }

    /// Returns the cached lookup for `key`, or a new one that has not run yet.
    fn lookup(&self, key: (String, bool), host: &str) -> Arc<Lookup> {
        let mut all = self.resolved.lock().unwrap_or_else(PoisonError::into_inner);
        let tls = match all.get(&key) {
            Some(known) if known.is_fresh() => return Arc::clone(known),
            // Pooled connections belong to a TLS configuration.
            Some(known) => known.tls.clone(),
            None => (key.1).then(|| Arc::new(BackendTls::unverified_with_sni(host))),
        };
        all.retain(|_, it| it.began.elapsed() < 6 * ADDRESS_TTL);
        self.endpoints.prune();
        let lookup = Arc::new(Lookup {
            began: Instant::now(),
            tls,
            backend: OnceCell::new(),
        });
        all.insert(key, Arc::clone(&lookup));
        lookup
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_and_unspecified_addresses_are_refused() {
        let permits = |it: &str| is_permitted(it.parse().expect("an address"));
        for it in "169.254.0.1 ::ffff:169.254.0.1 fe80::1 0.0.0.0 ::ffff:0.0.0.0 ::".split(' ') {
            assert!(!permits(it), "{it}");
        }
        for it in "10.96.0.1 127.0.0.1 fd00::1 2001:db8::1".split(' ') {
            assert!(permits(it), "{it}");
        }
    }
}
