//! The kinds that are read, and how an `apiVersion` and a `kind` map to one of them.

use serde::de::DeserializeOwned;
use viaduct_model::{Cluster, GATEWAY_API, ObjectName, ObjectRef, cilium, egress};

use super::decode::{self, decode};
use super::tree::{Findings, Node, edit_distance};
use crate::decode::{
    BackendTlsPolicyObject, CidrGroupObject, CiliumPolicyObject, ClassObject, ClusterPolicyObject,
    ClusterwidePolicyObject, ConfigMapObject, EgressPolicyObject, GatewayClassObject,
    GatewayObject, GrantObject, GrpcRouteObject, HttpRouteObject, IngressObject, ListenerSetObject,
    NamespaceObject, NodeObject, PodObject, PolicyObject, SecretObject, ServiceObject, SliceObject,
    StoredKind, TcpRouteObject, TlsRouteObject, UdpRouteObject,
};
use crate::optional_api::OptionalApi::{self, CiliumPolicies, EgressPolicies};

const NETWORKING: &str = "networking.k8s.io";

/// Decodes an object and stores it.
type Add = fn(&Node<'_>, &mut Findings<'_>, &mut Cluster) -> Result<(), decode::Error>;

/// A Kubernetes kind that Viaduct reads from manifest files.
#[derive(Debug)]
pub(super) struct ManifestKind {
    pub(super) name: &'static str,
    group: &'static str,
    /// The API versions of this kind, which all have the same schema. The first version is the
    /// preferred one.
    versions: &'static [&'static str],
    pub(super) namespaced: bool,
    /// The API that a node must enforce to read this kind. `None` if every node reads it.
    pub(super) api: Option<OptionalApi>,
    pub(super) add: Add,
    /// Copies the named object from the first `Cluster` argument to the second. Returns whether the
    /// object exists in the first.
    pub(super) copy: fn(&ObjectName, &mut Cluster, &mut Cluster) -> bool,
}

pub(super) const NETWORK_POLICY: &ManifestKind =
    &kind::<PolicyObject>("NetworkPolicy", NETWORKING, &["v1"]);
pub(super) const CLUSTER_POLICY: &ManifestKind = &kind::<ClusterPolicyObject>(
    "ClusterNetworkPolicy",
    "policy.networking.k8s.io",
    &["v1beta1", "v1alpha2"],
);
pub(super) const SERVICE: &ManifestKind = &kind::<ServiceObject>("Service", "", &["v1"]);

const KINDS: &[&ManifestKind] = &[
    NETWORK_POLICY,
    CLUSTER_POLICY,
    SERVICE,
    &kind::<NodeObject>("Node", "", &["v1"]),
    &kind::<PodObject>("Pod", "", &["v1"]),
    &kind::<NamespaceObject>("Namespace", "", &["v1"]),
    &kind::<SecretObject>("Secret", "", &["v1"]),
    &kind::<ConfigMapObject>("ConfigMap", "", &["v1"]),
    &kind::<SliceObject>("EndpointSlice", "discovery.k8s.io", &["v1"]),
    &kind::<IngressObject>("Ingress", NETWORKING, &["v1"]),
    &kind::<ClassObject>("IngressClass", NETWORKING, &["v1"]),
    &kind::<GatewayClassObject>("GatewayClass", GATEWAY_API, &["v1", "v1beta1"]),
    &kind::<GatewayObject>("Gateway", GATEWAY_API, &["v1", "v1beta1"]),
    &kind::<ListenerSetObject>("ListenerSet", GATEWAY_API, &["v1"]),
    &kind::<HttpRouteObject>("HTTPRoute", GATEWAY_API, &["v1", "v1beta1"]),
    &kind::<GrpcRouteObject>("GRPCRoute", GATEWAY_API, &["v1"]),
    &kind::<TlsRouteObject>("TLSRoute", GATEWAY_API, &["v1", "v1alpha3", "v1alpha2"]),
    &kind::<TcpRouteObject>("TCPRoute", GATEWAY_API, &["v1", "v1alpha2"]),
    &kind::<UdpRouteObject>("UDPRoute", GATEWAY_API, &["v1", "v1alpha2"]),
    &kind::<BackendTlsPolicyObject>("BackendTLSPolicy", GATEWAY_API, &["v1", "v1alpha3"]),
    &kind::<GrantObject>("ReferenceGrant", GATEWAY_API, &["v1", "v1beta1"]),
];

const CILIUM_KINDS: &[&ManifestKind] = &[
    &kind::<CiliumPolicyObject>("CiliumNetworkPolicy", cilium::GROUP, &["v2"]).of(CiliumPolicies),
    &ManifestKind {
        namespaced: false,
        api: Some(CiliumPolicies),
        ..kind::<ClusterwidePolicyObject>("CiliumClusterwideNetworkPolicy", cilium::GROUP, &["v2"])
    },
    &kind::<CidrGroupObject>("CiliumCIDRGroup", cilium::GROUP, &["v2", "v2alpha1"])
        .of(CiliumPolicies),
    &kind::<EgressPolicyObject>(egress::KIND, cilium::GROUP, &["v2"]).of(EgressPolicies),
];

/// The key type of a map that stores objects of one Kubernetes kind in [`Cluster`].
trait MapKey {
    const NAMESPACED: bool;
    fn of(name: &ObjectName) -> Self;
}

impl MapKey for ObjectName {
    const NAMESPACED: bool = true;

    fn of(name: &ObjectName) -> Self {
        name.clone()
    }
}

impl MapKey for String {
    const NAMESPACED: bool = false;

    fn of(name: &ObjectName) -> Self {
        name.name.to_string()
    }
}

const fn kind<T: StoredKind<Name: MapKey> + DeserializeOwned>(
    name: &'static str,
    group: &'static str,
    versions: &'static [&'static str],
) -> ManifestKind {
    ManifestKind {
        name,
        group,
        versions,
        namespaced: <T::Name as MapKey>::NAMESPACED,
        api: None,
        add: add::<T>,
        copy: copy::<T>,
    }
}

fn add<T: StoredKind + DeserializeOwned>(
    node: &Node<'_>,
    warnings: &mut Findings<'_>,
    cluster: &mut Cluster,
) -> Result<(), decode::Error> {
    StoredKind::add(decode::<T>(node, warnings)?, cluster);
    Ok(())
}

fn copy<T: StoredKind<Name: MapKey>>(
    name: &ObjectName,
    from: &mut Cluster,
    to: &mut Cluster,
) -> bool {
    let key = <T::Name as MapKey>::of(name);
    let Some(object) = T::all(from).get(&key).cloned() else {
        return false;
    };
    T::all(to).insert(key, object);
    true
}

impl ManifestKind {
    const fn of(mut self, api: OptionalApi) -> Self {
        self.api = Some(api);
        self
    }

    pub(super) fn named(name: &str) -> Option<&'static Self> {
        KINDS
            .iter()
            .chain(CILIUM_KINDS)
            .copied()
            .find(|it| it.name == name)
    }

    pub(super) fn is_policy(&self) -> bool {
        self.name.ends_with("NetworkPolicy") || self.is_egress()
    }

    pub(super) fn is_egress(&self) -> bool {
        self.name == egress::KIND
    }

    pub(super) fn is_cilium(&self) -> bool {
        self.group == cilium::GROUP
    }

    pub(super) fn api_version(&self) -> String {
        match self.group {
            "" => self.versions[0].to_owned(),
            group => format!("{group}/{}", self.versions[0]),
        }
    }

    pub(super) fn reference(&self, name: ObjectName) -> ObjectRef {
        ObjectRef::new(&self.api_version(), self.name, name)
    }

    fn has_version(&self, api_version: &str) -> bool {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        group == self.group && self.versions.contains(&version)
    }

    /// Returns the edit distance between `name` and this kind's name, if `name` is close enough to
    /// be a likely misspelling.
    fn resemblance(&self, name: &str) -> Option<usize> {
        let plural = name.strip_suffix("ies").map(|it| format!("{it}y"));
        let edits = edit_distance(plural.as_deref().unwrap_or(name), self.name);
        (edits <= 1 + usize::from(self.name.len() > 8)).then_some(edits)
    }
}

/// The classification of a manifest object, based on its `apiVersion` and `kind`.
#[derive(Clone, Copy, Debug)]
pub(super) enum KindMatch {
    Known(&'static ManifestKind),
    /// A misspelling or an unsupported version of a known kind.
    Resembles(&'static ManifestKind),
    /// A network policy of another API, such as AdminNetworkPolicy or Calico's.
    ForeignPolicy,
    /// A kind that is irrelevant to networking, such as Deployment.
    Other,
}

pub(super) fn classify(api_version: &str, name: &str) -> KindMatch {
    if let Some(kind) = ManifestKind::named(name).filter(|it| it.has_version(api_version)) {
        return KindMatch::Known(kind);
    }
    if let Some(kind) = CILIUM_KINDS
        .iter()
        .find(|it| it.resemblance(name).is_some())
    {
        return KindMatch::Resembles(kind);
    }
    let lower = name.to_ascii_lowercase();
    if !is_third_party(api_version) {
        let similar = KINDS
            .iter()
            .filter_map(|it| Some((it.resemblance(name)?, *it)));
        match (similar.min_by_key(|it| it.0), &lower[..]) {
            (Some((_, kind)), _) => return KindMatch::Resembles(kind),
            (None, "netpol") => return KindMatch::Resembles(NETWORK_POLICY),
            (None, "cnp") => return KindMatch::Resembles(CLUSTER_POLICY),
            _ => {}
        }
    }
    let misspelt = |it: &str| edit_distance(name, it) <= 2;
    if lower.ends_with("networkpolicy")
        || misspelt("AdminNetworkPolicy")
        || misspelt("BaselineAdminNetworkPolicy")
    {
        KindMatch::ForeignPolicy
    } else {
        KindMatch::Other
    }
}

/// Returns whether it is certain that `api_version` has no kind called `name`, which is a kind that
/// Viaduct did not recognise. Certainty is possible only if Viaduct knows all kinds of
/// `api_version`.
pub(super) fn is_nonexistent(api_version: &str, name: &str) -> bool {
    (NETWORK_POLICY.has_version(api_version) || CLUSTER_POLICY.has_version(api_version))
        && !name.starts_with("IPAddress")
        && !name.starts_with("ServiceCIDR")
}

/// Returns whether the API group of `api_version` belongs to a third party, that is, it is neither
/// a Kubernetes group nor a misspelling of one.
pub(crate) fn is_third_party(api_version: &str) -> bool {
    let group = api_version.split_once('/').map_or("", |it| it.0);
    let group = group.to_ascii_lowercase();
    group.contains('.')
        && !group.contains("k8s.io")
        && !["networking.io", "networking.kubernetes.io"].contains(&&group[..])
        && KINDS
            .iter()
            .all(|it| it.group.is_empty() || edit_distance(&group, it.group) > 3)
}
