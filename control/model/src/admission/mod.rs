//! The size limits of network policies and Services, per object and per namespace
//! (docs/limits.md).
//!
//! A full namespace refuses the object that is new or has grown. Nodes that see the same changes
//! therefore refuse the same objects, and a node without that history follows a record of the
//! refusals. A refused object is replaced by one that allows and serves nothing, so the compilers
//! and the tools need no special case.
//!
//! A *pod set* holds the pod IPs that selectors match. A rule with up to four selector peers uses
//! one set per peer. A rule with more uses one set in total. An egress rule with N named ports
//! counts as N + 1 rules, and each of its peers counts as N + 1 peers. ICMP types count like named
//! ports. Cilium's policies are counted apart from NetworkPolicies, and the cluster-wide ones as
//! one namespace. A referenced Service counts as its selector terms, or else its endpoints, and as
//! at least 25.
//!
//! A Service's addresses are its ClusterIPs, load-balancer IPs and `externalIPs`. Its NodePorts
//! count as one more address per IP family. Headless Services do not count.
//!
//! An oversized Cilium policy with over 100 specs becomes one spec with their common selector
//! terms.

mod cilium;
mod node_claims;
mod quota;
mod references;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_ir::changes;

use self::cilium::CiliumAdmission;
use self::node_claims::{
    NodeClaims, is_held_entry, mac_refusal, pod_cidr_refusal, vtep_address_refusal,
};
use self::quota::{Limit, Limited, Quota};
use crate::cluster::Cluster;
use crate::endpoint_slice::EndpointSlice;
use crate::network_policy::{NetworkPolicy, PolicyRule, PortMatch, RulePeer};
use crate::node::Node;
use crate::object::{ObjectName, Objects};
use crate::problem::{ObjectRef, Problem};
use crate::selector::{Operator, Selector};
use crate::service::Service;

const fn limit(unit: &'static str, per_object: usize, per_namespace: usize) -> Limit {
    Limit {
        unit,
        per_object,
        per_namespace,
    }
}

impl Limited<4> for NetworkPolicy {
    // A rule can need nftables sets of its own, and the kernel's time to add sets is quadratic in
    // their number. A pod set can hold every pod. The other entries have a linear cost.
    const LIMITS: [Limit; 4] = [
        limit("policy rules", 1_000, 4_000),
        limit("selector peers", 1_000, 20_000),
        limit("pod sets", 1_000, 4_000),
        limit("CIDRs, ports and selector terms", 25_000, 100_000),
    ];

    fn created(&self) -> Option<i64> {
        self.created
    }

    fn refused(&self, cause: String) -> Self {
        Self {
            pods: self.pods.clone(),
            ingress: self.ingress.is_some().then(Vec::new),
            egress: self.egress.is_some().then(Vec::new),
            audit: self.audit,
            uid: self.uid.clone(),
            created: self.created,
            refusal: Some(cause),
        }
    }
}

/// Measures a NetworkPolicy. Returns one count for each size limit on NetworkPolicies, in the order
/// in which the limits are declared.
fn policy_sizes(policy: &NetworkPolicy) -> [usize; 4] {
    let ingress = policy.ingress.iter().flatten().map(|rule| (rule, 1));
    // An egress rule resolves each port name on its peers, which needs a pod set per name.
    let egress = policy.egress.iter().flatten();
    let egress = egress.map(|rule| (rule, 1 + named_ports(rule)));
    rule_sizes(ingress.chain(egress))
}

/// Measures rules, each of which is compiled the given number of times.
fn rule_sizes<'a>(all: impl Iterator<Item = (&'a PolicyRule, usize)>) -> [usize; 4] {
    let (mut rules, mut selectors, mut sets, mut entries) = (0, 0, 0, 0);
    for (rule, copies) in all {
        rules += copies;
        entries += rule.ports.as_ref().map_or(0, Vec::len);
        let mut rule_selectors = 0;
        for peer in rule.peers.iter().flatten() {
            let (is_selector, size) = match peer {
                RulePeer::Block { except, .. } => (false, 1 + except.len()),
                RulePeer::Pods { namespaces, pods } => {
                    (true, namespaces.as_ref().map_or(0, terms) + terms(pods))
                }
                RulePeer::Nodes(nodes) => (true, terms(nodes)),
                RulePeer::Domains(names) => (false, names.len()),
            };
            rule_selectors += usize::from(is_selector);
            entries += copies * size;
        }
        selectors += copies * rule_selectors;
        // A port name is resolved on the pods in an `ipBlock` too, or on all pods without peers.
        let peers = rule.peers.as_ref().map_or(1, Vec::len);
        sets += pod_sets(rule_selectors) + (copies - 1) * pod_sets(peers);
    }
    [rules, selectors, sets, entries]
}

/// Returns how many sets of pod addresses a policy rule needs if it has `peers` peers.
const fn pod_sets(peers: usize) -> usize {
    if peers > PolicyRule::MAX_SEPARATE_PEERS {
        1
    } else {
        peers
    }
}

fn named_ports(rule: &PolicyRule) -> usize {
    let ports = rule.ports.iter().flatten();
    ports
        .filter(|it| matches!(it.which, PortMatch::Named(_)))
        .count()
}

/// Counts the values in all requirements of a label selector. A requirement without values counts
/// as one value.
fn terms(selector: &Selector) -> usize {
    let sizes = selector.0.iter().map(|it| match &it.operator {
        Operator::In(values) | Operator::NotIn(values) => values.len().max(1),
        Operator::Exists | Operator::DoesNotExist | Operator::Unknown => 1,
    });
    sizes.sum()
}

impl Limited<6> for Service {
    const LIMITS: [Limit; 6] = [
        // Media servers list each port of an RTP range, such as the 10,001 from 10000 to 20000.
        limit("Service ports", 12_000, 100_000),
        limit("source ranges", 10_000, 50_000),
        limit("pairs of a port and a source range", 250_000, 1_000_000),
        limit(
            "combinations of address, port and endpoint",
            100_000,
            250_000,
        ),
        // Each list of source ranges needs an nftables set of its own.
        limit("load balancers with source ranges", 1, 4_000),
        // Each timeout needs nftables chains of its own. A day has few enough whole minutes.
        limit("affinity timeouts that are not whole minutes", 1, 500),
    ];

    fn created(&self) -> Option<i64> {
        self.created
    }

    fn refused(&self, cause: String) -> Self {
        // The Service keeps its DNS name and its load-balancer IPs. Its `externalTrafficPolicy`
        // decides which Services can share those IPs, and which nodes announce them.
        Self {
            addresses: self.addresses.clone(),
            target: self.target.clone(),
            balanced: self.balanced.clone(),
            balancing: self.balancing.clone(),
            local_outside: self.local_outside,
            gateway: self.gateway,
            labels: self.labels.clone(),
            selector: self.selector.clone(),
            created: self.created,
            refusal: Some(cause),
            ..Self::default()
        }
    }
}

/// Measures a Service. Returns one count for each size limit on Services, in the order in which the
/// limits are declared. `endpoints` holds the numbers of the Service's IPv4 and IPv6 endpoints.
fn service_sizes(service: &Service, endpoints: [usize; 2]) -> [usize; 6] {
    // A NodePort counts as one address per IP family, whatever addresses a node has.
    let has_node_port = service.ports.iter().any(|it| it.node_port.is_some());
    let node_ports = service.addresses.iter().filter(|_| has_node_port);
    let addresses = (service.addresses.iter().chain(node_ports))
        .chain(&service.balanced)
        .chain(&service.external);
    let backends = |address: &IpAddr| endpoints[usize::from(address.is_ipv6())].max(1);
    let per_port: usize = addresses.map(backends).sum();
    if service.other_proxy || per_port == 0 {
        return [0; 6];
    }
    let ports = service.ports.len();
    let ranges = service.clients.as_deref().map_or(0, <[_]>::len);
    [
        ports,
        ranges,
        ports.saturating_mul(ranges),
        ports.saturating_mul(per_port),
        usize::from(service.clients.is_some() && !service.balanced.is_empty()),
        usize::from((service.affinity).is_some_and(|it| !it.as_secs().is_multiple_of(60))),
    ]
}

/// Enforces the size limits on NetworkPolicies and Services in successive snapshots of a cluster.
/// Only the objects that have changed since the previous snapshot are measured.
#[derive(Debug, Default)]
pub struct Admission {
    policies: Objects<ObjectName, NetworkPolicy>,
    services: Objects<ObjectName, Service>,
    slices: Objects<ObjectName, EndpointSlice>,
    /// The numbers of IPv4 and IPv6 endpoints of each Service. Services without endpoints have no
    /// entry.
    endpoints: HashMap<ObjectName, [usize; 2]>,
    policy_quota: Quota<NetworkPolicy, 4>,
    service_quota: Quota<Service, 6>,
    cilium: CiliumAdmission,
    nodes: NodeClaims,
}

impl Admission {
    /// Continues from `admitted`, the objects that were in effect before a restart.
    pub fn resume(mut admitted: Cluster) -> Self {
        let mut this = Self::default();
        this.apply(&mut admitted);
        this
    }

    /// Makes the Node `new` lose a tie for a VTEP or podCIDR, because it cannot have used them
    /// yet. Manifests often lack the creation times that would decide.
    pub fn set_new_node(&mut self, new: Option<String>) {
        self.nodes.new_node = new;
    }

    /// Returns the holder of each VTEP address, MAC and podCIDR, as entries for [`Self::follow`].
    pub fn held_by_nodes(&self) -> impl Iterator<Item = String> {
        self.nodes.held.iter().cloned()
    }

    /// Gives all other objects of `cluster` precedence over the `refused` ones. The entries come
    /// from [`Cluster::refused_objects`], [`Cluster::witnessed_refusals`] or [`Self::held_by_nodes`].
    pub fn follow(&mut self, cluster: &Cluster, refused: &BTreeSet<String>) {
        if refused.is_empty() {
            return;
        }
        let held = refused.iter().filter(|it| is_held_entry(it));
        self.nodes.held.extend(held.cloned());
        self.prefer_others(cluster, |entry| refused.contains(entry));
    }

    /// Like [`Self::follow`], but takes a predicate, because votes have only hashes.
    pub fn prefer_others(&mut self, cluster: &Cluster, is_refused: impl Fn(&str) -> bool) {
        fn remove<V>(all: &mut Objects<ObjectName, V>, kind: &str, refused: &dyn Fn(&str) -> bool) {
            for name in all.clone().keys() {
                if refused(&ObjectRef::new("", kind, name.clone()).to_string()) {
                    all.remove(name);
                }
            }
        }
        let (mut others, refused) = (cluster.clone(), &is_refused);
        // A Node keeps the claim that is not refused.
        for (name, node) in &cluster.nodes {
            let loses_addresses = refused(&vtep_address_refusal(name, node));
            let loses_mac = refused(&mac_refusal(name, node));
            let loses_prefixes = refused(&pod_cidr_refusal(name, node));
            if loses_addresses || loses_mac || loses_prefixes {
                let mut node = Node::clone(node);
                if let Some(vtep) = &mut node.vtep {
                    vtep.addresses.retain(|_| !loses_addresses);
                    // No network has this VNI, so the MACs conflict with no holder's.
                    vtep.vni = if loses_mac { 0 } else { vtep.vni };
                }
                node.prefixes.retain(|_| !loses_prefixes);
                others.nodes.insert(name.clone(), node.into());
            }
        }
        remove(&mut others.services, "Service", refused);
        remove(&mut others.policies, "NetworkPolicy", refused);
        let cilium = &mut others.cilium;
        remove(&mut cilium.namespaced, "CiliumNetworkPolicy", refused);
        remove(
            &mut cilium.clusterwide,
            "CiliumClusterwideNetworkPolicy",
            refused,
        );
        let positions = self.nodes.positions.clone();
        self.apply(&mut others);
        // The refused claimants of an address keep their order, behind all others.
        for (entry, position) in positions {
            let last = cluster.nodes.len() + position;
            self.nodes.positions.entry(entry).or_insert(last);
        }
    }

    /// Applies the size limits to `cluster`. A NetworkPolicy that exceeds a limit loses its rules,
    /// and a Service that exceeds a limit loses its ports. Within a namespace, the objects that
    /// were admitted and have not grown come first.
    ///
    /// Also resolves the references in Cilium's policies that are admitted, and marks the Nodes that
    /// have another's VTEP address, MAC or podCIDR.
    pub fn apply(&mut self, cluster: &mut Cluster) {
        self.nodes.apply(&mut cluster.nodes);
        let policies = std::mem::replace(&mut self.policies, cluster.policies.clone());
        for (name, _, new) in changes(&policies, &cluster.policies) {
            let sized = new.map(|it| (it, policy_sizes(it)));
            self.policy_quota.set(name, sized);
        }
        let mut changed = self.count_endpoints(&cluster.slices);
        let services = std::mem::replace(&mut self.services, cluster.services.clone());
        changed.extend(changes(&services, &cluster.services).map(|(name, ..)| name.clone()));
        self.cilium.apply(cluster);
        for name in &changed {
            let endpoints = self.endpoints.get(name).copied().unwrap_or_default();
            let service = cluster.services.get(name);
            let sized = service.map(|it| (it, service_sizes(it, endpoints)));
            self.service_quota.set(name, sized);
        }
        cluster.policies.clone_from(self.policy_quota.decide());
        cluster.services.clone_from(self.service_quota.decide());
    }

    /// Updates the endpoint counts. Returns the Services whose EndpointSlices have changed.
    fn count_endpoints(
        &mut self,
        slices: &Objects<ObjectName, EndpointSlice>,
    ) -> BTreeSet<ObjectName> {
        let before = std::mem::replace(&mut self.slices, slices.clone());
        let mut changed = BTreeSet::new();
        for (name, old, new) in changes(&before, slices) {
            for (slice, is_new) in [(old, false), (new, true)] {
                let Some(slice) = slice else { continue };
                let service = ObjectName {
                    namespace: Arc::clone(&name.namespace),
                    name: Arc::clone(&slice.service),
                };
                let mut counts = self.endpoints.remove(&service).unwrap_or_default();
                for endpoint in &slice.endpoints {
                    let count = &mut counts[usize::from(endpoint.address.is_ipv6())];
                    *count = if is_new { *count + 1 } else { *count - 1 };
                }
                if counts != [0; 2] {
                    self.endpoints.insert(service.clone(), counts);
                }
                changed.insert(service);
            }
        }
        changed
    }
}

/// The advice that a problem report gives for an object that exceeds a size limit.
const FIX: &str = "make it smaller, or remove other objects from its namespace; docs/limits.md \
    lists the limits";

impl Cluster {
    /// Returns an entry for each VTEP address, VTEP MAC and podCIDR that a Node has copied.
    pub fn refused_nodes(&self) -> impl Iterator<Item = String> {
        self.nodes.iter().flat_map(|(name, it)| {
            let address = (it.has_copied_address).then(|| vtep_address_refusal(name, it));
            let mac = it.has_copied_mac.then(|| mac_refusal(name, it));
            let prefix = (it.has_copied_prefix).then(|| pod_cidr_refusal(name, it));
            [address, mac, prefix].into_iter().flatten()
        })
    }

    /// Returns a problem for each network policy that [`Admission`] has rejected for exceeding a
    /// size limit.
    pub fn refused_policies(&self) -> impl Iterator<Item = Problem> {
        let standard = self.policies.iter().filter_map(|(name, policy)| {
            let cause = policy.refusal.as_ref()?;
            let object = ObjectRef::new("networking.k8s.io/v1", "NetworkPolicy", name.clone());
            let effect = if policy.audit {
                "the policy is refused, and audited as if it allowed nothing"
            } else {
                "the policy is refused: it isolates its pods and allows nothing"
            };
            let object = object.with_uid(policy.uid.clone());
            Some(Problem::new(object, "", cause, effect, FIX))
        });
        standard.chain(self.cilium.policies().filter_map(|(name, policy)| {
            let cause = policy.refusal.as_ref()?;
            let effect =
                "the policy is refused: it allows nothing, and its deny rules deny everything";
            Some(Problem::new(policy.reference(name), "", cause, effect, FIX))
        }))
    }

    /// Returns a problem for each Service that [`Admission`] has rejected for exceeding a size
    /// limit.
    pub fn refused_services(&self) -> impl Iterator<Item = Problem> {
        self.services.iter().filter_map(|(name, service)| {
            let cause = service.refusal.as_ref()?;
            let uid = service.balancing.as_ref().map(|it| it.uid.clone());
            let object = ObjectRef::new("v1", "Service", name.clone()).with_uid(uid);
            let effect = "the Service is refused: none of its ports is served";
            Some(Problem::new(object, "", cause, effect, FIX))
        })
    }
}

#[cfg(test)]
mod tests;
