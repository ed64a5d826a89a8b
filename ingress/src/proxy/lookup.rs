//! Finds the routing rule for a request, and decides whether the request is redirected.

use std::borrow::Cow;
use std::ptr;
use std::sync::Arc;

use pingora_core::Result;
use pingora_http::RequestHeader;
use pingora_proxy::Session;

use super::HttpHandler;
use super::session::{authority, client, host_without_port, is_secure};
use crate::action::{Scheme, query};
use crate::connection::{belongs_to_gateway, client_sni};
use crate::request::{self, InvalidTarget};
use crate::restrictions::{RequestOrigin, RequestVerdict};
use crate::table::{RequestView, RoutingRule};

/// The rule that a request matched, with the details of the match.
pub(super) struct MatchedRule {
    /// The port number that the client connected to. Only the number is stored, because a reference
    /// to the `ListenPort` would keep an old routing table alive for the whole request.
    pub(super) port: u16,
    pub(super) rule: Arc<RoutingRule>,
    /// The normalized request path.
    pub(super) path: String,
    pub(super) verdict: RequestVerdict,
}

/// The result of looking up a request in the routing table.
pub(super) enum RuleLookup {
    Rule(MatchedRule),
    NoMatch,
    /// The request arrived on the wrong connection. Either the request's host selects a different
    /// listener than the connection's SNI does, or the port has been reassigned to another Gateway
    /// since the client connected.
    Misdirected,
}

impl HttpHandler {
    /// Looks up the rule for a request in the current routing table.
    pub(super) fn find(&self, session: &Session) -> Result<RuleLookup, InvalidTarget> {
        let request = session.req_header();
        let host = request::normalize_host(authority(request)?)?;
        let path = request::normalize_path(request.raw_path())?;
        let at = session.server_addr().and_then(|it| it.as_inet());
        let table = self.shared.table.load();
        let Some(port) = at.and_then(|at| table.ports.get(&at.port())) else {
            return Ok(RuleLookup::NoMatch);
        };
        if session
            .digest()
            .is_some_and(|it| !belongs_to_gateway(it, &port.gateway))
        {
            return Ok(RuleLookup::Misdirected);
        }
        if let Some(name) = session.digest().and_then(client_sni) {
            let [here, there] = [name, &host].map(|host| port.listeners.matching(host).next());
            if there.is_some_and(|there| here.is_none_or(|here| !ptr::eq(here, there))) {
                return Ok(RuleLookup::Misdirected);
            }
        }
        let request_view = RequestView {
            host: &host,
            path: &path,
            query: query(request.raw_path()).get(1..).unwrap_or_default(),
            method: &request.method,
            headers: &request.headers,
        };
        let Some(rule) = port.find(&request_view) else {
            return Ok(RuleLookup::NoMatch);
        };
        let origin = RequestOrigin {
            is_secure: self.is_secure(session),
            is_ipv6: self.is_ipv6(session),
        };
        Ok(RuleLookup::Rule(MatchedRule {
            verdict: port.verdict(rule, &request_view, origin),
            port: port.number,
            rule: Arc::clone(rule),
            path: path.into_owned(),
        }))
    }

    /// Returns whether the client is a trusted proxy.
    pub(super) fn trusts(&self, session: &Session) -> bool {
        client(session).is_some_and(|it| self.shared.options.trusts(it.ip()))
    }

    /// Returns whether the client used HTTPS, either to connect to this proxy or to connect to a
    /// trusted proxy in front of this one.
    fn is_secure(&self, session: &Session) -> bool {
        let forwarded_proto = session.get_header("x-forwarded-proto");
        is_secure(session)
            || forwarded_proto.is_some_and(|it| it == "https") && self.trusts(session)
    }

    /// Returns whether the client has an IPv6 address, or a trusted proxy reports an IPv6 address
    /// for the original client.
    fn is_ipv6(&self, session: &Session) -> bool {
        let reported = session.req_header().headers.get_all("x-forwarded-for");
        let mut hops = reported
            .iter()
            .flat_map(|it| it.as_bytes().split(|byte| *byte == b','));
        // An IPv4 address with a port has only one colon.
        let is_ipv6 = |hop: &[u8]| hop.split(|byte| *byte == b':').nth(2).is_some();
        client(session).is_none_or(|it| it.is_ipv6()) || hops.any(is_ipv6) && self.trusts(session)
    }

    /// Returns the HTTPS URL to redirect a request to.
    fn https_location(&self, request: &RequestHeader) -> Result<String, InvalidTarget> {
        let authority = authority(request)?;
        let mut host = Cow::Borrowed(authority);
        let name = host_without_port(request);
        if name != authority {
            // An explicit port means that the client connected directly to the proxy, not through
            // its Service.
            host = format!("{name}:{}", self.shared.options.https).into();
        }
        let target = String::from_utf8_lossy(request.raw_path());
        Ok(format!("https://{host}{target}"))
    }

    /// Returns the status and `Location` if the request is to be redirected.
    pub(super) fn redirection(
        &self,
        session: &Session,
        matched: &MatchedRule,
    ) -> Option<(u16, String)> {
        let request = session.req_header();
        if matched.verdict == RequestVerdict::RedirectToHttps {
            return Some((308, self.https_location(request).ok()?));
        }
        let redirect = matched.rule.action.redirect.as_ref()?;
        let scheme = if is_secure(session) {
            Scheme::Https
        } else {
            Scheme::Http
        };
        let query = String::from_utf8_lossy(query(request.raw_path()));
        let from = (scheme, matched.port);
        let target = (&matched.path[..], &query[..]);
        let location =
            redirect.location(from, host_without_port(request), target, &matched.rule.path);
        Some((redirect.status, location))
    }
}
