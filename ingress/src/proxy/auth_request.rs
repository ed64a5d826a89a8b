//! Asks an external service whether a request may pass.

use std::sync::Arc;

use http::header::{SET_COOKIE, WWW_AUTHENTICATE};
use http::response::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Response};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::exchange::{AnnotatedState, Exchange};
use super::headers::{edit_request, of_subrequest};
use super::response::Content;
use super::{local_response, subrequest};
use crate::annotated::external_auth::ExternalAuth;
use crate::backend::{BackendEndpoint, CONNECT_TIMEOUT, READ_TIMEOUT};
use crate::failure::Failure;
use crate::upload::discard;

/// The header that marks the proxy's own requests, and its value.
const SENT_FROM: (&str, &str) = ("x-sent-from", "viaduct-ingress");

/// The header that names the namespace for which the proxy sends an authentication request.
const SENT_FOR: &str = "x-sent-for";

fn namespace(exchange: &Exchange) -> &str {
    (exchange.matched.as_ref()).map_or("", |it| it.rule.namespace())
}

/// Returns whether this is an authentication request that a proxy sends for a namespace which the
/// matched rule's Service does not admit. Its source address is the proxy's, and proves nothing.
pub(super) fn is_foreign(exchange: &Exchange) -> bool {
    let Some(sender) = exchange.head.headers.get(SENT_FOR) else {
        return false;
    };
    let sender = sender.to_str().unwrap_or_default();
    let table = exchange.session.worker.shared.table.load();
    let rule = exchange.matched.as_ref();
    let backend = rule.and_then(|it| it.rule.action.backends.all().next());
    let service = backend.and_then(|it| it.name.split(':').next());
    sender != namespace(exchange)
        && !service.is_some_and(|it| table.auth_reach.permits_service(sender, it))
}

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
    let resolver = &session.worker.shared.resolver;
    let mut backend = resolver.resolve(&authority, auth.is_https).await;
    {
        let (table, namespace) = (session.worker.shared.table.load(), namespace(exchange));
        let permits = |it: &Arc<BackendEndpoint>| table.auth_reach.permits(namespace, it.address);
        if !backend.endpoints.iter().all(permits) {
            Arc::make_mut(&mut backend).endpoints.retain(permits);
        }
    }
    let response = subrequest::send(session, &backend, (&auth.method, &target), &headers).await?;
    let (head, body) = response.into_parts();
    // Reading the body to its end returns the connection to the pool.
    spawn_local(timeout(CONNECT_TIMEOUT, discard(body)));
    Ok(head)
}

fn headers(
    exchange: &Exchange,
    auth: &ExternalAuth,
    state: &AnnotatedState,
    authority: &str,
) -> Option<HeaderMap> {
    let (head, variables) = (&exchange.head, exchange.variables());
    let mut headers = of_subrequest(exchange, state)?;
    let (scheme, target) = (variables.scheme, variables.target);
    let url = format!("{scheme}://{}{target}", variables.authority);
    let redirect = auth
        .request_redirect
        .as_ref()
        .map(|it| it.expand(&variables));
    for (name, value) in [
        ("host", authority),
        ("x-original-uri", target),
        ("x-original-method", head.method.as_str()),
        ("x-scheme", scheme),
        (
            "x-auth-request-redirect",
            redirect.as_deref().unwrap_or(target),
        ),
    ] {
        headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    edit_request(exchange, &auth.request_headers, &mut headers).ok()?;
    headers.insert("x-original-url", url.try_into().ok()?);
    headers.insert(SENT_FROM.0, HeaderValue::from_static(SENT_FROM.1));
    headers.insert(SENT_FOR, namespace(exchange).try_into().ok()?);
    if !matches!(auth.method, Method::GET | Method::HEAD) {
        headers.insert("content-length", HeaderValue::from_static("0"));
    }
    Some(headers)
}
