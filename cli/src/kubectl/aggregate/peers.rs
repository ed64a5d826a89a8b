//! Merges the replies to `peers`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize as _;
use serde_json::Value;
use viaduct_api::peers::{PeerState, Peers};

use super::{ClusterQuery, PerNode};
use crate::kubectl::report::{ClusterPeers, ClusterReport, NodeReach, Observer, UnreachableNode};

/// The query that runs the `peers` subcommand on every node.
pub(crate) const PEERS: ClusterQuery<Summary, ClusterPeers> = ClusterQuery {
    command: "peers",
    summarize: |node, reply, nodes| summarize(node, &reply, nodes),
    merge,
};

/// The maximum number of nodes to list by name when several nodes cannot reach the same node. The
/// report only counts the rest.
const MAX_LISTED_NODES: usize = 20;

/// One node's view of the other nodes.
pub(crate) struct Summary {
    /// The number of other nodes that were queried.
    others: usize,
    /// The nodes that the replying node cannot reach, each paired with the reason.
    unreachable: Vec<(String, String)>,
}

/// Finds the nodes that the node `sender` cannot reach.
fn summarize(sender: &str, reply: &Value, nodes: &BTreeSet<String>) -> serde_json::Result<Summary> {
    let peers = Peers::deserialize(reply)?;
    // Maps each known node to the reason that it is unreachable, if it is.
    let mut reasons = BTreeMap::<&str, Option<&str>>::new();
    for peer in &peers.peers {
        let reason = match peer.state {
            PeerState::Alive | PeerState::Routed | PeerState::ThisNode => None,
            state => Some(peer.reason().unwrap_or(state.as_str())),
        };
        reasons.insert(&peer.node, reason);
    }
    let others = nodes.iter().filter(|node| *node != sender);
    let unreachable = others.filter_map(|node| {
        let reason = reasons
            .get(node.as_str())
            .copied()
            .unwrap_or(Some("not known"))?;
        Some((node.clone(), reason.to_owned()))
    });
    Ok(Summary {
        others: nodes.len().saturating_sub(1),
        unreachable: unreachable.collect(),
    })
}

fn merge(summaries: PerNode<Summary>) -> ClusterReport<ClusterPeers> {
    let replied = summaries.len();
    let mut missed_by = BTreeMap::<String, Vec<Observer>>::new();
    let mut nodes = Vec::new();
    for (node, summary) in summaries {
        nodes.push(NodeReach {
            node: node.clone(),
            reaches: summary.others.saturating_sub(summary.unreachable.len()),
            others: summary.others,
            reached_by: 0,
        });
        for (other, reason) in summary.unreachable {
            let observer = Observer {
                node: node.clone(),
                reason,
            };
            missed_by.entry(other).or_default().push(observer);
        }
    }
    for row in &mut nodes {
        let missed = missed_by.get(&row.node).map_or(0, Vec::len);
        row.reached_by = replied.saturating_sub(1 + missed);
    }
    let unreachable = missed_by.into_iter().map(|(node, mut observers)| {
        // Count the nodes that replied, excluding this one.
        let others = replied - usize::from(nodes.iter().any(|it| it.node == node));
        let not_reached_by = observers.len();
        observers.truncate(MAX_LISTED_NODES);
        UnreachableNode {
            node,
            reached_by: others.saturating_sub(not_reached_by),
            not_reached_by,
            observers,
        }
    });
    let unreachable: Vec<_> = unreachable.collect();
    ClusterReport::new(unreachable.is_empty(), ClusterPeers { nodes, unreachable })
}
