//! The size limits of Cilium's policies. The cluster-wide policies count as one namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use viaduct_ir::changes;

use super::quota::{Limit, Limited, Quota, put};
use super::references::{ChangedObjects, Resolver, copies};
use super::{limit, rule_sizes, terms};
use crate::cilium::{
    CiliumPeer, CiliumPolicy, CiliumRule, CiliumRules, CiliumSpec, HostSpec, Mistake,
};
use crate::cluster::Cluster;
use crate::network_policy::{NetworkPolicy, PolicyRule, RulePeer};
use crate::object::{ObjectName, Objects, in_namespace};
use crate::selector::Selector;

/// The most specs that a refused policy keeps. Every compilation matches them against each pod.
const MAX_REFUSED_SPECS: usize = 100;

impl Limited<8> for CiliumPolicy {
    const LIMITS: [Limit; 8] = [
        NetworkPolicy::LIMITS[0],
        NetworkPolicy::LIMITS[1],
        NetworkPolicy::LIMITS[2],
        NetworkPolicy::LIMITS[3],
        limit("references to Services and CIDR groups", 250, 1_000),
        // Each DNS response is matched against every such rule and every wildcard of its pod.
        limit("rules with domain names", 100, 400),
        limit("domain names", 2_500, 10_000),
        limit("domain names with wildcards", 250, 1_000),
    ];

    fn created(&self) -> Option<i64> {
        self.created
    }

    fn refused(&self, cause: String) -> Self {
        let mut policy = self.clone();
        if policy.specs.len() > MAX_REFUSED_SPECS {
            let specs = policy.specs.into_iter().filter(|spec| {
                [&spec.ingress, &spec.egress]
                    .iter()
                    .any(|it| it.isolates || !it.deny.is_empty())
            });
            policy.specs = Vec::from_iter(specs.reduce(merge));
        }
        if policy.host_specs.len() > MAX_REFUSED_SPECS {
            let specs = policy.host_specs.into_iter().map(|it| CiliumSpec {
                namespaces: Selector::default(),
                pods: it.nodes,
                ingress: it.ingress,
                egress: it.egress,
            });
            policy.host_specs = Vec::from_iter(specs.reduce(merge).map(|it| HostSpec {
                index: 0,
                nodes: it.pods,
                ingress: it.ingress,
                egress: it.egress,
            }));
        }
        for rules in policy.directions_mut() {
            rules.allow = Vec::new();
            rules.deny = Vec::from_iter(rules.deny.first().map(|_| CiliumRule::default()));
        }
        policy.refusal = Some(cause);
        policy
    }
}

/// Returns a spec that selects, isolates and denies at least as much as both specs.
fn merge(mut all: CiliumSpec, spec: CiliumSpec) -> CiliumSpec {
    for (common, selector) in [
        (&mut all.namespaces, spec.namespaces),
        (&mut all.pods, spec.pods),
    ] {
        let terms = BTreeSet::from_iter(selector.0);
        common.0.dedup();
        common.0.retain(|it| terms.contains(it));
    }
    for (all, rules) in [
        (&mut all.ingress, spec.ingress),
        (&mut all.egress, spec.egress),
    ] {
        all.isolates |= rules.isolates;
        all.deny.extend(rules.deny);
    }
    all
}

/// Returns one count for each limit, for the specs that select pods.
fn sizes(policy: &CiliumPolicy) -> [usize; 8] {
    let specs = policy.specs.iter().filter(|_| policy.refusal.is_none());
    total_sizes(specs.map(|it| {
        let subject = 1 + terms(&it.namespaces) + terms(&it.pods);
        (subject, &it.ingress, &it.egress)
    }))
}

/// Returns one count for each limit, for the specs that select nodes.
fn host_sizes(policy: &CiliumPolicy) -> [usize; 8] {
    let specs = policy.host_specs.iter();
    total_sizes(specs.map(|it| (1 + terms(&it.nodes), &it.ingress, &it.egress)))
}

/// Adds up specs, each of which is the size of its subject, its ingress and its egress.
fn total_sizes<'a>(
    specs: impl Iterator<Item = (usize, &'a CiliumRules, &'a CiliumRules)>,
) -> [usize; 8] {
    let mut total = [0; 8];
    for (subject, ingress, egress) in specs {
        total[3] += subject;
        for (rules, is_egress) in [(ingress, false), (egress, true)] {
            for rule in rules.deny.iter().chain(&rules.allow) {
                for (total, size) in total.iter_mut().zip(sizes_of_rule(rule, is_egress)) {
                    *total += size;
                }
            }
        }
    }
    total
}

fn sizes_of_rule(rule: &CiliumRule, is_egress: bool) -> [usize; 8] {
    let peers = rule.peers.iter().flatten().map(|peer| match peer {
        CiliumPeer::Standard(it) | CiliumPeer::External(it) => it.clone(),
        CiliumPeer::Host | CiliumPeer::ExternalEndpoints(_) => RulePeer::Nodes(Selector::default()),
        CiliumPeer::RemoteNodes(it) => RulePeer::Nodes(it.clone()),
    });
    let peers: Vec<_> = peers.collect();
    let nodes = peers
        .iter()
        .filter(|it| matches!(it, RulePeer::Nodes(_)))
        .count();
    let filtered_ports = rule.dns_filters.iter().flat_map(|it| &it.0);
    let standard = PolicyRule {
        peers: Some(peers),
        ports: Some(
            filtered_ports
                .chain(rule.ports.iter().flatten())
                .cloned()
                .collect(),
        ),
    };
    let copies = copies(rule, is_egress);
    let [rules, selectors, sets, entries] = rule_sizes([(&standard, copies)].into_iter());
    let mut names = Vec::new();
    for peer in rule.all_peers() {
        if let CiliumPeer::External(RulePeer::Domains(it)) = peer {
            names.extend(it);
        }
    }
    let domain_rules = usize::from(!names.is_empty()) + rule.dns_filters.len();
    names.extend(rule.dns_filters.iter().flat_map(|it| &it.1));
    let wildcards = names.iter().filter(|it| it.contains('*')).count();
    // Node selectors never share a set.
    [
        rules,
        selectors,
        sets.max(copies * nodes),
        entries,
        rule.references.len(),
        domain_rules,
        names.len(),
        wildcards,
    ]
}

/// The part of [`Admission`](super::Admission) for Cilium's policies.
#[derive(Debug, Default)]
pub(super) struct CiliumAdmission {
    /// Cilium's objects, the Services and the EndpointSlices of the previous snapshot.
    previous: Cluster,
    kinds: [KindAdmission; 2],
}

impl CiliumAdmission {
    /// Limits the policies, and resolves the references of the admitted ones.
    pub(super) fn apply(&mut self, cluster: &mut Cluster) {
        let new = Cluster {
            cilium: cluster.cilium.clone(),
            services: cluster.services.clone(),
            slices: cluster.slices.clone(),
            ..Cluster::default()
        };
        let changed = ChangedObjects::new(&self.previous, &new);
        let kinds = [
            (
                &self.previous.cilium.namespaced,
                &mut cluster.cilium.namespaced,
            ),
            (
                &self.previous.cilium.clusterwide,
                &mut cluster.cilium.clusterwide,
            ),
        ];
        for ((old, policies), kind) in kinds.into_iter().zip(&mut self.kinds) {
            let limited = kind.limit_hosts(old, policies);
            let before = std::mem::replace(&mut kind.limited, limited.clone());
            for (name, _, policy) in changes(&before, &limited) {
                kind.quota.set(name, policy.map(|it| (it, sizes(it))));
            }
            kind.resolve(&new, &changed);
            policies.clone_from(&kind.resolved);
        }
        self.previous = new;
    }
}

/// The policies of one kind, after each step of their admission.
#[derive(Debug, Default)]
struct KindAdmission {
    host_quota: Quota<CiliumPolicy, 8>,
    limited: Objects<ObjectName, CiliumPolicy>,
    quota: Quota<CiliumPolicy, 8>,
    admitted: Objects<ObjectName, CiliumPolicy>,
    resolved: Objects<ObjectName, CiliumPolicy>,
    /// The numbers of referenced peers that the policies hold, by namespace.
    peers: BTreeMap<Arc<str>, BTreeMap<ObjectName, usize>>,
}

impl KindAdmission {
    /// Returns the `new` policies with their host specs limited. Those have a quota of their own,
    /// because they must not displace pods' rules while host policies are off.
    fn limit_hosts(
        &mut self,
        old: &Objects<ObjectName, CiliumPolicy>,
        new: &Objects<ObjectName, CiliumPolicy>,
    ) -> Objects<ObjectName, CiliumPolicy> {
        for (name, _, policy) in changes(old, new) {
            let policy = policy.filter(|it| !it.host_specs.is_empty() && it.refusal.is_none());
            self.host_quota
                .set(name, policy.map(|it| (it, host_sizes(it))));
        }
        let mut all = new.clone();
        for (name, decided) in self.host_quota.decide() {
            let (Some(cause), Some(policy)) = (&decided.refusal, new.get(name)) else {
                continue;
            };
            let mut policy = CiliumPolicy::clone(policy);
            policy.host_specs.clone_from(&decided.host_specs);
            policy.host_mistakes = vec![Mistake {
                field: "nodeSelector".to_owned(),
                cause: cause.clone(),
                effect: "the policy still restricts its nodes, and allows them nothing".to_owned(),
                is_malformed: false,
            }];
            let known = self.limited.get(name).filter(|it| ***it == policy);
            all.insert(
                name.clone(),
                known.map_or_else(|| Arc::new(policy), Arc::clone),
            );
        }
        all
    }

    /// Updates `resolved`. A namespace's policies share a budget, so they are resolved together.
    fn resolve(&mut self, cluster: &Cluster, changed: &ChangedObjects<'_>) {
        let refers = |it: &Arc<CiliumPolicy>| it.rules().any(|it| !it.references.is_empty());
        let before = std::mem::replace(&mut self.admitted, self.quota.decide().clone());
        let mut stale = BTreeSet::new();
        for (name, old, new) in changes(&before, &self.admitted) {
            if old.into_iter().chain(new).any(refers) {
                stale.insert(&name.namespace);
            }
            match new {
                Some(it) => self.resolved.insert(name.clone(), Arc::clone(it)),
                None => self.resolved.remove(name),
            };
        }
        if !changed.is_empty() {
            let affected = self.admitted.iter().filter(|(name, policy)| {
                let resolved = self.resolved.get(*name);
                changed.affect(policy) || resolved.is_some_and(|it| changed.resize_any(&it.omitted))
            });
            stale.extend(affected.map(|it| &it.0.namespace));
        }
        if stale.is_empty() {
            return;
        }
        let resolver = Resolver::new(cluster);
        for namespace in stale {
            let all = in_namespace(&self.admitted, namespace).filter(|it| refers(it.1));
            let mut all: Vec<_> = all.map(|it| (it.0, CiliumPolicy::clone(it.1))).collect();
            let mut held = self.peers.remove(namespace).unwrap_or_default();
            resolver.resolve(&mut all, &mut held);
            if !held.is_empty() {
                self.peers.insert(Arc::clone(namespace), held);
            }
            for (name, policy) in all {
                put(&mut self.resolved, name, Arc::new(policy));
            }
        }
    }
}
