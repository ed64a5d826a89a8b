//! The problems with Kubernetes objects, from all sources. The status, the log, the metrics and
//! the Events all read this one list.

use viaduct_model::Problem;

use super::ReportView;
use crate::preflight::warnings::cluster_problems;

/// Returns a problem for each part of a Kubernetes object that this node rejects or ignores.
pub(crate) fn object_problems(view: &ReportView<'_>) -> Vec<Problem> {
    let Some(state) = &view.state.cluster else {
        return Vec::new();
    };
    let mut all = cluster_problems(view.config(), state);
    all.extend(view.state.assigned.problems.iter().cloned());
    all.extend(view.health.objects.iter().cloned());
    all.extend(local_pod_problems(view));
    all
}

/// Returns those of the problems that only this node knows.
pub(super) fn local_pod_problems(view: &ReportView<'_>) -> Vec<Problem> {
    let problems = view.health.pods.iter().cloned();
    let problems = problems.chain(super::bandwidth::unshaped_pods(view).0);
    let with_uid = |mut problem: Problem| {
        let pod = view.state.pods.get(&problem.object.name);
        problem.object = problem.object.with_uid(pod.and_then(|it| it.uid.clone()));
        problem
    };
    let of_annotations = view.state.merged.pod_problems.iter().cloned();
    let of_annotations = of_annotations.chain(super::memif::problems(view).0);
    problems.map(with_uid).chain(of_annotations).collect()
}
