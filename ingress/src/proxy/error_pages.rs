//! Replaces error responses with pages from another Service (`custom-http-errors`).
//!
//! The pages are empty without `default-backend`. A client that fails an access check gets none.

use http::header::ACCEPT;
use http::uri::PathAndQuery;
use http::{Method, Response, StatusCode};
use tokio::time::timeout;

use super::exchange::Exchange;
use super::headers::{edit_request, of_subrequest, service};
use super::response::Content;
use super::{filters, subrequest};
use crate::backend::READ_TIMEOUT;
use crate::headers::hop_by_hop;

/// Returns whether a response gets an error page. A request that has not passed the access checks
/// has no backend, and must not reach that Service either.
pub(super) fn applies(exchange: &Exchange, status: StatusCode) -> bool {
    let rule = exchange.choice.and(exchange.annotated_rule());
    rule.is_some_and(|it| it.settings.error_codes.contains(&status.as_u16()))
}

/// Replaces `response`, or only removes its content if no page is available.
pub(super) async fn replace(exchange: &Exchange, response: &mut Response<Content>) {
    let status = response.status();
    *response = super::local_response(status.as_u16(), "");
    if let Ok(Some(page)) = timeout(READ_TIMEOUT, fetch(exchange, status)).await {
        *response = page;
    }
    filters::client_response(exchange, response);
}

async fn fetch(exchange: &Exchange, status: StatusCode) -> Option<Response<Content>> {
    let rule = exchange.annotated_rule()?;
    let backend = rule.error_backend.as_ref()?;
    let mut headers = of_subrequest(exchange, exchange.annotated.as_ref()?)?;
    edit_request(exchange, &rule.settings.headers.request, &mut headers).ok()?;
    let (_, ingress) = exchange.matched.as_ref()?.rule.source.split_once('/')?;
    let [namespace, service, port] = service(exchange);
    let format = exchange.head.headers.get(ACCEPT);
    let format = format.and_then(|it| it.to_str().ok());
    for (name, value) in [
        ("x-code", status.as_str()),
        ("x-format", format.unwrap_or_default()),
        ("x-original-uri", exchange.target()),
        ("x-namespace", namespace),
        ("x-ingress-name", ingress),
        ("x-service-name", service),
        ("x-service-port", port),
    ] {
        headers.insert(name, value.try_into().ok()?);
    }
    let line = (&Method::GET, &PathAndQuery::from_static("/"));
    let page = subrequest::send(&exchange.session, backend, line, &headers).await;
    let mut page = page.ok()?;
    if page.status().is_informational() || hop_by_hop::has_unknown_coding(page.headers()) {
        return None;
    }
    hop_by_hop::remove(page.headers_mut());
    Some(page.map(Content::Backend))
}
