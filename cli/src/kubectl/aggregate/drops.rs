//! Merges the replies to `drops`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Deserialize;
use viaduct_api::drops::DropRow;

use super::{ClusterQuery, PerNode};
use crate::kubectl::report::{ClusterDrops, ClusterReport, DropTotal};
use crate::kubectl::verbatim::Verbatim;

pub(crate) const DROPS: ClusterQuery<Reply, ClusterDrops> = ClusterQuery {
    command: "drops",
    summarize: |_, reply, _| serde_json::from_value(reply),
    merge,
};

/// One node's [`viaduct_api::drops::Drops`] reply. Its rows keep their original JSON, so that they
/// can be printed unchanged.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reply {
    drops: Vec<Verbatim<DropRow>>,
}

/// Sums the drop counters that have the same pod, verdict and reason. A counter that has no pod is
/// grouped by its interface instead.
fn merge(replies: PerNode<Reply>) -> ClusterReport<ClusterDrops> {
    let mut totals = BTreeMap::new();
    for (node, reply) in replies {
        for row in reply.drops {
            // Interface names are local to a node, so key by pod where there is one.
            let interface = row.pod.is_none().then(|| row.interface.clone());
            let key = (row.pod.clone(), interface, row.verdict, row.reason.clone());
            let packets = row.packets;
            let total = totals.entry(key).or_insert(DropTotal {
                first: row,
                packets: 0,
                nodes: Vec::new(),
            });
            total.packets = total.packets.saturating_add(packets);
            if total.nodes.last() != Some(&node) {
                total.nodes.push(node.clone());
            }
        }
    }
    let mut drops: Vec<_> = totals.into_values().collect();
    drops.sort_by_key(|total| Reverse(total.packets));
    ClusterReport::new(true, ClusterDrops { drops })
}
