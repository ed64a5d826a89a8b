//! The kinds of network policy that Viaduct reports, but does not enforce. Cilium's are among them
//! unless they are turned on.

use crate::cilium;
use crate::object::{ObjectName, Objects};
use crate::problem::{NotEnforced, ObjectRef, Problem};

/// The API resource of such a kind.
#[derive(Clone, Copy, Debug)]
pub struct UnsupportedKind {
    /// The API group.
    pub group: &'static str,
    /// The API version, without the group.
    pub version: &'static str,
    /// The name of the kind.
    pub kind: &'static str,
    /// The name of the resource.
    pub plural: &'static str,
    /// The object that can replace a policy of this kind.
    replacement: &'static str,
}

impl UnsupportedKind {
    fn reason(&self) -> NotEnforced {
        if self.group == cilium::GROUP {
            return NotEnforced::cilium_turned_off();
        }
        NotEnforced {
            cause: format!("Viaduct does not support this kind of {}", self.group),
            fix: format!("rewrite it as a {}", self.replacement),
        }
    }
}

const fn kind(
    [group, version]: [&'static str; 2],
    kind: &'static str,
    plural: &'static str,
    replacement: &'static str,
) -> UnsupportedKind {
    UnsupportedKind {
        group,
        version,
        kind,
        plural,
        replacement,
    }
}

const ADMIN: [&str; 2] = ["policy.networking.k8s.io", "v1alpha1"];
const CILIUM: [&str; 2] = [cilium::GROUP, "v2"];
const CALICO: [&str; 2] = ["crd.projectcalico.org", "v1"];
const ANTREA: [&str; 2] = ["crd.antrea.io", "v1beta1"];
const NAMESPACED: &str = "NetworkPolicy of networking.k8s.io";
const CLUSTER_WIDE: &str = "ClusterNetworkPolicy of policy.networking.k8s.io";

/// All such kinds.
pub const UNSUPPORTED_KINDS: [UnsupportedKind; 8] = [
    kind(
        ADMIN,
        "AdminNetworkPolicy",
        "adminnetworkpolicies",
        "ClusterNetworkPolicy with `tier: Admin`",
    ),
    kind(
        ADMIN,
        "BaselineAdminNetworkPolicy",
        "baselineadminnetworkpolicies",
        "ClusterNetworkPolicy with `tier: Baseline`",
    ),
    kind(
        CILIUM,
        "CiliumNetworkPolicy",
        "ciliumnetworkpolicies",
        NAMESPACED,
    ),
    kind(
        CILIUM,
        "CiliumClusterwideNetworkPolicy",
        "ciliumclusterwidenetworkpolicies",
        CLUSTER_WIDE,
    ),
    kind(CALICO, "NetworkPolicy", "networkpolicies", NAMESPACED),
    kind(
        CALICO,
        "GlobalNetworkPolicy",
        "globalnetworkpolicies",
        CLUSTER_WIDE,
    ),
    kind(ANTREA, "NetworkPolicy", "networkpolicies", NAMESPACED),
    kind(
        ANTREA,
        "ClusterNetworkPolicy",
        "clusternetworkpolicies",
        CLUSTER_WIDE,
    ),
];

/// The UIDs of the policies of each of [`UNSUPPORTED_KINDS`]. The namespace of a cluster-scoped
/// policy is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsupportedPolicies(pub [Objects<ObjectName, Option<String>>; UNSUPPORTED_KINDS.len()]);

impl UnsupportedPolicies {
    /// Returns one problem for each policy.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        UNSUPPORTED_KINDS
            .iter()
            .zip(&self.0)
            .flat_map(|(it, objects)| {
                objects.iter().map(move |(name, uid)| {
                    let version = format!("{}/{}", it.group, it.version);
                    let NotEnforced { cause, fix } = it.reason();
                    Problem::new(
                        ObjectRef::new(&version, it.kind, name.clone())
                            .with_uid(Option::clone(uid)),
                        "",
                        cause,
                        NotEnforced::EFFECT,
                        fix,
                    )
                })
            })
    }
}
