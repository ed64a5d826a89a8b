//! The pingora hooks that handle an HTTP request: rule matching, endpoint selection, header
//! rewriting and logging.

mod lookup;
mod session;

use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, LOCATION, USER_AGENT};
use http::{HeaderMap, StatusCode};
use pingora_core::modules::http::HttpModules;
use pingora_core::protocols::Digest;
use pingora_core::upstreams::peer::HttpPeer;
use pingora_core::{Error, ErrorSource, ErrorType, Result};
use pingora_http::{RequestHeader, ResponseHeader};
use pingora_proxy::{FailToProxy, ProxyHttp, Session};

use self::lookup::{MatchedRule, RuleLookup};
use self::session::{
    authority, client, connection, is_grpc, is_secure, is_stream, join_cookies, limit_stalls,
    prefers_http1, respond_with_text,
};
use crate::ProxyShared;
use crate::access::AccessLogRecord;
use crate::action::WeightedBackend;
use crate::backend::{EndpointLease, READ_TIMEOUT, peer};
use crate::cors::is_preflight;
use crate::forwarded::{ClientInfo, set_forwarding_headers};
use crate::idle::BusyGuard;
use crate::metrics::OpenRequestGuard;
use crate::mirror::{MirrorClient, MirroredRequests};
use crate::request::InvalidTarget;
use crate::restrictions::RequestVerdict;

/// The idle timeout for WebSockets and gRPC streams, on which both sides might pause for a long
/// time.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum number of endpoints to try for one request.
const MAX_ATTEMPTS: usize = 3;

/// The pingora request handler. Each request is routed by the routing table that is current when
/// the request arrives.
pub(crate) struct HttpHandler {
    shared: Arc<ProxyShared>,
    mirror_client: Arc<MirrorClient>,
}

/// The per-request state that pingora passes between hooks.
pub(crate) struct RequestContext {
    began: Instant,
    matched: Option<MatchedRule>,
    /// The index of the selected backend in the rule's traffic split.
    choice: Option<usize>,
    lease: Option<EndpointLease>,
    /// Endpoints that could not be reached.
    tried: Vec<SocketAddr>,
    /// The deadline for the response, from the rule's timeouts.
    deadline: Option<Instant>,
    copies: Option<MirroredRequests>,
    busy: Option<BusyGuard>,
    _open: OpenRequestGuard,
}

impl RequestContext {
    fn choice(&self) -> Option<&WeightedBackend> {
        let matched = self.matched.as_ref()?;
        matched.rule.action.backends.get(self.choice?)
    }

    /// Fails if the deadline set by the rule's timeouts has passed. pingora's own timer is not
    /// sufficient, because it restarts with each body chunk.
    fn check_deadline(&self) -> Result<()> {
        if self.deadline.is_some_and(|it| Instant::now() > it) {
            return Err(Error::explain(ErrorType::ReadTimedout, "the rule's timeout").into_up());
        }
        Ok(())
    }

    /// Enables the connection's idle timeout for the part of an HTTP/2 request body that the client
    /// has not sent yet. Call this method once the backend endpoint has responded.
    ///
    /// pingora then waits for the rest of the body, and over HTTP/2 it has no timeout for that.
    /// From here on, only [`note_progress`](Self::note_progress) keeps the connection open.
    fn limit_rest_of_body(&mut self, session: &mut Session) {
        if session.is_http2() && !session.is_body_done() {
            self.busy = None;
        }
    }

    /// Records that a chunk of the request or response body was forwarded.
    fn note_progress(&mut self, session: &mut Session) {
        if self.busy.is_some() {
            return;
        }
        let is_whole = session.is_body_done();
        let Some(connection) = connection(session) else {
            return;
        };
        if is_whole {
            self.busy = Some(connection.activity.begin());
        } else {
            connection.activity.touch();
        }
    }
}

impl HttpHandler {
    pub(crate) fn new(shared: Arc<ProxyShared>, mirror_client: Arc<MirrorClient>) -> Self {
        Self {
            shared,
            mirror_client,
        }
    }
}

/// Returns the response status for a rule that has no valid backend.
pub(crate) fn status_without_service(headers: &HeaderMap) -> u16 {
    // The Gateway API requires UNAVAILABLE for gRPC, and gRPC clients map 503 to it.
    if is_grpc(headers) { 503 } else { 500 }
}

#[async_trait]
impl ProxyHttp for HttpHandler {
    type CTX = RequestContext;

    fn new_ctx(&self) -> RequestContext {
        RequestContext {
            began: Instant::now(),
            matched: None,
            choice: None,
            lease: None,
            tried: Vec::new(),
            deadline: None,
            copies: None,
            busy: None,
            _open: self.shared.metrics.track_request(),
        }
    }

    /// Omits pingora's default compression module, which allocates for every request even though it
    /// is disabled.
    fn init_downstream_modules(&self, _: &mut HttpModules) {}

    async fn request_filter(
        &self,
        session: &mut Session,
        ctx: &mut RequestContext,
    ) -> Result<bool> {
        ctx.busy = connection(session).map(|it| it.activity.begin());
        limit_stalls(session, self.shared.options.client_timeout);
        let found = self.find(session);
        let matched = match found {
            Ok(RuleLookup::Rule(matched)) => matched,
            Ok(RuleLookup::NoMatch) => {
                let text = "no rule matches this host and path\n";
                return respond_with_text(session, 404, text).await;
            }
            Ok(RuleLookup::Misdirected) => {
                let text = "this connection does not serve the requested host\n";
                session.set_keepalive(None);
                return respond_with_text(session, 421, text).await;
            }
            Err(invalid) => {
                let text = match invalid {
                    InvalidTarget::Host => "the request must have exactly one valid host\n",
                    InvalidTarget::Path => {
                        "invalid path: use UTF-8, without `.` or `..` segments\n"
                    }
                };
                session.set_keepalive(None);
                return respond_with_text(session, 400, text).await;
            }
        };
        let redirection = self.redirection(session, &matched);
        let action = Arc::clone(&matched.rule.action);
        let is_denied = matches!(matched.verdict, RequestVerdict::Deny(_));
        ctx.matched = Some(matched);
        if is_denied {
            let text =
                "the Ingress requires an access restriction that this proxy cannot enforce\n";
            return respond_with_text(session, 503, text).await;
        }
        let request = session.req_header();
        let preflight = is_preflight(&request.method, &request.headers);
        if let Some(cors) = action.cors.as_ref().filter(|_| preflight) {
            let header = Box::new(cors.preflight_response(&request.headers)?);
            session.write_response_header(header, true).await?;
            return Ok(true);
        }
        if let Some((status, location)) = redirection {
            let mut header = ResponseHeader::build(status, Some(2))?;
            header.insert_header(LOCATION, location)?;
            header.insert_header(CONTENT_LENGTH, 0)?;
            action.changes.response.apply(&mut header)?;
            let header = Box::new(header);
            session.write_response_header(header, true).await?;
            return Ok(true);
        }
        ctx.choice = action.backends.choose();
        let backend = ctx.choice().and_then(|it| it.backend.as_ref());
        match backend.map(|it| it.endpoints.is_empty()) {
            None => {
                let status = status_without_service(&session.req_header().headers);
                respond_with_text(session, status, "the rule has no valid backend\n").await
            }
            Some(true) => {
                respond_with_text(session, 503, "the service has no usable endpoints\n").await
            }
            Some(false) => Ok(false),
        }
    }

    async fn upstream_peer(
        &self,
        session: &mut Session,
        ctx: &mut RequestContext,
    ) -> Result<Box<HttpPeer>> {
        let backend = ctx.choice().and_then(|it| it.backend.as_ref());
        let lease = backend.and_then(|it| Some((it, it.choose(&ctx.tried)?)));
        let (Some((backend, lease)), Some(matched)) = (lease, &ctx.matched) else {
            return Err(Error::new(ErrorType::HTTPStatus(502)));
        };
        let mut peer = peer(lease.0.address, backend, connection(session));
        let timeouts = matched.rule.action.timeouts;
        let now = Instant::now();
        let whole = timeouts.request.and_then(|it| ctx.began.checked_add(it));
        let endpoint = timeouts.backend_request.and_then(|it| now.checked_add(it));
        if peer.is_tls() && prefers_http1(session, backend.protocol) {
            peer.options.set_http_version(1, 1);
            // pingora's pool ignores the HTTP version, and would otherwise reuse this connection
            // for gRPC.
            peer.group_key = !peer.group_key;
        }
        ctx.deadline = whole.into_iter().chain(endpoint).min();
        peer.options.read_timeout = Some(match ctx.deadline {
            Some(until) => until.saturating_duration_since(now),
            None if is_stream(session) => STREAM_IDLE_TIMEOUT,
            None => READ_TIMEOUT,
        });
        ctx.lease = Some(lease);
        Ok(Box::new(peer))
    }

    fn fail_to_connect(
        &self,
        _: &mut Session,
        _: &HttpPeer,
        ctx: &mut RequestContext,
        mut error: Box<Error>,
    ) -> Box<Error> {
        if let Some(lease) = ctx.lease.take() {
            lease.0.mark_failed();
            ctx.tried.push(lease.0.address);
        }
        let backend = ctx.choice().and_then(|it| it.backend.as_ref());
        let all = backend.map_or(0, |it| it.endpoints.len());
        // Retrying is safe because no part of the request has been sent.
        error.set_retry(ctx.tried.len() < all.min(MAX_ATTEMPTS));
        error
    }

    async fn connected_to_upstream(
        &self,
        session: &mut Session,
        _: bool,
        _: &HttpPeer,
        _: RawFd,
        digest: Option<&Digest>,
        ctx: &mut RequestContext,
    ) -> Result<()> {
        let backend = ctx.choice().and_then(|it| it.backend.as_ref());
        let tls = backend.and_then(|it| Some((it, it.tls.as_ref()?)));
        let Some(((backend, tls), lease)) = tls.zip(ctx.lease.as_ref()) else {
            return Ok(());
        };
        let ends = connection(session).map(|it| &it.addrs);
        tls.verify_names(digest, backend.connect(lease.0.address, ends))
            .await
    }

    async fn upstream_request_filter(
        &self,
        session: &mut Session,
        request: &mut RequestHeader,
        ctx: &mut RequestContext,
    ) -> Result<()> {
        let Some(matched) = &ctx.matched else {
            return Ok(());
        };
        let client = ClientInfo {
            address: client(session).map(|it| it.ip()),
            is_trusted: self.trusts(session),
            scheme: if is_secure(session) { "https" } else { "http" },
            port: matched.port,
            host: authority(session.req_header()).unwrap_or_default(),
        };
        set_forwarding_headers(request, &client, self.shared.options.forwarded)?;
        join_cookies(request)?;
        let rule = &matched.rule;
        let of_backend = ctx.choice().map(|it| &it.changes);
        for changes in [&rule.action.changes].into_iter().chain(of_backend) {
            changes.apply(request, &matched.path, &rule.path)?;
        }
        // This hook runs again on each retry, but the request is mirrored only once.
        if ctx.copies.is_none() && !rule.action.mirrors.is_empty() {
            let has_body = !session.is_body_empty();
            let mut copies = MirroredRequests::default();
            for mirror in rule.action.mirrors.iter().filter(|it| it.should_mirror()) {
                let to = (&mirror.to, connection(session));
                copies.add(&self.mirror_client, to, request, has_body)?;
            }
            if !has_body {
                copies.send(None, true);
            }
            ctx.copies = Some(copies);
        }
        Ok(())
    }

    async fn request_body_filter(
        &self,
        session: &mut Session,
        body: &mut Option<Bytes>,
        is_end: bool,
        ctx: &mut RequestContext,
    ) -> Result<()> {
        ctx.check_deadline()?;
        ctx.note_progress(session);
        if let Some(copies) = &mut ctx.copies {
            copies.send(body.as_ref(), is_end);
        }
        Ok(())
    }

    async fn response_filter(
        &self,
        session: &mut Session,
        response: &mut ResponseHeader,
        ctx: &mut RequestContext,
    ) -> Result<()> {
        // Decide by the response, because any client can claim to start a stream. A gRPC response
        // with `grpc-status` in its header is already complete.
        let is_call = is_grpc(&response.headers) && !response.headers.contains_key("grpc-status");
        if response.status == StatusCode::SWITCHING_PROTOCOLS || is_call {
            limit_stalls(session, STREAM_IDLE_TIMEOUT);
        } else if !response.status.is_informational() {
            ctx.limit_rest_of_body(session);
        }
        if let Some(matched) = &ctx.matched {
            let action = &matched.rule.action;
            if let Some(cors) = &action.cors {
                cors.add_headers(&session.req_header().headers, response)?;
            }
            action.changes.response.apply(response)?;
        }
        match ctx.choice() {
            Some(choice) => choice.changes.response.apply(response),
            None => Ok(()),
        }
    }

    fn response_body_filter(
        &self,
        session: &mut Session,
        _: &mut Option<Bytes>,
        is_end: bool,
        ctx: &mut RequestContext,
    ) -> Result<Option<Duration>> {
        ctx.note_progress(session);
        if is_end {
            ctx.limit_rest_of_body(session);
        } else {
            ctx.check_deadline()?;
        }
        Ok(None)
    }

    async fn response_trailer_filter(
        &self,
        session: &mut Session,
        _: &mut HeaderMap,
        ctx: &mut RequestContext,
    ) -> Result<Option<Bytes>> {
        ctx.limit_rest_of_body(session);
        Ok(None)
    }

    async fn fail_to_proxy(
        &self,
        session: &mut Session,
        error: &Error,
        _: &mut RequestContext,
    ) -> FailToProxy {
        let status = match (error.etype(), error.esource()) {
            (ErrorType::HTTPStatus(status), _) => *status,
            (ErrorType::ReadTimedout, ErrorSource::Upstream) => 504,
            (_, ErrorSource::Upstream) => 502,
            (ErrorType::ReadTimedout, ErrorSource::Downstream) => 408,
            // The client has disconnected or stopped reading.
            (
                ErrorType::WriteError
                | ErrorType::WriteTimedout
                | ErrorType::ReadError
                | ErrorType::ConnectionClosed,
                ErrorSource::Downstream,
            ) => 0,
            (_, ErrorSource::Downstream) => 400,
            (_, ErrorSource::Internal | ErrorSource::Unset) => 500,
        };
        if status > 0
            && let Err(error) = session.respond_error(status).await
        {
            tracing::debug!("cannot send the error response: {error}");
        }
        FailToProxy {
            error_code: status,
            can_reuse_downstream: false,
        }
    }

    async fn logging(
        &self,
        session: &mut Session,
        error: Option<&Error>,
        ctx: &mut RequestContext,
    ) {
        // pingora goes on to drain the unread request body. That time counts as idle.
        ctx.busy = None;
        let status = session
            .response_written()
            .map_or(0, |it| it.status.as_u16());
        let took = ctx.began.elapsed();
        let source = ctx.matched.as_ref().map(|it| &it.rule.source);
        self.shared.metrics.record_request(source, status, took);
        let Some(log) = &self.shared.access else {
            return;
        };
        let backend = ctx.choice().and_then(|it| it.backend.as_ref());
        let request = session.req_header();
        log.log(&AccessLogRecord {
            time: format!("{:.3}", jiff::Timestamp::now()),
            client: client(session).map(|it| it.ip()),
            method: request.method.as_str(),
            scheme: if is_secure(session) { "https" } else { "http" },
            host: authority(request).unwrap_or_default(),
            path: &String::from_utf8_lossy(request.raw_path()),
            protocol: format!("{:?}", request.version),
            status,
            bytes: session.body_bytes_sent(),
            seconds: took.as_secs_f64(),
            ingress: source.map(|it| &**it),
            backend: backend.map(|it| &it.name[..]),
            endpoint: ctx.lease.as_ref().map(|it| it.0.address),
            agent: request
                .headers
                .get(USER_AGENT)
                .and_then(|it| it.to_str().ok()),
            error: error.map(|it| format!("{:?}", it.etype())),
        });
    }
}
