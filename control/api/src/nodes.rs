//! The reply to `nodes`: the other nodes' reachability and traffic, for `viaduct top` and the
//! status page.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The reply to `nodes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Nodes {
    /// The number of known remote nodes.
    pub known: usize,
    /// The number of remote nodes without a problem.
    pub healthy: usize,
    /// The remote nodes: first those with a problem, then those with the most traffic. In a large
    /// cluster the list is truncated.
    pub nodes: Vec<RemoteNode>,
}

/// A remote node's reachability and traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoteNode {
    /// The node's name, if known.
    pub node: Option<String>,
    /// The node's underlay address, if known.
    pub address: Option<IpAddr>,
    /// The first few of the node's pod prefixes.
    pub prefixes: Vec<String>,
    /// The smallest pod MTU among the routes to the node, or `None` if none of those routes has a
    /// resolved next hop.
    pub pod_mtu: Option<u16>,
    /// The reason why the node's pods are unreachable or might be unreachable, if there is one.
    pub problem: Option<String>,
    /// The traffic exchanged with the node, or `None` if flow monitoring is off.
    #[serde(flatten)]
    pub traffic: Option<NodeTraffic>,
}

/// The totals and current rates of the traffic exchanged with one remote node.
// No `serde(default)`: a node without `rate` must decode as `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTraffic {
    /// The totals since the agent started.
    #[serde(flatten)]
    pub total: NodeCounters,
    /// The increase per second between the agent's last two polls of the flow counters.
    pub rate: NodeCounters,
}

impl NodeTraffic {
    /// Returns the sum of received and sent bytes.
    pub const fn bytes(&self) -> u64 {
        self.total.rx_bytes.saturating_add(self.total.tx_bytes)
    }
}

/// Counters of the traffic exchanged with one remote node. A GRO or GSO packet counts as one packet
/// per segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCounters {
    /// Packets received from the remote node.
    pub rx_packets: u64,
    /// Bytes received from the remote node.
    pub rx_bytes: u64,
    /// Packets sent to the remote node.
    pub tx_packets: u64,
    /// Bytes sent to the remote node.
    pub tx_bytes: u64,
    /// Packets dropped on this node, in either direction.
    pub drops: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_traffic_differs_from_zero_traffic() {
        for traffic in [None, Some(NodeTraffic::default())] {
            let node = RemoteNode {
                traffic,
                ..RemoteNode::default()
            };
            let json = serde_json::to_value(&node).unwrap();
            assert_eq!(json.get("rx_bytes").is_some(), traffic.is_some());
            assert_eq!(serde_json::from_value::<RemoteNode>(json).unwrap(), node);
        }
    }
}
