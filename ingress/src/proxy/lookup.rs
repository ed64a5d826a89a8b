//! Validates a request and finds its routing rule.

use std::borrow::Cow;
use std::ptr;
use std::rc::Rc;
use std::sync::Arc;

use http::header::HOST;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Version};

use super::Session;
use super::annotated::verify_client;
use super::exchange::{AnnotatedState, Exchange, MatchedRule};
use crate::headers::forwarded::{X_FORWARDED_FOR, X_FORWARDED_PROTO};
use crate::headers::hop_by_hop;
use crate::matching::request::{self, InvalidTarget};
use crate::table::RequestView;
use crate::table::restrictions::RequestOrigin;

/// The response to a request that is invalid or matches no rule.
pub(super) struct Refusal {
    pub(super) status: u16,
    pub(super) text: &'static str,
}

const NO_MATCH: Refusal = Refusal {
    status: 404,
    text: "no rule matches this host and path\n",
};
/// The request arrived on the wrong connection. Either the request's host selects a different
/// listener than the connection's SNI does, or the port has changed since the client connected: it
/// belongs to another Gateway, or its CAs do not accept the client's certificate.
const MISDIRECTED: Refusal = Refusal {
    status: 421,
    text: "this connection does not serve the requested host\n",
};

impl From<InvalidTarget> for Refusal {
    fn from(invalid: InvalidTarget) -> Self {
        let text = match invalid {
            InvalidTarget::Host => "the request must have exactly one valid host\n",
            InvalidTarget::Path => "invalid path: use UTF-8, without `.` or `..` segments\n",
        };
        Self { status: 400, text }
    }
}

/// Looks up a request in the current routing table, and stores the rule in `exchange`.
pub(super) fn route(exchange: &mut Exchange) -> Result<(), Refusal> {
    validate(&exchange.head)?;
    set_host(&mut exchange.head)?;
    if exchange.head.version == Version::HTTP_10 && exchange.session.expects_header.is_some() {
        // This is the name of ingress-nginx's default server, and no rule can have it.
        (exchange.head.headers.entry(HOST)).or_insert(HeaderValue::from_static("_"));
    }
    let (head, session) = (&exchange.head, &exchange.session);
    let host = request::normalize_host(exchange.authority())?;
    let path = request::normalize_path(head.uri.path().as_bytes())?;
    let table = session.worker.shared.table.load();
    let port = table.ports.get(&session.client.port).ok_or(NO_MATCH)?;
    if port.gateway != session.client.gateway || port.is_stream(&host) {
        return Err(MISDIRECTED);
    }
    if let Some(name) = session.client.sni.as_deref().filter(|it| *it != host) {
        let [here, there] = [name, &host].map(|host| port.listeners.matching(host).next());
        if there.is_some_and(|there| here.is_none_or(|here| !ptr::eq(here, there))) {
            return Err(MISDIRECTED);
        }
    }
    let mut certified = None;
    if let Some(policy) = &port.client_certificates {
        let state = certified.insert(Box::<AnnotatedState>::default());
        verify_client(session, policy, state).map_err(|_| MISDIRECTED)?;
    }
    let view = RequestView {
        host: &host,
        path: &path,
        query: head.uri.query().unwrap_or_default().as_bytes(),
        method: &head.method,
        headers: &head.headers,
    };
    let rule = port.find(&view).ok_or(NO_MATCH)?;
    let last = session.last_rule.take().filter(|it| Arc::ptr_eq(it, rule));
    let local = last.unwrap_or_else(|| Rc::new(Arc::clone(rule)));
    session.last_rule.set(Some(Rc::clone(&local)));
    exchange.matched = Some(MatchedRule {
        verdict: port.verdict(rule, &view, origin(session, &head.headers)),
        port: port.number,
        rule: local,
        path: (path != head.uri.path()).then(|| Cow::into_owned(path)),
    });
    exchange.annotated = certified;
    Ok(())
}

/// Rejects the requests that hyper accepts, but that cannot be forwarded safely.
fn validate(head: &Parts) -> Result<(), Refusal> {
    let (status, text) = if head.method == Method::CONNECT {
        (405, "CONNECT is not supported\n")
    } else if !matches!(head.uri.scheme_str(), None | Some("http" | "https")) {
        (400, "the scheme must be http or https\n")
    } else if hop_by_hop::has_unknown_coding(&head.headers) {
        (400, "the only supported transfer coding is chunked\n")
    } else if !hop_by_hop::has_valid_options(&head.headers) {
        (
            400,
            "the Connection header names a protected header, or too many\n",
        )
    } else {
        return Ok(());
    };
    Err(Refusal { status, text })
}

/// Sets `Host` to the authority of the request target, if the target has one. An HTTP/1 target
/// overrides the header (RFC 9112, section 3.2.2). Over HTTP/2, both must agree (RFC 9113, section
/// 8.3.1).
fn set_host(head: &mut Parts) -> Result<(), InvalidTarget> {
    let mut hosts = head.headers.get_all(HOST).iter();
    let (host, None) = (hosts.next(), hosts.next()) else {
        return Err(InvalidTarget::Host);
    };
    let Some(authority) = head.uri.authority().map(http::uri::Authority::as_str) else {
        return Ok(());
    };
    let differs = host.is_some_and(|it| !it.as_bytes().eq_ignore_ascii_case(authority.as_bytes()));
    if differs && head.version == Version::HTTP_2 {
        return Err(InvalidTarget::Host);
    }
    let host = HeaderValue::from_str(authority).map_err(|_| InvalidTarget::Host)?;
    head.headers.insert(HOST, host);
    Ok(())
}

/// Returns the properties of the client, or those that a trusted proxy reports for its own client.
fn origin(session: &Session, headers: &HeaderMap) -> RequestOrigin {
    let mut origin = RequestOrigin {
        is_secure: session.client.is_secure,
        is_ipv6: session.client.ip().is_ipv6(),
    };
    if session.info.is_trusted {
        let scheme = headers.get(&X_FORWARDED_PROTO);
        origin.is_secure |= scheme.is_some_and(|it| it == "https");
        let mut hops = hop_by_hop::elements(headers, X_FORWARDED_FOR.clone());
        // An IPv4 address with a port has only one colon.
        origin.is_ipv6 |= hops.any(|it| it.split(|byte| *byte == b':').nth(2).is_some());
    }
    origin
}
