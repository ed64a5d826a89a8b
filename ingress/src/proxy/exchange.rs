//! The state of one request and its response, with their timeouts and their log record.

use std::cell::RefCell;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::header::{HOST, USER_AGENT};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Version};
use hyper::body::{Body, Incoming};
use tokio::time::{Instant, Sleep};

use super::Session;
use crate::annotated::AnnotatedRule;
use crate::annotated::rate_limit::Admission;
use crate::annotated::template::Variables;
use crate::backend::{EndpointLease, READ_TIMEOUT, ServiceBackend};
use crate::failure::Failure;
use crate::headers::forwarded::{X_FORWARDED_FOR, X_FORWARDED_PROTO, remove_spellings};
use crate::headers::hop_by_hop;
use crate::table::RoutingRule;
use crate::table::action::WeightedBackend;
use crate::table::restrictions::RequestVerdict;
use crate::telemetry::access::AccessLogRecord;
use crate::transport::idle::StreamGuard;
use crate::upload::Upload;

/// A reference to a rule. Cloning it does not write to the count that all threads share.
pub(super) type LocalRule = Rc<Arc<RoutingRule>>;

/// The rule that a request matched, with the details of the match.
pub(super) struct MatchedRule {
    /// The port number that the client connected to. Only the number is stored, because a reference
    /// to the `ListenPort` would keep an old routing table alive for the whole request.
    pub(super) port: u16,
    pub(super) rule: LocalRule,
    /// The normalized request path, if it differs from the path that the client sent.
    pub(super) path: Option<String>,
    pub(super) verdict: RequestVerdict,
}

/// The results of an annotated rule's checks, or of a Gateway's check of the client certificate.
#[derive(Default)]
pub(super) struct AnnotatedState {
    /// The headers that the backend must not receive from the client.
    pub(super) removed: Vec<HeaderName>,
    /// The headers that the backend receives from the checks.
    pub(super) added: HeaderMap,
    /// The cookies that the authentication service sets.
    pub(super) cookies: Vec<HeaderValue>,
    pub(super) admission: Option<Admission>,
    pub(super) request_id: Option<HeaderValue>,
    /// The selected backend with its endpoints, if it is an `ExternalName`.
    pub(super) resolved: Option<ServiceBackend>,
}

impl AnnotatedState {
    /// Changes the headers of a request. Other spellings of a removed name are removed too.
    pub(super) fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.removed {
            remove_spellings(headers, name);
        }
        headers.extend(self.added.clone());
    }
}

/// A request in flight. Dropping it records the request in the metrics and the access log.
pub(super) struct Exchange {
    pub(super) session: Rc<Session>,
    /// The request as the client sent it, except that `Host` holds the target's authority.
    pub(super) head: Parts,
    /// The request body, if there is one.
    pub(super) upload: Option<Rc<RefCell<Upload>>>,
    pub(super) began: Instant,
    pub(super) matched: Option<MatchedRule>,
    pub(super) annotated: Option<Box<AnnotatedState>>,
    /// Whether the rule's retry policy has repeated the request.
    pub(super) is_retry: bool,
    /// The index of the selected backend in the rule's traffic split.
    pub(super) choice: Option<usize>,
    pub(super) endpoint: Option<EndpointLease>,
    /// The deadline for the response, from the rule's timeouts.
    pub(super) deadline: Option<Instant>,
    /// How long the endpoint may be idle, unless there is a deadline.
    pub(super) backend_timeout: Duration,
    /// The time since which the request has been waiting for the endpoint.
    waiting_since: Instant,
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether the request waits for the endpoint, rather than for the client.
    is_waiting: bool,
    /// Set once the endpoint has accepted an upgrade or a gRPC call.
    pub(super) stream: Option<StreamGuard>,
    /// The status of the response, or 0 if there is none yet.
    pub(super) status: u16,
    /// The number of body bytes passed to the client.
    pub(super) bytes: usize,
    pub(super) failure: Option<Failure>,
}

impl Exchange {
    pub(super) fn begin(session: Rc<Session>, request: Request<Incoming>) -> Box<Self> {
        let (head, body) = request.into_parts();
        if let Some(flag) = &session.expects_header {
            flag.store(false, Ordering::Relaxed);
        }
        session.requests.set(session.requests.get() + 1);
        session.screen.begin_request(body.size_hint().exact());
        let activity = &session.client.activity;
        let upload = (!body.is_end_stream()).then(|| {
            let upload = Upload::new(body, head.method.is_idempotent(), Arc::clone(activity));
            Rc::new(RefCell::new(upload))
        });
        session.worker.metrics.begin_request();
        activity.begin_wait();
        let began = Instant::now();
        Box::new(Self {
            is_waiting: true,
            session,
            head,
            upload,
            began,
            matched: None,
            annotated: None,
            is_retry: false,
            choice: None,
            endpoint: None,
            deadline: None,
            backend_timeout: READ_TIMEOUT,
            waiting_since: began,
            timer: None,
            stream: None,
            status: 0,
            bytes: 0,
            failure: None,
        })
    }

    /// Returns the authority (host and optional port) of the request.
    pub(super) fn authority(&self) -> &str {
        text(self.head.headers.get(HOST)).unwrap_or_default()
    }

    /// Returns the path and the query, as the client sent them.
    pub(super) fn target(&self) -> &str {
        self.head.uri.path_and_query().map_or("", |it| it.as_str())
    }

    /// Returns the normalized path.
    pub(super) fn path(&self) -> &str {
        let normalized = self.matched.as_ref().and_then(|it| it.path.as_deref());
        normalized.unwrap_or_else(|| self.head.uri.path())
    }

    pub(super) fn annotated_rule(&self) -> Option<&AnnotatedRule> {
        self.matched.as_ref()?.rule.action.annotated.as_deref()
    }

    /// Returns the token in the request's affinity cookie, if the rule uses one.
    pub(super) fn affinity_token(&self) -> Option<u64> {
        self.annotated_rule()?
            .settings
            .affinity
            .as_ref()?
            .token(&self.head.headers)
    }

    /// Returns the client's address. Behind trusted proxies, that is the last untrusted address in
    /// `X-Forwarded-For`. Returns `None` if that entry is malformed.
    pub(super) fn client_address(&self) -> Option<IpAddr> {
        let options = &self.session.worker.shared.options;
        let mut client = self.session.client.ip();
        if !self.session.info.is_trusted {
            return Some(client);
        }
        let hops = hop_by_hop::elements(&self.head.headers, X_FORWARDED_FOR.clone());
        let mut hops: Vec<_> = hops.collect();
        while options.trusts(client)
            && let Some(hop) = hops.pop()
        {
            let hop = str::from_utf8(hop).ok()?;
            let with_port = |_| hop.parse().map(|it: SocketAddr| it.ip());
            client = hop
                .parse::<IpAddr>()
                .or_else(with_port)
                .ok()?
                .to_canonical();
        }
        Some(client)
    }

    /// Returns the values for the variables in annotations.
    pub(super) fn variables(&self) -> Variables<'_> {
        let info = &self.session.info;
        let reported = text(self.head.headers.get(&X_FORWARDED_PROTO));
        Variables {
            scheme: reported
                .filter(|it| info.is_trusted && *it == "https")
                .unwrap_or(info.scheme),
            method: self.head.method.as_str(),
            authority: self.authority(),
            target: self.target(),
            path: self.path(),
            regex: self.matched.as_ref().and_then(|it| it.rule.regex.as_ref()),
        }
    }

    pub(super) fn weighted_backend(&self) -> Option<&WeightedBackend> {
        let matched = self.matched.as_ref()?;
        matched.rule.action.backends.get(self.choice?)
    }

    pub(super) fn backend(&self) -> Option<&ServiceBackend> {
        let resolved = self.annotated.as_ref().and_then(|it| it.resolved.as_ref());
        resolved.or_else(|| self.weighted_backend()?.backend.as_deref())
    }

    /// Returns whether a part of the request body is still to be read.
    pub(super) fn is_uploading(&self) -> bool {
        self.upload.as_ref().is_some_and(|it| it.borrow().is_open())
    }

    /// Records that the request starts to wait for the endpoint.
    pub(super) fn start_waiting(&mut self, now: Instant) {
        self.waiting_since = now;
        if !mem::replace(&mut self.is_waiting, true) {
            self.session.client.activity.begin_wait();
        }
    }

    /// Records that the request starts to wait for the client, or ends.
    pub(super) fn stop_waiting(&mut self) {
        if mem::take(&mut self.is_waiting) {
            self.session.client.activity.end_wait();
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Completes when the request has waited too long for the endpoint or for its own body.
    /// Progress does not reset the timer. Instead, the limits are checked whenever it expires.
    pub(super) fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<Failure> {
        let mut now = self.waiting_since;
        loop {
            if let Some(timer) = &mut self.timer {
                ready!(timer.as_mut().poll(cx));
                now = Instant::now();
            }
            match (self.next_check(now), &mut self.timer) {
                (Ok(due), Some(timer)) => timer.as_mut().reset(due),
                (Ok(due), None) => self.timer = Some(self.session.worker.timers.take(due)),
                (Err(failure), _) => return Poll::Ready(failure),
            }
        }
    }

    /// Returns the earliest time at which a limit could be reached. Fails if one has been reached.
    fn next_check(&self, now: Instant) -> Result<Instant, Failure> {
        let mut upload = self.upload.as_ref().map(|it| it.borrow_mut());
        let progressed = upload.as_ref().map_or(self.began, |it| it.progressed);
        let idle = progressed.max(self.waiting_since) + self.backend_timeout;
        let mut due = self.deadline.unwrap_or(idle);
        // An HTTP/2 request may be a stream whose client waits for a message.
        let is_limited = self.head.version != Version::HTTP_2 && self.stream.is_none();
        if let Some(upload) = upload.as_mut().filter(|it| is_limited && it.is_open()) {
            let limit = self.session.worker.shared.options.client_timeout;
            let stalled = upload.stalled_since.unwrap_or(now) + limit;
            // With equal limits, both expire at about the same time, and the client is the cause.
            if stalled <= now
                || (due <= now && self.deadline.is_none() && upload.stalled_since.is_some())
            {
                upload.fail(Failure::ClientTimeout);
                return Err(Failure::ClientTimeout);
            }
            due = due.min(stalled);
        }
        if due <= now {
            return Err(Failure::BackendTimeout);
        }
        Ok(due)
    }
}

fn text(value: Option<&HeaderValue>) -> Option<&str> {
    value?.to_str().ok()
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.stop_waiting();
        self.session.screen.end_request();
        if let Some(timer) = self.timer.take() {
            self.session.worker.timers.put(timer);
        }
        let ended = Instant::now();
        let took = ended.duration_since(self.began);
        let source = self.matched.as_ref().map(|it| &*it.rule.source);
        let metrics = &self.session.worker.metrics;
        metrics.end_request(source.unwrap_or_default(), self.status, took);
        let Some(log) = &self.session.worker.log else {
            return;
        };
        let abandoned = (self.status == 0).then_some(Failure::ClientClosed);
        log.log(
            ended,
            &AccessLogRecord {
                time: format_args!("{:.3}", jiff::Timestamp::now()),
                client: self.client_address().or(Some(self.session.client.ip())),
                method: self.head.method.as_str(),
                scheme: self.session.info.scheme,
                host: self.authority(),
                path: self.target(),
                protocol: format_args!("{:?}", self.head.version),
                status: self.status,
                bytes: self.bytes,
                seconds: took.as_secs_f64(),
                ingress: source,
                backend: self.backend().map(|it| &it.name[..]),
                endpoint: self.endpoint.as_ref().map(|it| it.0.address),
                agent: text(self.head.headers.get(USER_AGENT)),
                error: self.failure.or(abandoned).map(Failure::name),
                request_id: (self.annotated.as_ref()).and_then(|it| text(it.request_id.as_ref())),
            },
        );
    }
}
