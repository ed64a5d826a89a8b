//! Merges the Node objects of a Kubernetes cluster with the other sources of routes, such as the
//! configuration file and gossip.
//!
//! Nodes are converted to the form that gossip uses, so the same rules apply. A Node's podCIDRs and
//! addresses become its allowlist. Its VTEP annotation becomes its announcement, to which gossip
//! can only add. Kubernetes is authoritative only for the default network.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_encap::VtepMacs;
use viaduct_gossip::{
    ClaimAges, GossipAddresses, NetworkPart, NodeRecord, PrefixClaim, RecordContent, RecordVersion,
};
use viaduct_ir::NodeIps;

use super::{AnnouncementRules, NodeAnnouncement, NodeGrant, RejectedEntry, Source, Sources};

/// A node as described by its Kubernetes Node object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNode {
    /// The node's name, which it also uses in gossip.
    pub name: String,
    /// When the node joined the cluster, in seconds since the Unix epoch.
    pub since: u64,
    /// Whether the Node's `Ready` condition is `True`. `None` if the condition is absent.
    pub ready: Option<bool>,
    /// Whether another Node had one of this node's VTEP addresses first.
    pub has_copied_address: bool,
    /// Whether another Node had one of this node's VTEP MACs first.
    pub has_copied_mac: bool,
    /// The node's podCIDRs, which are reserved for it.
    pub prefixes: Vec<IpNet>,
    /// The node's underlay addresses.
    pub addresses: Vec<IpAddr>,
    /// The node's `ExternalIP` addresses.
    pub external_addresses: Vec<IpAddr>,
    /// The node's VTEP, if it is known from Kubernetes.
    pub vtep: Option<ClusterVtep>,
}

impl ClusterNode {
    pub(super) fn ips(&self) -> NodeIps<'_> {
        let announced = self.vtep.as_ref().map_or(&[][..], |it| &it.addresses);
        NodeIps::of_object(announced, &self.addresses, &self.external_addresses)
    }

    /// Returns the addresses at which the node may gossip, or `None` if the Node has no address.
    fn gossip_addresses(&self, rules: &AnnouncementRules) -> Option<Vec<IpNet>> {
        let mut all: Vec<_> = self.ips().all().map(IpNet::from).collect();
        if all.is_empty() {
            return None;
        }
        let grant = rules.nodes.get(&self.name);
        all.extend(grant.iter().flat_map(|it| it.addresses.iter().flatten()));
        // The shared list does not tell one node from another.
        if self.vtep.is_none() {
            all.extend(&rules.addresses);
        }
        Some(all)
    }

    /// Returns a rejection if the record `known` comes from an address that is not this node's.
    fn check_gossip(
        &self,
        known: &NodeAnnouncement,
        rules: &AnnouncementRules,
    ) -> Option<RejectedEntry> {
        let (address, _) = known.addresses()?;
        let allowed = self.gossip_addresses(rules)?;
        let is_allowed = allowed.iter().any(|it| it.contains(&address));
        (!is_allowed).then(|| RejectedEntry {
            node: self.name.clone(),
            what: format!("the gossip from {address}"),
            why: "the Node object does not list that address".to_owned(),
            source: Source::Gossip,
            mend: Some("correct that machine's node name, or the Node's addresses".to_owned()),
            notice: !known.reachable,
        })
    }
}

/// The VTEP of a Kubernetes node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterVtep {
    /// The node's candidate VTEP IPs. The local node uses the first candidate for which it has an
    /// underlay address of the same address family.
    pub addresses: Vec<IpAddr>,
    /// VXLAN network identifier.
    pub vni: u32,
    /// The UDP port of the node's VTEP. If `None`, the port is assumed to be the one that the local
    /// node uses for the network.
    pub port: Option<u16>,
    /// The VTEP's MACs.
    pub macs: VtepMacs,
    /// Whether IPv4 pods are reached over the IPv4 underlay and IPv6 pods over IPv6, as in flannel.
    pub by_family: bool,
    /// Whether the annotation has a WireGuard key.
    pub has_key: bool,
}

/// Returns the addresses at which `nodes` may gossip.
#[must_use]
pub fn gossip_addresses(nodes: &[ClusterNode], rules: &AnnouncementRules) -> GossipAddresses {
    let entry = |it: &ClusterNode| Some((it.name.clone(), it.gossip_addresses(rules)?));
    nodes.iter().filter_map(entry).collect()
}

impl Sources {
    /// Returns a copy of these route sources to which the Kubernetes nodes in `nodes` have been
    /// added. Also returns a `RejectedEntry` for each node whose VTEP is unknown.
    pub(super) fn with_cluster(&self, nodes: &[ClusterNode]) -> (Self, Vec<RejectedEntry>) {
        let mut all = self.clone();
        let mut refused = Vec::new();
        all.rules = cluster_rules(&self.rules, nodes);
        let mut gossiped: BTreeMap<_, _> = (all.announced.drain(..))
            .map(|node| (node.name().to_owned(), node))
            .collect();
        for node in nodes {
            let me = node.name == self.node;
            let known = gossiped.get(&node.name).filter(|_| !me);
            if let Some(rejected) = known.and_then(|it| node.check_gossip(it, &self.rules)) {
                refused.push(rejected);
                gossiped.remove(&node.name);
            }
            let known = gossiped.get(&node.name);
            let gossips = known.filter(|known| known.addresses().is_some());
            let announced = match (gossips.filter(|known| me || known.reachable), &node.vtep) {
                (Some(known), Some(end)) if !me => {
                    let of_object = self.synthesize_announcement(node, end, Some(known));
                    NodeAnnouncement {
                        // A route's source also provides its WireGuard key.
                        source: if end.has_key {
                            Source::Kubernetes
                        } else {
                            Source::Gossip
                        },
                        ..add_gossip(&of_object, known)
                    }
                }
                (Some(known), _) => known.clone(),
                (None, _) if me => continue,
                // An unreachable node's gossip record may be older than its Node object.
                (None, Some(end)) => self.synthesize_announcement(node, end, known),
                (None, None) => match gossips {
                    Some(known) => known.clone(),
                    None if node.prefixes.is_empty() => continue,
                    None => {
                        refused.push(missing_vtep(node));
                        continue;
                    }
                },
            };
            let mut announced = NodeAnnouncement {
                ages: Arc::new(claim_ages(&announced, node.since)),
                ..announced
            };
            if self.rules.is_ca_shared && !me {
                self.drop_delegations(&mut announced);
            }
            gossiped.insert(node.name.clone(), announced);
        }
        all.announced = gossiped.into_values().collect();
        (all, refused)
    }

    /// Removes a node's delegations in the default network. Any node that has the CA key could have
    /// signed them.
    fn drop_delegations(&self, node: &mut NodeAnnouncement) {
        let vni = self.networks.first().map(|it| it.vni.get());
        let delegates = |it: &NetworkPart| Some(it.vni) == vni && !it.delegated.is_empty();
        if node.record.networks().iter().any(delegates)
            && let RecordContent::Here { networks, .. } =
                &mut Arc::make_mut(&mut node.record).content
        {
            for network in networks.iter_mut().filter(|it| delegates(it)) {
                network.delegated.clear();
            }
        }
    }

    /// Builds the announcement that a Kubernetes node would make if it gossiped.
    fn synthesize_announcement(
        &self,
        node: &ClusterNode,
        vtep: &ClusterVtep,
        known: Option<&NodeAnnouncement>,
    ) -> NodeAnnouncement {
        let mut networks = self.networks.iter();
        let usual = networks.find(|network| network.vni.get() == vtep.vni);
        let claim = |prefix: &IpNet| PrefixClaim {
            prefix: *prefix,
            since: node.since,
        };
        let network = NetworkPart {
            vni: vtep.vni,
            port: vtep
                .port
                .or(usual.map(|network| network.udp_port))
                .unwrap_or(0),
            mac: vtep.macs.v4.0,
            mac6: vtep.macs.v6.0,
            prefixes: node.prefixes.iter().map(claim).collect(),
            moved: Vec::new(),
            delegated: Vec::new(),
        };
        let first = vtep.addresses.first().copied();
        let record = NodeRecord {
            name: node.name.clone(),
            part: 0,
            version: RecordVersion {
                incarnation: 0,
                change: 0,
            },
            instance: 0,
            started: 0,
            certificate: None,
            content: RecordContent::Here {
                gossip: SocketAddr::new(first.unwrap_or(IpAddr::from([0, 0, 0, 0])), 0),
                vteps: vtep.addresses.clone(),
                parts: 1,
                networks: vec![network],
            },
        };
        NodeAnnouncement {
            source: Source::Kubernetes,
            by_family: vtep.by_family,
            record: Arc::new(record),
            // A node that does not gossip counts as reachable.
            reachable: known.is_none_or(|known| known.reachable),
            overdue: known.is_some_and(|known| known.overdue),
            last_source_ip: known.and_then(|known| known.last_source_ip),
            ages: Arc::default(),
        }
    }
}

/// Adds a node's `gossip` to the announcement `of_object`, which comes from its Node object. The
/// VTEP, the MACs and the podCIDRs stay. The allowlists decide about the added entries.
fn add_gossip(of_object: &NodeAnnouncement, gossip: &NodeAnnouncement) -> NodeAnnouncement {
    let mut record = NodeRecord::clone(&gossip.record);
    record.content = of_object.record.content.clone();
    if let RecordContent::Here {
        vteps, networks, ..
    } = &mut record.content
    {
        for address in gossip.addresses().into_iter().flat_map(|(_, all)| all) {
            if !vteps.contains(address) {
                vteps.push(*address);
            }
        }
        for added in gossip.record.networks() {
            let Some(network) = networks.first_mut().filter(|it| it.vni == added.vni) else {
                networks.push(added.clone());
                continue;
            };
            let is_new = |claim: &&PrefixClaim| {
                (network.prefixes.iter()).all(|it| !it.prefix.contains(&claim.prefix))
            };
            let claims: Vec<_> = added.prefixes.iter().filter(is_new).copied().collect();
            network.prefixes.extend(claims);
            network.moved.extend(&added.moved);
            network.delegated.extend_from_slice(&added.delegated);
        }
    }
    NodeAnnouncement {
        record: Arc::new(record),
        ..gossip.clone()
    }
}

/// Returns a timestamp for each prefix that `node` claims. Every timestamp is `since`, the time
/// when the node joined the cluster, so that a node cannot win a conflict by backdating its claim.
fn claim_ages(node: &NodeAnnouncement, since: u64) -> ClaimAges {
    let networks = node.record.networks().iter();
    let claims =
        networks.flat_map(|network| network.prefixes.iter().map(|c| (network.vni, c.prefix)));
    claims.map(|claim| (claim, since)).collect()
}

/// Builds the rules for which prefixes and addresses each node of a Kubernetes cluster is allowed
/// to announce. The `configured` rules override the Node objects, and certificates are ignored. A
/// node outside the cluster is allowed to announce only what the `configured` rules permit.
fn cluster_rules(configured: &AnnouncementRules, nodes: &[ClusterNode]) -> AnnouncementRules {
    let mut rules = configured.clone();
    rules.certified = false;
    rules.prefixes.get_or_insert_default();
    for node in nodes {
        let ends = node.vtep.iter().flat_map(|end| &end.addresses);
        let addresses = node.addresses.iter().chain(ends);
        let addresses = addresses.map(|address| IpNet::from(*address));
        let NodeGrant {
            prefixes,
            addresses: allowed,
        } = rules.nodes.entry(node.name.clone()).or_default();
        prefixes.get_or_insert_with(|| node.prefixes.clone());
        allowed.get_or_insert_with(|| addresses.collect());
    }
    rules
}

const MISSING_VTEP: &str =
    "the node's VTEP is unknown: it does not gossip, and its Node object has no VTEP annotation";

impl RejectedEntry {
    /// Returns whether this entry rejects a node because its VTEP is unknown. That is normal while
    /// the node is starting.
    pub fn is_missing_vtep(&self) -> bool {
        self.why == MISSING_VTEP
    }
}

fn missing_vtep(node: &ClusterNode) -> RejectedEntry {
    let prefixes: Vec<_> = node.prefixes.iter().map(ToString::to_string).collect();
    RejectedEntry {
        node: node.name.clone(),
        what: prefixes.join(", "),
        why: MISSING_VTEP.to_owned(),
        source: Source::Kubernetes,
        mend: Some(format!("run viaduct or flannel on {}", node.name)),
        notice: false,
    }
}
