//! The actions of routing rules: backend selection, redirects, rewrites and header changes.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use http::header::HOST;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use rand::RngExt;

use super::restrictions::{DenialScope, Restrictions};
use crate::annotated::AnnotatedRule;
use crate::backend::ServiceBackend;
use crate::failure::Failure;
use crate::headers::cors::CorsPolicy;

/// The handling of requests that match a rule.
#[derive(Clone, Debug, Default)]
pub(crate) struct RuleAction {
    /// The access restrictions, which are evaluated before any other part of the rule's action.
    /// Only rules that come from an Ingress have restrictions.
    pub(crate) restrictions: Arc<Restrictions>,
    /// A redirect to send instead of forwarding the request.
    pub(crate) redirect: Option<RedirectAction>,
    pub(crate) changes: Rewrites,
    /// The CORS policy for responses.
    pub(crate) cors: Option<CorsPolicy>,
    /// Backends that receive a copy of the request.
    pub(crate) mirrors: Vec<MirrorTarget>,
    pub(crate) timeouts: RuleTimeouts,
    /// The weighted backends that serve the request.
    pub(crate) backends: TrafficSplit,
    pub(crate) retry: Option<Arc<RetryPolicy>>,
    /// The behaviour from annotations of ingress-nginx, if any apply.
    pub(crate) annotated: Option<Box<AnnotatedRule>>,
}

impl RuleAction {
    /// Returns whether the rule can refuse requests, or remove headers, that another rule for its
    /// host would forward.
    pub(crate) fn is_protected(&self) -> bool {
        self.can_refuse() || self.annotated.as_ref().is_some_and(|it| it.is_protected())
    }

    /// Returns whether the rule can refuse requests.
    pub(crate) fn can_refuse(&self) -> bool {
        // `ssl-redirect` only restates the default, so it must not change how a path matches.
        let mut denials = self.restrictions.denials.iter();
        denials.any(|(scope, _)| *scope != DenialScope::PlainHttpToTlsHosts)
            || self
                .annotated
                .as_deref()
                .is_some_and(AnnotatedRule::can_refuse)
    }
}

/// The conditions under which a request is repeated.
#[derive(Debug)]
pub(crate) struct RetryPolicy {
    /// The statuses of the responses that cause a retry.
    pub(crate) codes: Vec<u16>,
    /// The maximum number of retries after the first attempt.
    pub(crate) attempts: u32,
    pub(crate) backoff: Duration,
    /// Whether retries follow nginx: only for idempotent requests that have reached an endpoint,
    /// and to another endpoint if there is one.
    pub(crate) is_next_upstream: bool,
}

/// The modifications that filters make to a request and its response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rewrites {
    /// A replacement for the `Host` header.
    pub(crate) host: Option<HeaderValue>,
    /// A replacement for the path.
    pub(crate) path: Option<PathRewrite>,
    pub(crate) request: HeaderChanges,
    pub(crate) response: HeaderChanges,
}

/// Headers to set, append and remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderChanges {
    pub(crate) set: Vec<(HeaderName, HeaderValue)>,
    pub(crate) add: Vec<(HeaderName, HeaderValue)>,
    pub(crate) remove: Vec<HeaderName>,
}

/// A path replacement for a rewrite or a redirect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PathRewrite {
    /// Replaces the full path.
    Full(Box<str>),
    /// Replaces the prefix that the rule matched.
    Prefix(Box<str>),
}

/// An HTTP redirect. Unset fields keep the value from the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RedirectAction {
    pub(crate) status: u16,
    pub(crate) scheme: Option<Scheme>,
    pub(crate) host: Option<Box<str>>,
    pub(crate) port: Option<u16>,
    pub(crate) path: Option<PathRewrite>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    Http,
    Https,
}

/// The timeouts of a rule. If a timeout is `None`, the request has no deadline as long as data
/// keeps arriving.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RuleTimeouts {
    /// The timeout for the whole request, which lasts until the client has received the response.
    pub(crate) request: Option<Duration>,
    /// The deadline for receiving the response from one backend endpoint.
    pub(crate) backend_request: Option<Duration>,
}

/// A backend that receives copies of a fraction of the requests.
#[derive(Clone, Debug)]
pub(crate) struct MirrorTarget {
    pub(crate) to: Arc<ServiceBackend>,
    /// The fraction of requests to copy, as numerator and denominator.
    pub(crate) fraction: (u32, u32),
}

/// A weighted split of requests among backends.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrafficSplit {
    choices: Vec<WeightedBackend>,
    /// The sum of all weights.
    total_weight: u64,
}

/// One backend of a traffic split, with its weight and its own filters.
#[derive(Clone, Debug, Default)]
pub(crate) struct WeightedBackend {
    pub(crate) weight: u32,
    /// The Service backend. This is `None` if the backend does not exist, or if the route is not
    /// permitted to reference the backend.
    pub(crate) backend: Option<Arc<ServiceBackend>>,
    pub(crate) changes: Rewrites,
}

impl TrafficSplit {
    pub(crate) fn new(choices: Vec<WeightedBackend>) -> Self {
        let sum = choices.iter().map(|it| u64::from(it.weight)).sum();
        Self {
            choices,
            total_weight: sum,
        }
    }

    /// Creates a split that sends all requests to one backend.
    pub(crate) fn single(backend: Arc<ServiceBackend>) -> Self {
        Self::new(vec![WeightedBackend {
            weight: 1,
            backend: Some(backend),
            changes: Rewrites::default(),
        }])
    }

    /// Returns the Service backends of the traffic split, leaving out references that could not be
    /// resolved.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ServiceBackend>> {
        self.choices.iter().filter_map(|it| it.backend.as_ref())
    }

    /// Returns `(backend, weight, total weight)` for each backend whose weight is not zero.
    pub(crate) fn shares(&self) -> impl Iterator<Item = (Option<&Arc<ServiceBackend>>, u32, u64)> {
        let choices = self.choices.iter().filter(|it| it.weight > 0);
        choices.map(|it| (it.backend.as_ref(), it.weight, self.total_weight))
    }

    /// Picks a backend at random by weight and returns its index, or `None` if the total weight is
    /// zero.
    pub(crate) fn choose(&self) -> Option<usize> {
        if let [only] = &self.choices[..] {
            return (only.weight > 0).then_some(0);
        }
        let mut remaining =
            (self.total_weight > 0).then(|| rand::rng().random_range(0..self.total_weight))?;
        self.choices.iter().position(|it| {
            let weight = u64::from(it.weight);
            let is_here = remaining < weight;
            remaining = remaining.saturating_sub(weight);
            is_here
        })
    }

    pub(crate) fn get(&self, index: usize) -> Option<&WeightedBackend> {
        self.choices.get(index)
    }
}

impl MirrorTarget {
    /// Decides at random whether to mirror the next request.
    pub(crate) fn should_mirror(&self) -> bool {
        let (some, all) = self.fraction;
        rand::rng().random_range(0..all.max(1)) < some
    }
}

impl Scheme {
    pub(crate) fn port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

impl RedirectAction {
    /// Builds the `Location` header for a request. `rule_path` is the path of the matched rule.
    pub(crate) fn location(
        &self,
        (scheme, port): (Scheme, u16),
        host: &str,
        (path, query): (&str, &str),
        rule_path: &str,
    ) -> String {
        let port = (self.port).unwrap_or_else(|| self.scheme.map_or(port, Scheme::port));
        let scheme = self.scheme.unwrap_or(scheme);
        let mut location = match scheme {
            Scheme::Http => "http://".to_owned(),
            Scheme::Https => "https://".to_owned(),
        };
        location += self.host.as_deref().unwrap_or(host);
        if port != scheme.port() {
            // Writing into a String does not fail.
            let _ = write!(location, ":{port}");
        }
        match &self.path {
            Some(new) => location += &new.apply(path, rule_path),
            None => location += path,
        }
        location + query
    }
}

impl PathRewrite {
    /// Returns the request path `path` with this rewrite applied. `rule_path` is the path prefix
    /// that the request matched.
    pub(crate) fn apply(&self, path: &str, rule_path: &str) -> String {
        let new = match self {
            Self::Full(path) => path.to_string(),
            Self::Prefix(new) => {
                let rest = path.strip_prefix(rule_path.trim_end_matches('/'));
                new.trim_end_matches('/').to_owned() + rest.unwrap_or_default()
            }
        };
        if new.is_empty() { "/".to_owned() } else { new }
    }
}

impl HeaderChanges {
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.set {
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
        for name in &self.remove {
            headers.remove(name);
        }
    }
}

impl Rewrites {
    /// Applies the path, host and header changes to `request`, which is in origin form. `path` is
    /// the request's normalized path, and `rule_path` is the path of the matched rule.
    ///
    /// # Errors
    /// Fails if the rewritten target is invalid, for example because it is too long.
    pub(crate) fn apply<B>(
        &self,
        request: &mut Request<B>,
        path: &str,
        rule_path: &str,
    ) -> Result<(), Failure> {
        if let Some(new) = &self.path {
            let mut target = new.apply(path, rule_path);
            if let Some(query) = request.uri().query() {
                target.extend(["?", query]);
            }
            let target = PathAndQuery::try_from(target).map_err(|_| Failure::InvalidRequest)?;
            *request.uri_mut() = target.into();
        }
        if let Some(host) = &self.host {
            request.headers_mut().insert(HOST, host.clone());
        }
        self.request.apply(request.headers_mut());
        Ok(())
    }
}

/// Returns the query string of a request target, including the `?`, or an empty slice.
pub(crate) fn query(target: &[u8]) -> &[u8] {
    let start = target.iter().position(|it| *it == b'?');
    start.map_or(b"", |start| &target[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that path prefixes are replaced as in the examples of the Gateway API documentation.
    #[test]
    fn prefixes_are_replaced_as_documented() {
        for (path, rule, new, expected) in [
            ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo/bar", "/foo/", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo/", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "", "/bar"),
            ("/foo/", "/foo", "", "/"),
            ("/foo", "/foo", "", "/"),
            ("/foo/", "/foo", "/", "/"),
            ("/foo", "/foo", "/", "/"),
            ("/foo", "/", "/xyz", "/xyz/foo"),
        ] {
            let new = PathRewrite::Prefix(new.into());
            assert_eq!(new.apply(path, rule), expected, "{path} {rule} {new:?}");
        }
    }

    #[test]
    fn redirect_port_defaults_to_scheme_or_listener() {
        let to = |scheme, port| RedirectAction {
            status: 302,
            scheme,
            host: Some("b.example".into()),
            port,
            path: None,
        };
        let (http, https) = (Some(Scheme::Http), Some(Scheme::Https));
        for (redirect, from, expected) in [
            (to(None, None), (Scheme::Http, 80), "http://b.example/a?b"),
            (
                to(None, None),
                (Scheme::Http, 8080),
                "http://b.example:8080/a?b",
            ),
            (
                to(https, None),
                (Scheme::Http, 8080),
                "https://b.example/a?b",
            ),
            (
                to(None, Some(80)),
                (Scheme::Http, 8080),
                "http://b.example/a?b",
            ),
            (
                to(http, Some(443)),
                (Scheme::Https, 443),
                "http://b.example:443/a?b",
            ),
            (
                to(None, Some(8443)),
                (Scheme::Https, 443),
                "https://b.example:8443/a?b",
            ),
        ] {
            let location = redirect.location(from, "a.example", ("/a", "?b"), "/");
            assert_eq!(location, expected);
        }
    }

    #[test]
    fn requests_are_split_by_weight() {
        let choice = |weight| WeightedBackend {
            weight,
            ..WeightedBackend::default()
        };
        let split = TrafficSplit::new(vec![choice(70), choice(0), choice(30)]);
        let mut counts = [0; 3];
        for _ in 0..10_000 {
            counts[split.choose().expect("one")] += 1;
        }
        assert!((6_500..7_500).contains(&counts[0]), "{counts:?}");
        assert_eq!(counts[1], 0);
        assert_eq!(TrafficSplit::new(vec![choice(0)]).choose(), None);
        assert_eq!(TrafficSplit::default().choose(), None);
    }
}
