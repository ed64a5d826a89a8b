//! Compiles the rules of Gateway API routes into matches and actions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method};
use serde::Deserialize;
use serde_json::Value;
use viaduct_model::{
    BackendReference, GrpcMatch, GrpcRule, HttpMatch, HttpRule, ObjectName, ObjectReference,
    PathMatch, RouteFilter, RouteTimeouts, ServicePortRef, StreamRule, ValueMatch,
};

use super::filters::{
    compile_header_filter, cors, header_name, host, path_rewrite, redirect, unsupported,
};
use super::listeners::Kind;
use super::references::{ReferenceGrants, Rejection};
use super::{BackendResolver, RequiredProtocol};
use crate::matching::pattern::{Pattern, ValuePattern};
use crate::matching::request;
use crate::table::MatchConditions;
use crate::table::action::{
    self, MirrorTarget, RetryPolicy, Rewrites, RuleAction, TrafficSplit, WeightedBackend,
};

/// The very long duration that is used when a route disables a timeout by setting it to zero.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The maximum number of retries of one request.
const MAX_RETRIES: u32 = 10;
/// The pause before a retry, unless the rule sets one.
const DEFAULT_BACKOFF: Duration = Duration::from_millis(25);

/// A compiled route rule, which consists of the rule's request matches and the action for requests
/// that satisfy any of them.
pub(super) struct CompiledRule {
    pub(super) matches: Vec<RouteMatch>,
    pub(super) action: Arc<RuleAction>,
}

/// One compiled entry of a rule's `matches`: a path and further conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RouteMatch {
    pub(super) path: Box<str>,
    pub(super) exact: bool,
    pub(super) regex: Option<Pattern>,
    pub(super) conditions: MatchConditions,
}

/// Compiles the rules of one route, and collects their errors.
pub(super) struct RuleCompiler<'a, 'b> {
    pub(super) kind: Kind,
    pub(super) route: &'a ObjectName,
    pub(super) grants: &'a ReferenceGrants<'a>,
    pub(super) backends: &'a mut BackendResolver<'b>,
    /// The Services that the route references and is permitted to use.
    pub(super) services: BTreeSet<ObjectName>,
    /// The unsupported features that the route's rules use. Only the first such feature of each
    /// rule is listed.
    pub(super) unsupported: Vec<String>,
    /// The error for the first backend reference that cannot be resolved.
    pub(super) unresolved: Option<Rejection>,
}

impl RuleCompiler<'_, '_> {
    pub(super) fn http(&mut self, rule: &HttpRule) -> CompiledRule {
        let matches = if rule.matches.is_empty() {
            vec![compile_http_match(&HttpMatch::default())]
        } else {
            rule.matches.iter().map(compile_http_match).collect()
        };
        let action = timeouts(rule.timeouts.as_ref()).and_then(|timeouts| {
            let retry = rule.retry.as_ref().map(retry).transpose()?;
            Ok(RuleAction {
                timeouts,
                retry,
                ..RuleAction::default()
            })
        });
        let action = without_persistence(rule.session_persistence.as_ref()).and(action);
        self.rule(matches, &rule.filters, &rule.backend_refs, action)
    }

    pub(super) fn grpc(&mut self, rule: &GrpcRule) -> CompiledRule {
        let matches = if rule.matches.is_empty() {
            vec![compile_grpc_match(&GrpcMatch::default())]
        } else {
            rule.matches.iter().map(compile_grpc_match).collect()
        };
        let action = without_persistence(rule.session_persistence.as_ref());
        self.rule(matches, &rule.filters, &rule.backend_refs, action)
    }

    /// Compiles a TLSRoute, TCPRoute or UDPRoute rule, which has only backends.
    pub(super) fn stream(&mut self, rule: &StreamRule) -> CompiledRule {
        let matches = vec![compile_http_match(&HttpMatch::default())];
        self.rule(matches, &[], &rule.backend_refs, Ok(RuleAction::default()))
    }

    /// Compiles the parts that are common to the rules of all route kinds. A rule with an
    /// unsupported feature gets no backends, because the user might have intended that feature to
    /// restrict access.
    fn rule(
        &mut self,
        matches: Vec<Result<RouteMatch, String>>,
        filters: &[RouteFilter],
        backends: &[BackendReference],
        action: Result<RuleAction, String>,
    ) -> CompiledRule {
        let mut error = action.as_ref().err().cloned();
        let mut action = action.unwrap_or_default();
        for filter in filters {
            let applied = self.filter(filter, &mut action);
            error = error.or(applied.err());
        }
        let choices: Vec<_> = backends.iter().map(|it| self.choice(it)).collect();
        let choices = choices.into_iter().map(|(choice, problem)| {
            error = error.take().or(problem);
            choice
        });
        action.backends = TrafficSplit::new(choices.collect());
        // Keep the valid matches, so that their requests do not fall through to less specific
        // rules.
        let matches = matches.into_iter().filter_map(|it| match it {
            Ok(sound) => Some(sound),
            Err(why) => {
                error.get_or_insert(why);
                None
            }
        });
        let matches = matches.collect();
        if let Some(why) = error {
            self.unsupported.push(why);
            action = RuleAction::default();
        }
        let action = Arc::new(action);
        CompiledRule { matches, action }
    }

    fn filter(&mut self, filter: &RouteFilter, action: &mut RuleAction) -> Result<(), String> {
        let missing = || format!("the filter {:?} has no configuration", filter.r#type);
        match &filter.r#type[..] {
            "RequestMirror" => {
                let mirror = filter.request_mirror.as_ref().ok_or_else(missing)?;
                let part = match (&mirror.percent, &mirror.fraction) {
                    (Some(percent), _) => (*percent, 100),
                    (None, Some(it)) => (it.numerator, it.denominator.unwrap_or(100)),
                    (None, None) => (1, 1),
                };
                if let Some(to) = self.backend(&mirror.backend_ref) {
                    action.mirrors.push(MirrorTarget { to, fraction: part });
                }
            }
            "RequestRedirect" => {
                let spec = filter.request_redirect.as_ref().ok_or_else(missing)?;
                action.redirect = Some(redirect(spec)?);
            }
            "CORS" => {
                let spec = filter.cors.as_ref().ok_or_else(missing)?;
                action.cors = Some(cors(spec)?);
            }
            "URLRewrite" => {
                let spec = filter.url_rewrite.as_ref().ok_or_else(missing)?;
                let host = spec.hostname.as_deref().map(host).transpose()?;
                action.changes.host = host;
                action.changes.path = spec.path.as_ref().map(path_rewrite).transpose()?;
            }
            _ => compile_header_filter(filter, &mut action.changes)?,
        }
        Ok(())
    }

    /// Compiles a backend reference with its weight and filters. If any filter fails to compile,
    /// the second return value holds the error of the first such filter.
    fn choice(&mut self, spec: &BackendReference) -> (WeightedBackend, Option<String>) {
        let mut changes = Rewrites::default();
        let mut filters = spec.filters.iter();
        let error = filters.find_map(|it| compile_header_filter(it, &mut changes).err());
        let choice = WeightedBackend {
            weight: spec.weight.unwrap_or(1),
            backend: self.backend(spec),
            changes,
        };
        (choice, error)
    }

    /// Resolves a backend reference. On failure, records the error and returns `None`.
    fn backend(&mut self, spec: &BackendReference) -> Option<Arc<crate::backend::ServiceBackend>> {
        let target = ObjectReference {
            group: spec.group.clone(),
            kind: spec.kind.clone(),
            namespace: spec.namespace.clone(),
            name: spec.name.clone(),
        };
        let of = (self.kind.name(), &self.route.namespace);
        let service = self.grants.resolve(of, "Service", &target, "InvalidKind");
        let found = service.and_then(|service| {
            let port = ServicePortRef::Number(spec.port.unwrap_or_default());
            let wanted = match self.kind {
                Kind::Grpc => RequiredProtocol::Grpc,
                Kind::Udp => RequiredProtocol::Udp,
                Kind::Http | Kind::Tls | Kind::Tcp => RequiredProtocol::Tcp,
            };
            match self.backends.resolve(&service, &port, wanted) {
                (backend, None) => {
                    self.services.insert(service);
                    Ok(backend)
                }
                (_, Some(why)) => Err(Rejection::new("BackendNotFound", why)),
            }
        });
        match found {
            Ok(backend) => Some(backend),
            Err(why) => {
                self.unresolved.get_or_insert(why);
                None
            }
        }
    }
}

/// Compiles one entry of an HTTPRoute rule's `matches`.
fn compile_http_match(spec: &HttpMatch) -> Result<RouteMatch, String> {
    let path = spec.path.clone().unwrap_or_default();
    let (path, exact, regex) = compile_path(&path)?;
    let method = spec.method.as_deref();
    let method = method.map(|it| Method::from_bytes(it.as_bytes()));
    let method = method.transpose().map_err(|why| why.to_string())?;
    let mut parameters = Vec::<(String, ValuePattern)>::new();
    for it in &spec.query_params {
        let (name, value) = value_match(it)?;
        // Only the first match for a parameter name applies.
        if !parameters.iter().any(|(known, _)| known == name) {
            parameters.push((name.to_owned(), value));
        }
    }
    let conditions = MatchConditions {
        method,
        headers: headers(&spec.headers)?,
        parameters,
    };
    Ok(RouteMatch {
        path,
        exact,
        regex,
        conditions,
    })
}

fn compile_path(spec: &PathMatch) -> Result<(Box<str>, bool, Option<Pattern>), String> {
    let value = spec.value.as_deref().unwrap_or("/");
    let exact = match spec.r#type.as_deref() {
        None | Some("PathPrefix") => false,
        Some("Exact") => true,
        Some("RegularExpression") => {
            return Ok((value.into(), false, Some(Pattern::whole(value)?)));
        }
        Some(other) => return Err(unsupported("the path type", other)),
    };
    // Requests are matched by their normalized path.
    let plain = request::normalize_path(value.as_bytes());
    let plain = plain.map_err(|_| format!("no request can match the path {value:?}"))?;
    Ok(((*plain).into(), exact, None))
}

/// Compiles one entry of a GRPCRoute rule's `matches` into a match on the path `/service/method`.
fn compile_grpc_match(spec: &GrpcMatch) -> Result<RouteMatch, String> {
    let method = spec.method.clone().unwrap_or_default();
    let conditions = MatchConditions {
        headers: headers(&spec.headers)?,
        ..MatchConditions::default()
    };
    match method.r#type.as_deref() {
        None | Some("Exact") => {}
        Some("RegularExpression") => {
            let mut path = String::new();
            for part in [&method.service, &method.method] {
                let part = part
                    .as_deref()
                    .filter(|it| !it.is_empty())
                    .unwrap_or("[^/]+");
                Pattern::anywhere(part)?;
                let part = part.strip_prefix('^').unwrap_or(part);
                path.extend(["/(?:", part.strip_suffix('$').unwrap_or(part), ")"]);
            }
            let regex = Some(Pattern::whole(&path)?);
            return Ok(RouteMatch {
                path: path.into(),
                exact: false,
                regex,
                conditions,
            });
        }
        Some(other) => return Err(unsupported("the method match type", other)),
    }
    let (path, exact) = match (method.service.as_deref(), method.method.as_deref()) {
        (None | Some(""), None | Some("")) => ("/".to_owned(), false),
        (Some(service), None | Some("")) => (format!("/{service}"), false),
        (None | Some(""), Some(method)) => {
            return Err(unsupported("a method without a service:", method));
        }
        (Some(service), Some(method)) => (format!("/{service}/{method}"), true),
    };
    Ok(RouteMatch {
        path: path.into(),
        exact,
        regex: None,
        conditions,
    })
}

fn value_match(spec: &ValueMatch) -> Result<(&str, ValuePattern), String> {
    match spec.r#type.as_deref() {
        None | Some("Exact") => Ok((&spec.name, ValuePattern::Exact(spec.value.clone()))),
        Some("RegularExpression") => Ok((
            &spec.name,
            ValuePattern::Regex(Pattern::whole(&spec.value)?),
        )),
        Some(other) => Err(unsupported("the match type", other)),
    }
}

fn headers(spec: &[ValueMatch]) -> Result<Vec<(HeaderName, ValuePattern)>, String> {
    let mut headers = Vec::<(HeaderName, ValuePattern)>::new();
    for it in spec {
        let (name, value) = value_match(it)?;
        let name = header_name(name)?;
        // Only the first match for a header name applies.
        if !headers.iter().any(|(known, _)| *known == name) {
            headers.push((name, value));
        }
    }
    Ok(headers)
}

/// Returns an empty action, unless the rule asks for session persistence.
fn without_persistence(persistence: Option<&Value>) -> Result<RuleAction, String> {
    match persistence {
        Some(_) => Err("sessionPersistence is not supported".to_owned()),
        None => Ok(RuleAction::default()),
    }
}

fn retry(spec: &Value) -> Result<Arc<RetryPolicy>, String> {
    #[derive(Deserialize)]
    struct Spec {
        codes: Option<Vec<u16>>,
        attempts: Option<u32>,
        backoff: Option<String>,
    }
    let spec = Spec::deserialize(spec).map_err(|why| format!("retry is invalid: {why}"))?;
    let backoff = spec.backoff.as_deref().map(parse_duration).transpose()?;
    Ok(Arc::new(RetryPolicy {
        is_next_upstream: false,
        codes: spec.codes.unwrap_or_default(),
        attempts: spec.attempts.unwrap_or(1).min(MAX_RETRIES),
        backoff: backoff.unwrap_or(DEFAULT_BACKOFF),
    }))
}

fn timeouts(spec: Option<&RouteTimeouts>) -> Result<action::RuleTimeouts, String> {
    let read = |it: &Option<String>| it.as_deref().map(parse_duration).transpose();
    let spec = spec.cloned().unwrap_or_default();
    let some = |it: Option<Duration>| it.map(|it| if it.is_zero() { NO_TIMEOUT } else { it });
    Ok(action::RuleTimeouts {
        request: some(read(&spec.request)?),
        backend_request: some(read(&spec.backend_request)?),
    })
}

/// Parses a Gateway API duration (GEP-2257), such as `1h30m` or `500ms`.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("{text:?} is not a valid duration");
    let mut all = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest
            .find(|it: char| !it.is_ascii_digit())
            .ok_or_else(wrong)?;
        let (number, unit) = rest.split_at(end);
        let number: u32 = number.parse().map_err(|_| wrong())?;
        let end = unit.find(|it: char| it.is_ascii_digit());
        let (unit, next) = unit.split_at(end.unwrap_or(unit.len()));
        let unit = match unit {
            "h" => Duration::from_secs(3600),
            "m" => Duration::from_secs(60),
            "s" => Duration::from_secs(1),
            "ms" => Duration::from_millis(1),
            _ => return Err(wrong()),
        };
        all = all.saturating_add(unit.saturating_mul(number));
        rest = next;
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed() {
        for (text, milliseconds) in [
            ("0s", Some(0)),
            ("500ms", Some(500)),
            ("1m30s", Some(90_000)),
            ("1h1ms", Some(3_600_001)),
            ("s", None),
            ("1", None),
            ("1d", None),
            ("-1s", None),
        ] {
            let read = parse_duration(text).ok();
            assert_eq!(read, milliseconds.map(Duration::from_millis), "{text}");
        }
    }
}
