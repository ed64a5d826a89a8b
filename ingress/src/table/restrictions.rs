//! Decides whether a request that matched an Ingress rule is forwarded, redirected or denied.

use std::sync::Arc;

/// The path prefix of ACME HTTP-01 challenges (RFC 8555, section 8.3). Requests for these paths
/// arrive before the host has a certificate.
pub(crate) const CHALLENGES: &str = "/.well-known/acme-challenge/";

/// The requests that a restriction denies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DenialScope {
    All,
    /// Requests from IPv6 clients.
    Ipv6,
    /// Plain HTTP requests that are not redirected to HTTPS.
    PlainHttp,
    /// Plain HTTP requests for a host that an Ingress lists under `tls`, unless the requests are
    /// redirected to HTTPS.
    PlainHttpToTlsHosts,
}

/// The restrictions of one Ingress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Restrictions {
    /// The classes of requests that are denied, in sorted order. Each entry holds a class and the
    /// name of an annotation that causes those requests to be denied.
    pub(crate) denials: Vec<(DenialScope, Arc<str>)>,
    /// Whether the Ingress asks for TLS on every host that its rules match. That is the case if the
    /// Ingress matches requests for any host, and also has a `tls` entry that lists no hosts.
    /// `force-ssl-redirect` also asks for that.
    pub(crate) tls_for_any_host: bool,
    /// Whether the Ingress turns the redirect to HTTPS off for its own paths.
    pub(crate) keeps_plain_http: bool,
}

/// The properties of a client that restrictions depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestOrigin {
    /// Whether the client uses HTTPS, either to connect to this proxy or to connect to a trusted
    /// proxy in front of this one.
    pub(crate) is_secure: bool,
    pub(crate) is_ipv6: bool,
}

/// The TLS configuration of a host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostTls {
    /// Whether an Ingress lists the host under `tls`, with or without a usable Secret.
    pub(crate) is_listed: bool,
    /// Whether plain HTTP requests are redirected to HTTPS, as set by `[ingress] redirect` in the
    /// configuration.
    pub(crate) redirect: bool,
}

/// The verdict on a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestVerdict {
    Forward,
    RedirectToHttps,
    /// Respond with status 503 because of the named annotation.
    Deny(Arc<str>),
}

impl Restrictions {
    /// Returns the annotation that causes every request to be denied, if any.
    pub(crate) fn denied_by(&self) -> Option<&str> {
        let all = self
            .denials
            .iter()
            .find(|(scope, _)| *scope == DenialScope::All);
        all.map(|(_, annotation)| &**annotation)
    }

    /// Returns whether a restriction with this `scope` denies plain HTTP requests for a host with
    /// the TLS configuration `host`.
    pub(crate) fn denies_plain_http(&self, scope: DenialScope, host: HostTls) -> bool {
        let wants_tls = host.is_listed || self.tls_for_any_host;
        match scope {
            DenialScope::All => true,
            DenialScope::Ipv6 => false,
            DenialScope::PlainHttp => !(wants_tls && host.redirect) || self.keeps_plain_http,
            DenialScope::PlainHttpToTlsHosts => wants_tls && !host.redirect,
        }
    }

    /// Decides whether to forward, redirect or deny a request. `host` is the TLS configuration of
    /// the request's host.
    pub(crate) fn verdict(
        &self,
        origin: RequestOrigin,
        host: HostTls,
        path: &str,
    ) -> RequestVerdict {
        let is_plain = !origin.is_secure && !path.starts_with(CHALLENGES);
        let denial = self.denials.iter().find(|(scope, _)| match scope {
            DenialScope::All => true,
            DenialScope::Ipv6 => origin.is_ipv6,
            DenialScope::PlainHttp | DenialScope::PlainHttpToTlsHosts => {
                is_plain && self.denies_plain_http(*scope, host)
            }
        });
        if let Some((_, annotation)) = denial {
            RequestVerdict::Deny(Arc::clone(annotation))
        } else if is_plain
            && host.redirect
            && !self.keeps_plain_http
            && (host.is_listed || self.tls_for_any_host)
        {
            RequestVerdict::RedirectToHttps
        } else {
            RequestVerdict::Forward
        }
    }
}
