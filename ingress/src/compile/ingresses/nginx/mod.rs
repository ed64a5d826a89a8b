//! Parses the annotations of ingress-nginx that Viaduct implements.
//!
//! Each annotation that is read gets an [`Outcome`]. All others are classified by their name, so an
//! unknown variant of an access restriction fails closed.

mod access;
mod reader;
mod snippets;
mod traffic;
mod upstream;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use viaduct_config::IngressBehavior;
use viaduct_model::{Cluster, Ingress, ObjectName, ServicePortRef};

use self::access::Secrets;
pub(super) use self::reader::{OLD_PREFIX, Outcome};
use self::reader::{Reader, boolean, one_of};
pub(super) use self::traffic::Canary;
use crate::annotated::client_certificates::ClientCertificatePolicy;
use crate::annotated::external_auth::ExternalAuth;
use crate::annotated::headers::HeaderEdits;
use crate::annotated::rate_limit::ClientUsages;
use crate::annotated::template::Template;
use crate::annotated::{AnnotatedRule, IngressSettings};
use crate::backend::{BackendProtocol, CONNECT_TIMEOUT, ServiceBackend};
use crate::compile::policies::BackendTlsCache;
use crate::headers::cors::CorsPolicy;
use crate::table::action::RetryPolicy;
use crate::tls::backend_tls::BackendTls;

const PROTOCOLS: [(&str, BackendProtocol); 4] = [
    ("HTTP", BackendProtocol::Http1),
    ("HTTPS", BackendProtocol::Https),
    ("GRPC", BackendProtocol::Http2),
    ("GRPCS", BackendProtocol::Http2OverTls),
];

/// The state of each Ingress's rate limits, which a new routing table takes over.
pub(in crate::compile) type RateLimitStates = HashMap<ObjectName, Arc<ClientUsages>>;

/// The inputs and caches that the annotations of all Ingresses share.
pub(super) struct ParseContext<'a, 'c> {
    pub(super) cluster: &'a Cluster,
    pub(super) behavior: &'a IngressBehavior,
    /// The result of [`has_defaults`].
    pub(super) has_defaults: bool,
    pub(super) rate_limits: &'c mut RateLimitStates,
    pub(super) tls_configs: &'c mut BackendTlsCache,
}

/// The parsed annotations of one Ingress.
#[derive(Debug, Default)]
pub(super) struct NginxAnnotations<'a> {
    /// The outcome of each annotation that was read, by its key.
    pub(super) outcomes: BTreeMap<String, Outcome>,
    pub(super) client_certificates: Option<Arc<ClientCertificatePolicy>>,
    /// Whether plain HTTP is redirected for all hosts (`true`) or for none (`false`), if it is not
    /// redirected for just the hosts under `tls`.
    pub(super) https_redirect: Option<bool>,
    pub(super) app_root: Option<Template>,
    pub(super) cors: Option<CorsPolicy>,
    pub(super) canary: Option<Canary>,
    /// Whether `[ingress]` changes the requests of an Ingress without annotations.
    pub(super) has_defaults: bool,
    pub(super) host_headers: Option<Arc<HeaderEdits>>,
    /// The key of `ssl-passthrough`, if it is on.
    pub(super) passthrough: Option<String>,
    pub(super) redirects_www: bool,
    pub(super) retry: Option<Arc<RetryPolicy>>,
    pub(super) default_backend: Option<(ObjectName, ServicePortRef)>,
    pub(super) backend_tls: Option<Arc<BackendTls>>,
    settings: Arc<IngressSettings>,
    pub(super) redirect: Option<(u16, Template)>,
    /// The `rewrite-target` as written. Even an unsupported one makes paths regular expressions.
    rewrite_text: Option<&'a str>,
    rewrite: Option<Template>,
    uses_regex: bool,
    protocol: Option<BackendProtocol>,
    connect_timeout: Option<Duration>,
}

impl<'a> NginxAnnotations<'a> {
    pub(super) fn parse(
        context: &mut ParseContext<'a, '_>,
        name: &ObjectName,
        ingress: &'a Ingress,
    ) -> Self {
        let mut all = Reader::new(&ingress.annotations, context.behavior);
        let has_defaults = context.has_defaults;
        if all.is_empty() && !has_defaults {
            return Self::default();
        }
        if let canary @ Some(_) = traffic::canary(&mut all) {
            // A canary inherits everything else from the main Ingress.
            return Self {
                outcomes: all.outcomes,
                canary,
                ..Self::default()
            };
        }
        let (reader, secrets) = (&mut all, Secrets(context.cluster, &name.namespace));
        let clients = || Arc::clone(context.rate_limits.entry(name.clone()).or_default());
        let settings = settings(reader, (ingress, secrets), clients);
        access::satisfy(reader, settings.access_checks());
        let is_passthrough = reader.protection("ssl-passthrough", boolean) == Some(true);
        let connect_timeout = reader.setting("proxy-connect-timeout", traffic::seconds);
        let usual = Duration::from_secs(context.behavior.connect_timeout_s.into());
        Self {
            client_certificates: access::client_certificates(reader, secrets),
            https_redirect: https_redirect(reader),
            app_root: reader.setting("app-root", traffic::app_root),
            cors: traffic::cors(reader),
            canary: None,
            settings: Arc::new(settings),
            redirect: traffic::redirect(reader),
            rewrite_text: reader.peek("rewrite-target").filter(|it| !it.is_empty()),
            rewrite: reader.setting("rewrite-target", Template::parse),
            uses_regex: reader.setting("use-regex", boolean) == Some(true),
            protocol: protocol(reader, is_passthrough),
            connect_timeout: connect_timeout.or((usual != CONNECT_TIMEOUT).then_some(usual)),
            has_defaults,
            host_headers: reader
                .protection("server-snippet", snippets::for_server)
                .map(Arc::new),
            passthrough: is_passthrough.then(|| reader.key("ssl-passthrough")),
            redirects_www: reader.peek("from-to-www-redirect") != Some("false")
                && reader.extra("from-to-www-redirect", boolean) == Some(true),
            retry: upstream::retry(reader),
            default_backend: upstream::default_backend(reader, secrets),
            backend_tls: upstream::tls(reader, secrets, context.tls_configs),
            outcomes: all.outcomes,
        }
    }

    pub(super) fn external_auth(&self) -> Option<&ExternalAuth> {
        self.settings.external_auth.as_ref()
    }

    /// Returns the `rewrite-target` of `path`. A target that equals the path rewrites nothing.
    fn rewrite_of(&self, path: &str) -> Option<&'a str> {
        self.rewrite_text
            .filter(|text| *text != path && !path.is_empty())
    }

    /// Returns whether the Ingress makes `path` a regular expression.
    pub(super) fn is_regex(&self, path: &str) -> bool {
        self.uses_regex || self.rewrite_of(path).is_some()
    }

    /// Returns the annotated behaviour of `path`, which is empty for the default backend.
    pub(super) fn rule(&self, path: &str) -> AnnotatedRule {
        let rewrite = self.rewrite_of(path).zip(self.rewrite.as_ref());
        // nginx redirects the client if the target of a rewrite is a URL.
        let to_url = rewrite
            .filter(|(text, _)| traffic::is_url(text))
            .map(|(text, url)| {
                let with_query = Template::parse(&format!("{text}$is_args$args"));
                let with_query = with_query
                    .ok()
                    .filter(|_| !text.contains('?') && !text.contains("$request_uri"));
                (302, with_query.unwrap_or_else(|| url.clone()))
            });
        AnnotatedRule {
            settings: Arc::clone(&self.settings),
            redirect: self.redirect.clone().or(to_url),
            rewrite: rewrite.map(|(_, target)| target.clone()),
            client_certificates: self.client_certificates.clone(),
            ..AnnotatedRule::default()
        }
    }

    /// Applies the annotated protocol, TLS and connect timeout to a backend.
    pub(super) fn adapt(&self, mut backend: Arc<ServiceBackend>) -> Arc<ServiceBackend> {
        if self.protocol.is_some() || self.connect_timeout.is_some() || self.backend_tls.is_some() {
            let own = Arc::make_mut(&mut backend);
            own.protocol = self.protocol.unwrap_or(own.protocol);
            own.connect_timeout = self.connect_timeout;
            if own.tls.is_none() && own.http_tls().is_some() {
                own.tls.clone_from(&self.backend_tls);
            }
        }
        backend
    }
}

/// Returns whether `behavior` changes the requests of an Ingress without annotations.
pub(super) fn has_defaults(behavior: &IngressBehavior) -> bool {
    let relevant = IngressBehavior {
        lenient_requests: false,
        extra_annotations: false,
        old_annotation_prefix: false,
        nginx_paths: false,
        external_names: false,
        default_certificate: None,
        shared_hosts: BTreeMap::new(),
        auth_services: Vec::new(),
        ..behavior.clone()
    };
    relevant != IngressBehavior::default()
}

fn settings(
    reader: &mut Reader<'_>,
    (ingress, secrets): (&Ingress, Secrets<'_>),
    clients: impl FnOnce() -> Arc<ClientUsages>,
) -> IngressSettings {
    let idle = Duration::from_secs(reader.behavior.backend_timeout_s.into());
    IngressSettings {
        sources: access::source_ranges(reader),
        max_body: reader
            .setting("proxy-body-size", traffic::size)
            .or(Some(reader.behavior.max_body_bytes))
            .filter(|it| *it > 0),
        read_timeout: reader
            .setting("proxy-read-timeout", traffic::seconds)
            .or(Some(idle)),
        send_timeout: reader.setting("proxy-send-timeout", traffic::seconds),
        affinity: traffic::affinity(reader),
        rate_limit: traffic::rate_limit(reader, clients),
        basic_auth: access::basic_auth(reader, secrets),
        external_auth: access::external_auth(reader, ingress),
        headers: upstream::headers(reader),
        buffers_requests: upstream::buffers_requests(reader),
        error_codes: upstream::error_codes(reader),
    }
}

/// Returns the protocol for HTTP requests. The backend of a passthrough host speaks only TLS.
fn protocol(reader: &mut Reader<'_>, is_passthrough: bool) -> Option<BackendProtocol> {
    let named = reader.setting("backend-protocol", one_of(&PROTOCOLS));
    if is_passthrough && named != Some(BackendProtocol::Http2OverTls) {
        return Some(BackendProtocol::Https);
    }
    named
}

/// Reads the two redirect annotations. A value of `true` gets no outcome, because plain HTTP must
/// still be denied where the configuration turns redirects off.
fn https_redirect(reader: &mut Reader<'_>) -> Option<bool> {
    let is_off = reader
        .peek("ssl-redirect")
        .is_some_and(|it| boolean(it) == Ok(false));
    if is_off {
        reader.record("ssl-redirect", Outcome::Implemented);
    }
    let is_forced = reader.restricts("force-ssl-redirect")
        && reader
            .peek("force-ssl-redirect")
            .is_some_and(|it| boolean(it) == Ok(true));
    (is_forced || is_off).then_some(is_forced)
}
