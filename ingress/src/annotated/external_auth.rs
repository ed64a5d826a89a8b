//! The configuration of external authentication, and the addresses of its service.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use http::{HeaderName, Method};
use tokio::net::lookup_host;

use super::template::Template;
use crate::backend::{EndpointRegistry, ServiceBackend};
use crate::backend_tls::BackendTls;

/// How long the addresses of a service are cached.
const ADDRESS_TTL: Duration = Duration::from_secs(10);

/// A service that approves each request.
#[derive(Debug)]
pub(crate) struct ExternalAuth {
    pub(crate) is_https: bool,
    /// The host and optional port. `$host` stands for the host of the request.
    pub(crate) authority: String,
    pub(crate) target: Template,
    pub(crate) method: Method,
    /// The value of `X-Auth-Request-Redirect`, if it is not the request's target.
    pub(crate) request_redirect: Option<Template>,
    /// The URL to which a client is redirected if the service responds with 401.
    pub(crate) sign_in: Option<Template>,
    /// The headers that are copied from the service's response to the backend's request.
    pub(crate) response_headers: Vec<HeaderName>,
    /// Whether the service's cookies are also added to a backend's error responses.
    pub(crate) always_sets_cookie: bool,
}

/// The resolved authentication services, by authority and use of TLS.
#[derive(Debug, Default)]
pub(crate) struct AuthServices {
    resolved: Mutex<HashMap<(String, bool), Resolved>>,
    endpoints: EndpointRegistry,
}

type Resolved = (Instant, Arc<ServiceBackend>);

impl AuthServices {
    /// Returns a backend with the addresses of `authority`, or `None` if its name does not resolve.
    pub(crate) async fn resolve(
        &self,
        authority: &str,
        is_https: bool,
    ) -> Option<Arc<ServiceBackend>> {
        let lock = || self.resolved.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (authority.to_owned(), is_https);
        let known = lock().get(&key).cloned();
        if let Some((at, backend)) = &known
            && at.elapsed() < ADDRESS_TTL
        {
            return Some(Arc::clone(backend));
        }
        let parsed: http::uri::Authority = authority.parse().ok()?;
        let host = parsed.host().trim_matches(['[', ']']);
        let port = parsed.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let addresses = lookup_host((host, port)).await.ok()?;
        let tls = match known {
            // Pooled connections belong to a TLS configuration.
            Some((_, backend)) => backend.tls.clone(),
            None => is_https.then(|| Arc::new(BackendTls::unverified_with_sni(host))),
        };
        let backend = Arc::new(ServiceBackend {
            endpoints: addresses
                .map(|it| self.endpoints.get_or_insert(it))
                .collect(),
            tls,
            ..ServiceBackend::default()
        });
        let mut all = lock();
        all.retain(|_, (at, _)| at.elapsed() < 6 * ADDRESS_TTL);
        all.insert(key, (Instant::now(), Arc::clone(&backend)));
        self.endpoints.prune();
        Some(backend)
    }
}
