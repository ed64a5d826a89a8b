//! The APIs that a node enforces only while their feature is on.

use viaduct_model::Cluster;

/// A group of kinds, or a part of a kind, that a feature turns on. Each may refer to Services, so a
/// node that enforces one watches those too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionalApi {
    /// Cilium's network policies and CIDR groups.
    CiliumPolicies,
    /// The specs of [`Self::CiliumPolicies`] that select nodes.
    HostPolicies,
    /// CiliumEgressGatewayPolicy.
    EgressPolicies,
}

impl OptionalApi {
    /// All optional APIs.
    pub const ALL: [Self; 3] = [
        Self::CiliumPolicies,
        Self::HostPolicies,
        Self::EgressPolicies,
    ];

    /// Returns the names of the API's own resources, which are also the names of their watches.
    pub(crate) const fn resources(self) -> &'static [&'static str] {
        match self {
            Self::CiliumPolicies => &[
                "ciliumnetworkpolicies",
                "ciliumclusterwidenetworkpolicies",
                "ciliumcidrgroups",
            ],
            Self::HostPolicies => &[],
            Self::EgressPolicies => &["ciliumegressgatewaypolicies"],
        }
    }

    /// Copies the objects of [`Self::resources`].
    pub(crate) fn copy(self, from: &Cluster, to: &mut Cluster) {
        match self {
            Self::CiliumPolicies => to.cilium.clone_from(&from.cilium),
            Self::HostPolicies => {}
            Self::EgressPolicies => to.egress.clone_from(&from.egress),
        }
    }

    /// Returns the flag by which the cache records that [`Self::resources`] were watched.
    pub(crate) const fn watched_flag(self, cluster: &mut Cluster) -> Option<&mut bool> {
        match self {
            Self::CiliumPolicies => Some(&mut cluster.cilium.is_watched),
            Self::HostPolicies => None,
            Self::EgressPolicies => Some(&mut cluster.egress.is_watched),
        }
    }

    /// Removes the objects of the APIs that are not `enforced`.
    pub(crate) fn remove_others(enforced: &[Self], cluster: &mut Cluster) {
        for api in Self::ALL.iter().filter(|it| !enforced.contains(it)) {
            api.copy(&Cluster::default(), cluster);
        }
    }
}
