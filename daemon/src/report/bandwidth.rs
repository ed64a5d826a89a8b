//! Reports the pods that are blocked because their bandwidth limits cannot be applied.

use viaduct_model::{ObjectRef, Problem};

use super::ReportView;
use super::problem::NodeProblem;
use crate::ipcache::PodLookup;

/// Returns the problems of the blocked pods that have a Pod object, and those of the others.
pub(super) fn blocked_pods(view: &ReportView<'_>) -> (Vec<Problem>, Vec<NodeProblem>) {
    let (mut of_objects, mut of_node) = (Vec::new(), Vec::new());
    let pods = std::cell::LazyCell::new(|| PodLookup::new(view.state));
    for port in &view.agent.ports {
        let Some(error) = view.agent.shaping.blocked.get(&port.name) else {
            continue;
        };
        let cause = format!("its bandwidth limit cannot be applied: {error}");
        let fix = "load the modules sch_tbf, ifb, cls_u32 and act_mirred, and remove any other \
                   root qdisc from the pod's interface";
        if let Some(name) = pods.by_port(port).filter(|_| view.state.cluster.is_some()) {
            let (pod, effect) = (
                ObjectRef::new("v1", "Pod", name.clone()),
                "the pod is blocked",
            );
            of_objects.push(Problem::new(
                pod,
                "metadata.annotations",
                cause,
                effect,
                fix,
            ));
        } else {
            let text = format!("pod {} is blocked, because {cause}", port.name);
            of_node.push(NodeProblem::minor("kernel", text, Some(fix.to_owned())));
        }
    }
    (of_objects, of_node)
}
