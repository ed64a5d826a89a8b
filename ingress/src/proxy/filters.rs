//! The filters of a rule, grouped by the stage of the request at which they run.

use http::header::{CONTENT_LENGTH, HOST, LOCATION, SET_COOKIE, TRANSFER_ENCODING};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Version};

use super::exchange::{Exchange, MatchedRule};
use super::headers::{edit_request, end_to_end_headers, set_annotated, set_real_ip};
use super::local_response;
use super::response::Content;
use crate::failure::Failure;
use crate::headers::cors::is_preflight;
use crate::headers::hop_by_hop;
use crate::table::action::Scheme;
use crate::table::restrictions::RequestVerdict;
use crate::upload::RequestBody;

/// A filter that may respond in place of the backend.
type Interceptor = fn(&Exchange, &MatchedRule) -> Result<Option<Response<Content>>, Failure>;

/// The interceptors, in the order in which they run.
const INTERCEPTORS: [Interceptor; 3] = [deny, answer_preflight, redirect];

/// Returns the response of the first filter that does not let the request pass.
pub(super) fn intercept(exchange: &Exchange) -> Result<Option<Response<Content>>, Failure> {
    let matched = exchange.matched.as_ref().ok_or(Failure::InvalidRequest)?;
    let mut results = INTERCEPTORS.iter().map(|it| it(exchange, matched));
    results.find_map(Result::transpose).transpose()
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of an interceptor")]
fn deny(_: &Exchange, matched: &MatchedRule) -> Result<Option<Response<Content>>, Failure> {
    let text = "the Ingress requires an access restriction that this proxy cannot enforce\n";
    Ok(matches!(matched.verdict, RequestVerdict::Deny(_)).then(|| local_response(503, text)))
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of an interceptor")]
fn answer_preflight(
    Exchange { head, .. }: &Exchange,
    matched: &MatchedRule,
) -> Result<Option<Response<Content>>, Failure> {
    let cors = matched.rule.action.cors.as_ref();
    let cors = cors.filter(|_| is_preflight(&head.method, &head.headers));
    Ok(cors.map(|cors| {
        let mut response = local_response(204, "");
        *response.headers_mut() = cors.preflight_headers(&head.headers);
        response
    }))
}

fn redirect(
    exchange: &Exchange,
    matched: &MatchedRule,
) -> Result<Option<Response<Content>>, Failure> {
    let Some((status, location)) = redirection(exchange, matched) else {
        return Ok(None);
    };
    let location = HeaderValue::try_from(location).map_err(|_| Failure::InvalidRequest)?;
    let mut response = local_response(status, "");
    response.headers_mut().insert(LOCATION, location);
    let changes = &matched.rule.action.changes;
    changes.response.apply(response.headers_mut());
    Ok(Some(response))
}

/// Returns the status and `Location` if the request is to be redirected.
fn redirection(exchange: &Exchange, matched: &MatchedRule) -> Option<(u16, String)> {
    let to_https = matched.verdict == RequestVerdict::RedirectToHttps;
    let redirect = matched.rule.action.redirect.as_ref();
    if !to_https && redirect.is_none() {
        return None;
    }
    let (session, uri) = (&exchange.session, &exchange.head.uri);
    let authority = exchange.authority();
    let split = authority.rsplit_once(':');
    let split = split.filter(|(_, port)| port.bytes().all(|it| it.is_ascii_digit()));
    let host = split.map_or(authority, |(name, _)| name);
    let query = uri.query().map(|it| format!("?{it}")).unwrap_or_default();
    let Some(redirect) = redirect.filter(|_| !to_https) else {
        // An explicit port means that the client connected directly to the proxy, not through its
        // Service.
        let port = split.map(|_| format!(":{}", session.worker.shared.options.https));
        let (port, path) = (port.unwrap_or_default(), uri.path());
        return Some((308, format!("https://{host}{port}{path}{query}")));
    };
    let scheme = if session.client.is_secure {
        Scheme::Https
    } else {
        Scheme::Http
    };
    let target = (exchange.path(), &query[..]);
    let location = redirect.location((scheme, matched.port), host, target, &matched.rule.path);
    Some((redirect.status, location))
}

/// Selects a backend of the rule's traffic split, and returns its index.
pub(super) fn choose_backend(exchange: &Exchange) -> Option<usize> {
    let action = &exchange.matched.as_ref()?.rule.action;
    let Some(canary) = action.annotated.as_ref().and_then(|it| it.canary.as_ref()) else {
        return action.backends.choose();
    };
    // A client stays with its endpoint, unless the canary has replaced the main backend.
    let bound = || {
        let token = exchange.affinity_token()?;
        (0..2).find(|index| {
            let choice = action
                .backends
                .get(*index)
                .filter(|it| *index == 1 || it.weight > 0);
            choice
                .and_then(|it| it.backend.as_ref()?.with_token(token))
                .is_some()
        })
    };
    let selected = canary.selects(&exchange.head.headers).map(usize::from);
    selected.or_else(bound).or_else(|| action.backends.choose())
}

/// Returns the protocol that the client asks to upgrade to, if the proxy permits it.
pub(super) fn requested_upgrade(Exchange { head, .. }: &Exchange) -> Option<&HeaderValue> {
    (head.version == Version::HTTP_11).then(|| hop_by_hop::permitted_upgrade(&head.headers))?
}

/// Builds the HTTP/1.1 request for one attempt.
pub(super) fn backend_request(exchange: &Exchange) -> Result<Request<RequestBody>, Failure> {
    let (head, session) = (&exchange.head, &exchange.session);
    let (Some(matched), Some(host)) = (&exchange.matched, head.headers.get(HOST)) else {
        return Err(Failure::InvalidRequest);
    };
    let mut headers = end_to_end_headers(&head.headers, session.info.is_trusted);
    set_framing(exchange, &mut headers);
    if let Some(protocol) = requested_upgrade(exchange) {
        hop_by_hop::set_upgrade(&mut headers, protocol.clone());
    }
    let forwarded = session.worker.shared.options.forwarded;
    (session.info).set_headers(&mut headers, (host, matched.port), forwarded);
    if session.info.is_trusted {
        set_real_ip(exchange, &mut headers);
    }

    let body = exchange.upload.as_ref();
    let mut request = Request::new(body.map_or(RequestBody::Empty, RequestBody::attempt));
    *request.method_mut() = head.method.clone();
    *request.headers_mut() = headers;
    let target = head.uri.path_and_query().cloned();
    *request.uri_mut() = (target.unwrap_or_else(|| PathAndQuery::from_static("/"))).into();
    let of_backend = exchange.weighted_backend().map(|it| &it.changes);
    for changes in [&matched.rule.action.changes].into_iter().chain(of_backend) {
        changes.apply(&mut request, exchange.path(), &matched.rule.path)?;
    }
    if let Some(state) = &exchange.annotated {
        set_annotated(exchange, state, request.headers_mut())?;
        if let Some(rule) = exchange.annotated_rule() {
            edit_request(
                exchange,
                &rule.settings.headers.request,
                request.headers_mut(),
            )?;
        }
        if let Some(rewrite) = exchange.annotated_rule().and_then(|it| it.rewrite.as_ref()) {
            let target = rewrite.rewrite(&exchange.variables());
            *request.uri_mut() = target.ok_or(Failure::InvalidRequest)?.into();
        }
    }
    Ok(request)
}

/// Sets the framing from the body that the proxy sends, so that the backend cannot interpret the
/// client's headers differently.
fn set_framing(Exchange { head, upload, .. }: &Exchange, headers: &mut HeaderMap) {
    match upload.as_ref().map(|it| it.borrow().length) {
        Some(Some(length)) => headers.insert(CONTENT_LENGTH, length.into()),
        Some(None) => headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
        None if matches!(head.method, Method::POST | Method::PUT | Method::PATCH)
            || head.headers.contains_key(CONTENT_LENGTH) =>
        {
            headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"))
        }
        None => None,
    };
}

/// Applies the rule's changes to the headers of a backend's response.
pub(super) fn client_response(exchange: &Exchange, response: &mut Response<Content>) {
    if exchange.annotated.is_some() {
        if let Some(rule) = exchange.annotated_rule()
            && exchange.endpoint.is_some()
        {
            for name in rule.header_edits().flat_map(|it| &it.hidden) {
                response.headers_mut().remove(name);
            }
        }
        set_cookies(exchange, response);
    }
    let headers = response.headers_mut();
    if let Some(matched) = &exchange.matched {
        let action = &matched.rule.action;
        if let Some(cors) = &action.cors {
            cors.add_headers(&exchange.head.headers, headers);
        }
        action.changes.response.apply(headers);
    }
    if let Some(backend) = exchange.weighted_backend() {
        backend.changes.response.apply(headers);
    }
}

/// Adds the cookies of the authentication service and of session affinity to a response.
fn set_cookies(exchange: &Exchange, response: &mut Response<Content>) {
    let (Some(matched), Some(rule), Some(state)) = (
        &exchange.matched,
        exchange.annotated_rule(),
        &exchange.annotated,
    ) else {
        return;
    };
    let auth = rule.settings.external_auth.as_ref();
    if response.status().as_u16() < 400 || auth.is_some_and(|it| it.always_sets_cookie) {
        for cookie in &state.cookies {
            response.headers_mut().append(SET_COOKIE, cookie.clone());
        }
    }
    if let Some((affinity, endpoint)) = rule
        .settings
        .affinity
        .as_ref()
        .zip(exchange.endpoint.as_ref())
        && exchange.affinity_token() != Some(endpoint.0.token())
    {
        let is_literal = matched.rule.regex.is_none() && !matched.rule.path.is_empty();
        let path = if is_literal { &matched.rule.path } else { "/" };
        let is_https = exchange.variables().scheme == "https";
        if let Some(cookie) = affinity.set_cookie(endpoint.0.token(), path, is_https) {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
    }
}
