//! Finds the network policies, or parts of policies, that are not enforced as written.

use crate::cluster::Cluster;
use crate::cluster_network_policy::ClusterPolicy;
use crate::problem::{NotEnforced, ObjectRef, Problem};

impl Cluster {
    /// Returns the problems with the cluster's network policies. `configured` is whether the
    /// `policies` key in the node's configuration enables enforcement.
    #[must_use]
    pub fn policy_problems(&self, configured: bool) -> Vec<Problem> {
        let mut all: Vec<_> = self.unsupported_policies.problems().collect();
        if configured {
            all.extend(self.unsupported_fields());
            all.extend(self.refused_policies());
            all.extend(self.cilium.problems());
            return all;
        }
        let NotEnforced { cause, fix } = NotEnforced::turned_off();
        let namespaced = self.policies.iter().map(|(name, policy)| {
            ObjectRef::new("networking.k8s.io/v1", "NetworkPolicy", name.clone())
                .with_uid(policy.uid.clone())
        });
        let cluster_wide = (self.cluster_policies.iter()).map(|(name, it)| reference(name, it));
        let ignored = cluster_wide.chain(namespaced);
        all.extend(ignored.map(|it| Problem::new(it, "", &cause, NotEnforced::EFFECT, &fix)));
        all
    }

    fn unsupported_fields(&self) -> impl Iterator<Item = Problem> {
        self.cluster_policies.iter().flat_map(|(name, policy)| {
            policy.mistakes.iter().map(move |mistake| {
                Problem::new(
                    reference(name, policy),
                    &mistake.what,
                    "it has a field or value that Viaduct does not support",
                    &mistake.why,
                    "use only the tiers, actions, peers and protocols that docs/policies.md lists",
                )
            })
        })
    }
}

fn reference(name: &str, policy: &ClusterPolicy) -> ObjectRef {
    let version = "policy.networking.k8s.io/v1beta1";
    ObjectRef::cluster_scoped(version, "ClusterNetworkPolicy", name).with_uid(policy.uid.clone())
}
