//! Previews a policy change: finds the pod-to-pod connections that it would newly deny or allow.
//!
//! Pods with the same labels and ports are evaluated as a group. Only named ports and ports that
//! Services target are considered.

use viaduct_ir::Protocol;
use viaduct_model::Cluster;

use crate::compiler::compile_for_all_pods;
use crate::pod_groups::{
    EquivalentPods, EvaluatedPodGroup, TooManyPodGroups, can_connect, group_pods,
};

/// The limit on the work of a dry run of a policy change, as a number of pairs of pod groups to
/// compare. A pod group is a set of pods that policies treat identically. Comparing more pairs
/// would take too long.
const MAX_PAIRS: usize = 20_000_000;

/// The effect of a policy change on the connections to one destination port. The destination is a
/// group of pods that policies treat identically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectivityChange {
    /// The destination pods.
    pub to: EquivalentPods,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The destination port.
    pub port: u16,
    /// The clients that would lose access.
    pub denied: Vec<EquivalentPods>,
    /// The clients that would gain access.
    pub allowed: Vec<EquivalentPods>,
}

/// Compares connectivity under the `current` and the `proposed` policies. Both clusters must have
/// the same pods.
///
/// # Errors
/// Returns [`TooManyPodGroups`] if the comparison would take too long.
pub fn differences(
    current: &Cluster,
    proposed: &Cluster,
) -> Result<Vec<ConnectivityChange>, TooManyPodGroups> {
    let policies = [current, proposed].map(compile_for_all_pods);
    let groups = group_pods(current, &policies);
    let servers = || groups.iter().filter(|it| !it.ports.is_empty());
    let concerned = groups
        .iter()
        .filter(|it| it.isolation[0] != it.isolation[1])
        .count();
    if concerned.saturating_mul(groups.len()) > MAX_PAIRS {
        return Err(TooManyPodGroups);
    }
    let mut found = Vec::new();
    for server in servers() {
        for &(protocol, port) in &server.ports {
            let (mut refused, mut allowed) = (Vec::new(), Vec::new());
            for client in &groups {
                let same = |it: &EvaluatedPodGroup<'_, 2>| it.isolation[0] == it.isolation[1];
                // A pod can always reach itself.
                let itself = client.pods == server.pods && client.pods.count == 1;
                if itself || (same(client) && same(server)) {
                    continue;
                }
                let may =
                    |at: usize| can_connect(&policies[at], at, client, server, protocol, port);
                match (may(0), may(1)) {
                    (true, false) => refused.push(client.pods.clone()),
                    (false, true) => allowed.push(client.pods.clone()),
                    _ => {}
                }
            }
            if !refused.is_empty() || !allowed.is_empty() {
                found.push(ConnectivityChange {
                    to: server.pods.clone(),
                    protocol,
                    port,
                    denied: refused,
                    allowed,
                });
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use viaduct_model::ObjectName;

    use super::*;

    const PODS: &str = r#"
{"apiVersion": "v1", "kind": "List", "items": [
 {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web-1", "namespace": "shop", "labels": {"app": "web"}}, "spec": {"nodeName": "a"}, "status": {"podIP": "10.0.0.1"}},
 {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web-2", "namespace": "shop", "labels": {"app": "web"}}, "spec": {"nodeName": "b"}, "status": {"podIP": "10.0.0.2"}},
 {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "job", "namespace": "shop", "labels": {"app": "job"}}, "spec": {"nodeName": "b"}, "status": {"podIP": "10.0.0.3"}},
 {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db", "namespace": "shop", "labels": {"app": "db"}}, "spec": {"nodeName": "b"}, "status": {"podIP": "10.0.0.4"}},
 {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"name": "db-x", "namespace": "shop", "labels": {"kubernetes.io/service-name": "db"}},
  "addressType": "IPv4", "ports": [{"port": 5432}], "endpoints": [{"addresses": ["10.0.0.4"]}]}
]}"#;

    #[test]
    fn changes_are_reported_per_pod_group() {
        let now = viaduct_kubernetes::decode_manifest(PODS).expect("sound");
        let with = |spec: &str| {
            let policy = format!(
                "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: one, namespace: shop}}\nspec: {spec}\n"
            );
            let more = viaduct_kubernetes::decode_manifest(&policy).expect("sound");
            Cluster {
                policies: more.policies,
                ..now.clone()
            }
        };
        let alike = |pod: &str, count, name: &str| EquivalentPods {
            pod: ObjectName {
                namespace: "shop".into(),
                name: pod.into(),
            },
            count,
            name: name.into(),
        };
        assert_eq!(differences(&now, &now), Ok(Vec::new()));
        let only_web = with(
            "{podSelector: {matchLabels: {app: db}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}",
        );
        let closed = with("{podSelector: {matchLabels: {app: db}}}");
        let difference =
            |refused: &[EquivalentPods], allowed: &[EquivalentPods]| ConnectivityChange {
                to: alike("db", 1, "shop/db"),
                protocol: Protocol::Tcp,
                port: 5432,
                denied: refused.to_vec(),
                allowed: allowed.to_vec(),
            };
        let job = alike("job", 1, "shop/job");
        let web = alike("web-1", 2, "shop: app=web (2 pods)");
        assert_eq!(
            differences(&now, &only_web),
            Ok(vec![difference(&[job], &[])])
        );
        assert_eq!(
            differences(&closed, &only_web),
            Ok(vec![difference(&[], &[web])])
        );
    }
}
