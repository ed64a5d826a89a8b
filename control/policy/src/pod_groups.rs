//! Groups the pods that policies cannot tell apart, so that each group is evaluated once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_ir::{DirectionRules, DnsAccess, Isolation, Policies, Protocol};
use viaduct_model::workload::{APP_LABELS, is_revision_label};
use viaduct_model::{Cluster, Labels, NamedPort, ObjectName, Pod};

use crate::pod_sets::has_own_ips;

/// The maximum number of pod labels that appear in the display name of a pod group.
const MAX_NAME_LABELS: usize = 2;

/// A group of pods that policies treat identically.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EquivalentPods {
    /// One representative pod.
    pub pod: ObjectName,
    /// The number of pods in the group.
    pub count: usize,
    /// The group's display name, such as `demo: app=dns (3 pods)`. A group with a single pod uses
    /// that pod's name.
    pub name: Arc<str>,
}

/// The cluster has too many pod groups to compare all pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster has too many distinct pod groups to compare all of their connections")]
pub struct TooManyPodGroups;

/// A group of equivalent pods, evaluated under `N` alternative sets of policies.
pub(crate) struct EvaluatedPodGroup<'a, const N: usize> {
    pub(crate) pods: EquivalentPods,
    /// The addresses of the representative pod.
    addresses: &'a [IpAddr],
    pub(crate) ports: BTreeSet<(Protocol, u16)>,
    /// The group's compiled rules under each of the `N` alternative sets of policies. An entry is
    /// `None` if no policy in that set selects the group's pods.
    pub(crate) isolation: [Option<Arc<Isolation>>; N],
}

/// Returns whether `policies` allow `client` to connect to `server`, using the first address family
/// that both pod groups have. Each group stores its rules for `N` alternative sets of policies, and
/// `index` selects the rules that belong to `policies`.
pub(crate) fn can_connect<const N: usize>(
    policies: &Policies,
    index: usize,
    client: &EvaluatedPodGroup<'_, N>,
    server: &EvaluatedPodGroup<'_, N>,
    protocol: Protocol,
    port: u16,
) -> bool {
    let mut pairs = client.addresses.iter().flat_map(|one| {
        let others = server.addresses.iter();
        others.filter_map(move |it| (it.is_ipv4() == one.is_ipv4()).then_some((*one, *it)))
    });
    let Some((from, to)) = pairs.next() else {
        return false;
    };
    let egress = client.isolation[index]
        .as_ref()
        .and_then(|it| it.egress.as_ref());
    let ingress = server.isolation[index]
        .as_ref()
        .and_then(|it| it.ingress.as_ref());
    let may_send = |rules: &DirectionRules| {
        rules.dns_access(&policies.sets, protocol, (to, port).into()) != DnsAccess::Denied
    };
    egress.is_none_or(|it| may_send(it))
        && ingress.is_none_or(|it| it.accepts(&policies.sets, from, protocol, port))
}

/// The key by which pods are grouped: a pod's namespace, its labels, its named ports, the ports on
/// which it serves traffic, and its ServiceAccount.
type PodGroupKey<'a> = (
    &'a str,
    &'a Labels,
    &'a [NamedPort],
    BTreeSet<(Protocol, u16)>,
    Option<&'a str>,
);

/// Groups the cluster's pods by namespace, labels and ports.
pub(crate) fn group_pods<'a, const N: usize>(
    cluster: &'a Cluster,
    policies: &[Policies; N],
) -> Vec<EvaluatedPodGroup<'a, N>> {
    let mut served = BTreeMap::<IpAddr, BTreeSet<(Protocol, u16)>>::new();
    for slice in cluster.slices.values() {
        for endpoint in &slice.endpoints {
            let ports = slice.ports.iter().map(|it| (it.protocol, it.port));
            served.entry(endpoint.address).or_default().extend(ports);
        }
    }
    let mut kinds = BTreeMap::<PodGroupKey<'a>, EvaluatedPodGroup<'a, N>>::new();
    let pods = cluster.pods.iter().filter(|(_, pod)| has_own_ips(pod));
    for (name, pod) in pods {
        let pod: &Pod = pod;
        let named = pod.ports.iter().map(|it| (it.protocol, it.port));
        let served = pod.addresses.iter().filter_map(|it| served.get(it));
        let ports: BTreeSet<_> = named.chain(served.flatten().copied()).collect();
        let kind = (
            &*name.namespace,
            &*pod.labels,
            &pod.ports[..],
            ports.clone(),
            pod.service_account.as_deref(),
        );
        let group = kinds.entry(kind).or_insert_with(|| EvaluatedPodGroup {
            pods: EquivalentPods {
                pod: name.clone(),
                count: 0,
                name: name.to_string().into(),
            },
            addresses: &pod.addresses,
            ports,
            isolation: policies.each_ref().map(|policies| {
                let address = pod.addresses.first()?;
                policies.isolated.get(address).cloned()
            }),
        });
        group.pods.count += 1;
    }
    name_groups(kinds.iter_mut().map(|(key, it)| (key.1, &mut it.pods)));
    kinds.into_values().collect()
}

/// Names each group of two or more pods, using the group's namespace and labels. If several groups
/// would get the same name, as during a rollout, each name also includes the group's representative
/// pod.
fn name_groups<'a>(groups: impl Iterator<Item = (&'a Labels, &'a mut EquivalentPods)>) {
    let mut by_prefix = BTreeMap::<String, Vec<&mut EquivalentPods>>::new();
    for (labels, group) in groups.filter(|(_, it)| it.count > 1) {
        let prefix = format!("{}: {}", group.pod.namespace, label_summary(labels));
        by_prefix.entry(prefix).or_default().push(group);
    }
    for (prefix, namesakes) in by_prefix {
        let is_ambiguous = namesakes.len() > 1;
        for group in namesakes {
            let count = group.count;
            let name = if is_ambiguous {
                format!("{prefix} ({count} pods, such as {})", group.pod.name)
            } else {
                format!("{prefix} ({count} pods)")
            };
            group.name = name.into();
        }
    }
}

/// Formats the most descriptive labels as a label selector, and adds `...` if any labels are left
/// out.
fn label_summary(labels: &Labels) -> String {
    let mut keys: Vec<&str> = labels.keys().map(String::as_str).collect();
    if keys.iter().any(|key| !is_revision_label(key)) {
        keys.retain(|key| !is_revision_label(key));
    }
    if keys.is_empty() {
        return "no labels".to_owned();
    }
    keys.sort_by_key(|key| !APP_LABELS.contains(key));
    let shown = keys.iter().take(MAX_NAME_LABELS);
    let mut words: Vec<_> = shown.map(|key| format!("{key}={}", labels[*key])).collect();
    if keys.len() > MAX_NAME_LABELS {
        words.push("...".to_owned());
    }
    words.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_named_by_their_labels() {
        let mut pods = Vec::new();
        for (labels, count) in [
            ("", 2),
            ("a: x, b: x, c: x, k8s-app: dns", 3),
            ("app: api, pod-template-hash: a", 2),
            ("app: db", 1),
            ("app: web, pod-template-hash: a", 2),
            ("app: web, pod-template-hash: b", 2),
        ] {
            for _ in 0..count {
                let n = pods.len() + 10;
                pods.push(format!(
                    "apiVersion: v1\nkind: Pod\nstatus: {{podIP: 10.0.0.{n}}}\n\
                     metadata: {{name: p{n}, namespace: demo, labels: {{{labels}}}}}\n"
                ));
            }
        }
        let cluster = viaduct_kubernetes::decode_manifest(&pods.join("---\n")).expect("valid");
        let groups = group_pods::<0>(&cluster, &[]);
        let names: Vec<_> = groups.iter().map(|it| &*it.pods.name).collect();
        let expected = [
            "demo: no labels (2 pods)",
            "demo: k8s-app=dns,a=x,... (3 pods)",
            "demo: app=api (2 pods)",
            "demo/p17",
            "demo: app=web (2 pods, such as p18)",
            "demo: app=web (2 pods, such as p20)",
        ];
        assert_eq!(names, expected);
    }
}
