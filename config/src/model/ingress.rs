//! The keys of `[ingress]` that change how Ingresses are served.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The controller whose behaviour supplies the defaults of [`IngressBehavior`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IngressCompatibility {
    /// Viaduct's own defaults.
    #[default]
    None,
    /// The defaults of ingress-nginx.
    IngressNginx,
}

/// The settings of all Ingresses. They do not apply to Gateways.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a configuration key")]
pub struct IngressBehavior {
    /// The `Strict-Transport-Security` header of HTTPS responses. Empty sets none.
    pub hsts: String,
    /// Sends `X-Request-ID` to backends, and logs it. A client's own ID is kept.
    pub request_id: bool,
    /// Buffers a request body of unknown length, so that the backend gets a `Content-Length`.
    pub request_buffering: bool,
    /// The maximum size of a request body. 0 means no limit.
    pub max_body_bytes: u64,
    /// The timeout for connecting to a backend in seconds, 1 to 86400.
    pub connect_timeout_s: u32,
    /// The timeout for an idle backend in seconds, 1 to 86400.
    pub backend_timeout_s: u32,
    /// The number of retries of an idempotent request after a reset or a timeout, 0 to 10.
    pub retries: u32,
    /// Matches `ImplementationSpecific` paths as strings, so that `/api` covers `/api-docs`. Also
    /// redirects `/app` to a rule's path `/app/`.
    pub nginx_paths: bool,
    /// Also sends `X-Scheme`, `X-Forwarded-Scheme` and `X-Original-Forwarded-For` to backends.
    pub nginx_headers: bool,
    /// Lists every hop in `X-Forwarded-For`, rather than only the client.
    pub full_forwarded_for: bool,
    /// Forwards request headers with `_` in their name.
    pub underscores_in_headers: bool,
    /// Accepts extra spaces in an HTTP/1 request line, and HTTP/1.0 without `Host`. Percent-encodes
    /// characters that a URL must not contain, such as `"`.
    pub lenient_requests: bool,
    /// Applies the extra annotations of ingress-nginx, such as `upstream-vhost`.
    pub extra_annotations: bool,
    /// Also reads ingress-nginx's annotations with the prefix `ingress.kubernetes.io/`.
    pub old_annotation_prefix: bool,
    /// Allows Ingress backends of type `ExternalName` that are outside the cluster.
    pub external_names: bool,
    /// The TLS Secret for hosts without a certificate of their own, as `namespace/name`.
    pub default_certificate: Option<String>,
    /// The namespaces that may use a host, by host. `"*"` means all, and the host `""` stands for
    /// rules without one.
    pub shared_hosts: BTreeMap<String, Vec<String>>,
    /// The Services (`namespace/name`), addresses and CIDRs that any Ingress's `auth-url` may reach.
    pub auth_services: Vec<String>,
}

impl Default for IngressBehavior {
    fn default() -> Self {
        Self {
            hsts: String::new(),
            request_id: false,
            request_buffering: false,
            max_body_bytes: 0,
            connect_timeout_s: 3,
            backend_timeout_s: 60,
            retries: 0,
            nginx_paths: false,
            nginx_headers: false,
            full_forwarded_for: true,
            underscores_in_headers: true,
            lenient_requests: false,
            extra_annotations: false,
            old_annotation_prefix: false,
            external_names: false,
            default_certificate: None,
            shared_hosts: BTreeMap::new(),
            auth_services: Vec::new(),
        }
    }
}

impl IngressBehavior {
    /// Returns the settings that match the defaults of ingress-nginx.
    #[must_use]
    pub fn ingress_nginx() -> Self {
        Self {
            hsts: "max-age=31536000; includeSubDomains".to_owned(),
            request_id: true,
            request_buffering: true,
            max_body_bytes: 1 << 20,
            connect_timeout_s: 5,
            retries: 2,
            nginx_paths: true,
            nginx_headers: true,
            full_forwarded_for: false,
            underscores_in_headers: false,
            lenient_requests: true,
            extra_annotations: true,
            old_annotation_prefix: true,
            ..Self::default()
        }
    }
}
