//! Attaches Gateway API routes to listeners.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use viaduct_model::{
    AllowedNamespaces, Cluster, GATEWAY_API, GrpcRule, HttpRule, ObjectName, ParentReference,
    Problem, RouteStatus, StreamRule,
};

use super::conditions::is_ours;
use super::listeners::{GatewayState, Kind, ListenerOwner, ListenerState};
use super::references::{ReferenceGrants, Rejection};
use super::route_status::RouteOutcome;
use super::rules::{CompiledRule, RuleCompiler};
use super::{Compilation, gateway_object};
use crate::matching::hosts::{HostSet, intersect};
use crate::matching::pattern;
use crate::table::RoutingRule;

/// The memory budget for the rules of all routes in one namespace, in bytes. A rule is counted once
/// for each host and listener that it is attached to. About 100,000 rules with typical paths fit in
/// the budget. The limit keeps one namespace from starving the others.
const NAMESPACE_BUDGET: usize = 16 << 20;
/// The estimated size of a host or rule entry, excluding its strings, in bytes.
const ENTRY_OVERHEAD: usize = 128;

/// A view of the fields that all kinds of Gateway API route share.
pub(super) struct Route<'a> {
    kind: Kind,
    name: &'a ObjectName,
    uid: &'a str,
    created: i64,
    generation: i64,
    parents: &'a [ParentReference],
    hosts: &'a [String],
    status: &'a RouteStatus,
    rules: RouteRules<'a>,
}

enum RouteRules<'a> {
    Http(&'a [HttpRule]),
    Grpc(&'a [GrpcRule]),
    Tls(&'a [StreamRule]),
    Tcp(&'a [StreamRule]),
    Udp(&'a [StreamRule]),
}

/// Returns all routes, oldest first, because the older route wins a conflict.
pub(super) fn routes(cluster: &Cluster) -> Vec<Route<'_>> {
    let all = &cluster.web.gateways;
    macro_rules! of {
        ($all:expr, $kind:ident) => {
            $all.iter().map(|(name, it)| Route {
                kind: Kind::$kind,
                name,
                uid: &it.uid,
                created: it.created,
                generation: it.generation,
                parents: &it.spec.parent_refs,
                hosts: &it.spec.hostnames,
                status: &it.status,
                rules: RouteRules::$kind(&it.spec.rules),
            })
        };
    }
    let (http, grpc) = (of!(all.http, Http), of!(all.grpc, Grpc));
    let streams = of!(all.tls, Tls).chain(of!(all.tcp, Tcp));
    let streams = streams.chain(of!(all.udp, Udp));
    let mut routes: Vec<_> = http.chain(grpc).chain(streams).collect();
    routes.sort_by_key(|it| (it.created, it.name, it.kind));
    routes
}

impl Route<'_> {
    /// Builds a problem report about the route's `spec.rules` field.
    fn problem(&self, cause: String) -> Problem {
        Problem::new(
            gateway_object(self.kind.name(), self.name, self.uid),
            "spec.rules",
            cause,
            "requests that depend on it fail",
            "correct the rule, or create the object that it refers to",
        )
    }

    /// Reports the first parent that does not exist. Another controller's route may have parents
    /// outside the watched namespaces.
    pub(super) fn missing_parent(&self, cluster: &Cluster) -> Option<Problem> {
        if !self.status.parents.iter().all(is_ours) {
            return None;
        }
        let all = &cluster.web.gateways;
        let mut parents = self.parents.iter().filter_map(|it| self.parent(it));
        let (owner, name) = parents.find(|(owner, name)| match owner {
            ListenerOwner::Gateway => !all.gateways.contains_key(name),
            ListenerOwner::ListenerSet => !all.sets.contains_key(name),
        })?;
        Some(Problem::new(
            gateway_object(self.kind.name(), self.name, self.uid),
            "spec.parentRefs",
            format!("there is no {} {:?}", owner.name(), name.to_string()),
            "the route is not served there",
            "correct the reference, or create the parent in a namespace that the proxy watches",
        ))
    }

    /// Resolves a route's parent reference. Returns `None` unless the reference names a Gateway or
    /// a `ListenerSet`.
    fn parent(&self, parent: &ParentReference) -> Option<(ListenerOwner, ObjectName)> {
        let owner = match parent.kind.as_deref() {
            None | Some("Gateway") => ListenerOwner::Gateway,
            Some("ListenerSet") => ListenerOwner::ListenerSet,
            Some(_) => return None,
        };
        Some((owner, parent_name(parent, &self.name.namespace)?))
    }

    /// Returns the intersection of the route's hostnames with the listener's hostname. A `None`
    /// item means any host.
    fn hosts_at(&self, listener: &ListenerState<'_>) -> Vec<Option<String>> {
        let listener_host = listener.host();
        if self.hosts.is_empty() {
            return vec![listener_host];
        }
        let hosts = self.hosts.iter().map(|it| it.to_ascii_lowercase());
        let hosts = hosts.filter_map(|host| match listener_host.as_deref() {
            None => Some(host),
            Some(listener_host) => intersect(listener_host, &host).map(str::to_owned),
        });
        let mut hosts: Vec<_> = hosts.map(Some).collect();
        hosts.sort();
        hosts.dedup();
        hosts
    }
}

/// Returns the name of the object that a parent reference points to. The namespace defaults to
/// `from`. Returns `None` if the reference's API group is not the Gateway API group.
pub(super) fn parent_name(parent: &ParentReference, from: &Arc<str>) -> Option<ObjectName> {
    let group = parent.group.as_deref();
    let namespace = parent.namespace.as_deref();
    (group.is_none_or(|it| it == GATEWAY_API)).then(|| ObjectName {
        namespace: namespace.map_or_else(|| Arc::clone(from), Into::into),
        name: parent.name.as_str().into(),
    })
}

impl RouteRules<'_> {
    fn compile(&self, rules: &mut RuleCompiler<'_, '_>) -> Vec<CompiledRule> {
        match self {
            Self::Http(all) => all.iter().map(|it| rules.http(it)).collect(),
            Self::Grpc(all) => all.iter().map(|it| rules.grpc(it)).collect(),
            Self::Tls(all) | Self::Tcp(all) | Self::Udp(all) => {
                all.iter().map(|it| rules.stream(it)).collect()
            }
        }
    }
}

impl<'a> Compilation<'a> {
    /// Attaches a route to each listener that the route references, provided that the listener
    /// allows the route. Returns `None` if the route does not concern this controller.
    pub(super) fn attach(
        &mut self,
        route: &Route<'a>,
        all: &mut [GatewayState<'a>],
        by_name: &HashMap<(ListenerOwner, &ObjectName), usize>,
        grants: &ReferenceGrants<'_>,
    ) -> Option<RouteOutcome<'a>> {
        let parents = route.parents.iter().filter_map(|parent| {
            let (owner, name) = route.parent(parent)?;
            let index = *by_name.get(&(owner, &name))?;
            Some((parent, (index, name)))
        });
        let parents: Vec<_> = parents.collect();
        let current = &route.status.parents;
        if parents.is_empty() && !current.iter().any(is_ours) {
            return None;
        }
        let mut rules = RuleCompiler {
            kind: route.kind,
            route: route.name,
            grants,
            backends: &mut self.backends,
            services: BTreeSet::new(),
            unsupported: Vec::new(),
            unresolved: None,
        };
        let compiled = route.rules.compile(&mut rules);
        let (unsupported, unresolved) = (rules.unsupported, rules.unresolved);
        let services = rules.services;
        let source: Arc<str> = format!("{} {}", route.kind.name(), route.name).into();
        let table_rules = to_table_rules(&source, &compiled);
        let all_unsupported = (unsupported.first()).filter(|_| unsupported.len() == compiled.len());
        let mut verdicts = Vec::with_capacity(parents.len());
        for (parent, (index, owner)) in parents {
            // Attach even an unsupported route, so that its requests fail instead of matching other
            // routes.
            let used =
                self.attach_to_listeners(route, (parent, &owner), &mut all[index], &table_rules);
            let accepted = match all_unsupported {
                Some(why) => Err(Rejection::new("UnsupportedValue", why)),
                None => used,
            };
            if accepted.is_ok() {
                for service in &services {
                    self.backends
                        .policies
                        .add_ancestor(service, all[index].name);
                }
            }
            verdicts.push((parent, accepted.err()));
        }
        let dropped_rule = unsupported.first().filter(|_| all_unsupported.is_none());
        let outcome = RouteOutcome {
            kind: route.kind.written(),
            name: route.name,
            generation: route.generation,
            current,
            parents: verdicts,
            unresolved: unresolved.clone(),
            dropped_rule: dropped_rule.cloned(),
        };
        let problems = unsupported.into_iter().chain(unresolved.map(|it| it.text));
        let problems = problems.map(|cause| route.problem(cause));
        self.output.problems.extend(problems);
        self.output.served.push(source);
        Some(outcome)
    }

    /// Adds a route's rules to the listeners that one parent reference selects. Returns the reason
    /// if no listener accepts the route.
    fn attach_to_listeners(
        &mut self,
        route: &Route<'a>,
        (parent, owner): (&ParentReference, &ObjectName),
        served: &mut GatewayState<'a>,
        rules: &[Arc<RoutingRule>],
    ) -> Result<(), Rejection> {
        let is_set = parent.kind.as_deref() == Some("ListenerSet");
        let is_selected = |it: &&mut ListenerState<'_>| {
            let name = parent.section_name.as_deref();
            (it.owner == ListenerOwner::ListenerSet) == is_set
                && it.owner_name == owner
                && name.is_none_or(|name| name == it.asked.name)
                && parent.port.is_none_or(|port| port == it.asked.port)
        };
        let mut refusal = Rejection::new("NoMatchingParent", "the parent has no such listener");
        let mut used = Vec::new();
        for listener in served.listeners.iter_mut().filter(is_selected) {
            if !listener.kinds.contains(&route.kind) || !self.listener_allows(listener, route.name)
            {
                if refusal.reason == "NoMatchingParent" {
                    let text = "no listener allows this route kind from this namespace";
                    refusal = Rejection::new("NotAllowedByListeners", text);
                }
                continue;
            }
            let hosts = route.hosts_at(listener);
            if hosts.is_empty() {
                let text = "no listener matches any of its hostnames";
                refusal = Rejection::new("NoMatchingListenerHostname", text);
                continue;
            }
            let mut others = listener
                .hosts
                .iter()
                .filter(|(kind, _)| **kind != route.kind);
            let is_taken =
                |names: &HostSet| hosts.iter().any(|host| names.overlaps(host.as_deref()));
            if let Some((kind, _)) = others.find(|(_, names)| is_taken(names)) {
                let text = format!("an older {} uses some of its hostnames", kind.name());
                refusal = Rejection::new("HostnameConflict", text);
                continue;
            }
            used.push((listener, hosts));
        }
        if used.is_empty() {
            return Err(refusal);
        }
        // Several parent references may select the same listener. Routes are attached one at a
        // time, so this route is then the listener's last.
        used.retain(|(listener, _)| listener.routes.last() != Some(&(route.kind, route.name)));
        let hosts = used.iter().flat_map(|(_, hosts)| hosts);
        self.charge_budget(route.name, hosts, rules)?;
        for (listener, hosts) in used {
            listener.routes.push((route.kind, route.name));
            let names = listener.hosts.entry(route.kind).or_default();
            for host in hosts {
                names.add(host.as_deref());
                let site = listener.routing.site(host.as_deref());
                for rule in rules {
                    site.add(Arc::clone(rule));
                }
            }
        }
        Ok(())
    }

    /// Counts the size of `rules` against the memory budget of the route's namespace, once for each
    /// of the `hosts`. Fails if the budget would be exceeded.
    fn charge_budget<'h>(
        &mut self,
        route: &ObjectName,
        hosts: impl Iterator<Item = &'h Option<String>>,
        rules: &[Arc<RoutingRule>],
    ) -> Result<(), Rejection> {
        // All hosts of a listener share the compiled regular expressions.
        let regexes = rules
            .iter()
            .map(|it| it.regex_count() * pattern::MAX_SIZE)
            .sum();
        let rules = rules.iter();
        let rules =
            rules.map(|it| ENTRY_OVERHEAD + it.path.len() + it.conditions.to_string().len());
        let rules: usize = rules.sum();
        let hosts = hosts.map(|it| ENTRY_OVERHEAD + it.as_ref().map_or(0, String::len) + rules);
        let taken = self
            .budget_used
            .entry(Arc::clone(&route.namespace))
            .or_default();
        let all = hosts.fold(taken.saturating_add(regexes), usize::saturating_add);
        if all > NAMESPACE_BUDGET {
            let text = "its namespace's routes exceed the memory limit: too many hosts, matches and \
                 listeners";
            return Err(Rejection::new("NoResources", text));
        }
        *taken = all;
        Ok(())
    }

    /// Returns whether the listener's `allowedRoutes` admits the namespace of `route`.
    fn listener_allows(&self, listener: &ListenerState<'_>, route: &ObjectName) -> bool {
        let allowed = listener.asked.allowed_routes.as_ref();
        let allowed = allowed.and_then(|it| it.namespaces.as_ref());
        self.allows_namespace(
            allowed,
            "Same",
            (&listener.owner_name.namespace, &route.namespace),
        )
    }

    /// Returns whether objects in namespace `other` are allowed to attach to an object in namespace
    /// `own`. If `allowed` has no `from` field, `default_from` is used as the value of that field.
    pub(super) fn allows_namespace(
        &self,
        allowed: Option<&AllowedNamespaces>,
        default_from: &str,
        (own, other): (&str, &str),
    ) -> bool {
        match allowed
            .and_then(|it| it.from.as_deref())
            .unwrap_or(default_from)
        {
            "Same" => own == other,
            "All" => true,
            "Selector" => {
                let selector = allowed.and_then(|it| it.selector.as_ref());
                let namespace = self.cluster.namespaces.get(other);
                let both = selector.zip(namespace);
                both.is_some_and(|(selector, it)| selector.selects(&it.labels, false))
            }
            _ => false,
        }
    }
}

/// Expands compiled route rules into routing table rules, one for each entry of a rule's `matches`.
/// All hosts and listeners of the route share the returned rules.
fn to_table_rules(source: &Arc<str>, compiled: &[CompiledRule]) -> Vec<Arc<RoutingRule>> {
    let rules = compiled.iter().flat_map(|it| {
        it.matches.iter().map(|matched| {
            Arc::new(RoutingRule {
                source: Arc::clone(source),
                path: matched.path.clone(),
                exact: matched.exact,
                regex: matched.regex.clone(),
                conditions: matched.conditions.clone(),
                action: Arc::clone(&it.action),
                yields: false,
            })
        })
    });
    rules.collect()
}
