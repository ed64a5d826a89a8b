//! Tracks the health of the API servers from their responses.

use std::collections::HashMap;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Method, Request, StatusCode};
use tokio::sync::Notify;
use tokio::time::Instant;
use viaduct_model::UNSUPPORTED_KINDS;

use super::counters::ApiCounters;

/// How long a failed write to the API server is reported as a problem. A write that is still needed
/// is retried within this time.
const WRITE_RETRY: Duration = Duration::from_secs(90);

/// The key under which an API server problem is tracked. Each key identifies an operation, such as
/// a request or a watch loop, that can fail independently of the others.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum HealthKey {
    /// A request, identified by its method, its path and whether it is a watch.
    Request(Method, String, bool),
    /// The reflector (list and watch loop) for one kind of object, identified by the kind's name.
    Kind(String),
    /// The clock skew, which is measured on every response.
    Clock,
}

impl HealthKey {
    pub(crate) fn for_request<B>(request: &Request<B>) -> Self {
        let query = request.uri().query().unwrap_or_default();
        let watches = query.split('&').any(|it| it.starts_with("watch="));
        let path = request.uri().path().to_owned();
        Self::Request(request.method().clone(), path, watches)
    }

    /// Returns whether this key identifies a read operation whose failure makes the local copy of
    /// the cluster's objects stale. Failed requests for optional policy APIs do not.
    fn is_read(&self) -> bool {
        match self {
            Self::Request(method, path, _) => {
                let group = path
                    .strip_prefix("/apis/")
                    .and_then(|it| it.split('/').next());
                *method == Method::GET && UNSUPPORTED_KINDS.iter().all(|it| Some(it.group) != group)
            }
            Self::Kind(_) => true,
            Self::Clock => false,
        }
    }

    fn is_write(&self) -> bool {
        matches!(self, Self::Request(method, ..) if *method != Method::GET)
    }

    /// Returns advice for the operator about a 403 (Forbidden) response to the request that this
    /// key identifies.
    fn forbidden_hint(&self) -> &'static str {
        let path = match self {
            Self::Request(_, path, _) => path.as_str(),
            Self::Kind(_) | Self::Clock => "",
        };
        let segments: Vec<&str> = path.split('/').skip(1).collect();
        match segments[..] {
            ["api", "v1", "namespaces", _, "services", _, "status"] => {
                "the permission to patch services/status is missing, so the Service's load-balancer \
                 address cannot be written; apply deploy/rbac-load-balancer.yaml, or remove \
                 [load_balancer] (chart value loadBalancer.enabled)"
            }
            ["api", "v1", "namespaces", _, "secrets" | "configmaps"] => {
                "the ingress has no RoleBinding to the ClusterRole viaduct-ingress-certificates in \
                 this namespace; see deploy/ingress-namespaces.yaml"
            }
            ["api", "v1", "nodes", _, ..] => {
                "forbidden: this node's ClusterRole lacks the permission, or the \
                 ValidatingAdmissionPolicy viaduct-own-node denies it"
            }
            _ => "forbidden: this node's ClusterRole lacks the permission",
        }
    }
}

/// The current problems with the API servers: the latest failure for each [`HealthKey`].
#[derive(Debug, Default)]
pub(crate) struct ApiHealth {
    /// Whether any request has succeeded.
    has_succeeded: AtomicBool,
    problems: Mutex<HashMap<HealthKey, (String, Instant)>>,
    /// Notified when a request first succeeds, and whenever a problem changes.
    pub(crate) changed: Notify,
    counters: Arc<ApiCounters>,
}

impl ApiHealth {
    /// Creates a tracker that also updates `counters`.
    pub(crate) fn with_counters(counters: &Arc<ApiCounters>) -> Self {
        Self {
            counters: Arc::clone(counters),
            ..Self::default()
        }
    }

    /// Records that a list or a watch delivered data.
    pub(crate) fn record_event(&self) {
        self.counters.record_event();
    }

    /// Returns whether a request has succeeded and no list or watch is failing.
    pub(crate) fn is_healthy(&self) -> bool {
        let problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        self.has_succeeded.load(Ordering::Relaxed) && !problems.keys().any(HealthKey::is_read)
    }

    /// Records a problem for `key`, or a success if `problem` is `None`.
    pub(crate) fn record(&self, key: HealthKey, problem: Option<String>) {
        if matches!(key, HealthKey::Request(..)) {
            self.counters.record_request(problem.is_some());
        }
        let answers = problem.is_none() && key != HealthKey::Clock;
        let first = answers && !self.has_succeeded.swap(true, Ordering::Relaxed);
        let mut problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = problems.get(&key).map(|(text, _)| text) != problem.as_ref();
        match problem {
            Some(new) => problems.insert(key, (new, Instant::now())),
            None => problems.remove(&key),
        };
        drop(problems);
        if first || changed {
            self.changed.notify_one();
        }
    }

    /// Drops the problems of the requests for `path`, which are not retried.
    pub(crate) fn forget_requests(&self, path: &str) {
        let mut problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        problems.retain(|key, _| !matches!(key, HealthKey::Request(_, it, _) if it == path));
        self.changed.notify_one();
    }

    /// Returns the current problems, sorted and deduplicated.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        problems.retain(|asked, (_, at)| !asked.is_write() || at.elapsed() < WRITE_RETRY);
        let mut all: Vec<_> = problems.values().map(|(text, _)| text.clone()).collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}

/// Returns the server's message for a failed request, or else the error's root cause.
pub(crate) fn error_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if !status.message.is_empty() => status.message.clone(),
        error => root_cause(error),
    }
}

/// Returns the text of the innermost error in the source chain.
pub(crate) fn root_cause(mut error: &dyn Error) -> String {
    while let Some(deeper) = error.source() {
        error = deeper;
    }
    error.to_string()
}

/// Describes an HTTP status that counts as a failure. Returns `None` for success, and for the
/// expected statuses 404, 409 and 410.
pub(crate) fn status_problem(status: StatusCode, key: &HealthKey) -> Option<String> {
    let helps = status.is_success() || matches!(status.as_u16(), 404 | 409 | 410);
    (!helps).then(|| match status {
        StatusCode::UNAUTHORIZED => {
            "the server does not accept this node's token or certificate".to_owned()
        }
        StatusCode::FORBIDDEN => key.forbidden_hint().to_owned(),
        status => status.to_string(),
    })
}
