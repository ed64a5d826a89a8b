//! Merges the replies to `doctor`.

use serde::Deserialize;
use viaduct_api::doctor::{Diagnosis, PathReport, PathState};
use viaduct_api::problem::Problem;

use super::{ClusterQuery, PerNode, group_problems};
use crate::kubectl::report::{ClusterDiagnosis, ClusterReport, FailedPath, NodeHealth};
use crate::kubectl::verbatim::Verbatim;

pub(crate) const DOCTOR: ClusterQuery<Reply, ClusterDiagnosis> = ClusterQuery {
    command: "doctor",
    summarize: |_, reply, _| serde_json::from_value(reply),
    merge,
};

/// One node's [`Diagnosis`]. Its probe results and problems keep their original JSON, so that they
/// can be printed unchanged.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reply {
    paths: Vec<Verbatim<PathReport>>,
    problems: Vec<Verbatim<Problem>>,
    #[serde(flatten)]
    diagnosis: Diagnosis,
}

fn merge(replies: PerNode<Reply>) -> ClusterReport<ClusterDiagnosis> {
    let mut merged = ClusterDiagnosis::default();
    let mut problems = Vec::new();
    for (node, reply) in replies {
        for path in reply.paths {
            if path.state == PathState::Ok {
                merged.working_paths += 1;
            } else {
                let from = node.clone();
                merged.failed_paths.push(FailedPath { path, from });
            }
        }
        problems.push((node.clone(), reply.problems));
        merged.nodes.push(NodeHealth {
            node,
            healthy: reply.diagnosis.healthy,
            ready: reply.diagnosis.ready,
            unresolved_routes: reply.diagnosis.unresolved_routes,
        });
    }
    merged.problems = group_problems(problems);
    ClusterReport::new(merged.nodes.iter().all(|it| it.healthy), merged)
}
