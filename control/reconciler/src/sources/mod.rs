//! Merges the configuration file, CLI commands, gossip and Kubernetes objects into this node's
//! desired pods and routes.
//!
//! Each source (the configuration file, CLI commands, gossip, Kubernetes) supplies plain data:
//! pods, routes, delegations and other nodes' announcements. [`merge`] is a pure function whose
//! result does not depend on the order of the announcements. It rejects individual entries with a
//! reason, never the whole input. Whatever nodes announce, the resulting [`MergedState`] passes
//! `AgentOptions::check`, and no entry takes over another's addresses.
//!
//! The precedence is: this node's own prefixes and pods, the file, commands, then announcements as
//! ranked in `claims` and `addresses`. docs/internals/gossip-protocol.md describes the rules, and
//! docs/internals/state.md how Kubernetes changes them.

mod addresses;
mod allowlist;
mod claims;
mod cluster;
mod moved_pods;
mod node_addresses;
mod prefix_map;
mod static_entries;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_gossip::{ClaimAges, GossipNodeState, NodeRecord, PrefixClaim, RecordContent};

use self::addresses::NetworkMember;
use self::moved_pods::without_undelegated;
use self::static_entries::StaticReservations;
use crate::options::{InterfaceOptions, NetworkOptions, RouteOptions, UnderlayAddresses};

pub use self::node_addresses::MAX_ADDED_ADDRESSES;
pub use cluster::{ClusterNode, ClusterVtep, gossip_addresses};

/// The source of a pod, route or announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// The configuration file.
    File,
    /// A `pod add` or `route add` command.
    Command,
    /// A node's gossip record.
    Gossip,
    /// Kubernetes objects, from the API server or from manifests.
    Kubernetes,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::File => "the configuration",
            Self::Command => "a command",
            Self::Gossip => "another node",
            Self::Kubernetes => "the Kubernetes cluster",
        })
    }
}

/// The input to [`merge`]: this node's identity and the entries from every source.
#[derive(Clone, Debug)]
pub struct Sources {
    /// This node's name.
    pub node: String,
    /// The networks that this node takes part in.
    pub networks: Vec<NetworkOptions>,
    /// This node's underlay addresses.
    pub own: UnderlayAddresses,
    /// The maximum number of pods.
    pub max_pods: usize,
    /// The entries from the configuration file.
    pub file: StaticEntries,
    /// The entries added by CLI commands.
    pub command: StaticEntries,
    /// The announcements of the nodes. The list can include this node's own announcement, which
    /// produces no route.
    pub announced: Vec<NodeAnnouncement>,
    /// The rules that restrict which prefixes and addresses nodes are allowed to announce.
    pub rules: AnnouncementRules,
    /// The Kubernetes Node objects, which determine the prefixes that each node is allowed to
    /// announce in the default network. `None` if Kubernetes is not used.
    pub cluster: Option<Vec<ClusterNode>>,
}

/// The pods, routes and delegated prefixes that come from the configuration file or from CLI
/// commands.
#[derive(Clone, Debug, Default)]
pub struct StaticEntries {
    /// This node's pods.
    pub interfaces: Vec<InterfaceOptions>,
    /// The static routes to other nodes.
    pub routes: Vec<StaticRoute>,
    /// The parts of this node's prefixes that are delegated to other nodes.
    pub delegations: Vec<DelegatedPrefix>,
}

/// A route from the configuration file or a CLI command.
#[derive(Clone, Debug)]
pub struct StaticRoute {
    /// The name of the target node, if specified.
    pub node: Option<String>,
    /// The route.
    pub route: RouteOptions,
}

/// A part of this node's prefixes that is delegated to another node, because the pod that uses
/// those addresses has moved to that node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelegatedPrefix {
    /// The network's index in [`Sources::networks`].
    pub network: usize,
    /// The delegated prefix, usually a single address.
    pub prefix: IpNet,
    /// The other node's name.
    pub to: String,
}

/// The addresses and prefixes that a node announces, together with whether the local node can reach
/// that node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAnnouncement {
    /// The source of the announcement: gossip or Kubernetes.
    pub source: Source,
    /// The node's latest record.
    pub record: Arc<NodeRecord>,
    /// Whether the node is reachable by gossip.
    pub reachable: bool,
    /// Whether the node has been unreachable for [`STALE_AFTER`](viaduct_gossip::STALE_AFTER).
    pub overdue: bool,
    /// The source IP of the last datagram received directly from the node, if any.
    pub last_source_ip: Option<IpAddr>,
    /// The effective timestamp of each prefix that the node claims, which is used to resolve
    /// conflicts between claims. These timestamps override the ones in the node's gossip record.
    pub ages: Arc<ClaimAges>,
    /// Whether IPv4 pods are reached over the IPv4 underlay and IPv6 pods over IPv6, as in flannel.
    pub by_family: bool,
}

impl From<&GossipNodeState> for NodeAnnouncement {
    fn from(node: &GossipNodeState) -> Self {
        Self {
            source: Source::Gossip,
            by_family: false,
            record: Arc::clone(&node.record),
            reachable: node.answers,
            overdue: node.overdue,
            last_source_ip: node.heard_from.map(|from| from.ip()),
            ages: Arc::clone(&node.ages),
        }
    }
}

impl NodeAnnouncement {
    fn name(&self) -> &str {
        &self.record.name
    }

    /// Returns the time from which the node is considered to have held the prefix `claim`, in
    /// seconds since the Unix epoch.
    fn since(&self, vni: u32, claim: &PrefixClaim) -> u64 {
        let known = self.ages.get(&(vni, claim.prefix));
        known.copied().unwrap_or(claim.since)
    }

    /// Returns the node's gossip IP and the VTEP IPs that the node announces. Returns `None` if the
    /// node's gossip record contains no addresses.
    fn addresses(&self) -> Option<(IpAddr, &[IpAddr])> {
        match &self.record.content {
            RecordContent::Here { gossip, vteps, .. } => Some((gossip.ip(), vteps)),
            _ => None,
        }
    }
}

/// The rules that restrict which prefixes and addresses nodes are allowed to announce.
#[derive(Clone, Debug, Default)]
pub struct AnnouncementRules {
    /// The prefixes that a node is allowed to announce if it has no allowlist of its own. `None`
    /// allows all cluster prefixes.
    pub prefixes: Option<Vec<IpNet>>,
    /// The addresses that any node is allowed to use in addition to its gossip address, unless
    /// another node already owns the address.
    pub addresses: Vec<IpNet>,
    /// The allowlists of individual nodes, by node name. They override the allowlists in the nodes'
    /// certificates.
    pub nodes: BTreeMap<String, NodeGrant>,
    /// Whether a CA is configured, so that the allowlists in certificates apply.
    pub certified: bool,
    /// Whether every node has the CA key, and can therefore sign in any node's name.
    pub is_ca_shared: bool,
}

/// The prefixes and addresses that are reserved for one node to announce.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeGrant {
    /// The prefixes that the node is allowed to announce. If `None`, the node has no prefix
    /// allowlist of its own, and is allowed to announce prefixes that are not reserved for any
    /// node.
    pub prefixes: Option<Vec<IpNet>>,
    /// The addresses that the node is allowed to use in addition to its gossip address. `None` if
    /// the node has no address allowlist of its own.
    pub addresses: Option<Vec<IpNet>>,
}

/// The desired pods and routes that result from merging all sources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergedState {
    /// This node's pods, starting with those from the configuration file.
    pub interfaces: Vec<InterfaceOptions>,
    /// The routes to other nodes.
    pub routes: Vec<RouteOptions>,
    /// The origin of each route, in the order of `routes`.
    pub origins: Vec<RouteOrigin>,
    /// This node's prefixes that the other nodes do not route to it.
    pub lost: Vec<LostPrefix>,
}

/// A prefix of this node from which no pod may get an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostPrefix {
    /// The network's index in [`Sources::networks`].
    pub network: usize,
    /// The prefix, as configured.
    pub prefix: IpNet,
    /// The reason, in one sentence.
    pub why: String,
}

/// The source and target node of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteOrigin {
    /// The kind of source.
    pub source: Source,
    /// The name of the target node, if known.
    pub node: Option<String>,
}

/// An entry, or part of one, that [`merge`] rejected.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RejectedEntry {
    /// The name of the node that announced the rejected entry. The local node's name is used if the
    /// entry comes from the local configuration file, a CLI command or the local node's own gossip
    /// record.
    pub node: String,
    /// The rejected item, such as a prefix, an address or a pod name.
    pub what: String,
    /// The reason, in one sentence.
    pub why: String,
    /// The source of the entry.
    pub source: Source,
    /// A command or configuration change that fixes the problem.
    pub mend: Option<String>,
    /// Whether the rejection is only informational, because it causes no loss of connectivity.
    pub notice: bool,
}

/// The owner of a prefix or an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PrefixOwner {
    Local,
    Static(Source),
    /// A remote node, by its index in [`Sources::announced`].
    Node(usize),
}

/// The working state of [`merge`].
struct Merger<'a> {
    sources: &'a Sources,
    /// The announcement rules for every network but the default one.
    secondary_rules: &'a AnnouncementRules,
    merged: MergedState,
    /// The addresses of this node's pods, each with its network index.
    pods: BTreeSet<(usize, IpNet)>,
    rejected: Vec<RejectedEntry>,
}

impl Merger<'_> {
    fn reject(&mut self, source: Source, node: &str, what: &dyn fmt::Display, why: String) {
        self.rejected.push(RejectedEntry {
            node: node.to_owned(),
            what: what.to_string(),
            why,
            source,
            mend: None,
            notice: false,
        });
    }

    fn reject_announced(&mut self, node: usize, what: &dyn fmt::Display, why: String) {
        let sources = self.sources;
        if let Some(node) = sources.announced.get(node) {
            self.reject(node.source, node.name(), what, why);
        }
    }

    fn describe_owner(&self, owner: PrefixOwner) -> String {
        match owner {
            PrefixOwner::Local => "this node".to_owned(),
            PrefixOwner::Static(source) => source.to_string(),
            PrefixOwner::Node(node) => {
                let node = self.sources.announced.get(node);
                node.map_or_else(String::new, |node| node.name().to_owned())
            }
        }
    }

    /// Returns the step with which the operator can release the prefixes that `owner` claims.
    /// Returns `None` unless `owner` is an unreachable node.
    fn suggest_fix(&self, owner: PrefixOwner) -> Option<String> {
        let PrefixOwner::Node(node) = owner else {
            return None;
        };
        let node = self.sources.announced.get(node)?;
        (!node.reachable).then(|| match node.source {
            Source::Kubernetes => format!("delete the Node {}", node.name()),
            _ => format!("viaduct forget {}", node.name()),
        })
    }

    /// Searches the cluster CIDRs of all networks, and returns the CIDR that contains `address`.
    fn cluster_prefix_of(&self, address: IpAddr) -> Option<IpNet> {
        let networks = self.sources.networks.iter();
        let mut clusters = networks.flat_map(|network| &network.cluster_prefixes);
        clusters.find(|cluster| cluster.contains(&address)).copied()
    }

    /// Returns whether `prefix` is exactly the address of a local pod.
    fn is_local_pod(&self, network: usize, prefix: IpNet) -> bool {
        self.pods.contains(&(network, prefix))
    }
}

/// Merges the configuration and the nodes' announcements in `sources` into the desired pods and
/// routes. Also returns the entries that were rejected. The output is sorted, so it does not depend
/// on the order of the announcements.
#[must_use]
pub fn merge(sources: &Sources) -> (MergedState, Vec<RejectedEntry>) {
    let (sources, undelegated) = without_undelegated(sources);
    with_merger(&sources, |mut merger, fixed, parts| {
        merger.rejected.extend(undelegated);
        merger.resolve_claims(fixed, parts);
        merger.add_node_addresses();
        merger.rejected.sort();
        merger.rejected.dedup();
        (merger.merged, merger.rejected)
    })
}

/// Returns the reason why the other nodes would not route `address` to this node, if a pod with
/// that address moved here. `sources` must not have the pod yet.
#[must_use]
pub fn check_move(sources: &Sources, network: usize, address: IpAddr) -> Option<String> {
    with_merger(sources, |mut merger, fixed, parts| {
        let ownership = merger.resolve_claims(fixed, parts);
        merger.check_own_move(network, address, parts, &ownership)
    })
}

/// Merges the static entries and the nodes' addresses, and leaves the prefixes to `finish`.
fn with_merger<T>(
    sources: &Sources,
    finish: impl for<'a> FnOnce(Merger<'a>, &StaticReservations, &[NetworkMember<'a>]) -> T,
) -> T {
    let cluster = sources.cluster.as_ref();
    let all = cluster.map(|nodes| sources.with_cluster(nodes));
    let (all, refused) = all
        .as_ref()
        .map_or((sources, &[][..]), |(all, refused)| (all, refused));
    let mut merger = Merger {
        sources: all,
        secondary_rules: &sources.rules,
        merged: MergedState::default(),
        pods: BTreeSet::new(),
        rejected: refused.to_vec(),
    };
    merger.merge_pods();
    let fixed = merger.merge_static_routes();
    let parts = merger.resolve_members(&fixed);
    finish(merger, &fixed, &parts)
}
