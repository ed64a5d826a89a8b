//! Merges the pods and routes from the configuration, commands, gossip and Node objects.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use viaduct_config::{Config, Endpoint, GossipConfig, GossipTrust, RouteConfig};
use viaduct_gossip::{Exclusion, GossipAddresses, GossipNodes};
use viaduct_kubernetes::ClusterState;
use viaduct_model::{Cluster, ObjectName, Objects, Pod, Problem};
use viaduct_reconciler::UnderlayAddresses;
use viaduct_reconciler::sources::{
    AnnouncementRules, DelegatedPrefix, LostPrefix, MergedState, NodeAnnouncement, NodeGrant,
    RejectedEntry, Source, Sources, StaticEntries, StaticRoute, gossip_addresses, merge,
};

use super::desired::DesiredState;
use super::{pod_datapath, pod_memif, source_grants};
use crate::datapath::options::{interface_options, network_options, route_options};
use crate::kubernetes::cluster;
use crate::kubernetes::memif_annotation::MemifProblem;

/// How long a remote node's VTEP can remain unknown before a warning is logged.
const VTEP_GRACE: Duration = Duration::from_secs(30);

/// The result of merging the pods and routes from all sources. It holds the pods and routes to
/// install in the datapath, and the entries that were rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MergeResult {
    pub(crate) wanted: MergedState,
    pub(crate) refused: Vec<RejectedEntry>,
    /// The addresses at which the nodes that have a Node object may gossip.
    pub(crate) gossip_addresses: Arc<GossipAddresses>,
    /// Whether gossip is still waiting for the records that may show a prefix as lost.
    pub(crate) is_joining: bool,
    /// Whether the peers' votes may still overturn the holder of a manifest's podCIDR or MAC.
    pub(crate) awaits_votes: bool,
    /// Set if this node is no member of the cluster. It then assigns no address and attracts no
    /// traffic.
    pub(crate) exclusion: Option<Exclusion>,
    /// The VTEP address of another machine, if this node's Node object describes that machine.
    pub(crate) other_machine: Option<IpAddr>,
    /// The problems of the local pods whose datapath annotation is ignored.
    pub(crate) pod_problems: Vec<Problem>,
    /// The refused requests for memif.
    pub(crate) memif_problems: Vec<MemifProblem>,
}

/// Returns whether [`MergeResult::apply_annotations`] needs `pod`.
pub(crate) fn is_annotated(config: &Config, pod: &Pod) -> bool {
    (pod.datapath.is_some() || pod.memif_ports.is_some()) && pod.is_on(&config.node.name)
}

impl MergeResult {
    /// Merges the locally configured pods and routes with those that are learned from remote
    /// sources. `own` holds this node's underlay addresses.
    pub(crate) fn new(
        desired: &DesiredState,
        own: UnderlayAddresses,
        nodes: Option<&GossipNodes>,
        cluster: Option<&ClusterState>,
    ) -> Self {
        let cluster = cluster.map(|it| &*it.cluster);
        let sources = sources(desired, own, nodes, cluster);
        let (mut wanted, mut refused) = merge(&sources);
        let gossip_addresses = allowed_gossip_addresses(desired.config(), cluster);
        if !desired.inherited().is_empty() {
            wanted = with_inherited(sources, &wanted, desired);
        }
        refused.extend(source_grants::apply(desired, own, &mut wanted));
        refused.extend_from_slice(desired.refused());
        refused.extend(cluster.into_iter().flat_map(cluster::ignored_fields));
        let own_node = nodes.and_then(|it| it.get(&desired.config().node.name));
        let exclusion = own_node.and_then(|it| it.exclusion);
        if let Some(exclusion) = exclusion {
            wanted.lost = all_prefixes_lost(desired.config(), exclusion.reason());
        }
        Self {
            wanted,
            refused,
            gossip_addresses,
            is_joining: own_node.is_some_and(|it| it.is_joining),
            awaits_votes: false,
            exclusion,
            other_machine: None,
            pod_problems: Vec::new(),
            memif_problems: Vec::new(),
        }
    }

    /// Leaves this node's prefixes to the machine at `vtep`, which its Node object describes.
    pub(crate) fn yield_node(&mut self, config: &Config, vtep: IpAddr) {
        let why = format!("its Node belongs to the machine at {vtep}");
        self.wanted.lost = all_prefixes_lost(config, &why);
        self.other_machine = Some(vtep);
    }

    /// Applies the annotations of this node's pods among `pods`, and all other requests for memif.
    pub(crate) fn apply_annotations(
        &mut self,
        desired: &DesiredState,
        pods: &Objects<ObjectName, Pod>,
    ) {
        self.pod_problems = pod_datapath::apply(desired, pods, &mut self.wanted.interfaces);
        self.memif_problems = pod_memif::apply(desired, pods, &mut self.wanted.interfaces);
    }

    /// Returns a pod or route that was added by a command, and that this merge rejects although the
    /// previous merge, `before`, did not.
    pub(crate) fn newly_rejected(&self, before: &Self) -> Option<&RejectedEntry> {
        let mut refused = self.refused.iter();
        refused.find(|it| it.source == Source::Command && !before.refused.contains(it))
    }

    /// Checks whether any route in use comes from a named node.
    pub(crate) fn has_node_route(&self) -> bool {
        self.wanted.origins.iter().any(|it| it.node.is_some())
    }

    /// Checks whether any route in use comes from the named node.
    pub(crate) fn has_route_from(&self, node: &str) -> bool {
        let mut origins = self.wanted.origins.iter();
        origins.any(|origin| origin.node.as_deref() == Some(node))
    }

    /// Logs the entries that this merge rejects but the previous merge, `before`, did not reject.
    /// Warnings about nodes without a VTEP are left to [`MissingVteps`].
    pub(crate) fn log_new_rejections(&self, before: &Self) {
        let known: HashSet<_> = before.refused.iter().collect();
        for refused in self
            .refused
            .iter()
            .filter(|refused| !known.contains(refused))
        {
            let RejectedEntry {
                node, what, why, ..
            } = refused;
            let mend = refused.mend.as_deref().unwrap_or("-");
            if refused.notice || refused.is_missing_vtep() {
                tracing::debug!(node, what, mend, "not used: {why}");
            } else {
                tracing::warn!(node, what, mend, "not used: {why}");
            }
        }
    }

    /// Returns the number of rejected entries, not counting informational notices.
    pub(crate) fn rejected_count(&self) -> usize {
        self.refused
            .iter()
            .filter(|refused| !refused.notice)
            .count()
    }
}

fn all_prefixes_lost(config: &Config, why: &str) -> Vec<LostPrefix> {
    let mut all = Vec::new();
    for (network, it) in config.networks.iter().enumerate() {
        all.extend(it.pod_prefixes.iter().map(|&prefix| LostPrefix {
            network,
            prefix,
            why: why.to_owned(),
        }));
    }
    all
}

/// Delays the warning about a node without a VTEP, because a Node object is created before the
/// agent starts on that node.
#[derive(Debug, Default)]
pub(crate) struct MissingVteps {
    /// The time at which each node's warning is due, by node name. The value is `None` once the
    /// warning has been logged.
    due: HashMap<String, Option<Instant>>,
}

impl MissingVteps {
    /// Logs one warning for each node whose VTEP has been unknown for [`VTEP_GRACE`].
    pub(crate) fn warn_overdue(&mut self, merged: &MergeResult) {
        let missing = merged.refused.iter().filter(|it| it.is_missing_vtep());
        let mut before = std::mem::take(&mut self.due);
        let now = Instant::now();
        for entry in missing {
            let RejectedEntry {
                node, what, why, ..
            } = entry;
            let mut due = before.remove(node).unwrap_or(Some(now + VTEP_GRACE));
            if due.take_if(|at| *at <= now).is_some() {
                let mend = entry.mend.as_deref().unwrap_or("-");
                tracing::warn!(node, what, mend, "not used: {why}");
            }
            self.due.insert(node.clone(), due);
        }
    }
}

/// Merges `sources` again, this time including the routes that a previous agent left in the kernel.
/// `confirmed` is the result of the merge without those inherited routes. An inherited route is
/// included only if its node is missing from `confirmed`. Prefixes that `confirmed` already has are
/// left out of the route.
fn with_inherited(
    mut sources: Sources,
    confirmed: &MergedState,
    desired: &DesiredState,
) -> MergedState {
    let routes = || confirmed.routes.iter().filter(|it| it.network == 0);
    let macs: HashSet<_> = routes().map(|it| it.vtep_mac).collect();
    let prefixes: HashSet<_> = routes().flat_map(|it| &it.prefixes).collect();
    let addresses: HashSet<_> = routes().flat_map(|it| it.ips().identifying()).collect();
    let mut vteps = HashSet::new();
    for route in desired.inherited() {
        if !macs.contains(&route.vtep_mac) && !addresses.contains(&route.vtep) {
            let mut route = route.clone();
            route.prefixes.retain(|it| !prefixes.contains(it));
            vteps.insert(route.vtep);
            let routes = &mut sources.command.routes;
            routes.push(StaticRoute { node: None, route });
        }
    }
    let (mut wanted, _) = merge(&sources);
    let source = if desired.config().gossip.is_some() {
        Source::Gossip
    } else {
        Source::Kubernetes
    };
    for (route, origin) in wanted.routes.iter().zip(&mut wanted.origins) {
        if route.network == 0 && vteps.contains(&route.vtep) {
            origin.source = source;
        }
    }
    wanted
}

/// Collects the input of the merge.
pub(super) fn sources(
    desired: &DesiredState,
    own: UnderlayAddresses,
    nodes: Option<&GossipNodes>,
    cluster: Option<&Cluster>,
) -> Sources {
    let config = desired.config();
    let (pods, routes) = desired.file_entry_counts();
    let (file_pods, more_pods) = config.pods.split_at(pods.min(config.pods.len()));
    let (file_routes, more_routes) = config.routes.split_at(routes.min(config.routes.len()));
    let delegations = config.delegations.iter().map(|d| DelegatedPrefix {
        network: d.network,
        prefix: d.prefix,
        to: d.node.clone(),
    });
    let mut command = entries(config, more_pods, more_routes);
    let mut bindings = desired.bindings();
    let mut host_ports = desired.host_ports();
    for interface in &mut command.interfaces {
        interface.binding = bindings
            .remove(&*interface.endpoint.name)
            .unwrap_or_default();
        if let Some(ports) = host_ports.remove(&*interface.endpoint.name) {
            // Only containers have an entry in `host_ports`.
            interface.container = true;
            interface.host_ports = ports;
        }
    }
    let announced = nodes.into_iter().flat_map(|nodes| nodes.values());
    Sources {
        node: config.node.name.clone(),
        networks: network_options(config),
        own,
        max_pods: config.workers.max_pods,
        file: StaticEntries {
            delegations: delegations.collect(),
            ..entries(config, file_pods, file_routes)
        },
        command,
        announced: announced
            .filter(|node| !node.is_pending)
            .map(|node| NodeAnnouncement::from(&**node))
            .collect(),
        rules: config.gossip.as_ref().map(rules).unwrap_or_default(),
        // If the manifests have no Node objects, gossip announcements are not checked against them.
        cluster: cluster
            .filter(|it| config.has_api_servers() || !it.nodes.is_empty())
            .map(|it| cluster::nodes(it, &config.node.name)),
    }
}

/// Returns the addresses at which the nodes that have a Node object may gossip.
pub(crate) fn allowed_gossip_addresses(
    config: &Config,
    cluster: Option<&Cluster>,
) -> Arc<GossipAddresses> {
    let (Some(gossip), Some(cluster)) = (&config.gossip, cluster) else {
        return Arc::default();
    };
    let nodes = cluster::nodes(cluster, &config.node.name);
    Arc::new(gossip_addresses(&nodes, &rules(gossip)))
}

fn entries(config: &Config, pods: &[Endpoint], routes: &[RouteConfig]) -> StaticEntries {
    let routes = routes.iter().map(|route| StaticRoute {
        node: route.node.clone(),
        route: route_options(route),
    });
    StaticEntries {
        interfaces: pods
            .iter()
            .map(|pod| interface_options(pod, config))
            .collect(),
        routes: routes.collect(),
        delegations: Vec::new(),
    }
}

fn rules(gossip: &GossipConfig) -> AnnouncementRules {
    let nodes = gossip.nodes.iter().map(|node| {
        let grant = NodeGrant {
            prefixes: node.allowed_prefixes.clone(),
            addresses: node.allowed_addresses.clone(),
        };
        (node.name.clone(), grant)
    });
    AnnouncementRules {
        prefixes: gossip.allowed_prefixes.clone(),
        addresses: gossip.allowed_addresses.clone(),
        nodes: nodes.collect(),
        is_ca_shared: matches!(gossip.trust, GossipTrust::SharedCa { .. }),
        certified: matches!(
            gossip.trust,
            GossipTrust::Ca { .. } | GossipTrust::SharedCa { .. }
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_vtep_warns_once_after_the_grace_period() {
        let merged = MergeResult {
            refused: vec![RejectedEntry {
                node: "b".to_owned(),
                what: "10.244.2.0/24".to_owned(),
                why: "the node's VTEP is unknown: it does not gossip, and its Node object has no \
                      VTEP annotation"
                    .to_owned(),
                source: Source::Kubernetes,
                mend: None,
                notice: false,
            }],
            ..MergeResult::default()
        };
        let mut missing = MissingVteps::default();
        missing.warn_overdue(&merged);
        assert!(matches!(missing.due.get("b"), Some(Some(_))), "pending");
        missing.due.insert("b".to_owned(), Some(Instant::now()));
        for _ in 0..2 {
            missing.warn_overdue(&merged);
            assert_eq!(missing.due.get("b"), Some(&None), "logged");
        }
        missing.warn_overdue(&MergeResult::default());
        assert!(missing.due.is_empty());
    }
}
