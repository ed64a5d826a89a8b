//! Parses the annotations of ingress-nginx that Viaduct implements.
//!
//! Each annotation that is read gets an [`Outcome`]. All others are classified by their name, so an
//! unknown variant of an access restriction fails closed.

mod access;
mod reader;
mod traffic;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use viaduct_model::{Cluster, Ingress, ObjectName};

use self::access::Secrets;
pub(super) use self::reader::Outcome;
use self::reader::{Reader, boolean, one_of};
pub(super) use self::traffic::Canary;
use crate::annotated::client_certificates::ClientCertificatePolicy;
use crate::annotated::rate_limit::ClientUsages;
use crate::annotated::template::Template;
use crate::annotated::{AnnotatedRule, IngressSettings};
use crate::backend::{BackendProtocol, ServiceBackend};
use crate::cors::CorsPolicy;

const PROTOCOLS: [(&str, BackendProtocol); 4] = [
    ("HTTP", BackendProtocol::Http1),
    ("HTTPS", BackendProtocol::Https),
    ("GRPC", BackendProtocol::Http2),
    ("GRPCS", BackendProtocol::Http2OverTls),
];

/// The state of each Ingress's rate limits, which a new routing table takes over.
pub(in crate::compile) type RateLimitStates = HashMap<ObjectName, Arc<ClientUsages>>;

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
    settings: Arc<IngressSettings>,
    redirect: Option<(u16, Template)>,
    /// The `rewrite-target` as written. Even an unsupported one makes paths regular expressions.
    rewrite_text: Option<&'a str>,
    rewrite: Option<Template>,
    uses_regex: bool,
    protocol: Option<BackendProtocol>,
    connect_timeout: Option<Duration>,
}

impl<'a> NginxAnnotations<'a> {
    pub(super) fn parse(
        cluster: &Cluster,
        (name, ingress): (&ObjectName, &'a Ingress),
        rate_limits: &mut RateLimitStates,
    ) -> Self {
        let Some(mut all) = Reader::new(&ingress.annotations) else {
            return Self::default();
        };
        if let canary @ Some(_) = traffic::canary(&mut all) {
            // A canary inherits everything else from the main Ingress.
            return Self {
                outcomes: all.outcomes,
                canary,
                ..Self::default()
            };
        }
        let (reader, secrets) = (&mut all, Secrets(cluster, &name.namespace));
        let clients = || Arc::clone(rate_limits.entry(name.clone()).or_default());
        let settings = IngressSettings {
            sources: access::source_ranges(reader),
            max_body: reader
                .setting("proxy-body-size", traffic::size)
                .filter(|it| *it > 0),
            read_timeout: reader.setting("proxy-read-timeout", traffic::seconds),
            send_timeout: reader.setting("proxy-send-timeout", traffic::seconds),
            affinity: traffic::affinity(reader),
            rate_limit: traffic::rate_limit(reader, clients),
            basic_auth: access::basic_auth(reader, secrets),
            external_auth: access::external_auth(reader, ingress),
        };
        access::satisfy(reader, settings.access_checks());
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
            protocol: reader.setting("backend-protocol", one_of(&PROTOCOLS)),
            connect_timeout: reader.setting("proxy-connect-timeout", traffic::seconds),
            outcomes: all.outcomes,
        }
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
            canary: None,
            client_certificates: self.client_certificates.clone(),
        }
    }

    /// Applies the annotated protocol and connect timeout to a backend.
    pub(super) fn adapt(&self, mut backend: Arc<ServiceBackend>) -> Arc<ServiceBackend> {
        if self.protocol.is_some() || self.connect_timeout.is_some() {
            let own = Arc::make_mut(&mut backend);
            own.protocol = self.protocol.unwrap_or(own.protocol);
            own.connect_timeout = self.connect_timeout;
        }
        backend
    }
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
