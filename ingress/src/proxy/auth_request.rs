//! Asks an external service whether a request may pass.

use http::header::{HOST, SET_COOKIE, WWW_AUTHENTICATE};
use http::response::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::exchange::{AnnotatedState, Exchange};
use super::filters::end_to_end_headers;
use super::local_response;
use super::response::Content;
use crate::annotated::external_auth::ExternalAuth;
use crate::backend::{CONNECT_TIMEOUT, MAX_ATTEMPTS, READ_TIMEOUT};
use crate::failure::Failure;
use crate::upload::{RequestBody, discard};
use crate::upstream::Versions;

/// The header that marks the proxy's own requests, and its value.
const SENT_FROM: (&str, &str) = ("x-sent-from", "viaduct-ingress");

/// Returns the response that refuses the request, or `None` if the service approves it.
pub(super) async fn authorize(
    exchange: &Exchange,
    auth: &ExternalAuth,
    state: &mut AnnotatedState,
) -> Option<Response<Content>> {
    let reply = timeout(READ_TIMEOUT, send(exchange, auth, state)).await;
    let failed = || local_response(500, "the authentication service failed\n");
    let reply = match reply.unwrap_or(Err(Failure::BackendTimeout)) {
        Ok(reply) => reply,
        Err(failure) => {
            tracing::debug!(
                auth.authority,
                "an authentication request failed: {failure}"
            );
            return Some(failed());
        }
    };
    (state.cookies).extend(reply.headers.get_all(SET_COOKIE).iter().cloned());
    match reply.status.as_u16() {
        200..300 => {
            for name in &auth.response_headers {
                state.removed.push(name.clone());
                for value in reply.headers.get_all(name) {
                    state.added.append(name, value.clone());
                }
            }
            None
        }
        401 => {
            let mut response = local_response(401, "authentication is required\n");
            for value in reply.headers.get_all(WWW_AUTHENTICATE) {
                response
                    .headers_mut()
                    .append(WWW_AUTHENTICATE, value.clone());
            }
            Some(response)
        }
        403 => Some(local_response(
            403,
            "the authentication service denies this request\n",
        )),
        _ => Some(failed()),
    }
}

/// Sends the request's header to the service, and returns the header of the response.
async fn send(
    exchange: &Exchange,
    auth: &ExternalAuth,
    state: &AnnotatedState,
) -> Result<Parts, Failure> {
    let (session, variables) = (&exchange.session, exchange.variables());
    // A service behind its own authentication would otherwise cause endless requests.
    if (exchange.head.headers.get(SENT_FROM.0)).is_some_and(|it| it == SENT_FROM.1) {
        return Err(Failure::InvalidRequest);
    }
    // With a `Host` such as `shop:80?`, the service would take the path in `X-Original-URL` for a
    // query.
    Authority::try_from(variables.authority).map_err(|_| Failure::InvalidRequest)?;
    let authority = auth.authority.replace("$host", &variables.host());
    let headers = headers(exchange, auth, state, &authority).ok_or(Failure::InvalidRequest)?;
    let target = auth.target.expand(&variables);
    let target = PathAndQuery::try_from(target).map_err(|_| Failure::InvalidRequest)?;
    let mut failure = Failure::Connect(std::io::ErrorKind::NotFound);
    let services = &session.worker.shared.auth_services;
    let backend = services.resolve(&authority, auth.is_https).await;
    let mut unreachable = Vec::new();
    while unreachable.len() < MAX_ATTEMPTS {
        let endpoint = backend.choose(&unreachable).ok_or(failure)?;
        let to = (&*backend, endpoint.0.address);
        let mut lease = match session
            .worker
            .pool
            .lease(to, Versions::Http1, &session.client)
            .await
        {
            Ok(lease) => lease,
            Err(error) => {
                failure = error;
                endpoint.0.mark_failed();
                unreachable.push(endpoint.0.address);
                continue;
            }
        };
        let mut request = Request::new(RequestBody::Empty);
        *request.method_mut() = auth.method.clone();
        *request.uri_mut() = target.clone().into();
        *request.headers_mut() = headers.clone();
        lease.adapt(&mut request, auth.is_https)?;
        match lease.send(request).await {
            Ok(response) => {
                let (head, body) = response.into_parts();
                // Reading the body to its end returns the connection to the pool.
                spawn_local(timeout(CONNECT_TIMEOUT, discard(lease.into_body(body))));
                return Ok(head);
            }
            // The service has closed an idle connection.
            Err(_) if lease.is_reused => {}
            Err(error) => return Err(Failure::of_backend(error.error())),
        }
    }
    Err(failure)
}

fn headers(
    exchange: &Exchange,
    auth: &ExternalAuth,
    state: &AnnotatedState,
    authority: &str,
) -> Option<HeaderMap> {
    let (head, info, variables) = (&exchange.head, &exchange.session.info, exchange.variables());
    let mut headers = end_to_end_headers(&head.headers, info.is_trusted);
    let requested = (head.headers.get(HOST)?, exchange.matched.as_ref()?.port);
    info.set_headers(&mut headers, requested, false);
    state.apply(&mut headers);
    let (scheme, target) = (variables.scheme, variables.target);
    let url = format!("{scheme}://{}{target}", variables.authority);
    let redirect = auth
        .request_redirect
        .as_ref()
        .map(|it| it.expand(&variables));
    for (name, value) in [
        ("host", authority),
        ("x-original-url", &url),
        ("x-original-uri", target),
        ("x-original-method", head.method.as_str()),
        ("x-scheme", scheme),
        (
            "x-auth-request-redirect",
            redirect.as_deref().unwrap_or(target),
        ),
        SENT_FROM,
    ] {
        headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    if !matches!(auth.method, Method::GET | Method::HEAD) {
        headers.insert("content-length", HeaderValue::from_static("0"));
    }
    Some(headers)
}
