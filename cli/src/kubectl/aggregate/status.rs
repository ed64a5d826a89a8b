//! Merges the replies to `status`.

use serde::Deserialize;
use serde_json::Value;
use viaduct_api::problem::Problem;
use viaduct_api::status::{RecentTraffic, Status};

use super::{ClusterQuery, PerNode, group_problems};
use crate::kubectl::report::{ClusterReport, ClusterStatus, NodeStatus};
use crate::kubectl::verbatim::Verbatim;

pub(crate) const STATUS: ClusterQuery<Summary, ClusterStatus> = ClusterQuery {
    command: "status",
    summarize: |node, reply, _| summarize(node, reply),
    merge,
};

/// One node's [`Status`] reply. Its problems keep their original JSON, so that they can be printed
/// unchanged.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Reply {
    problems: Vec<Verbatim<Problem>>,
    #[serde(flatten)]
    status: Status,
}

/// One node's row in the cluster status table, and that node's problems.
type Summary = (NodeStatus, Vec<Verbatim<Problem>>);

fn summarize(node: &str, reply: Value) -> serde_json::Result<Summary> {
    let Reply { problems, status } = serde_json::from_value(reply)?;
    let recent = status.recent.as_ref();
    let rate = |it: &RecentTraffic| {
        saturating_sum([it.fast_path, it.workers, it.kernel]).div_ceil(it.seconds.max(1))
    };
    let row = NodeStatus {
        node: node.to_owned(),
        ready: status.ready,
        version: status.version,
        commit: status.commit,
        pods: status.pods,
        peers: status.peers,
        packets_per_s: recent.map(rate),
        drops: recent.map(|it| saturating_sum(it.drops.values().copied())),
        problem: problems.first().map(|it| it.text.clone()),
    };
    Ok((row, problems))
}

fn saturating_sum(counters: impl IntoIterator<Item = u64>) -> u64 {
    counters.into_iter().fold(0, u64::saturating_add)
}

fn merge(summaries: PerNode<Summary>) -> ClusterReport<ClusterStatus> {
    let (nodes, problems): (Vec<_>, Vec<_>) = summaries
        .into_iter()
        .map(|(node, (row, problems))| (row, (node, problems)))
        .unzip();
    let healthy = nodes.iter().all(|it| it.ready);
    let problems = group_problems(problems);
    ClusterReport::new(healthy, ClusterStatus { nodes, problems })
}
