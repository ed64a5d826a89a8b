//! Finds the domain names that a policy change would newly allow or deny.
//!
//! Each pattern and port range of a pod's old and new rules is evaluated under both, with a name
//! that no narrower pattern matches, at a placeholder address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_api::policy::{DomainAccess, DomainDifference, PodGroup};
use viaduct_ir::{DirectionRules, PodSets, PolicyAction, PolicyPeers, PolicyPortRange};
use viaduct_model::{Cluster, ObjectName, Pod};

use crate::ipcache::PLACEHOLDERS;

/// The most pairs of patterns to compare, which takes about a second.
const MAX_PAIRS: usize = 20_000_000;

/// A pattern, and a port range or all traffic.
type Access<'a> = (&'a str, Option<&'a PolicyPortRange>);

/// Returns the enforced egress rules of the pods on all nodes.
pub(super) fn egress_rules(cluster: &Cluster) -> BTreeMap<ObjectName, Arc<DirectionRules>> {
    // The compiler works on one node's pods.
    let node: Arc<str> = "all".into();
    let mut moved = cluster.with_enforced_policies();
    let pods = || cluster.pods.iter().filter(|it| !it.1.host_network);
    for (name, pod) in pods() {
        let pod = Pod {
            node: Some(Arc::clone(&node)),
            ..Pod::clone(pod)
        };
        moved.pods.insert(name.clone(), Arc::new(pod));
    }
    let isolated = viaduct_policy::policies(&moved, &node).isolated;
    let rules = |pod: &Pod| isolated.get(pod.addresses.first()?)?.egress.clone();
    (pods().filter_map(|(name, pod)| Some((name.clone(), rules(pod)?)))).collect()
}

/// Compares two clusters with the same pods. Adds a warning if some pods have too many names.
pub(super) fn domain_differences(
    clusters: [&Cluster; 2],
    warnings: &mut Vec<String>,
) -> Vec<DomainDifference> {
    let compiled = clusters.map(egress_rules);
    // Pods with the same policies share their rules.
    let mut groups = HashMap::new();
    for (name, pod) in &clusters[0].pods {
        let rules = compiled.each_ref().map(|it| it.get(name).map(Arc::as_ref));
        let peer = PLACEHOLDERS[usize::from(pod.addresses.iter().all(IpAddr::is_ipv6))];
        let key = (
            &name.namespace,
            rules.map(|it| it.map(std::ptr::from_ref)),
            peer,
        );
        groups.entry(key).or_insert((name, 0, rules, peer)).1 += 1;
    }
    let mut groups: Vec<_> = groups
        .into_values()
        .filter(|it| it.2[0] != it.2[1])
        .collect();
    groups.sort_by_key(|it| it.0);
    let (mut found, mut budget, mut skipped) = (Vec::new(), MAX_PAIRS, 0);
    for (pod, pods, rules, peer) in groups {
        let all = || rules.into_iter().flatten().flat_map(accesses);
        let count = all().take(budget.isqrt() + 1).count();
        if count * count > budget {
            skipped += pods;
        } else if count > 0 {
            budget -= count * count;
            let from = PodGroup {
                name: None,
                pod: pod.to_string(),
                pods,
            };
            found.push(compare(
                from,
                rules,
                peer,
                all().chain([("*", None)]).collect(),
            ));
        }
    }
    if skipped > 0 {
        warnings.push(format!(
            "{skipped} pods have too many domain names to compare"
        ));
    }
    found.retain(|it| !it.denied.is_empty() || !it.allowed.is_empty());
    found
}

fn accesses(rules: &DirectionRules) -> impl Iterator<Item = Access<'_>> {
    rules
        .admin
        .iter()
        .chain(&rules.regular)
        .flat_map(|(_, rule)| {
            let sets = rule.peers.iter().filter_map(|it| match it {
                PolicyPeers::Domains(set) => Some(set),
                _ => None,
            });
            sets.flat_map(|it| it.patterns()).flat_map(|pattern| {
                let ports = rule.ports.iter().flatten().map(Some);
                (ports.chain(rule.ports.is_none().then_some(None))).map(move |it| (pattern, it))
            })
        })
}

fn compare(
    from: PodGroup,
    rules: [Option<&DirectionRules>; 2],
    peer: IpAddr,
    accesses: BTreeSet<Access<'_>>,
) -> DomainDifference {
    let mut difference = DomainDifference {
        from,
        ..DomainDifference::default()
    };
    for access @ (pattern, ports) in accesses {
        let list = match rules.map(|it| it.is_none_or(|it| allows(it, peer, access))) {
            [true, false] => &mut difference.denied,
            [false, true] => &mut difference.allowed,
            [true, true] => &mut difference.still_allowed,
            [false, false] => continue,
        };
        list.push(DomainAccess {
            pattern: pattern.to_owned(),
            protocol: ports.map(|it| it.protocol.to_string()),
            ports: ports.map(|it| [it.first, it.last]),
        });
    }
    difference
}

/// Returns whether `rules` allow the pattern at both ends of the port range.
fn allows(rules: &DirectionRules, peer: IpAddr, (pattern, ports): Access<'_>) -> bool {
    let names = [pattern
        .replace("**.", "_._.")
        .replace('*', "_")
        .as_str()
        .into()];
    let no_pods = PodSets::default();
    [0, 1].into_iter().all(|end| {
        let port = ports.map(|it| (it.protocol, [it.first, it.last][end]));
        let action = [&rules.admin, &rules.regular].into_iter().find_map(|tier| {
            let first =
                (tier.iter()).find(|it| it.1.matches_resolved(&no_pods, peer, &names, port));
            first.map(|it| it.0).filter(|it| *it != PolicyAction::Pass)
        });
        action.unwrap_or(rules.default_action) == PolicyAction::Accept
    })
}
