//! Selects the headers for backends, and applies the changes of annotations and of `[ingress]`.

use std::cell::LazyCell;

use http::header::{CONTENT_LENGTH, COOKIE, EXPECT, HOST, STRICT_TRANSPORT_SECURITY, TE, TRAILER};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Response};

use super::exchange::{AnnotatedState, Exchange};
use super::response::Content;
use crate::annotated::AnnotatedRule;
use crate::annotated::headers::HeaderEdit;
use crate::annotated::template::{HeaderVariable, Template};
use crate::failure::Failure;
use crate::headers::forwarded::{
    X_FORWARDED_FOR, X_REAL_IP, is_spoofed, remove_if, remove_spellings, value,
};
use crate::headers::hop_by_hop::{self, is_hop_by_hop};

static X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The maximum length of a header that a variable copies. A longer one counts as missing.
const MAX_VARIABLE: usize = 32 << 10;

/// The number of headers that the proxy usually adds to a request.
const ADDED_HEADERS: usize = 6;

/// Copies the headers of a request that the backend may see.
pub(super) fn end_to_end_headers(from: &HeaderMap, is_trusted: bool) -> HeaderMap {
    let nominated = hop_by_hop::nominated(from);
    let mut headers = HeaderMap::with_capacity(from.len() + ADDED_HEADERS);
    let mut cookies = 0;
    for (name, value) in from {
        // gRPC servers require `TE: trailers`. hyper itself responds to `Expect`.
        let is_kept = if name == TE {
            value == "trailers"
        } else {
            !(matches!(*name, CONTENT_LENGTH | EXPECT | TRAILER)
                || is_hop_by_hop(name)
                || nominated.contains(name)
                || is_spoofed(name, is_trusted))
        };
        if is_kept {
            cookies += usize::from(name == COOKIE);
            headers.append(name, value.clone());
        }
    }
    // Over HTTP/2, browsers split cookies into several headers, but HTTP/1 servers expect a single
    // one (RFC 9113, section 8.2.3).
    if cookies > 1 {
        let all = from.get_all(COOKIE).iter().map(HeaderValue::as_bytes);
        if let Ok(joined) = all.collect::<Vec<_>>().join(&b"; "[..]).try_into() {
            headers.insert(COOKIE, joined);
        }
    }
    headers
}

/// Returns the client's request ID or a new one, if the rule uses IDs.
pub(super) fn request_id(exchange: &Exchange, rule: &AnnotatedRule) -> Option<HeaderValue> {
    let behavior = &exchange.session.worker.shared.options.behavior;
    (behavior.request_id || rule.header_edits().any(|it| it.needs_request_id)).then(|| {
        let own = exchange.head.headers.get(&X_REQUEST_ID);
        let own = own.filter(|it| !it.is_empty()).cloned();
        own.unwrap_or_else(|| value(format!("{:032x}", rand::random::<u128>())))
    })
}

/// Sets `X-Real-IP` to the client that a trusted proxy reports in `X-Forwarded-For`.
pub(super) fn set_real_ip(exchange: &Exchange, headers: &mut HeaderMap) {
    if exchange.head.headers.contains_key(&X_FORWARDED_FOR) {
        let client = exchange.client_address();
        let client = client.unwrap_or(exchange.session.client.ip());
        headers.insert(&X_REAL_IP, value(client.to_string()));
    }
}

/// Makes the changes that the backend and the authentication service have in common. The results
/// of the access checks come last.
pub(super) fn set_annotated(
    exchange: &Exchange,
    state: &AnnotatedState,
    headers: &mut HeaderMap,
) -> Result<(), Failure> {
    if let Some(rule) = exchange.annotated_rule() {
        set_configured(exchange, headers);
        if let Some(id) = &state.request_id {
            headers.insert(&X_REQUEST_ID, id.clone());
        }
        edit_request(exchange, &rule.settings.headers.input, headers)?;
    }
    state.apply(headers);
    Ok(())
}

fn set_configured(exchange: &Exchange, headers: &mut HeaderMap) {
    let behavior = &exchange.session.worker.shared.options.behavior;
    if !behavior.underscores_in_headers {
        remove_if(headers, |it| it.contains('_'));
    }
    if !behavior.full_forwarded_for {
        let client = exchange.client_address();
        let client = client.unwrap_or(exchange.session.client.ip());
        headers.insert(&X_FORWARDED_FOR, value(client.to_string()));
    }
    if behavior.nginx_headers {
        let scheme = value(exchange.variables().scheme.to_owned());
        headers.insert("x-scheme", scheme.clone());
        headers.insert("x-forwarded-scheme", scheme);
        let hops = exchange.head.headers.get(&X_FORWARDED_FOR);
        if let Some(hops) = hops.filter(|_| exchange.session.info.is_trusted) {
            headers.insert("x-original-forwarded-for", hops.clone());
        }
    }
}

/// Returns the headers for a request of the proxy's own, which has no body.
pub(super) fn of_subrequest(exchange: &Exchange, state: &AnnotatedState) -> Option<HeaderMap> {
    let (from, info) = (&exchange.head.headers, &exchange.session.info);
    let mut headers = end_to_end_headers(from, info.is_trusted);
    let requested = (from.get(HOST)?, exchange.matched.as_ref()?.port);
    info.set_headers(&mut headers, requested, false);
    set_real_ip(exchange, &mut headers);
    set_annotated(exchange, state, &mut headers).ok()?;
    Some(headers)
}

/// Returns the namespace, the name and the port of the selected Service.
pub(super) fn service(exchange: &Exchange) -> [&str; 3] {
    let name = exchange.backend().map_or("", |it| &it.name);
    let mut parts = name.split(['/', ':']);
    [(); 3].map(|()| parts.next().unwrap_or_default())
}

/// Expands a header value, unless it is empty. `request` returns headers without spoofed ones.
fn expand<'a>(
    exchange: &Exchange,
    template: &Template,
    request: impl Fn() -> &'a HeaderMap,
) -> Option<HeaderValue> {
    let text = template.expand_with(&exchange.variables(), |variable| {
        let [namespace, name, port] = service(exchange);
        String::from(match variable {
            HeaderVariable::Request(header) => {
                let found = request().get(header).filter(|it| it.len() <= MAX_VARIABLE);
                found.and_then(|it| it.to_str().ok()).unwrap_or_default()
            }
            HeaderVariable::Namespace => namespace,
            HeaderVariable::ServiceName => name,
            HeaderVariable::ServicePort => port,
        })
    });
    (!text.is_empty()).then(|| text.try_into().ok())?
}

/// Replaces request headers. Fails if that leaves no valid `Host`.
pub(super) fn edit_request(
    exchange: &Exchange,
    edits: &[HeaderEdit],
    headers: &mut HeaderMap,
) -> Result<(), Failure> {
    let before = &*headers;
    let values = edits.iter().map(|it| expand(exchange, &it.1, || before));
    let values: Vec<_> = values.collect();
    for (name, _) in edits {
        remove_spellings(headers, name);
    }
    for ((name, _), value) in edits.iter().zip(values) {
        if name == HOST {
            let host = value.as_ref().map_or(&[][..], HeaderValue::as_bytes);
            Authority::try_from(host).map_err(|_| Failure::InvalidRequest)?;
        }
        headers.extend(value.map(|it| (Some(name.clone()), it)));
    }
    Ok(())
}

/// Changes the headers of any response of an annotated rule, including the proxy's own.
pub(super) fn edit_response(exchange: &Exchange, response: &mut Response<Content>) {
    let Some(rule) = exchange.annotated_rule() else {
        return;
    };
    let is_success = matches!(
        response.status().as_u16(),
        200 | 201 | 204 | 206 | 301..=304 | 307 | 308
    );
    let headers = response.headers_mut();
    let hsts = &exchange.session.worker.shared.options.behavior.hsts;
    if exchange.session.client.is_secure && !hsts.is_empty() {
        headers.insert(STRICT_TRANSPORT_SECURITY, value(hsts.clone()));
    }
    let request = LazyCell::new(|| {
        let unchecked = AnnotatedState::default();
        let state = exchange.annotated.as_deref().unwrap_or(&unchecked);
        of_subrequest(exchange, state).unwrap_or_default()
    });
    // In nginx, a location's `add_header` directives replace those of the server.
    let added = rule.header_edits().filter(|it| !it.added.is_empty()).last();
    for ((name, template), always) in added.into_iter().flat_map(|it| &it.added) {
        if (is_success || *always)
            && let Some(value) = expand(exchange, template, || &request)
        {
            headers.append(name, value);
        }
    }
    for (name, template) in rule.header_edits().flat_map(|it| &it.replaced) {
        match expand(exchange, template, || &request) {
            Some(value) => headers.insert(name, value),
            None => headers.remove(name),
        };
    }
}
