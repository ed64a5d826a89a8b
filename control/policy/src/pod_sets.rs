//! Maintains the sets of pod and node addresses that policy rules refer to. When a pod changes,
//! only that pod is checked against each set, so the other pods are not scanned.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_ir::{PodSets, PolicyPeers, Protocol, RuleMatch, changes};
use viaduct_model::{
    Cluster, DNS_SERVICE, EndpointSlice, GrantedPod, Labels, NAMESPACE_NAME_LABEL, NamedPort,
    Namespace, Node, ObjectName, Objects, Pod, RulePeer, Selector,
};

use crate::address_ranges::AddressRanges;
use crate::dns_pods::DnsPods;
use crate::endpoint_sets;
use crate::gateways::Gateways;
use crate::node_sets::{NodeChange, NodeSet, NodeSource, node_sources};

/// Returns whether a pod has its own IPs, by which policies can identify it. A `hostNetwork` pod
/// has no IPs of its own.
pub(crate) fn has_own_ips(pod: &Pod) -> bool {
    !pod.host_network && !pod.addresses.is_empty()
}

/// One or more peers of a rule, together with the namespace of their policy.
#[derive(Clone, Debug)]
struct ScopedPeers {
    /// The `namespaceSelector` and `podSelector` of each peer that selects pods.
    selectors: Vec<(Option<Selector>, Selector)>,
    /// The addresses of the `ipBlock` peers.
    blocks: AddressRanges,
    /// The policy's namespace.
    policy_namespace: String,
    cluster_name: Option<Arc<str>>,
}

impl ScopedPeers {
    fn new(peers: &[&RulePeer], policy_namespace: &str, cluster_name: Option<Arc<str>>) -> Self {
        let selectors = peers.iter().filter_map(|peer| match peer {
            RulePeer::Pods { namespaces, pods } => Some((namespaces.clone(), pods.clone())),
            RulePeer::Block { .. } | RulePeer::Nodes(_) | RulePeer::Domains(_) => None,
        });
        Self {
            selectors: selectors.collect(),
            blocks: block_addresses(peers.iter().copied()),
            policy_namespace: policy_namespace.to_owned(),
            cluster_name,
        }
    }

    /// Returns those addresses of a pod that match at least one of these policy peers.
    fn addresses_of(
        &self,
        namespace: &str,
        pod: &Pod,
        labels: &BTreeMap<String, Labels>,
    ) -> Vec<IpAddr> {
        let is_selected = self.selectors.iter().any(|(namespaces, pods)| {
            let in_namespace = match namespaces {
                None => *namespace == self.policy_namespace,
                Some(selector) => selects(selector, namespace, labels),
            };
            in_namespace && pod.matches_in(self.cluster_name.as_deref(), pods, false)
        });
        let addresses = pod.addresses.iter().copied();
        addresses
            .filter(|it| is_selected || self.blocks.contains(*it))
            .collect()
    }

    /// Returns the pods that the peers can match: those of the policy's namespace, or all pods if a
    /// peer is an `ipBlock` or has a `namespaceSelector`.
    fn candidates<'a>(
        &'a self,
        all: &'a Objects<ObjectName, Pod>,
    ) -> impl Iterator<Item = (&'a ObjectName, &'a Arc<Pod>)> {
        let is_local =
            self.blocks.ranges().is_empty() && self.selectors.iter().all(|it| it.0.is_none());
        let mut first = ObjectName::default();
        if is_local {
            first.namespace = self.policy_namespace.as_str().into();
        }
        all.range(first..)
            .take_while(move |(name, _)| !is_local || *name.namespace == *self.policy_namespace)
    }
}

/// Returns the addresses of the `ipBlock` peers among `peers`.
fn block_addresses<'a>(peers: impl Iterator<Item = &'a RulePeer>) -> AddressRanges {
    AddressRanges::new(peers.filter_map(|peer| match peer {
        RulePeer::Block { prefix, except } => Some((*prefix, &except[..])),
        RulePeer::Pods { .. } | RulePeer::Nodes(_) | RulePeer::Domains(_) => None,
    }))
}

/// The definition and bookkeeping of one pod set that rules refer to.
#[derive(Debug)]
struct PodSetEntry {
    peers: ScopedPeers,
    /// If set, only pods with this named port are members.
    port: Option<NamedPort>,
    /// For each address that several pods in the set share, the number of those pods minus one.
    /// Pods share an address when an IP is reused before the previous Pod object is removed.
    duplicates: HashMap<IpAddr, u32>,
    /// Whether any rule still refers to the set.
    is_used: bool,
}

impl PodSetEntry {
    fn addresses_of(
        &self,
        namespace: &str,
        pod: &Pod,
        labels: &BTreeMap<String, Labels>,
    ) -> Vec<IpAddr> {
        let port = self.port.as_ref();
        if has_own_ips(pod) && port.is_none_or(|port| pod.ports.contains(port)) {
            self.peers.addresses_of(namespace, pod, labels)
        } else {
            Vec::new()
        }
    }
}

/// The port numbers that a port name resolves to on the pods that match a rule's peers.
#[derive(Debug)]
struct NamedPortEntry {
    peers: ScopedPeers,
    name: String,
    protocol: Protocol,
    /// Maps each port that the port name resolves to, to the number of pods that have that port.
    pod_counts: BTreeMap<NamedPort, u32>,
    is_used: bool,
}

impl NamedPortEntry {
    fn ports_of<'a>(
        &self,
        namespace: &str,
        pod: &'a Pod,
        labels: &BTreeMap<String, Labels>,
    ) -> Vec<&'a NamedPort> {
        // Check the port first, because few pods have it.
        let ports = pod.ports.iter();
        let ports: Vec<_> = ports
            .filter(|it| it.name == self.name && it.protocol == self.protocol)
            .collect();
        let is_peer = !ports.is_empty()
            && has_own_ips(pod)
            && !self.peers.addresses_of(namespace, pod, labels).is_empty();
        if is_peer { ports } else { Vec::new() }
    }
}

/// An index of a cluster's pods, with the address sets that policy rules refer to.
#[derive(Debug, Default)]
pub(crate) struct PodIndex {
    all: Objects<ObjectName, Pod>,
    namespaces: Objects<String, Namespace>,
    /// The labels of each known namespace, including the `kubernetes.io/metadata.name` label.
    labels: BTreeMap<String, Labels>,
    sets: BTreeMap<Arc<str>, PodSetEntry>,
    members: PodSets,
    named_ports: BTreeMap<String, NamedPortEntry>,
    pub(crate) nodes: Objects<String, Node>,
    granted_pods: Arc<[GrantedPod]>,
    /// The nodes' source addresses. A node sends to remote pods from an address in its own podCIDR.
    node_sources: Vec<NodeSource>,
    pub(crate) name_servers: Arc<[IpAddr]>,
    pub(crate) dns_caches: Arc<[IpAddr]>,
    dns_pods: DnsPods,
    pub(crate) cluster_name: Option<Arc<str>>,
    /// The value of [`Cluster::host`].
    pub(crate) host: (String, Vec<IpAddr>),
    /// The CIDRs of all pods.
    pub(crate) pod_cidrs: Arc<[IpNet]>,
    /// The node selectors that policy rules refer to. Each selector is stored with a flag that is
    /// `true` if a rule still uses the selector.
    node_sets: BTreeMap<Arc<str>, (NodeSet, bool)>,
    pub(crate) gateways: Gateways,
    slices: Objects<ObjectName, EndpointSlice>,
    /// The namespaces of each set of endpoints that rules refer to.
    endpoint_sets: BTreeMap<Arc<str>, Arc<BTreeSet<String>>>,
}

impl PodIndex {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        let mut pods = Self::default();
        pods.update(cluster);
        pods
    }

    /// Returns whether `selector` matches the labels of `namespace`.
    pub(crate) fn selects_namespace(&self, selector: &Selector, namespace: &str) -> bool {
        selects(selector, namespace, &self.labels)
    }

    /// Returns whether `peer` selects the cluster's DNS pods, possibly among others.
    fn selects_dns_pods(&self, peer: &RulePeer, policy_namespace: &str) -> bool {
        let [namespace, _] = DNS_SERVICE;
        match peer {
            RulePeer::Pods { namespaces, pods } => {
                let there = (namespaces.as_ref()).map_or(policy_namespace == namespace, |it| {
                    self.selects_namespace(it, namespace)
                });
                there
                    && self
                        .dns_pods
                        .any_matches(self.cluster_name.as_deref(), pods)
            }
            RulePeer::Block { .. } | RulePeer::Nodes(_) | RulePeer::Domains(_) => false,
        }
    }

    /// If any of `peers` selects the cluster's DNS pods, returns the DNS servers that this node's
    /// pods query instead of those DNS pods.
    pub(crate) fn name_servers(
        &self,
        peers: Option<&[RulePeer]>,
        policy_namespace: &str,
    ) -> &[IpAddr] {
        let mut peers = peers.unwrap_or_default().iter();
        if peers.any(|it| self.selects_dns_pods(it, policy_namespace)) {
            &self.name_servers
        } else {
            &[]
        }
    }

    /// Finds the nodes whose own address is in an `ipBlock` of `peers`, and returns their addresses
    /// on the overlay network. An overlay address is omitted if an `ipBlock` of `peers` already
    /// covers it.
    pub(crate) fn overlay_ips_of_nodes_in(
        &self,
        peers: &[RulePeer],
    ) -> impl Iterator<Item = IpAddr> {
        let blocks = block_addresses(peers.iter());
        let senders: &[NodeSource] = if blocks.ranges().is_empty() {
            &[]
        } else {
            &self.node_sources[..]
        };
        senders
            .iter()
            .filter(move |it| blocks.contains(it.node_ip) && !blocks.contains(it.overlay_ip))
            .map(|it| it.overlay_ip)
    }

    /// Returns the pods with source grants that are in one of the pod sets of `rule`.
    pub(crate) fn granted_peers(&self, rule: &RuleMatch) -> Vec<&GrantedPod> {
        let is_peer = |granted: &&GrantedPod| {
            let mut sets = rule.peers.iter().filter_map(|peers| match peers {
                PolicyPeers::Pods(key) => self.sets.get(key),
                _ => None,
            });
            let (namespace, pod) = (&granted.name.namespace, &granted.pod);
            sets.any(|it| !it.addresses_of(namespace, pod, &self.labels).is_empty())
        };
        self.granted_pods.iter().filter(is_peer).collect()
    }

    /// Returns whether any Node object has a podCIDR.
    pub(crate) fn has_nodes(&self) -> bool {
        self.nodes.values().any(|it| !it.prefixes.is_empty())
    }

    /// Returns the member addresses of each set that policy rules refer to.
    pub(crate) const fn sets(&self) -> &PodSets {
        &self.members
    }

    /// Updates the address sets from a new cluster snapshot. Returns whether the policy rules must
    /// also be recompiled.
    pub(crate) fn update(&mut self, cluster: &Cluster) -> bool {
        let other_servers = self.dns_pods.update(cluster)
            || self.name_servers != cluster.name_servers
            || self.dns_caches != cluster.dns_caches;
        let other_host = std::mem::replace(&mut self.host, cluster.host.clone()) != self.host;
        self.dns_caches.clone_from(&cluster.dns_caches);
        self.name_servers.clone_from(&cluster.name_servers);
        let other_cidrs =
            std::mem::replace(&mut self.pod_cidrs, pod_cidrs(cluster)) != self.pod_cidrs;
        let nodes = std::mem::replace(&mut self.nodes, cluster.nodes.clone());
        let other_nodes = nodes != self.nodes;
        let mut other_senders = (other_nodes || other_host) && self.gateways.update_nodes(cluster);
        other_senders |= self.gateways.update_pods([&self.all, &cluster.pods]);
        other_senders |= self.granted_pods != cluster.granted_pods;
        self.granted_pods.clone_from(&cluster.granted_pods);
        let slices = std::mem::replace(&mut self.slices, cluster.slices.clone());
        for (key, namespaces) in &self.endpoint_sets {
            if other_cidrs
                || endpoint_sets::has_changed([&slices, &self.slices], namespaces, &self.pod_cidrs)
            {
                let found = endpoint_sets::members(&self.slices, namespaces, &self.pod_cidrs);
                self.members.insert(Arc::clone(key), found.collect());
            }
        }
        if other_nodes {
            let senders = node_sources(&self.nodes);
            other_senders |= senders != self.node_sources;
            self.node_sources = senders;
            let change = NodeChange::new(&nodes, &self.nodes);
            for (key, (set, _)) in &self.node_sets {
                change.apply(set, self.members.entry(Arc::clone(key)).or_default());
            }
        }
        if self.update_namespaces(&cluster.namespaces)
            || self.cluster_name != cluster.cilium.cluster_name
        {
            // Namespace labels affect every set, so rebuild them all.
            let (namespaces, labels) = (take(&mut self.namespaces), take(&mut self.labels));
            *self = Self {
                all: cluster.pods.clone(),
                nodes: cluster.nodes.clone(),
                node_sources: take(&mut self.node_sources),
                name_servers: cluster.name_servers.clone(),
                cluster_name: cluster.cilium.cluster_name.clone(),
                dns_caches: cluster.dns_caches.clone(),
                dns_pods: take(&mut self.dns_pods),
                host: take(&mut self.host),
                gateways: take(&mut self.gateways),
                granted_pods: take(&mut self.granted_pods),
                slices: take(&mut self.slices),
                pod_cidrs: take(&mut self.pod_cidrs),
                namespaces,
                labels,
                ..Self::default()
            };
            return true;
        }
        let before = std::mem::replace(&mut self.all, cluster.pods.clone());
        let mut other_ports = false;
        for (name, old, new) in changes(&before, &cluster.pods) {
            let same = old
                .zip(new)
                .is_some_and(|(old, new)| is_same_for_policy(old, new));
            if !same {
                let pods = [old, new].map(|it| it.map(|it| &**it));
                other_ports |= self.apply_pod_change(&name.namespace, pods);
            }
        }
        other_ports || other_servers || other_senders || other_cidrs || other_host
    }

    /// Updates the stored namespace labels. Returns whether any of the changed namespaces contains
    /// pods.
    fn update_namespaces(&mut self, now: &Objects<String, Namespace>) -> bool {
        let before = std::mem::replace(&mut self.namespaces, now.clone());
        let mut has_pods = false;
        for (name, _, new) in changes(&before, now) {
            match new {
                Some(new) => {
                    let labels = with_name_label(name, new.labels.clone());
                    self.labels.insert(name.clone(), labels);
                }
                None => {
                    self.labels.remove(name);
                }
            }
            let first = ObjectName {
                namespace: name.as_str().into(),
                name: Arc::default(),
            };
            let mut pods = self.all.range(first..);
            has_pods |= pods.next().is_some_and(|(it, _)| *it.namespace == **name);
        }
        has_pods
    }

    /// Updates the address sets for one changed pod. Returns whether the change alters the port
    /// numbers that any port name resolves to.
    fn apply_pod_change(&mut self, namespace: &str, [old, new]: [Option<&Pod>; 2]) -> bool {
        for (key, set) in &mut self.sets {
            let addresses = |pod: Option<&Pod>| -> Vec<IpAddr> {
                pod.map_or_else(Vec::new, |pod| {
                    set.addresses_of(namespace, pod, &self.labels)
                })
            };
            let (old, new) = (addresses(old), addresses(new));
            if old == new {
                continue;
            }
            let found = self.members.entry(Arc::clone(key)).or_default();
            for address in new {
                if found.insert(address).is_some() {
                    *set.duplicates.entry(address).or_default() += 1;
                }
            }
            for address in old {
                match set.duplicates.get_mut(&address) {
                    Some(more) if *more > 1 => *more -= 1,
                    Some(_) => {
                        set.duplicates.remove(&address);
                    }
                    None => {
                        found.remove(&address);
                    }
                }
            }
        }
        let mut other_ports = false;
        for lookup in self.named_ports.values_mut() {
            let ports = |pod: Option<&Pod>| -> Vec<NamedPort> {
                let ports = pod.map(|pod| lookup.ports_of(namespace, pod, &self.labels));
                ports.into_iter().flatten().cloned().collect()
            };
            let (old, new) = (ports(old), ports(new));
            for port in new {
                let count = lookup.pod_counts.entry(port).or_default();
                *count += 1;
                other_ports |= *count == 1;
            }
            for port in old {
                if let Some(count) = lookup.pod_counts.get_mut(&port) {
                    *count -= 1;
                    if *count == 0 {
                        lookup.pod_counts.remove(&port);
                        other_ports = true;
                    }
                }
            }
        }
        other_ports
    }

    /// Returns the key of the set of nodes that match `selector`, creating the set if needed.
    pub(crate) fn node_set_key(&mut self, selector: NodeSet) -> Arc<str> {
        let key: Arc<str> = format!("nodes {selector:?}").into();
        if let Some((_, is_used)) = self.node_sets.get_mut(&key) {
            *is_used = true;
            return key;
        }
        let found = selector.addresses(&self.nodes);
        self.members.insert(Arc::clone(&key), found);
        self.node_sets.insert(Arc::clone(&key), (selector, true));
        key
    }

    /// Returns the key of the set of external endpoints in `namespaces`, creating it if needed.
    pub(crate) fn endpoint_set_key(&mut self, namespaces: &Arc<BTreeSet<String>>) -> Arc<str> {
        let key: Arc<str> = format!("{}{namespaces:?}", endpoint_sets::KEY_PREFIX).into();
        if !self.members.contains_key(&key) {
            let found = endpoint_sets::members(&self.slices, namespaces, &self.pod_cidrs);
            self.members.insert(Arc::clone(&key), found.collect());
        }
        self.endpoint_sets
            .insert(Arc::clone(&key), Arc::clone(namespaces));
        key
    }

    /// Returns the key of the set of pods that match any of `peers`, creating the set if needed. If
    /// `port` is given, the set holds only the pods that have that named port.
    pub(crate) fn pod_set_key(
        &mut self,
        peers: &[&RulePeer],
        policy_namespace: &str,
        port: Option<&NamedPort>,
    ) -> Arc<str> {
        let key: Arc<str> = format!("{} {port:?}", peers_key(peers, policy_namespace)).into();
        if let Some(set) = self.sets.get_mut(&key) {
            set.is_used = true;
            return key;
        }
        let mut set = PodSetEntry {
            peers: ScopedPeers::new(peers, policy_namespace, self.cluster_name.clone()),
            port: port.cloned(),
            duplicates: HashMap::new(),
            is_used: true,
        };
        let mut found = BTreeSet::new();
        for (name, pod) in set.peers.candidates(&self.all) {
            for address in set.addresses_of(&name.namespace, pod, &self.labels) {
                if !found.insert(address) {
                    *set.duplicates.entry(address).or_default() += 1;
                }
            }
        }
        self.sets.insert(Arc::clone(&key), set);
        self.members.insert(Arc::clone(&key), found.into());
        key
    }

    /// Resolves a port name across all pods that match any of `peers`.
    pub(crate) fn resolve_named_port(
        &mut self,
        peers: &[&RulePeer],
        policy_namespace: &str,
        name: &str,
        protocol: Protocol,
    ) -> BTreeSet<NamedPort> {
        let key = format!("{} {name} {protocol}", peers_key(peers, policy_namespace));
        if let Some(lookup) = self.named_ports.get_mut(&key) {
            lookup.is_used = true;
            return lookup.pod_counts.keys().cloned().collect();
        }
        let mut lookup = NamedPortEntry {
            peers: ScopedPeers::new(peers, policy_namespace, self.cluster_name.clone()),
            name: name.to_owned(),
            protocol,
            pod_counts: BTreeMap::new(),
            is_used: true,
        };
        for (name, pod) in lookup.peers.candidates(&self.all) {
            for port in lookup.ports_of(&name.namespace, pod, &self.labels) {
                *lookup.pod_counts.entry(port.clone()).or_default() += 1;
            }
        }
        let answer = lookup.pod_counts.keys().cloned().collect();
        self.named_ports.insert(key, lookup);
        answer
    }

    /// Runs `compile`, then drops the address sets and resolved port names that `compile` did not
    /// use.
    pub(crate) fn compile_and_prune<T>(&mut self, compile: impl FnOnce(&mut Self) -> T) -> T {
        for set in self.sets.values_mut() {
            set.is_used = false;
        }
        for asked in self.named_ports.values_mut() {
            asked.is_used = false;
        }
        for (_, is_used) in self.node_sets.values_mut() {
            *is_used = false;
        }
        let before = take(&mut self.endpoint_sets).into_keys();
        let compiled = compile(self);
        for key in before.filter(|it| !self.endpoint_sets.contains_key(it)) {
            self.members.remove(&key);
        }
        self.named_ports.retain(|_, asked| asked.is_used);
        let found = &mut self.members;
        self.node_sets.retain(|key, (_, is_used)| {
            if !*is_used {
                found.remove(key);
            }
            *is_used
        });
        self.sets.retain(|key, set| {
            if !set.is_used {
                found.remove(key);
            }
            set.is_used
        });
        compiled
    }
}

/// Returns a cache key for `peers`. The key includes `policy_namespace` only if a peer selects pods
/// and has no namespace selector.
fn peers_key(peers: &[&RulePeer], policy_namespace: &str) -> String {
    let is_namespaced = peers.iter().any(|peer| {
        matches!(
            peer,
            RulePeer::Pods {
                namespaces: None,
                ..
            }
        )
    });
    format!("{:?} {peers:?}", is_namespaced.then_some(policy_namespace))
}

/// Returns a peer that selects all pods in the cluster.
pub(crate) fn all_pods() -> RulePeer {
    RulePeer::Pods {
        namespaces: Some(Selector::default()),
        pods: Selector::default(),
    }
}

/// Returns whether `selector` matches the labels of `namespace`. A namespace that is missing from
/// `labels` is treated as having only the `kubernetes.io/metadata.name` label.
fn selects(selector: &Selector, namespace: &str, labels: &BTreeMap<String, Labels>) -> bool {
    match labels.get(namespace) {
        Some(labels) => selector.selects(labels, false),
        None => selector.selects(&with_name_label(namespace, Labels::new()), false),
    }
}

/// Returns the CIDRs of all pods. Only Cilium's policies need them.
fn pod_cidrs(cluster: &Cluster) -> Arc<[IpNet]> {
    if !cluster.pod_cidrs.is_empty() || cluster.cilium.policies().next().is_none() {
        return Arc::clone(&cluster.pod_cidrs);
    }
    let prefixes = cluster.nodes.values().flat_map(|it| &it.prefixes);
    IpNet::aggregate(&prefixes.copied().collect()).into()
}

/// Adds the `kubernetes.io/metadata.name` label to a namespace's labels.
fn with_name_label(namespace: &str, mut labels: Labels) -> Labels {
    labels.insert(NAMESPACE_NAME_LABEL.to_owned(), namespace.to_owned());
    labels
}

/// Returns whether two versions of a pod agree in every field that policies match on.
fn is_same_for_policy(old: &Pod, new: &Pod) -> bool {
    has_own_ips(old) == has_own_ips(new)
        && old.addresses == new.addresses
        && old.labels == new.labels
        && old.ports == new.ports
        && old.service_account == new.service_account
}
