//! The path of an HTTP request.
//!
//! | Stage | Module |
//! |---|---|
//! | hyper parses the request | [`server`] |
//! | The request is validated and matched to a rule | [`lookup`] |
//! | A filter may respond instead of a backend | [`filters::intercept`] |
//! | An Ingress's annotations may refuse the request | [`annotated`] |
//! | Filters change the request | [`filters::backend_request`] |
//! | The request goes to an endpoint, with retries | [`forward`] |
//! | Filters change the response | [`filters::client_response`] |
//! | Annotations change or replace the response | [`headers`], [`error_pages`] |
//! | The body or the upgraded connection is relayed | [`response`] |
//!
//! An [`Exchange`] holds the state of the request through all stages, and logs it when dropped.

mod annotated;
mod auth_request;
mod error_pages;
mod exchange;
mod filters;
mod forward;
mod headers;
mod lookup;
mod mirror;
mod response;
mod retry;
mod server;
mod subrequest;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, EXPECT};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version};

use self::exchange::{Exchange, LocalRule};
use self::lookup::Refusal;
use self::response::{Content, ResponseBody};
pub(crate) use self::server::serve;
use crate::annotated::client_certificates::{ClientCertificatePolicy, Verification};
use crate::failure::Failure;
use crate::headers::forwarded::ClientInfo;
use crate::transport::connection::ClientConnection;
use crate::transport::screen::Screen;
use crate::workers::ProxyWorker;

/// The HTTP state of a client connection, shared by all its requests.
struct Session {
    worker: Rc<ProxyWorker>,
    client: Rc<ClientConnection>,
    info: ClientInfo,
    /// The rule of the last request, which the next one is likely to match too.
    last_rule: Cell<Option<LocalRule>>,
    /// The last policy that the client's certificate was checked against, and the result.
    verified: RefCell<Option<(Arc<ClientCertificatePolicy>, Verification)>>,
    /// The flag of a [`LenientStream`](crate::transport::lenient::LenientStream), if the connection is one.
    expects_header: Option<Arc<AtomicBool>>,
    /// The state of an HTTP/1 connection's stream.
    screen: Arc<Screen>,
    /// The number of requests that have begun.
    requests: Cell<u64>,
    /// The relay that takes over the connection after a 101 response.
    tunnel: Cell<Option<Pin<Box<dyn Future<Output = ()>>>>>,
}

/// Returns whether the `Content-Type` is gRPC.
fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the response status for a rule that has no valid backend.
pub(crate) fn status_without_service(headers: &HeaderMap) -> u16 {
    // The Gateway API requires UNAVAILABLE for gRPC, and gRPC clients map 503 to it.
    if is_grpc(headers) { 503 } else { 500 }
}

/// Builds a response of the proxy's own. An empty `text` gives a response without a body.
fn local_response(status: u16, text: &'static str) -> Response<Content> {
    let mut response = Response::new(Content::Text(Bytes::from_static(text.as_bytes())));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if !text.is_empty() {
        let kind = HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, kind);
    }
    response
}

/// Handles one request. An error makes hyper close the connection or reset the stream.
async fn handle(mut exchange: Box<Exchange>) -> Result<Response<ResponseBody>, Failure> {
    let (mut response, must_close) = match lookup::route(&mut exchange) {
        Err(Refusal { status, text }) => (local_response(status, text), status != 404),
        Ok(()) => match respond(&mut exchange).await {
            Ok(response) => (response, false),
            Err(failure) => {
                exchange.failure = Some(failure);
                let status = failure.status().ok_or(failure)?;
                (local_response(status.as_u16(), ""), true)
            }
        },
    };
    if exchange.annotated_rule().is_some() {
        if error_pages::applies(&exchange, response.status()) {
            Box::pin(error_pages::replace(&exchange, &mut response)).await;
        }
        headers::edit_response(&exchange, &mut response);
    }
    exchange.status = response.status().as_u16();
    if exchange.head.version != Version::HTTP_2 && exchange.status != 101 {
        set_persistence(&exchange, &mut response, must_close);
        if let Some(flag) = &exchange.session.expects_header {
            flag.store(!must_close && !exchange.is_uploading(), Ordering::Relaxed);
        }
    }
    Ok(response::finish(exchange, response))
}

/// Produces the response to a request that has matched a rule.
async fn respond(exchange: &mut Exchange) -> Result<Response<Content>, Failure> {
    if let Some(response) = filters::intercept(exchange)? {
        return Ok(response);
    }
    if let Some(matched) = exchange
        .matched
        .as_ref()
        .filter(|it| it.rule.action.annotated.is_some())
    {
        let local = Rc::clone(&matched.rule);
        // Boxed, to keep the future of other requests small.
        if let Some(rule) = &local.action.annotated
            && let Some(mut response) = Box::pin(annotated::intercept(exchange, rule)).await?
        {
            filters::client_response(exchange, &mut response);
            return Ok(response);
        }
    } else {
        exchange.choice = filters::choose_backend(exchange);
    }
    match exchange.backend().map(|it| it.endpoints.is_empty()) {
        None => {
            let status = status_without_service(&exchange.head.headers);
            Ok(local_response(status, "the rule has no valid backend\n"))
        }
        Some(true) => Ok(local_response(503, "the service has no usable endpoints\n")),
        Some(false) => {
            let local = exchange.matched.as_ref().map(|it| Rc::clone(&it.rule));
            let retry = local.as_ref().and_then(|it| it.action.retry.as_deref());
            let mut response = match retry {
                Some(policy) => Box::pin(retry::forward(exchange, policy)).await?,
                None => forward::forward(exchange, Vec::new()).await?,
            };
            filters::client_response(exchange, &mut response);
            Ok(response)
        }
    }
}

/// Announces in an HTTP/1 response if the connection closes after it.
fn set_persistence(exchange: &Exchange, response: &mut Response<Content>, must_close: bool) {
    let request = &exchange.head;
    // HTTP/1.0 has no chunked coding, so the end of the connection marks the end of the body.
    let is_unframed =
        request.version == Version::HTTP_10 && response.body().size_hint().exact().is_none();
    // A client that got no 100 response may or may not send the body.
    let is_body_uncertain = exchange.is_uploading() && request.headers.contains_key(EXPECT);
    let is_stopping = &exchange.session.worker.shared.is_stopping;
    *response.version_mut() = Version::HTTP_11;
    if must_close || is_unframed || is_body_uncertain || is_stopping.load(Ordering::Relaxed) {
        // Otherwise, hyper would confirm an HTTP/1.0 client's `keep-alive`.
        *response.version_mut() = request.version;
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
}
