//! Lists the other nodes and their reachability, for `viaduct top` and the status page. Nodes with
//! problems come first, followed by those with the most traffic.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use ahash::HashMap;
use viaduct_api::nodes::{NodeTraffic, Nodes, RemoteNode};
use viaduct_api::peers::PeerState;
use viaduct_gossip::{GossipStatus, RecordContent};
use viaduct_reconciler::RouteState;

use super::ReportView;
use super::age::age;
use super::gossip::state;

/// The maximum number of nodes to list.
const MAX_NODES: usize = 100;
/// The maximum number of prefixes to list per node.
const MAX_PREFIXES: usize = 4;

/// Returns the number of known remote nodes, and how many of those nodes have a problem.
pub(super) fn counts(view: &ReportView<'_>) -> (usize, usize) {
    let all = all(view);
    let bad = all.values().filter(|it| it.problem.is_some());
    (all.len(), bad.count())
}

fn all(view: &ReportView<'_>) -> BTreeMap<String, RemoteNode> {
    let mut all = by_routes(view);
    if let Some(gossip) = &view.gossip {
        add_gossip(&mut all, gossip);
    }
    all
}

/// Builds the reply to the `nodes` request. `traffic` holds each node's traffic by node name, or is
/// `None` if flow monitoring is off.
pub(crate) fn nodes(
    view: &ReportView<'_>,
    traffic: Option<&HashMap<Arc<str>, NodeTraffic>>,
) -> Nodes {
    let mut all = all(view);
    if let Some(traffic) = traffic {
        for (name, other) in &mut all {
            other.traffic = Some(traffic.get(&**name).copied().unwrap_or_default());
        }
    }
    let known = all.len();
    let mut listed: Vec<_> = all.into_values().collect();
    let healthy = listed.iter().filter(|it| it.problem.is_none()).count();
    let bytes = |it: &RemoteNode| it.traffic.map(|it| it.bytes());
    listed.sort_by_key(|it| (it.problem.is_none(), Reverse(bytes(it))));
    listed.truncate(MAX_NODES);
    Nodes {
        known,
        healthy,
        nodes: listed,
    }
}

/// Returns the remote nodes that this node has routes to. Each node is keyed by its name, or by its
/// VTEP address if its name is unknown.
fn by_routes(view: &ReportView<'_>) -> BTreeMap<String, RemoteNode> {
    let wanted = &view.state.merged.wanted;
    let names = wanted.routes.iter().zip(&wanted.origins);
    let names = names.filter_map(|(route, origin)| Some((route.vtep, origin.node.as_ref()?)));
    let names: HashMap<IpAddr, &String> = names.collect();
    let mut all = BTreeMap::new();
    for route in view.agent.routes.iter() {
        let name = names.get(&route.vtep).copied();
        let key = name.map_or_else(|| route.vtep.to_string(), Clone::clone);
        let other = all.entry(key).or_insert_with(|| RemoteNode {
            node: name.cloned(),
            address: Some(route.vtep),
            prefixes: Vec::new(),
            pod_mtu: None,
            problem: None,
            traffic: None,
        });
        if other.prefixes.len() < MAX_PREFIXES {
            other.prefixes.push(route.prefix.to_string());
        }
        match route.state {
            RouteState::Resolved { pod_mtu, .. } => {
                other.pod_mtu = Some(other.pod_mtu.map_or(pod_mtu, |it| it.min(pod_mtu)));
            }
            RouteState::Unresolved { reason, .. } => other.problem = Some(reason),
        }
    }
    all
}

/// Marks the nodes in `all` that do not respond to gossip. Also adds to `all` each node that is
/// known through gossip but has no route pointing to it.
fn add_gossip(all: &mut BTreeMap<String, RemoteNode>, gossip: &GossipStatus) {
    let now = Instant::now();
    for known in gossip.nodes.values() {
        let name = &known.record.name;
        let RecordContent::Here { gossip: at, .. } = &known.record.content else {
            continue;
        };
        let problem = match state(gossip, known) {
            PeerState::ThisNode => continue,
            PeerState::Alive => None,
            PeerState::Unresponsive => {
                let since = known.silent_since.unwrap_or(now);
                let seconds = now.saturating_duration_since(since).as_secs();
                Some(format!("no response for {}", age(seconds)))
            }
            other => Some(other.to_string()),
        };
        let other = all.entry(name.clone()).or_insert_with(|| RemoteNode {
            node: Some(name.clone()),
            address: Some(at.ip()),
            prefixes: Vec::new(),
            pod_mtu: None,
            problem: Some("no route to this node".to_owned()),
            traffic: None,
        });
        other.problem = problem.or(other.problem.take());
    }
}
