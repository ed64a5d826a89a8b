//! The size limits of Cilium's policies. The cluster-wide policies count as one namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use viaduct_fib::changes;

use super::quota::{Limit, Limited, Quota};
use super::references::{ChangedObjects, resolve};
use super::{limit, named_ports, rule_sizes, terms};
use crate::cilium::{CiliumObjects, CiliumPeer, CiliumPolicy, CiliumRule};
use crate::cluster::Cluster;
use crate::network_policy::{NetworkPolicy, PolicyRule, RulePeer};
use crate::object::{ObjectName, Objects};
use crate::selector::Selector;
use crate::service::Service;

const REFERENCES: Limit = limit("references to Services and CIDR groups", 250, 1_000);
const ENTRIES: Limit = NetworkPolicy::LIMITS[3];

impl Limited<8> for CiliumPolicy {
    const LIMITS: [Limit; 8] = [
        NetworkPolicy::LIMITS[0],
        NetworkPolicy::LIMITS[1],
        NetworkPolicy::LIMITS[2],
        ENTRIES,
        REFERENCES,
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
        for rules in policy.directions_mut() {
            rules.allow = Vec::new();
            rules.deny = Vec::from_iter(rules.deny.first().map(|_| CiliumRule::default()));
        }
        policy.refusal = Some(cause);
        policy
    }
}

/// Returns one count for each limit.
fn sizes(policy: &CiliumPolicy) -> [usize; 8] {
    let mut total = [0; 8];
    for spec in policy.specs.iter().filter(|_| policy.refusal.is_none()) {
        total[3] += 1 + terms(&spec.namespaces) + terms(&spec.pods);
        for (rules, is_egress) in [(&spec.ingress, false), (&spec.egress, true)] {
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
    let peers = rule.all_peers().map(|peer| match peer {
        CiliumPeer::Standard(it) | CiliumPeer::External(it) => it.clone(),
        CiliumPeer::Host => RulePeer::Nodes(Selector::default()),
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
    let copies = 1
        + usize::from(is_egress) * named_ports(&standard)
        + rule.icmp_types.concat().len()
        + rule.dns_filters.len();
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
    /// The objects of the previous snapshot.
    objects: CiliumObjects,
    quotas: [Quota<CiliumPolicy, 8>; 2],
}

impl CiliumAdmission {
    /// Resolves and limits the policies. `changed` names the Services that differ from
    /// `old_services`, or whose EndpointSlices have changed.
    pub(super) fn apply(
        &mut self,
        cluster: &mut Cluster,
        old_services: &Objects<ObjectName, Service>,
        changed: &BTreeSet<ObjectName>,
    ) {
        let old = std::mem::replace(&mut self.objects, cluster.cilium.clone());
        let new = &self.objects;
        let changed = ChangedObjects::new(changed, [old_services, &cluster.services], [&old, new]);
        let kinds = [
            (&old.namespaced, &new.namespaced),
            (&old.clusterwide, &new.clusterwide),
        ];
        for ((old, new), quota) in kinds.into_iter().zip(&mut self.quotas) {
            let mut stale: BTreeSet<_> = changes(old, new).map(|it| it.0).collect();
            if !changed.is_empty() {
                let affected = new
                    .iter()
                    .filter(|it| needs_resolving(it.1) && changed.affect(it.1));
                stale.extend(affected.map(|it| it.0));
            }
            for name in stale {
                let mut policy = new.get(name).cloned();
                if let Some(policy) = policy.as_mut().filter(|it| needs_resolving(it)) {
                    resolve(Arc::make_mut(policy), cluster, ENTRIES.per_object);
                }
                quota.set(name, policy.as_ref().map(|it| (it, sizes(it))));
            }
        }
        cluster
            .cilium
            .namespaced
            .clone_from(self.quotas[0].decide());
        cluster
            .cilium
            .clusterwide
            .clone_from(self.quotas[1].decide());
    }
}

/// Returns whether a policy has references, and is not refused for their number.
fn needs_resolving(policy: &CiliumPolicy) -> bool {
    let count: usize = policy.rules().map(|it| it.references.len()).sum();
    (1..=REFERENCES.per_object).contains(&count)
}
