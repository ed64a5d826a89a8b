//! Merges the Node objects of a Kubernetes cluster with the other sources of routes, such as the
//! configuration file and gossip.
//!
//! Nodes are converted to the form that gossip uses, so the same rules apply. A Node's podCIDRs and
//! addresses become its allowlist. Its VTEP becomes an announcement if the node does not gossip.
//! Kubernetes is authoritative only for the default network.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_encap::VtepMacs;
use viaduct_gossip::{
    ClaimAges, NetworkPart, NodeRecord, PrefixClaim, RecordContent, RecordVersion,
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
            let known = gossiped.get(&node.name);
            let me = node.name == self.node;
            let gossips = known.filter(|known| known.addresses().is_some());
            let announced = match (gossips.filter(|known| me || known.reachable), &node.vtep) {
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
            let announced = NodeAnnouncement {
                ages: Arc::new(claim_ages(&announced, node.since)),
                ..announced
            };
            gossiped.insert(node.name.clone(), announced);
        }
        all.announced = gossiped.into_values().collect();
        (all, refused)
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
