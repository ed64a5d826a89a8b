//! The routing table. It is immutable, and is rebuilt whenever the cluster's objects change.

pub(crate) mod action;
pub(crate) mod restrictions;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use ahash::HashMap;
use http::{HeaderMap, HeaderName, Method};
use viaduct_api::ingress::RouteReport;

use self::action::RuleAction;
use self::restrictions::{HostTls, RequestOrigin, RequestVerdict};
use crate::annotated::client_certificates::ClientCertificatePolicy;
use crate::backend::auth_reach::AuthReach;
use crate::backend::external_name::InternalAddresses;
use crate::matching::hosts::HostMap;
use crate::matching::pattern::{Pattern, ValuePattern};
use crate::matching::request;
pub(crate) use crate::tls::leaf::ServerCertificate;

/// The routing rules of all ports that the proxy listens on.
#[derive(Debug, Default)]
pub(crate) struct RoutingTable {
    /// The TCP ports, by local port number.
    pub(crate) ports: HashMap<u16, Arc<ListenPort>>,
    /// The UDP ports, by local port number.
    pub(crate) udp_ports: HashMap<u16, Arc<ListenPort>>,
    /// The addresses that `ExternalName` backends must not have.
    pub(crate) internal: InternalAddresses,
    /// The `host:port` of each `ExternalName` backend.
    pub(crate) external_names: BTreeSet<String>,
    pub(crate) auth_reach: AuthReach,
    /// The `host:port` of each `auth-url` that only DNS can locate, with the namespaces that use it.
    pub(crate) auth_names: BTreeMap<String, BTreeSet<Arc<str>>>,
}

/// The protocol, listeners and certificates of one port that the proxy listens on.
#[derive(Debug, Default)]
pub(crate) struct ListenPort {
    /// The name and UID of the Gateway that owns the port. The string is empty for the ports that
    /// Ingresses share. A later routing table might assign the port to another Gateway.
    pub(crate) gateway: Arc<str>,
    /// The port number that clients connect to. It can differ from the local port that the proxy
    /// binds.
    pub(crate) number: u16,
    pub(crate) protocol: ListenerProtocol,
    /// Whether the connections for any host are proxied at layer 4.
    pub(crate) has_streams: bool,
    /// Whether plain HTTP requests are redirected to HTTPS if an Ingress lists their host under
    /// `tls`.
    pub(crate) redirect: bool,
    /// Whether Ingresses list a host under `tls`, with or without a certificate.
    pub(crate) tls_hosts: Arc<HostMap<bool>>,
    /// Whether the clients of a host are asked for a certificate.
    pub(crate) client_certificate_hosts: Arc<HostMap<bool>>,
    /// The policy of a Gateway for the certificates of all clients of the port.
    pub(crate) client_certificates: Option<Arc<ClientCertificatePolicy>>,
    /// The listeners, by host pattern. A request goes only to the listener with the most specific
    /// pattern that matches its host.
    pub(crate) listeners: Arc<HostMap<ListenerRoutes>>,
    pub(crate) certificates: Arc<HostMap<Option<ServerCertificate>>>,
}

/// The outermost protocol that clients use on a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum ListenerProtocol {
    #[default]
    Http,
    /// HTTP over TLS.
    Https,
    /// TLS that is either passed through or terminated, depending on the SNI.
    Tls,
    /// Opaque TCP.
    Tcp,
    /// Opaque UDP.
    Udp,
}

/// The routing rules of one listener, by host.
#[derive(Debug, Default)]
pub(crate) struct ListenerRoutes {
    /// The listener's name: `namespace/name/listener` for a Gateway listener, or `None` for the
    /// listener that serves Ingresses.
    pub(crate) name: Option<Arc<str>>,
    pub(crate) sites: HostMap<VirtualHost>,
    /// The default backend for requests whose host does not appear in any Ingress.
    pub(crate) default: Option<Arc<RoutingRule>>,
    /// Whether the proxy terminates the client's TLS.
    pub(crate) terminates_tls: bool,
    /// Whether the listener proxies at layer 4.
    pub(crate) is_stream: bool,
}

/// The rules of one host, indexed by path. If several rules have the same path, the first rule
/// whose conditions match the request is used.
#[derive(Debug, Default)]
pub(crate) struct VirtualHost {
    /// The host pattern as it is written in the rules, or `None` for any host.
    pub(crate) host: Option<Box<str>>,
    exact: HashMap<Box<str>, Vec<Arc<RoutingRule>>>,
    /// The prefix rules, keyed by path without its trailing slash.
    prefixes: HashMap<Box<str>, Vec<Arc<RoutingRule>>>,
    /// The rules with a regular expression, longest first.
    regexes: Vec<Arc<RoutingRule>>,
    /// The unprotected prefix rules that also match within a path segment, longest first.
    string_prefixes: Vec<Arc<RoutingRule>>,
    /// The rule whose backend gets the TLS connections for this host (`ssl-passthrough`).
    pub(crate) passthrough: Option<Arc<RoutingRule>>,
    /// The largest number of slashes in a key of `prefixes`.
    max_depth: usize,
    /// The namespaces in which an Ingress names this host. If the set is not empty, only rules from
    /// these namespaces apply to the host.
    pub(crate) namespaces: BTreeSet<Arc<str>>,
    /// The default backend of the Ingresses that name this host.
    pub(crate) default: Option<Arc<RoutingRule>>,
    /// Protected rules that match every path that starts with the prefix stored next to the rule.
    /// They are used for the paths that other ingress controllers would match more widely.
    protected_prefixes: Vec<(Box<str>, Arc<RoutingRule>)>,
    /// Whether any rule is protected or in `string_prefixes`.
    has_wide_rules: bool,
    /// Whether an annotation protects the whole host. The rules of wider host patterns lack that
    /// protection, so they do not apply.
    pub(crate) is_isolated: bool,
}

/// A routing rule: a request match and the action for matching requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoutingRule {
    /// The object that defines the rule: `namespace/name` for an Ingress, `Kind namespace/name` for
    /// a route.
    pub(crate) source: Arc<str>,
    pub(crate) path: Box<str>,
    pub(crate) exact: bool,
    /// The compiled `path`, if it is a regular expression.
    pub(crate) regex: Option<Pattern>,
    pub(crate) conditions: MatchConditions,
    pub(crate) action: Arc<RuleAction>,
    /// Whether the rule matches beyond its path, but only where no better protected rule does.
    pub(crate) yields: bool,
}

/// The strength of a rule's protection, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    Open,
    /// The rule replaces request headers.
    Headers,
    /// The rule can refuse requests.
    Access,
}

/// A matching rule, after its host pattern (`None` for any host).
type Match<'a> = (Option<&'a str>, &'a Arc<RoutingRule>);

/// The method, headers and query parameters that a request must match, besides its host and path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MatchConditions {
    pub(crate) method: Option<Method>,
    pub(crate) headers: Vec<(HeaderName, ValuePattern)>,
    /// Query parameters, as name and value.
    pub(crate) parameters: Vec<(String, ValuePattern)>,
}

/// The parts of a request that rules match on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestView<'a> {
    /// The host, normalized by [`request::normalize_host`].
    pub(crate) host: &'a str,
    /// The path, normalized by [`request::normalize_path`].
    pub(crate) path: &'a str,
    pub(crate) query: &'a [u8],
    pub(crate) method: &'a Method,
    pub(crate) headers: &'a HeaderMap,
}

impl RoutingTable {
    /// Returns all rules for display, sorted and deduplicated.
    pub(crate) fn to_reports(&self) -> Vec<RouteReport> {
        let ports = self.ports.values().chain(self.udp_ports.values());
        let listeners = ports.flat_map(|port| port.listeners.values());
        let rules = listeners.flat_map(|listener| {
            let sites = listener.sites.values();
            let rules =
                sites.flat_map(|site| site.rules().map(|rule| (site.host.as_deref(), rule)));
            let rules = rules.chain(listener.default.iter().map(|rule| (None, rule)));
            rules.map(|(host, rule)| rule.to_report(listener.name.as_deref(), host))
        });
        let mut rules: Vec<_> = rules.collect();
        rules.sort();
        // Ingress rules appear on both the HTTP and the HTTPS port.
        rules.dedup();
        rules
    }
}

impl ListenerRoutes {
    /// Returns the virtual host for `host`, creating it if needed. `None` means any host.
    pub(crate) fn site(&mut self, host: Option<&str>) -> &mut VirtualHost {
        let site = self.sites.entry(host);
        site.host = host.map(Into::into);
        site
    }

    /// Returns the rule that matches a request.
    pub(crate) fn find(&self, request_view: &RequestView<'_>) -> Option<Match<'_>> {
        let mut found = self.lookup(request_view, Protection::Open)?;
        if found.1.yields {
            // The better protected rule may belong to a wildcard host, or be a default backend.
            for least in [Protection::Headers, Protection::Access] {
                let other = self.lookup(request_view, least);
                found = other
                    .filter(|it| it.1.protection() >= least)
                    .unwrap_or(found);
            }
        }
        Some(found)
    }

    /// Looks a request up. Rules with less protection than `least` match only their own paths.
    fn lookup(&self, request_view: &RequestView<'_>, least: Protection) -> Option<Match<'_>> {
        let mut sites = self.sites.matching(request_view.host).peekable();
        let owned = sites.peek().copied().filter(|it| !it.namespaces.is_empty());
        let applies =
            |rule: &RoutingRule| owned.is_none_or(|it| it.namespaces.contains(rule.namespace()));
        let is_isolated = owned.is_some_and(|it| it.is_isolated);
        let found = (sites.take(if is_isolated { 1 } else { usize::MAX }))
            .find_map(|it| Some((it.host.as_deref(), it.find(request_view, &applies, least)?)));
        found.or_else(|| match owned {
            Some(site) => Some((site.host.as_deref(), site.default.as_ref()?)),
            None => Some((None, self.default.as_ref()?)),
        })
    }
}

impl ListenPort {
    /// Returns the rule that matches a request.
    pub(crate) fn find(&self, request_view: &RequestView<'_>) -> Option<&Arc<RoutingRule>> {
        self.find_with_host(request_view).map(|(_, rule)| rule)
    }

    /// Returns the rule that matches a request, with the rule's host pattern.
    pub(crate) fn find_with_host(&self, request_view: &RequestView<'_>) -> Option<Match<'_>> {
        let listener = self.listeners.matching(request_view.host).next()?;
        listener.find(request_view)
    }

    /// Evaluates the restrictions of the rule that a request has matched.
    pub(crate) fn verdict(
        &self,
        rule: &RoutingRule,
        request_view: &RequestView<'_>,
        origin: RequestOrigin,
    ) -> RequestVerdict {
        let host = HostTls {
            is_listed: self.tls_hosts.matching(request_view.host).next() == Some(&true),
            redirect: self.redirect,
        };
        rule.action
            .restrictions
            .verdict(origin, host, request_view.path)
    }

    /// Returns whether the connections for `host` are proxied at layer 4, rather than as HTTP.
    pub(crate) fn is_stream(&self, host: &str) -> bool {
        let listener = || self.listeners.matching(host).next();
        self.has_streams
            && (listener().is_some_and(|it| it.is_stream) || self.passthrough(host).is_some())
    }

    fn passthrough(&self, host: &str) -> Option<&Arc<RoutingRule>> {
        let listener = self.listeners.matching(host).next()?;
        listener.sites.matching(host).next()?.passthrough.as_ref()
    }

    /// Returns the rule for a TLS, TCP or UDP connection. `name` is the SNI, or empty if there is
    /// none.
    pub(crate) fn find_by_sni(&self, name: &str) -> Option<&Arc<RoutingRule>> {
        if let Some(rule) = self.passthrough(name) {
            return Some(rule);
        }
        self.find(&RequestView {
            host: name,
            path: "/",
            query: b"",
            method: &Method::CONNECT,
            headers: &HeaderMap::new(),
        })
    }

    /// Returns the certificate of the listener that matches `host`. If that listener has no
    /// certificate, returns `None`. A listener with a less specific hostname is not used as a
    /// fallback, because it might belong to another namespace.
    pub(crate) fn certificate(&self, host: &str) -> Option<&ServerCertificate> {
        self.certificates.matching(host).next()?.as_ref()
    }
}

impl RoutingRule {
    /// Returns the namespace of the Ingress that defines this rule.
    pub(crate) fn namespace(&self) -> &str {
        self.source.split('/').next().unwrap_or_default()
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.action.is_protected()
    }

    fn protection(&self) -> Protection {
        if self.action.can_refuse() {
            Protection::Access
        } else if self.is_protected() {
            Protection::Headers
        } else {
            Protection::Open
        }
    }

    /// Returns whether this rule is more specific than `other`.
    fn outranks(&self, other: Option<&Arc<Self>>) -> bool {
        other.is_none_or(|it| !it.exact && it.path.len() < self.path.len())
    }

    /// Returns the number of regular expressions in the rule's match.
    pub(crate) fn regex_count(&self) -> usize {
        let headers = self.conditions.headers.iter().map(|it| &it.1);
        let values = headers.chain(self.conditions.parameters.iter().map(|it| &it.1));
        values
            .filter(|it| matches!(it, ValuePattern::Regex(_)))
            .count()
            + usize::from(self.regex.is_some())
    }

    fn denied_by(&self) -> Option<&str> {
        self.action.restrictions.denied_by()
    }

    pub(crate) fn to_report(&self, listener: Option<&str>, host: Option<&str>) -> RouteReport {
        let backends = self.action.backends.all();
        let backends: Vec<_> = backends.collect();
        let names: Vec<_> = backends.iter().map(|it| &it.name[..]).collect();
        let endpoints = backends.iter().flat_map(|it| &it.endpoints);
        RouteReport {
            host: host.map(str::to_owned),
            path: self.path.to_string(),
            exact: self.exact,
            conditions: self.conditions.to_string(),
            ingress: self.source.to_string(),
            listener: listener.map(str::to_owned),
            service: names.join(", "),
            endpoints: endpoints.map(|it| it.address).collect(),
            denied_by: self.denied_by().map(str::to_owned),
        }
    }
}

impl MatchConditions {
    /// Returns the key that sorts rules by precedence; the lowest key wins. Rules that match on the
    /// method come first, then rules with more header matches, then rules with more query parameter
    /// matches.
    fn rank(&self) -> (bool, Reverse<(usize, usize)>) {
        let (headers, parameters) = (self.headers.len(), self.parameters.len());
        (self.method.is_none(), Reverse((headers, parameters)))
    }

    fn matches(&self, request_view: &RequestView<'_>) -> bool {
        let has = |(name, value): &(HeaderName, ValuePattern)| {
            let mut values = request_view.headers.get_all(name).iter();
            values.any(|it| value.matches(it.as_bytes()))
        };
        let has_parameter = |(name, value): &(String, ValuePattern)| {
            request::parameter(request_view.query, name).is_some_and(|it| value.matches(&it))
        };
        (self.method.as_ref()).is_none_or(|method| method == request_view.method)
            && self.headers.iter().all(has)
            && self.parameters.iter().all(has_parameter)
    }
}

impl fmt::Display for MatchConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method = self.method.iter().map(ToString::to_string);
        let headers = (self.headers.iter()).map(|(name, value)| format!("{name}: {value}"));
        let parameters = self.parameters.iter();
        let parameters = parameters.map(|(name, value)| format!("?{name}={value}"));
        let all: Vec<_> = method.chain(headers).chain(parameters).collect();
        f.write_str(&all.join(", "))
    }
}

impl VirtualHost {
    fn rules(&self) -> impl Iterator<Item = &Arc<RoutingRule>> {
        let paths = self.exact.values().chain(self.prefixes.values());
        paths.flatten().chain(&self.regexes).chain(&self.default)
    }

    pub(crate) fn has_paths(&self) -> bool {
        !self.exact.is_empty() || !self.prefixes.is_empty() || !self.regexes.is_empty()
    }

    /// Adds the protected `rule` for all request paths that start with `prefix`. The prefix is
    /// compared case-insensitively.
    pub(crate) fn protect_prefix(&mut self, prefix: &str, rule: Arc<RoutingRule>) {
        let prefix = request::normalize_path(prefix.as_bytes()).unwrap_or_default();
        self.has_wide_rules = true;
        self.protected_prefixes.push(((*prefix).into(), rule));
    }

    /// Makes a prefix rule match every request path that starts with its path.
    pub(crate) fn add_string_prefix(&mut self, rule: Arc<RoutingRule>) {
        let index = (self.string_prefixes).partition_point(|it| it.path.len() >= rule.path.len());
        self.string_prefixes.insert(index, rule);
        self.has_wide_rules = true;
    }

    /// Inserts a rule in order of precedence. Among equal rules, the first one added wins.
    pub(crate) fn add(&mut self, rule: Arc<RoutingRule>) {
        self.has_wide_rules |= rule.is_protected();
        if rule.regex.is_some() {
            let rank = |it: &RoutingRule| (Reverse(it.path.len()), it.conditions.rank());
            let index = self.regexes.partition_point(|it| rank(it) <= rank(&rule));
            return self.regexes.insert(index, rule);
        }
        let rules = self.rules_for_path(&rule);
        let rank = rule.conditions.rank();
        let index = rules.partition_point(|it| it.conditions.rank() <= rank);
        rules.insert(index, rule);
    }

    /// Adds a rule unless another has the same path and match type.
    ///
    /// # Errors
    /// Returns the existing rule.
    pub(crate) fn try_add(&mut self, rule: Arc<RoutingRule>) -> Result<(), Arc<RoutingRule>> {
        let plain = if rule.exact {
            self.exact.get(&rule.path)
        } else {
            self.prefixes.get(rule.path.trim_end_matches('/'))
        };
        let regex = self
            .regexes
            .iter()
            .find(|it| !rule.exact && it.path == rule.path);
        if let Some(known) = plain.and_then(|it| it.first()).or(regex) {
            Err(Arc::clone(known))
        } else {
            self.add(rule);
            Ok(())
        }
    }

    /// Returns the list of rules with the same path and match type as `rule`.
    fn rules_for_path(&mut self, rule: &RoutingRule) -> &mut Vec<Arc<RoutingRule>> {
        if rule.exact {
            return self.exact.entry(rule.path.clone()).or_default();
        }
        let path = rule.path.trim_end_matches('/');
        self.max_depth = self.max_depth.max(path.matches('/').count());
        self.prefixes.entry(path.into()).or_default()
    }

    /// Returns the rule that matches a request. Protected rules are matched more broadly than
    /// others: they cover every path that ingress-nginx would match. Otherwise a request could
    /// bypass the protection through a less specific rule that routes to the same backend.
    fn find(
        &self,
        request_view: &RequestView<'_>,
        applies: &impl Fn(&RoutingRule) -> bool,
        least: Protection,
    ) -> Option<&Arc<RoutingRule>> {
        let mut found = self.best_match(request_view, applies);
        if !self.has_wide_rules {
            return found;
        }
        let decoded = request::decode_reserved(request_view.path);
        let mut path = Cow::Borrowed(request_view.path);
        if decoded != path {
            path = request::normalize_path(decoded.as_bytes()).unwrap_or(path);
            let decoded = RequestView {
                path: &path,
                ..*request_view
            };
            found = self
                .best_match(&decoded, applies)
                .filter(|it| it.is_protected() && it.protection() >= least)
                .or(found);
        }
        let by_prefix = self.protected_prefixes.iter().filter(|(prefix, rule)| {
            let start = path.get(..prefix.len());
            start.is_some_and(|it| it.eq_ignore_ascii_case(prefix))
                && applies(rule)
                && rule.protection() >= least
                && rule.outranks(found)
        });
        let by_prefix = by_prefix.map(|(_, rule)| rule);
        found = by_prefix.min_by_key(|it| Reverse(it.path.len())).or(found);
        (self.string_prefixes.iter())
            .take_while(|it| least == Protection::Open && it.outranks(found))
            .find(|it| request_view.path.starts_with(&*it.path) && applies(it))
            .or(found)
    }

    /// Returns the exact match, or else the longest matching prefix or regular expression.
    fn best_match(
        &self,
        request_view: &RequestView<'_>,
        applies: &impl Fn(&RoutingRule) -> bool,
    ) -> Option<&Arc<RoutingRule>> {
        let plain = self.longest_match(request_view, applies);
        let mut longer = self.regexes.iter().take_while(|it| it.outranks(plain));
        let by_regex = longer.find(|rule| {
            applies(rule)
                && rule.conditions.matches(request_view)
                && rule
                    .regex
                    .as_ref()
                    .is_some_and(|it| it.is_match(request_view.path))
        });
        by_regex.or(plain)
    }

    /// Returns the rule that matches the request's path exactly. If there is none, returns the rule
    /// with the longest matching path prefix.
    fn longest_match(
        &self,
        request_view: &RequestView<'_>,
        applies: &impl Fn(&RoutingRule) -> bool,
    ) -> Option<&Arc<RoutingRule>> {
        if let Some(rule) = first_match(self.exact.get(request_view.path), request_view, applies) {
            return Some(rule);
        }
        // Skip segments beyond the deepest rule, so that a long path cannot cause many lookups.
        let mut path = request_view.path;
        let beyond = path.match_indices('/').nth(self.max_depth + 1);
        path = beyond.map_or(path, |(end, _)| &path[..end]);
        path = path.strip_suffix('/').unwrap_or(path);
        loop {
            if let Some(rule) = first_match(self.prefixes.get(path), request_view, applies) {
                return Some(rule);
            }
            path = &path[..path.rfind('/')?];
        }
    }
}

/// Returns the first rule for which the predicate `applies` returns `true` and whose conditions
/// match the request.
fn first_match<'a>(
    rules: Option<&'a Vec<Arc<RoutingRule>>>,
    request_view: &RequestView<'_>,
    applies: &impl Fn(&RoutingRule) -> bool,
) -> Option<&'a Arc<RoutingRule>> {
    rules?
        .iter()
        .find(|it| applies(it) && it.conditions.matches(request_view))
}

#[cfg(test)]
mod tests;
