//! Finds the selectors that match other peers than they do in Cilium.

use crate::cilium::{CiliumPeer, CiliumRule};
use crate::cluster::Cluster;
use crate::network_policy::RulePeer;
use crate::problem::{ObjectRef, Problem};
use crate::selector::{CLUSTER_KEY, CLUSTER_LABEL, Operator, Selector};

impl Cluster {
    /// Returns a problem for each policy with such a selector. `cluster_name` is this cluster's.
    pub fn cilium_selector_problems(&self, cluster_name: &str) -> Vec<Problem> {
        let is_foreign = |selector: &Selector| {
            selector.0.iter().any(|it| match (&*it.key, &it.operator) {
                (CLUSTER_KEY | CLUSTER_LABEL, Operator::In(all)) => {
                    all.iter().all(|it| it != cluster_name)
                }
                _ => false,
            })
        };
        let is_foreign_peer =
            |it: &RulePeer| matches!(it, RulePeer::Pods { pods, .. } if is_foreign(pods));
        let foreign = |policy| {
            let cause = format!("a selector has only other cluster names than `{cluster_name}`");
            let fix = "if one means this cluster, set the chart value policies.ciliumClusterName, \
                       or `cilium_cluster_name` in [kubernetes]";
            Problem::new(policy, "", cause, "the selector matches no pod", fix)
        };
        let mut all = Vec::new();
        for (name, policy) in &self.policies {
            if policy.pod_selectors().any(is_foreign) {
                let object = ObjectRef::new("networking.k8s.io/v1", "NetworkPolicy", name.clone());
                all.push(foreign(object.with_uid(policy.uid.clone())));
            }
        }
        for (name, policy) in self.cilium.policies() {
            let mut peers = policy.rules().flat_map(|it| it.peers.iter().flatten());
            if peers.any(|it| matches!(it, CiliumPeer::Standard(it) if is_foreign_peer(it))) {
                all.push(foreign(policy.reference(name)));
            }
            let directions = policy.specs.iter().flat_map(|it| [&it.ingress, &it.egress]);
            if directions.flat_map(|it| &it.deny).any(negates_namespaces) {
                all.push(Problem::new(
                    policy.reference(name),
                    "",
                    "a deny rule selects namespaces only by NotIn or DoesNotExist",
                    "it also denies nodes and external peers, unlike current Cilium",
                    "to deny only pods, add {key: io.kubernetes.pod.namespace, operator: Exists}",
                ));
            }
        }
        all
    }
}

/// Returns whether negative terms on the namespace have extended `rule` to the world.
fn negates_namespaces(rule: &CiliumRule) -> bool {
    let is_negative = |peer: &CiliumPeer| match peer {
        CiliumPeer::Standard(RulePeer::Pods {
            namespaces: Some(namespaces),
            pods,
        }) => {
            let mut terms = namespaces.0.iter().chain(&pods.0);
            !namespaces.0.is_empty()
                && terms
                    .all(|it| matches!(it.operator, Operator::NotIn(_) | Operator::DoesNotExist))
        }
        _ => false,
    };
    let peers = rule.peers.as_deref().unwrap_or_default();
    peers.iter().any(is_negative) && CiliumPeer::world().iter().all(|it| peers.contains(it))
}
