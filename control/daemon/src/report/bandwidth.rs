//! Reports the pods whose bandwidth limits cannot be applied.

use viaduct_model::{ObjectRef, Problem};

use super::ReportView;
use crate::ipcache::PodLookup;
use crate::problem::{NodeProblem, Subject};

/// Returns the problems of those pods that have a Pod object, and those of the others.
pub(super) fn unshaped_pods(view: &ReportView<'_>) -> (Vec<Problem>, Vec<NodeProblem>) {
    let (mut of_objects, mut of_node) = (Vec::new(), Vec::new());
    let pods = std::cell::LazyCell::new(|| PodLookup::new(view.state));
    for interface in &view.agent.interfaces {
        let shaping = &view.agent.shaping;
        let Some(error) = shaping.failed.get(&interface.name) else {
            continue;
        };
        let state = if shaping.policed.contains(&interface.name) {
            "policed instead of shaped"
        } else if view.agent.kernel_fallback.is_some() {
            "blocked"
        } else if let Some(error) = &shaping.block_error {
            &format!("unlimited in its traffic with hosts, which nftables cannot block ({error})")
        } else {
            "blocked in its traffic with hosts"
        };
        let cause = format!("its bandwidth limit cannot be applied: {error}");
        let fix = "load the modules sch_tbf, ifb, cls_u32 and act_mirred, and remove any other \
                   root qdisc from the pod's interface";
        if let Some(name) = pods
            .by_interface(interface)
            .filter(|_| view.state.cluster.is_some())
        {
            let (pod, effect) = (
                ObjectRef::new("v1", "Pod", name.clone()),
                format!("the pod is {state}"),
            );
            of_objects.push(Problem::new(
                pod,
                "metadata.annotations",
                cause,
                effect,
                fix,
            ));
        } else {
            let text = format!("pod {} is {state}, because {cause}", interface.name);
            of_node.push(NodeProblem::minor(
                Subject::Kernel,
                text,
                Some(fix.to_owned()),
            ));
        }
    }
    (of_objects, of_node)
}
