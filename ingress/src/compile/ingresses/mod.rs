//! Compiles Ingresses into routing rules for the HTTP port and the HTTPS port, which all Ingresses
//! share.

mod annotations;
mod protections;
mod shared_hosts;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use viaduct_model::{Cluster, Ingress, IngressTls, ObjectName, ObjectRef, PathRule, Problem};

use self::shared_hosts::HostWideDenials;
use super::{CONTROLLER, Compilation, RequiredProtocol};
use crate::action::{RuleAction, TrafficSplit};
use crate::hosts::HostMap;
use crate::request;
use crate::restrictions::Restrictions;
use crate::table::{ListenPort, ListenerProtocol, ListenerRoutes, RoutingRule, ServerCertificate};

/// Returns whether an Ingress belongs to an IngressClass that this controller implements.
pub(crate) fn is_ours(cluster: &Cluster, ingress: &Ingress) -> bool {
    let classes = &cluster.web.classes;
    match &ingress.class {
        Some(class) => classes
            .get(class)
            .is_some_and(|it| it.controller == CONTROLLER),
        // The API server fills in the default class, but manifest files may omit it.
        None => (classes.values()).any(|it| it.is_default && it.controller == CONTROLLER),
    }
}

/// An Ingress that is being compiled.
struct IngressSource<'a> {
    object: ObjectRef,
    /// The Ingress's name, in the form `namespace/name`.
    name: Arc<str>,
    ingress: &'a Ingress,
}

/// The TLS configuration of all Ingresses.
#[derive(Default)]
struct TlsHosts {
    /// The hosts that Ingresses list under `tls`, including the hosts that have no certificate.
    hosts: HostMap<()>,
    certificates: HostMap<Option<ServerCertificate>>,
    /// For each host, the namespaces whose Ingresses list that host under `tls` without a usable
    /// Secret.
    without_certificate: HostMap<BTreeSet<Arc<str>>>,
}

impl<'a> IngressSource<'a> {
    fn new(name: &ObjectName, ingress: &'a Ingress) -> Self {
        let object = ObjectRef::new("networking.k8s.io/v1", "Ingress", name.clone());
        Self {
            object: object.with_uid(ingress.uid.clone()),
            name: name.to_string().into(),
            ingress,
        }
    }

    fn problem(
        &self,
        field: impl Into<String>,
        cause: impl Into<String>,
        effect: impl Into<String>,
        fix: impl Into<String>,
    ) -> Problem {
        Problem::new(self.object.clone(), field, cause, effect, fix)
    }

    /// Returns the hosts of the Ingress's rules. `None` stands for any host, and is the only item
    /// if the Ingress has no rules.
    fn hosts(&self) -> BTreeSet<Option<&'a str>> {
        let rules = self.ingress.rules.iter();
        let mut hosts: BTreeSet<_> = rules.map(|it| it.host.as_deref()).collect();
        if hosts.is_empty() {
            hosts.insert(None);
        }
        hosts
    }

    /// Returns the hosts of a `tls` entry. If the entry lists none, returns the hosts of the
    /// Ingress's rules.
    fn hosts_of(&self, entry: &'a IngressTls) -> BTreeSet<Option<&'a str>> {
        if entry.hosts.is_empty() {
            return self.hosts();
        }
        entry.hosts.iter().map(|it| Some(it.as_str())).collect()
    }

    fn wants_tls_for_any_host(&self) -> bool {
        let mut entries = self.ingress.certificates.iter();
        entries.any(|it| it.hosts.is_empty()) && self.hosts().contains(&None)
    }
}

impl Compilation<'_> {
    /// Adds the HTTP and HTTPS ports that serve Ingresses to the routing table.
    pub(super) fn ingresses(&mut self) {
        let cluster = self.cluster;
        let ours = cluster.web.ingresses.iter();
        let mut ours: Vec<_> = ours.filter(|(_, it)| is_ours(cluster, it)).collect();
        // The first Ingress wins a conflict.
        ours.sort_by_cached_key(|(name, it)| {
            (annotations::is_canary(&it.annotations), it.created, *name)
        });
        let sources = ours
            .into_iter()
            .map(|(name, it)| IngressSource::new(name, it));
        let sources: Vec<_> = sources.collect();
        let (mut tls, mut listener) = (TlsHosts::default(), ListenerRoutes::default());
        for source in &sources {
            self.add_tls(source, &mut tls);
        }
        let host_wide = HostWideDenials::from_sources(&sources);
        let mut with_rules = BTreeMap::<_, BTreeSet<_>>::new();
        for source in &sources {
            for host in source.hosts().into_iter().flatten() {
                let namespaces = with_rules.entry(host.to_ascii_lowercase()).or_default();
                namespaces.insert(&source.object.name.namespace);
            }
        }
        for source in &sources {
            // An Ingress also owns the hosts of its `tls` entries, unless only other namespaces
            // have rules for them.
            let only_tls = source.ingress.certificates.iter().flat_map(|it| &it.hosts);
            let only_tls = only_tls.filter(|it| {
                let namespaces = with_rules.get(&it.to_ascii_lowercase());
                namespaces.is_none_or(|all| all.contains(&source.object.name.namespace))
            });
            let named = source.hosts().into_iter().flatten();
            let hosts: BTreeSet<_> = named.chain(only_tls.map(String::as_str)).collect();
            for host in &hosts {
                let namespace = Arc::clone(&source.object.name.namespace);
                listener.site(Some(host)).namespaces.insert(namespace);
            }
            let restrictions = Arc::new(self.restrictions(source, &tls, &host_wide));
            self.add_paths(source, &restrictions, &mut listener);
            self.add_default(source, &restrictions, &hosts, &mut listener);
            self.output.served.push(Arc::clone(&source.name));
        }
        for source in &sources {
            self.report_foreign_redirects(source, &tls);
            self.report_hidden_wildcards(source, &listener);
        }
        let mut listeners = HostMap::default();
        *listeners.entry(None) = listener;
        let listeners = Arc::new(listeners);
        let (tls_hosts, certificates) = (Arc::new(tls.hosts), Arc::new(tls.certificates));
        let ports = [
            (self.options.http, 80, ListenerProtocol::Http),
            (self.options.https, 443, ListenerProtocol::Https),
        ];
        for (at, number, speaks) in ports {
            let port = ListenPort {
                gateway: Arc::default(),
                number,
                protocol: speaks,
                redirect: self.options.redirect,
                tls_hosts: Arc::clone(&tls_hosts),
                listeners: Arc::clone(&listeners),
                certificates: Arc::clone(&certificates),
            };
            self.output.table.ports.insert(at, Arc::new(port));
        }
    }

    /// Adds the paths in an Ingress's `spec.rules` to the routing table.
    fn add_paths(
        &mut self,
        source: &IngressSource<'_>,
        restrictions: &Arc<Restrictions>,
        to: &mut ListenerRoutes,
    ) {
        let rules = source.ingress.rules.iter().enumerate();
        let paths = rules.flat_map(|(i, rule)| {
            let paths = rule.paths.iter().enumerate();
            paths.map(move |(j, path)| (i, j, rule.host.as_deref(), path))
        });
        let uses_regex = annotations::uses_regex(&source.ingress.annotations);
        for (i, j, host, path) in paths {
            let field = format!("spec.rules[{i}].http.paths[{j}]");
            let backend = format!("{field}.backend");
            let Some(action) = self.action(source, &backend, path, restrictions) else {
                continue;
            };
            let rule = |text: &str| {
                Arc::new(RoutingRule {
                    source: Arc::clone(&source.name),
                    path: text.into(),
                    exact: path.exact,
                    action: Arc::clone(&action),
                    ..RoutingRule::default()
                })
            };
            let text = if path.path.is_empty() {
                "/"
            } else {
                &path.path
            };
            // Other controllers match such a path as a string: `/admin` covers `/admin.php`.
            let is_loose = uses_regex || path.implementation_specific;
            let prefix = regex_prefix(text).or(is_loose.then_some(text));
            if let Some(prefix) = prefix.filter(|_| restrictions.denied_by().is_some()) {
                to.site(host).deny_prefix(prefix, rule(text));
            }
            let Ok(normalised) = request::normalize_path(text.as_bytes()) else {
                self.output.problems.push(source.problem(
                    format!("{field}.path"),
                    format!("no request can match the path {text:?}"),
                    "the path is ignored",
                    "start it with a slash, and remove `.` and `..` segments",
                ));
                continue;
            };
            if let Err(other) = to.site(host).try_add(rule(&normalised)) {
                let (host, other) = (host.unwrap_or("*"), &other.source);
                self.output.problems.push(source.problem(
                    field,
                    format!("Ingress {other} already serves host {host:?} and path {text:?}"),
                    "the path is ignored",
                    "remove one of the two paths",
                ));
            }
        }
    }

    /// Makes an Ingress's `spec.defaultBackend` the default backend for each host in `hosts`, and
    /// also for the hosts that have no routing rules.
    fn add_default(
        &mut self,
        source: &IngressSource<'_>,
        restrictions: &Arc<Restrictions>,
        hosts: &BTreeSet<&str>,
        to: &mut ListenerRoutes,
    ) {
        const FIELD: &str = "spec.defaultBackend";
        let default = source.ingress.default.as_ref();
        let Some(action) = default.and_then(|it| self.action(source, FIELD, it, restrictions))
        else {
            return;
        };
        let rule = Arc::new(RoutingRule {
            source: Arc::clone(&source.name),
            action,
            ..RoutingRule::default()
        });
        let mut claim = |slot: &mut Option<Arc<RoutingRule>>, hosts: &str| {
            let first = &slot.get_or_insert_with(|| Arc::clone(&rule)).source;
            if *first != source.name {
                self.output.problems.push(source.problem(
                    FIELD,
                    format!("Ingress {first} already sets the default backend for {hosts}"),
                    "this one is not used there",
                    "remove one of the two default backends",
                ));
            }
        };
        for host in hosts {
            claim(&mut to.site(Some(host)).default, &format!("{host:?}"));
        }
        if hosts.is_empty() || to.default.is_none() {
            claim(&mut to.default, "hosts without rules");
        }
    }

    /// Returns the action for one path of an Ingress. Returns `None` if the path is ignored, in
    /// which case requests for the path fall through to other rules.
    fn action(
        &mut self,
        source: &IngressSource<'_>,
        field: &str,
        path: &PathRule,
        restrictions: &Arc<Restrictions>,
    ) -> Option<Arc<RuleAction>> {
        let mut action = RuleAction {
            restrictions: Arc::clone(restrictions),
            ..RuleAction::default()
        };
        let Some(target) = &path.to else {
            self.output.problems.push(source.problem(
                field,
                "the backend is not a Service port",
                "it is ignored",
                "set service.name and service.port",
            ));
            return restrictions.denied_by().map(|_| Arc::new(action));
        };
        let service = ObjectName {
            namespace: Arc::clone(&source.object.name.namespace),
            name: target.service.as_str().into(),
        };
        let (backend, missing) =
            self.backends
                .resolve(&service, &target.port, RequiredProtocol::Tcp);
        if let Some(cause) = missing {
            let fix = "create the Service port, or correct the backend";
            let problem = source.problem(field, cause, "its requests get 503", fix);
            self.output.problems.push(problem);
        }
        action.backends = TrafficSplit::single(backend);
        Some(Arc::new(action))
    }
}

/// If `path` looks like a regular expression, returns the literal prefix that every matching path
/// starts with.
fn regex_prefix(path: &str) -> Option<&str> {
    let (literal, rest) = path.split_at(path.find(['(', '[', '{', '*', '+', '?', '|', '$', '\\'])?);
    if rest.starts_with('|') {
        return Some("");
    }
    let mut literal = literal.chars();
    if rest.starts_with(['{', '*', '+', '?']) {
        // The quantifier applies to the last character.
        literal.next_back();
    }
    Some(literal.as_str())
}
