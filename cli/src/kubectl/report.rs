//! The reports that the plugin merges from the replies of all nodes, as `-o json` prints them.

use serde::{Deserialize, Serialize};
use viaduct_api::doctor::PathReport;
use viaduct_api::drops::DropRow;
use viaduct_api::flows::{FlowRecord, UnknownFilterName};
use viaduct_api::problem::Problem;

use super::subprocess::KubectlError;
use super::verbatim::Verbatim;

/// The result of a cluster-wide command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterReport<T> {
    /// Whether all nodes replied and passed the command's checks.
    pub(crate) healthy: bool,
    pub(crate) unresponsive: Vec<UnresponsiveNode>,
    /// The results from the nodes that replied.
    #[serde(flatten)]
    pub(crate) merged: T,
}

impl<T> ClusterReport<T> {
    pub(super) fn new(healthy: bool, merged: T) -> Self {
        Self {
            healthy,
            unresponsive: Vec::new(),
            merged,
        }
    }

    /// Adds the nodes whose query failed. Any such node makes the report unhealthy.
    pub(super) fn with_unresponsive(mut self, nodes: Vec<UnresponsiveNode>) -> Self {
        self.healthy &= nodes.is_empty();
        self.unresponsive.extend(nodes);
        self
    }
}

/// A node whose query failed or whose reply cannot be decoded, with the error.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UnresponsiveNode {
    pub(crate) node: String,
    pub(crate) pod: String,
    #[serde(flatten)]
    pub(crate) failure: KubectlError,
}

/// A problem, and the nodes that report it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterProblem {
    #[serde(flatten)]
    pub(crate) problem: Verbatim<Problem>,
    pub(crate) nodes: Vec<String>,
}

/// The merged replies to `status`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterStatus {
    pub(crate) nodes: Vec<NodeStatus>,
    pub(crate) problems: Vec<ClusterProblem>,
}

/// One node's readiness and traffic.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeStatus {
    pub(crate) node: String,
    pub(crate) ready: bool,
    pub(crate) version: String,
    pub(crate) commit: Option<String>,
    pub(crate) pods: usize,
    pub(crate) peers: usize,
    /// The recent packet rate of all datapaths, or `None` if the agent has no sample yet.
    pub(crate) packets_per_s: Option<u64>,
    /// The number of recently dropped packets, or `None` if the agent has no sample yet.
    pub(crate) drops: Option<u64>,
    /// The text of the node's first problem, if it has any.
    pub(crate) problem: Option<String>,
}

/// The merged replies to `drops`, with the largest counts first.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterDrops {
    pub(crate) drops: Vec<DropTotal>,
}

/// The sum of the drop counters that have the same pod, verdict and reason.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DropTotal {
    /// The first of the drop counters that were summed. It supplies the pod, verdict and reason.
    #[serde(flatten)]
    pub(crate) first: Verbatim<DropRow>,
    /// The total number of packets. This field must be declared after `first`, so that it
    /// overwrites the `packets` key of `first` in the JSON output.
    pub(crate) packets: u64,
    pub(crate) nodes: Vec<String>,
}

/// The merged replies to `peers`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterPeers {
    pub(crate) nodes: Vec<NodeReach>,
    /// The nodes that at least one other node cannot reach.
    pub(crate) unreachable: Vec<UnreachableNode>,
}

/// The number of other nodes that one node can reach, and the number that can reach it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReach {
    pub(crate) node: String,
    /// The number of other nodes that this node reaches.
    pub(crate) reaches: usize,
    /// The number of other nodes that were queried.
    pub(crate) others: usize,
    /// The number of other nodes that reach this node.
    pub(crate) reached_by: usize,
}

/// A node that some other nodes cannot reach.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnreachableNode {
    pub(crate) node: String,
    /// The number of other nodes that reach this node.
    pub(crate) reached_by: usize,
    /// The number of other nodes that cannot reach this node. The `observers` list can be
    /// truncated, so it can have fewer entries.
    pub(crate) not_reached_by: usize,
    pub(crate) observers: Vec<Observer>,
}

/// A node that cannot reach an [`UnreachableNode`], with the reason.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Observer {
    pub(crate) node: String,
    pub(crate) reason: String,
}

/// The merged replies to `doctor`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClusterDiagnosis {
    pub(crate) nodes: Vec<NodeHealth>,
    /// The number of node-to-node paths whose probes succeeded.
    pub(crate) working_paths: usize,
    pub(crate) failed_paths: Vec<FailedPath>,
    pub(crate) problems: Vec<ClusterProblem>,
}

/// The summary of one node's [`viaduct_api::doctor::Diagnosis`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeHealth {
    pub(crate) node: String,
    pub(crate) healthy: bool,
    pub(crate) ready: Option<bool>,
    pub(crate) unresolved_routes: usize,
}

/// A path between two nodes that does not work.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FailedPath {
    #[serde(flatten)]
    pub(crate) path: Verbatim<PathReport>,
    /// The node that probed the path.
    pub(crate) from: String,
}

/// The merged replies to `flows`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterFlows {
    pub(crate) flows: Vec<NodeFlow>,
    /// The names in the user's flow filter, such as pod names, that no node recognizes.
    pub(crate) unknown: Vec<UnknownFilterName>,
}

/// A flow, and the node that saw it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeFlow {
    #[serde(flatten)]
    pub(crate) flow: Verbatim<FlowRecord>,
    pub(crate) node: String,
}
