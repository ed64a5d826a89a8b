//! Helpers that read and modify a pingora session and its request headers.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST};
use http::{HeaderMap, HeaderValue, Method};
use pingora_core::Result;
use pingora_http::{RequestHeader, ResponseHeader};
use pingora_proxy::Session;

use crate::backend::BackendProtocol;
use crate::connection::ClientConnection;
use crate::request::InvalidTarget;

/// Returns the authority (host and optional port) of a request, exactly as the client sent it (RFC
/// 9110, section 7.2; RFC 9113, section 8.3.1).
pub(super) fn authority(request: &RequestHeader) -> Result<&str, InvalidTarget> {
    let mut host_headers = request.headers.get_all(HOST).iter();
    let first = host_headers
        .next()
        .map(|it| it.to_str().map_err(|_| InvalidTarget::Host));
    if host_headers.next().is_some() {
        return Err(InvalidTarget::Host);
    }
    match (request.uri.authority(), first.transpose()?) {
        (Some(target), Some(header)) if !target.as_str().eq_ignore_ascii_case(header) => {
            Err(InvalidTarget::Host)
        }
        (Some(target), _) => Ok(target.as_str()),
        (None, Some(header)) => Ok(header),
        (None, None) => Err(InvalidTarget::Host),
    }
}

/// Returns the host of a request, without its port.
pub(super) fn host_without_port(request: &RequestHeader) -> &str {
    let authority = authority(request).unwrap_or_default();
    let port = authority.rsplit_once(':');
    let port = port.filter(|(_, port)| port.bytes().all(|it| it.is_ascii_digit()));
    port.map_or(authority, |(name, _)| name)
}

/// Returns the client's address. An IPv4-mapped IPv6 address is converted to IPv4.
pub(super) fn client(session: &Session) -> Option<SocketAddr> {
    let at = session.client_addr()?.as_inet()?;
    Some(SocketAddr::new(at.ip().to_canonical(), at.port()))
}

/// Returns the state of the client connection on which the request arrived.
pub(super) fn connection(session: &Session) -> Option<&ClientConnection> {
    ClientConnection::from_digest(session.digest()?)
}

/// Returns whether the client connection uses TLS.
pub(super) fn is_secure(session: &Session) -> bool {
    let digest = session.digest();
    digest.is_some_and(|it| it.ssl_digest.is_some())
}

/// Returns whether the `Content-Type` is gRPC.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// Returns whether the request is a protocol upgrade (WebSocket) or a gRPC call. On such requests,
/// both sides might pause for a long time.
pub(super) fn is_stream(session: &Session) -> bool {
    is_grpc(&session.req_header().headers) || session.is_upgrade_req()
}

/// Returns whether the request must be sent to the endpoint over HTTP/1.1, even if the endpoint
/// also offers HTTP/2.
///
/// HTTP/2 has no upgrades. Also, pingora's HTTP/2 response timer runs from the start of the
/// request, so it would abort a long upload.
pub(super) fn prefers_http1(session: &mut Session, protocol: BackendProtocol) -> bool {
    let is_upload = !session.is_body_empty() && !is_grpc(&session.req_header().headers);
    session.is_upgrade_req() || is_upload && protocol != BackendProtocol::Http2
}

/// Sets the timeouts for reading the request body from the client and for writing the response to
/// the client.
pub(super) fn limit_stalls(session: &mut Session, limit: Duration) {
    session.set_read_timeout(Some(limit));
    session.set_write_timeout(Some(limit));
}

/// Sends a plain-text response. Returns `true`, which tells pingora that the request is finished.
pub(super) async fn respond_with_text(
    session: &mut Session,
    status: u16,
    text: &str,
) -> Result<bool> {
    let mut header = ResponseHeader::build(status, Some(2))?;
    header.insert_header(CONTENT_TYPE, "text/plain; charset=utf-8")?;
    header.insert_header(CONTENT_LENGTH, text.len())?;
    // pingora omits the body of a HEAD response only over HTTP/1.
    let is_head = session.req_header().method == Method::HEAD;
    session
        .write_response_header(Box::new(header), is_head)
        .await?;
    if !is_head {
        let body = Bytes::copy_from_slice(text.as_bytes());
        session.write_response_body(Some(body), true).await?;
    }
    Ok(true)
}

/// Merges all `Cookie` headers into one. Over HTTP/2, browsers split cookies into several headers,
/// but HTTP/1 servers expect a single header (RFC 9113, section 8.2.3).
pub(super) fn join_cookies(request: &mut RequestHeader) -> Result<()> {
    let cookies = request.headers.get_all(COOKIE);
    if cookies.iter().nth(1).is_none() {
        return Ok(());
    }
    let cookies: Vec<_> = cookies.iter().map(HeaderValue::as_bytes).collect();
    let joined = cookies.join(&b"; "[..]);
    request.insert_header(COOKIE, joined)
}
