//! Parses the annotations that restrict access: source ranges, authentication and client
//! certificates.

use std::sync::Arc;

use http::Method;
use http::uri::Authority;
use viaduct_model::{Certificate, Cluster, Ingress, ObjectName};

use super::reader::{Outcome, Reader, boolean, number, one_of, ranges};
use super::snippets;
use crate::annotated::SourceRanges;
use crate::annotated::basic_auth::BasicAuth;
use crate::annotated::client_certificates::{self, ClientCertificatePolicy, Requirement};
use crate::annotated::external_auth::ExternalAuth;
use crate::annotated::template::Template;
use crate::compile::filters::{header_name, validate_header_changes};
use crate::compile::ingresses::annotations::items;
use crate::matching::pattern::Pattern;
use crate::table::action::HeaderChanges;

/// The annotations that only tune the performance of external authentication.
const TUNING: [&str; 4] = [
    "auth-keepalive",
    "auth-keepalive-requests",
    "auth-keepalive-share-vars",
    "auth-keepalive-timeout",
];

/// The Secrets that an Ingress may use: those of its own namespace.
#[derive(Clone, Copy)]
pub(super) struct Secrets<'a>(pub(super) &'a Cluster, pub(super) &'a Arc<str>);

impl Secrets<'_> {
    /// Parses the Secret with the reference `NAME` or `NAMESPACE/NAME`.
    pub(super) fn read<T>(
        self,
        reference: &str,
        parse: impl FnOnce(&Certificate) -> Result<T, String>,
    ) -> Result<T, String> {
        let (namespace, name) = reference.split_once('/').unwrap_or((self.1, reference));
        if namespace != &**self.1 {
            return Err(format!("Secret {reference:?} is in another namespace"));
        }
        let secret = self.0.web.certificates.get(&ObjectName {
            namespace: Arc::clone(self.1),
            name: name.into(),
        });
        let secret = secret.ok_or_else(|| format!("there is no Secret {name:?}"))?;
        parse(secret).map_err(|why| format!("Secret {name:?} is unusable: {why}"))
    }
}

pub(super) fn source_ranges(reader: &mut Reader<'_>) -> SourceRanges {
    let allowed = ["allowlist-source-range", "whitelist-source-range"];
    let allowed = allowed.map(|it| reader.protection(it, ranges));
    SourceRanges {
        allowed: allowed.into_iter().flatten().collect(),
        denied: reader
            .protection("denylist-source-range", ranges)
            .unwrap_or_default(),
    }
}

/// Denies requests if `satisfy: any` would let one of several `checks` replace the others.
pub(super) fn satisfy(reader: &mut Reader<'_>, checks: usize) {
    let is_any = reader.setting("satisfy", one_of(&[("all", false), ("any", true)]));
    if is_any == Some(true) && checks > 1 {
        let cause = "Viaduct cannot let one access check replace another".to_owned();
        let outcome = if reader.is_waived("satisfy") {
            Outcome::Ignored
        } else {
            Outcome::Denies
        };
        reader.record("satisfy", outcome(cause));
    }
}

pub(super) fn basic_auth(reader: &mut Reader<'_>, secrets: Secrets<'_>) -> Option<Arc<BasicAuth>> {
    let has_secret = reader.restricts("auth-secret");
    reader.protection("auth-type", |kind| {
        one_of(&[("basic", ())])(kind)?;
        has_secret
            .then_some(())
            .ok_or_else(|| "auth-secret is missing".to_owned())
    })?;
    reader.protection("auth-secret-type", one_of(&[("auth-file", ())]));
    let realm = reader.setting("auth-realm", Ok).unwrap_or_default();
    let users = |name| secrets.read(name, |it| BasicAuth::new(&it.htpasswd, realm));
    reader.protection("auth-secret", users).map(Arc::new)
}

pub(super) fn external_auth(reader: &mut Reader<'_>, ingress: &Ingress) -> Option<ExternalAuth> {
    let (is_https, authority, target) =
        reader.protection("auth-url", |it| auth_url(it, ingress))?;
    for name in TUNING {
        reader.setting(name, Ok);
    }
    for name in ["auth-cache-duration", "auth-cache-key"] {
        let cause = "Viaduct caches no responses of the service";
        reader.setting(name, |_| Err::<(), _>(cause.to_owned()));
    }
    let parameter = reader
        .protection("auth-signin-redirect-param", Ok)
        .unwrap_or("rd");
    let method = |it: &str| it.parse().map_err(|_| format!("{it:?} is not a method"));
    let headers = reader.protection("auth-response-headers", |list| {
        let changes = HeaderChanges {
            remove: items(list).map(header_name).collect::<Result<_, _>>()?,
            ..HeaderChanges::default()
        };
        validate_header_changes(&changes).map(|()| changes.remove)
    });
    Some(ExternalAuth {
        is_https,
        authority,
        target,
        method: reader
            .protection("auth-method", method)
            .unwrap_or(Method::GET),
        request_redirect: reader.protection("auth-request-redirect", Template::parse),
        request_headers: reader
            .protection("auth-snippet", snippets::for_auth)
            .unwrap_or_default(),
        sign_in: reader.protection("auth-signin", |url| sign_in(url, parameter)),
        response_headers: headers.unwrap_or_default(),
        always_sets_cookie: reader.protection("auth-always-set-cookie", boolean) == Some(true),
    })
}

/// Splits the URL of an authentication service into its use of TLS, authority and target.
fn auth_url(url: &str, ingress: &Ingress) -> Result<(bool, String, Template), String> {
    let Some((scheme @ ("http" | "https"), rest)) = url.split_once("://") else {
        return Err("the URL must start with http:// or https://".to_owned());
    };
    let end = [rest.find(['/', '?']), rest.find("$request_uri")];
    let (authority, target) = rest.split_at(end.into_iter().flatten().min().unwrap_or(rest.len()));
    // A client must not be able to select the server that approves its request.
    let mut hosts = ingress.rules.iter().map(|it| it.host.as_deref());
    let is_fixed =
        ingress.default.is_none() && hosts.all(|it| it.is_some_and(|it| !it.contains('*')));
    if authority.contains("$host") && !is_fixed {
        return Err("$host needs rules with exact hosts, and no default backend".to_owned());
    }
    let sample = authority.replace("$host", "host");
    if sample.contains(['$', '@']) || sample.parse::<Authority>().is_err() {
        return Err("the URL has no valid host".to_owned());
    }
    let slash = if target.starts_with(['/', '$']) {
        ""
    } else {
        "/"
    };
    let target = Template::parse(&[slash, target].concat())?;
    Ok((scheme == "https", authority.to_owned(), target))
}

/// Adds the original URL to the query of a sign-in URL, unless the query has that `parameter`.
fn sign_in(url: &str, parameter: &str) -> Result<Template, String> {
    let query = url.split_once('?').map(|(_, query)| query);
    let mut pairs = query.into_iter().flat_map(|it| it.split('&'));
    if pairs.any(|it| it.split('=').next() == Some(parameter)) {
        return Template::parse(url);
    }
    let joint = if query.is_some() { '&' } else { '?' };
    Template::parse(&format!(
        "{url}{joint}{parameter}=$scheme://$http_host$escaped_request_uri"
    ))
}

pub(super) fn client_certificates(
    reader: &mut Reader<'_>,
    secrets: Secrets<'_>,
) -> Option<Arc<ClientCertificatePolicy>> {
    let authorities = |secret: &Certificate| {
        if secret.has_revocation_list {
            return Err("revocation lists (`ca.crl`) are not supported".to_owned());
        }
        client_certificates::verifier(&secret.authorities)
    };
    let verifier = reader.protection("auth-tls-secret", |it| secrets.read(it, authorities))?;
    let modes = one_of(&[
        ("on", Requirement::Valid),
        ("optional", Requirement::ValidOrNone),
    ]);
    let passes = reader.protection("auth-tls-pass-certificate-to-upstream", boolean);
    Some(Arc::new(ClientCertificatePolicy {
        verifier,
        requirement: reader
            .protection("auth-tls-verify-client", modes)
            .unwrap_or(Requirement::Valid),
        depth: reader
            .protection("auth-tls-verify-depth", number)
            .unwrap_or(1) as usize,
        subject: reader.protection("auth-tls-match-cn", Pattern::anywhere),
        passes_certificate: passes == Some(true),
        error_page: reader.protection("auth-tls-error-page", Template::parse),
    }))
}
