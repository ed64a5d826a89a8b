//! Sums the flows into traffic totals for each remote node.

use std::sync::Arc;
use std::time::Instant;

use ahash::HashMap;
use viaduct_api::nodes::{NodeCounters, NodeTraffic};

use super::endpoint::FlowEndpoint;

/// Returns each counter's increase per second between two readings that are `ms` milliseconds
/// apart.
fn rates(before: &NodeCounters, after: &NodeCounters, ms: u64) -> NodeCounters {
    let rate = |before: u64, after: u64| {
        after
            .saturating_sub(before)
            .saturating_mul(1000)
            .div_ceil(ms)
    };
    NodeCounters {
        rx_packets: rate(before.rx_packets, after.rx_packets),
        rx_bytes: rate(before.rx_bytes, after.rx_bytes),
        tx_packets: rate(before.tx_packets, after.tx_packets),
        tx_bytes: rate(before.tx_bytes, after.tx_bytes),
        drops: rate(before.drops, after.drops),
    }
}

/// The traffic exchanged with one remote node.
#[derive(Debug, Default)]
struct NodeEntry {
    traffic: NodeTraffic,
    /// The traffic totals for this remote node, as of the end of the last poll of the flow
    /// counters.
    polled: NodeCounters,
}

/// The traffic of all remote nodes, keyed by node name, or by VTEP address if the name is unknown.
#[derive(Debug, Default)]
pub(super) struct NodeTotals {
    by_name: HashMap<Arc<str>, NodeEntry>,
    /// The time at which the last poll of the flow counters ended.
    last_poll: Option<Instant>,
}

impl NodeTotals {
    /// Calls `add` for each of a flow's two `ends` that is on a remote node. `add` receives that
    /// node's counters, and a flag that is true if the end is the sender.
    fn update_remote_ends(
        &mut self,
        ends: [&FlowEndpoint; 2],
        local_node: &str,
        add: impl Fn(&mut NodeCounters, bool),
    ) {
        for (end, has_sent) in ends.into_iter().zip([true, false]) {
            if let Some(node) = end.owner.node.as_ref().filter(|it| ***it != *local_node) {
                let node = self.by_name.entry(Arc::clone(node)).or_default();
                add(&mut node.traffic.total, has_sent);
            }
        }
    }

    /// Adds packets and bytes to the per-node traffic totals. The traffic was sent from the first
    /// of a flow's two ends to the second.
    pub(super) fn count(
        &mut self,
        ends: [&FlowEndpoint; 2],
        local_node: &str,
        (packets, bytes): (u64, u64),
    ) {
        self.update_remote_ends(ends, local_node, |it, has_sent| {
            let (all_packets, all_bytes) = if has_sent {
                (&mut it.rx_packets, &mut it.rx_bytes)
            } else {
                (&mut it.tx_packets, &mut it.tx_bytes)
            };
            *all_packets += packets;
            *all_bytes += bytes;
        });
    }

    /// Counts dropped packets between two ends.
    pub(super) fn count_drops(&mut self, ends: [&FlowEndpoint; 2], local_node: &str, packets: u64) {
        self.update_remote_ends(ends, local_node, |it, _| it.drops += packets);
    }

    /// Updates each remote node's traffic rates at the end of a poll of the flow counters. The
    /// agent computes the rates because a client could not do so accurately. Two readings that a
    /// client takes a second apart would sometimes span no poll, and sometimes two polls.
    pub(super) fn finish_poll(&mut self) {
        let before = self.last_poll.replace(Instant::now());
        let ms = before.map_or(1000, |it| it.elapsed().as_millis());
        let ms = u64::try_from(ms).unwrap_or(u64::MAX).max(1);
        for node in self.by_name.values_mut() {
            node.traffic.rate = rates(&node.polled, &node.traffic.total, ms);
            node.polled = node.traffic.total;
        }
    }

    pub(super) fn all(&self) -> HashMap<Arc<str>, NodeTraffic> {
        let nodes = self.by_name.iter();
        nodes
            .map(|(name, it)| (Arc::clone(name), it.traffic))
            .collect()
    }
}
