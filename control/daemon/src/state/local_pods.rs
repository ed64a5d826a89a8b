//! Derives the namespace and labels of local pods when no API server provides them. Network
//! policies on this node use this identity, and gossip advertises it to other nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_cni::protocol::PodName;
use viaduct_config::Config;
use viaduct_gossip::{PodGroup, PodIdentity, PodPort};
use viaduct_model::{Cluster, ObjectName, Objects, Pod};
use viaduct_reconciler::InterfaceOptions;

use super::desired::DesiredState;

/// Converts the pod name from a CNI request to the name of its Pod object.
pub(crate) fn object_name(name: &PodName) -> ObjectName {
    ObjectName {
        namespace: name.namespace.as_str().into(),
        name: name.name.as_str().into(),
    }
}

/// Checks whether `pod` has the UID in `name`. A missing UID matches any other.
pub(super) fn has_uid_of(pod: &Pod, name: &PodName) -> bool {
    let uids = name.uid.as_ref().zip(pod.uid.as_ref());
    uids.is_none_or(|(one, other)| one == other)
}

/// Checks whether the cluster has the Pod object for the pod `name`. The Pod object of an earlier
/// pod with the same name does not count.
pub(crate) fn has_pod_object(config: &Config, cluster: &Cluster, name: &PodName) -> bool {
    let is_it = |pod: &Arc<Pod>| pod.is_on(&config.node.name) && has_uid_of(pod, name);
    // Policies select namespaces by labels, too.
    let in_known = config.uses_manifests() || cluster.namespaces.contains_key(&name.namespace);
    in_known && cluster.pods.get(&object_name(name)).is_some_and(is_it)
}

/// Returns the Kubernetes pod name of each pod that was added through CNI, keyed by the name of the
/// pod's entry in the desired state.
pub(super) fn containers(desired: &DesiredState) -> HashMap<&str, &PodName> {
    let all = desired.containers();
    all.filter_map(|(interface, it)| Some((interface.name.as_deref()?, it.pod.as_ref()?)))
        .collect()
}

/// The addresses that moved pods claim, and that their owners have not delegated to this node.
#[derive(Clone, Debug)]
pub(crate) struct RefusedAddresses(BTreeSet<IpAddr>);

impl RefusedAddresses {
    /// Compares the pods of `config` with the `merged` ones, in the default network.
    pub(crate) fn new(config: &Config, merged: &[InterfaceOptions]) -> Self {
        let moved = config.pods.iter().filter(|it| it.moved && it.network == 0);
        let mut refused: BTreeSet<_> = moved.flat_map(|it| &it.addresses).copied().collect();
        for pod in merged.iter().filter(|it| it.moved && it.network == 0) {
            refused.retain(|it| !pod.addresses.contains(it));
        }
        Self(refused)
    }

    pub(crate) fn remove_from(&self, addresses: &mut Vec<IpAddr>) {
        addresses.retain(|it| !self.0.contains(it));
    }

    /// Removes the addresses from the Pod objects that name `node`.
    pub(crate) fn remove_from_pods(&self, cluster: &mut Cluster, node: &str) {
        if self.0.is_empty() {
            return;
        }
        for (name, pod) in &cluster.pods.clone() {
            if pod.node.as_deref() == Some(node)
                && pod.addresses.iter().any(|it| self.0.contains(it))
            {
                let mut pod = Pod::clone(pod);
                self.remove_from(&mut pod.addresses);
                cluster.pods.insert(name.clone(), Arc::new(pod));
            }
        }
    }
}

/// Builds Pod objects for the pods whose namespace and labels were given in the configuration, in a
/// command or through CNI. If the agent uses no API servers, this function also builds a Pod object
/// for each container that has no Pod object in `cluster`. That makes namespace-wide policies apply
/// to those containers.
///
/// A pod has the name `NAME@PORT` if its own name is another pod's, so that neither gets the
/// other's policies.
pub(crate) fn labelled_pods(
    desired: &DesiredState,
    cluster: Option<&Cluster>,
) -> BTreeMap<ObjectName, Pod> {
    let config = desired.config();
    let containers = containers(desired);
    let mut all = BTreeMap::<ObjectName, Pod>::new();
    for interface in config
        .pods
        .iter()
        .filter(|interface| interface.network == 0)
    {
        let container = containers.get(&*interface.name);
        let has_object =
            (cluster.zip(container)).is_some_and(|(said, it)| has_pod_object(config, said, it));
        let (namespace, labels) = match (&interface.identity, container) {
            (Some(identity), _) => (&identity.namespace, identity.labels.clone()),
            (None, Some(it)) if !has_object && !config.has_api_servers() => {
                (&it.namespace, BTreeMap::new())
            }
            (None, _) => continue,
        };
        let mut name = ObjectName {
            namespace: namespace.as_str().into(),
            name: container
                .map_or(&interface.name, |it| &it.name)
                .as_str()
                .into(),
        };
        let is_this = |pod: &Arc<Pod>| match container {
            Some(_) => has_object,
            None => {
                pod.addresses
                    .iter()
                    .all(|it| interface.addresses.contains(it))
                    && !containers.values().any(|it| object_name(it) == name)
            }
        };
        let namesake = cluster.and_then(|it| it.pods.get(&name));
        if namesake.is_some_and(|it| !is_this(it))
            || all.get(&name).is_some_and(|it| *it.labels != labels)
        {
            name.name = format!("{}@{}", name.name, interface.name).into();
        }
        let pod = all.entry(name).or_insert_with(|| Pod {
            labels: Arc::new(labels),
            node: Some(config.node.name.as_str().into()),
            ..Pod::default()
        });
        pod.addresses.extend(&interface.addresses);
    }
    all
}

/// Returns the local pods that this node advertises by gossip, grouped by identity. `local` holds
/// this node's Pod objects. Returns `None` if nodes learn about pods from the API servers instead.
pub(crate) fn advertised_pods(
    desired: &DesiredState,
    cluster: Option<&Cluster>,
    local: &Objects<ObjectName, Pod>,
) -> Option<Vec<PodGroup>> {
    let config = desired.config();
    if config.has_api_servers() {
        return None;
    }
    let containers = containers(desired);
    let labelled = labelled_pods(desired, cluster);
    let of_files = local.iter().map(|(name, pod)| (name, &**pod));
    let mut by_address = HashMap::new();
    for (name, pod) in of_files
        .chain(&labelled)
        .filter(|(_, pod)| !pod.host_network)
    {
        by_address.extend(pod.addresses.iter().map(|it| (*it, (name, pod))));
    }
    let mut groups = BTreeMap::<PodIdentity, Vec<IpAddr>>::new();
    for interface in config
        .pods
        .iter()
        .filter(|interface| interface.network == 0)
    {
        let named = containers.get(&*interface.name).filter(|name| {
            interface.identity.is_none()
                && cluster.is_some_and(|it| has_pod_object(config, it, name))
        });
        let named = named.and_then(|name| local.get_key_value(&object_name(name)));
        let named = named.map(|(name, pod)| (name, &**pod));
        let mut addresses = interface.addresses.iter();
        let known = named.or_else(|| addresses.find_map(|it| by_address.get(it).copied()));
        if let Some((name, pod)) = known {
            let all = groups.entry(identity(name, pod)).or_default();
            all.extend(&interface.addresses);
        }
    }
    let groups = groups.into_iter().map(|(identity, addresses)| PodGroup {
        identity,
        addresses,
    });
    Some(groups.collect())
}

fn identity(name: &ObjectName, pod: &Pod) -> PodIdentity {
    let ports = pod.ports.iter().map(|port| PodPort {
        name: port.name.clone(),
        protocol: port.protocol.number(),
        port: port.port,
    });
    PodIdentity {
        namespace: name.namespace.to_string(),
        labels: (*pod.labels).clone(),
        ports: ports.collect(),
    }
}
