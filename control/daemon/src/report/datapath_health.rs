//! Reports the health of the workers and the eBPF maps.

use viaduct_fib::InterfaceId;
use viaduct_router::{AttachedInterface, Router, WorkerHealth, WorkerLiveness};

use super::{ReportView, worker_load};
use crate::problem::{NodeProblem, Subject};

/// Returns the datapath's problems. The node is marked as not ready if a worker is unresponsive or
/// dead, or if the agent is still waiting for its first routes. A full eBPF map does not make the
/// node unready, because only the entries that do not fit in the map are affected.
pub(super) fn problems(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let router = view.router.lock();
    let workers = router.workers.health();
    let maps = router.programs.problems();
    let without_sockets = view.agent.interfaces.iter().filter_map(|pod| {
        let attached = router
            .attached(InterfaceId(pod.id))
            .filter(|it| !it.has_sockets())?;
        let (name, why) = (&pod.name, attached.reason.as_ref()?);
        Some(format!(
            "pod {name} uses the fast path instead of AF_XDP: {why}"
        ))
    });
    let without_sockets: Vec<_> = without_sockets.collect();
    let pods = view.agent.interfaces.iter().map(|it| InterfaceId(it.id));
    let mut attached = pods.filter_map(|it| router.attached(it));
    let uses_af_xdp = attached.any(AttachedInterface::has_sockets);
    drop(router);
    let unhealthy = (0..)
        .zip(&workers)
        .filter_map(|(index, worker)| Some((index, worker_problem(index, worker)?)));
    let mut all: Vec<_> = unhealthy
        .map(|(index, text)| {
            let fix = "restart the agent if it does not recover by itself (open connections survive), \
                 and send a bug report (viaduct bugreport)";
            NodeProblem::serious(Subject::Worker, text, Some(fix.to_owned()))
                .with_key(format!("worker {index}"))
        })
        .collect();
    if uses_af_xdp {
        all.extend(worker_load::problems(view));
    }
    if view.learning {
        let text = "the agent has just started, and no other node has responded yet".to_owned();
        let fix = "wait 10 seconds; `viaduct peers` shows which nodes respond";
        all.push(NodeProblem::serious(
            Subject::Gossip,
            text,
            Some(fix.to_owned()),
        ));
    }
    let maps = maps.into_iter().chain(without_sockets);
    all.extend(maps.map(|text| NodeProblem::minor(Subject::Worker, text, None)));
    all
}

/// Returns the problem of the first unhealthy worker thread, if the interface `port` is attached.
/// Any worker may get its flows.
pub(super) fn interface_problem(
    router: &Router,
    workers: &[WorkerHealth],
    interface: InterfaceId,
) -> Option<String> {
    router.attached(interface)?;
    (0..)
        .zip(workers)
        .find_map(|(index, worker)| worker_problem(index, worker))
}

fn worker_problem(index: usize, worker: &WorkerHealth) -> Option<String> {
    match (worker.state, worker.heartbeat_age) {
        (WorkerLiveness::Alive, _) => None,
        (WorkerLiveness::Exited, _) => Some(format!(
            "worker {index} has panicked: {}",
            worker.panic.as_deref().unwrap_or("without a message")
        )),
        (WorkerLiveness::Unresponsive, None) => Some(format!(
            "worker {index} is not responding: the kernel forwards its packets"
        )),
        (WorkerLiveness::Unresponsive, Some(age)) => Some(format!(
            "worker {index} has not responded for {:.1} s: the kernel forwards its packets",
            age.as_secs_f64()
        )),
    }
}
