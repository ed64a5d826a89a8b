//! Merges the replies of all nodes. Each cluster-wide command has a module with one
//! [`ClusterQuery`].

mod doctor;
mod drops;
mod flows;
mod peers;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use viaduct_api::problem::Problem;

pub(crate) use self::doctor::DOCTOR;
pub(crate) use self::drops::DROPS;
pub(crate) use self::flows::FLOWS;
pub(crate) use self::peers::PEERS;
pub(crate) use self::status::STATUS;
use super::report::{ClusterProblem, ClusterReport};
use super::verbatim::Verbatim;

/// One value for each node that replied, with the node's name.
type PerNode<S> = Vec<(String, S)>;

/// A command to run on every node. Each reply is reduced to a summary `S`, and the summaries are
/// merged into an `M`.
pub(crate) struct ClusterQuery<S, M> {
    /// The subcommand to run.
    pub(super) command: &'static str,
    /// Decodes the reply of the named node, and reduces it to a summary. The last argument holds
    /// the names of all nodes. Summarizing saves memory in clusters with thousands of nodes.
    pub(super) summarize: fn(&str, Value, &BTreeSet<String>) -> serde_json::Result<S>,
    /// Merges the summaries into one report.
    pub(super) merge: fn(PerNode<S>) -> ClusterReport<M>,
}

/// Groups problems that have the same text, and lists the affected nodes for each group. Problems
/// that block readiness come first.
fn group_problems(problems: PerNode<Vec<Verbatim<Problem>>>) -> Vec<ClusterProblem> {
    let mut groups = BTreeMap::new();
    for (node, problems) in problems {
        for problem in problems {
            let key = (!problem.not_ready, problem.text.clone());
            let nodes = Vec::new();
            let group = groups
                .entry(key)
                .or_insert(ClusterProblem { problem, nodes });
            group.nodes.push(node.clone());
        }
    }
    groups.into_values().collect()
}
