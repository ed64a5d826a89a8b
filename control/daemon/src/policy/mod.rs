//! Builds the view of the cluster against which network policies are evaluated.
//!
//! CNI assigns a pod's addresses before they appear in its Pod object, so local records take
//! precedence.

mod grants;
mod hosts;
mod node_addresses;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_cni::protocol::PodName;
use viaduct_config::{Config, UnknownPodPolicy};
use viaduct_kubernetes::ClusterState;
use viaduct_model::{Cluster, ObjectName, Pod, PodSubset};

pub(crate) use self::grants::granted_pods;
pub(crate) use self::node_addresses::{NodeAddresses, host_entity};
use crate::state::desired::DesiredState;
use crate::state::local_pods::{self, RefusedAddresses, has_pod_object, object_name};
use crate::state::merge::MergeResult;
use crate::util::host_addresses::HostAddresses;

/// This node's pods, with the addresses that CNI assigned to them. The cluster's Pod objects might
/// not list these addresses yet.
#[derive(Debug)]
pub(crate) struct LocalPodAddresses {
    /// The addresses of the containers that have a Pod object.
    known: BTreeMap<ObjectName, Vec<IpAddr>>,
    /// The addresses of the containers that must be isolated until their Pod object arrives.
    pub(crate) unknown: Vec<IpAddr>,
    /// The addresses of all the local pods, whether or not they have a Pod object.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// The pods whose labels come from the configuration, a command or CNI.
    labelled: BTreeMap<ObjectName, Pod>,
    refused: RefusedAddresses,
    node: Arc<str>,
    /// The CIDRs of all pods of the default network.
    pod_cidrs: Arc<[IpNet]>,
    /// The cluster's name, if Cilium's policies are on.
    cilium_cluster: Option<Arc<str>>,
}

impl LocalPodAddresses {
    pub(crate) fn new(
        desired: &DesiredState,
        refused: RefusedAddresses,
        cluster: &Cluster,
    ) -> Self {
        let config = desired.config();
        let mut here = BTreeMap::<&PodName, Vec<IpAddr>>::new();
        // Policies apply only to the default network. Another one may use the same addresses.
        let is_secondary =
            |name: &String| config.networks.iter().skip(1).any(|it| it.name == *name);
        let containers = || {
            let all = desired.containers();
            all.filter(|(interface, _)| !interface.network.as_ref().is_some_and(is_secondary))
                .map(|(_, it)| it)
        };
        for container in containers() {
            if let Some(pod) = &container.pod {
                let addresses = container.attached.addresses.iter();
                let all = here.entry(pod).or_default();
                all.extend(addresses.map(|(address, _)| *address));
            }
        }
        let mut labelled = local_pods::labelled_pods(desired, Some(cluster));
        for addresses in
            (labelled.values_mut().map(|it| &mut it.addresses)).chain(here.values_mut())
        {
            refused.remove_from(addresses);
        }
        let taken = labelled.values().flat_map(|pod| &pod.addresses);
        let taken = here.values().flatten().chain(taken).copied().collect();
        let (mut known, mut unknown) = (BTreeMap::new(), Vec::new());
        for (name, addresses) in here {
            if has_pod_object(config, cluster, name) {
                known.insert(object_name(name), addresses);
            } else if !config.uses_manifests()
                && config.containers.unknown_pods != UnknownPodPolicy::Open
            {
                unknown.extend(addresses);
            }
        }
        // An adopted container without a Pod object has lost labels that a policy may select.
        for container in containers().filter(|it| it.adopted && config.uses_manifests()) {
            let pod = container.pod.as_ref();
            let mut policies = cluster
                .policies
                .keys()
                .chain(cluster.cilium.namespaced.keys());
            let may_be_selected = !cluster.cluster_policies.is_empty()
                || !cluster.cilium.clusterwide.is_empty()
                || policies.any(|name| pod.is_none_or(|it| *name.namespace == *it.namespace));
            if may_be_selected && !pod.is_some_and(|it| has_pod_object(config, cluster, it)) {
                unknown.extend(container.attached.addresses.iter().map(|(it, _)| *it));
            }
        }
        refused.remove_from(&mut unknown);
        Self {
            refused,
            known,
            unknown,
            addresses: taken,
            labelled,
            node: config.node.name.as_str().into(),
            pod_cidrs: (config.networks.first())
                .map_or_else(Arc::default, |it| it.cluster_prefixes[..].into()),
            cilium_cluster: (config.cilium_policies)
                .then(|| config.cilium_cluster_name.as_str().into()),
        }
    }

    /// Returns a copy of the cluster `source` in which this node's pods have their actual
    /// addresses. In the copy, those addresses are removed from their previous owners, which are
    /// the pods named in `former`.
    pub(crate) fn apply_to(&self, source: &Cluster, former: &BTreeSet<ObjectName>) -> Cluster {
        let mut cluster = source.clone();
        self.refused.remove_from_pods(&mut cluster, &self.node);
        cluster.pod_cidrs = Arc::clone(&self.pod_cidrs);
        cluster.cilium.is_off = self.cilium_cluster.is_none();
        cluster.cilium.cluster_name.clone_from(&self.cilium_cluster);
        for name in former.iter().filter(|name| !self.known.contains_key(name)) {
            if let Some(pod) = cluster.pods.get_mut(name) {
                let addresses = &mut Arc::make_mut(pod).addresses;
                addresses.retain(|it| !self.addresses.contains(it));
            }
        }
        for (name, addresses) in &self.known {
            let same = |pod: &Arc<Pod>| {
                pod.addresses == *addresses && pod.node.as_ref() == Some(&self.node)
            };
            if !source.pods.get(name).is_some_and(same)
                && let Some(pod) = cluster.pods.get_mut(name)
            {
                let pod = Arc::make_mut(pod);
                pod.addresses.clone_from(addresses);
                pod.node = Some(self.node.clone());
            }
        }
        for (name, pod) in &self.labelled {
            cluster.pods.insert(name.clone(), Arc::new(pod.clone()));
        }
        cluster
    }
}

/// Finds the Pod objects that list an IP address that a local container is using. These can include
/// the object of a deleted pod, whose address the container has reused.
#[derive(Debug, Default)]
pub(crate) struct AddressReuseTracker {
    reach: LocalAddressSpace,
    /// The pods that have an address in `reach`, which is the set of addresses that this node's
    /// containers could have. There are few such pods, even in a large cluster.
    candidates: PodSubset,
}

/// The set of addresses that this node's containers could have.
#[derive(Debug, Default, PartialEq, Eq)]
struct LocalAddressSpace {
    /// This node's pod prefixes.
    prefixes: Vec<IpNet>,
    /// The addresses of containers that have moved here from other nodes.
    moved: BTreeSet<IpAddr>,
}

impl LocalAddressSpace {
    fn new(config: &Config, taken: &BTreeSet<IpAddr>) -> Self {
        let prefixes = config.networks.iter().flat_map(|it| &it.pod_prefixes);
        let mut reach = Self {
            prefixes: prefixes.copied().collect(),
            moved: BTreeSet::new(),
        };
        let moved = taken.iter().filter(|it| !reach.contains(**it));
        reach.moved = moved.copied().collect();
        reach
    }

    fn contains(&self, address: IpAddr) -> bool {
        let mut prefixes = self.prefixes.iter();
        prefixes.any(|it| it.contains(&address)) || self.moved.contains(&address)
    }
}

impl AddressReuseTracker {
    /// Returns the names of the Pod objects that list any address in `taken`.
    pub(crate) fn update(
        &mut self,
        config: &Config,
        cluster: &Cluster,
        taken: &BTreeSet<IpAddr>,
    ) -> BTreeSet<ObjectName> {
        let reach = LocalAddressSpace::new(config, taken);
        if reach != self.reach {
            *self = Self {
                reach,
                ..Self::default()
            };
        }
        let is_near = |pod: &Pod| pod.addresses.iter().any(|it| self.reach.contains(*it));
        self.candidates.update(&cluster.pods, is_near);
        let near = self.candidates.matching().iter();
        let found = near.filter(|(_, pod)| pod.addresses.iter().any(|it| taken.contains(it)));
        found.map(|(name, _)| name.clone()).collect()
    }
}

/// The view of the cluster that every command uses to evaluate network policies. This type
/// dereferences to the cluster's objects.
#[derive(Debug)]
pub struct PolicyView {
    pub(crate) cluster: Cluster,
    pub(crate) nodes: NodeAddresses,
}

impl Deref for PolicyView {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl From<Cluster> for PolicyView {
    fn from(cluster: Cluster) -> Self {
        let nodes = NodeAddresses::from_cluster(&cluster);
        Self { cluster, nodes }
    }
}

impl PolicyView {
    /// Builds a running node's view. Its policies were compiled from `cluster`.
    pub(crate) fn of_node(config: &Config, merged: &MergeResult, cluster: &Cluster) -> Self {
        let mut view = Self::from(cluster.clone());
        view.nodes.add_routes(&merged.wanted);
        // The datapath admits a new address of the host at once, so the plan's may be too old.
        let host = HostAddresses::read().unwrap_or_default();
        view.nodes.set_local(config, host.own());
        view
    }
}

/// Checks whether a pod can start without waiting for its Pod object. That is the case if the
/// object has arrived, if policies are disabled, or if the objects come from manifest files.
pub(crate) fn is_pod_synced(config: &Config, state: Option<&ClusterState>, pod: &PodName) -> bool {
    let state = state.filter(|_| config.policies && !config.uses_manifests());
    state.is_none_or(|it| it.synced && has_pod_object(config, &it.cluster, pod))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_with_addresses_of_our_containers_are_found() {
        let text = "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n\
            [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
            cluster_prefixes = ['10.244.0.0/16']\n";
        let config = Config::parse(text, "test").expect("sound");
        let name = |name: &str| ObjectName {
            namespace: "shop".into(),
            name: name.into(),
        };
        let mut cluster = Cluster::default();
        let mut add = |pod: &str, address: [u8; 4]| {
            let addresses = vec![address.into()];
            let pod = (
                name(pod),
                Pod {
                    addresses,
                    ..Pod::default()
                },
            );
            cluster.pods.insert(pod.0, pod.1.into());
        };
        add("here", [10, 244, 1, 2]);
        add("elsewhere", [10, 244, 2, 2]);
        add("moved", [10, 244, 3, 2]);
        let mut former = AddressReuseTracker::default();
        let mut found = |cluster: &Cluster, taken: &[[u8; 4]]| {
            let taken = taken.iter().map(|it| IpAddr::from(*it)).collect();
            let found = former.update(&config, cluster, &taken).into_iter();
            found.map(|it| it.name.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(found(&cluster, &[]), [""; 0]);
        assert_eq!(found(&cluster, &[[10, 244, 1, 2]]), ["here"]);
        // A container has brought its address from another node.
        let both = [[10, 244, 1, 2], [10, 244, 3, 2]];
        assert_eq!(found(&cluster, &both), ["here", "moved"]);
        cluster.pods.remove(&name("here"));
        assert_eq!(found(&cluster, &both), ["moved"]);
        assert_eq!(found(&cluster, &both[..1]), [""; 0]);
    }
}
