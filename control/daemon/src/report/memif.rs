//! Reports the pods' memif interfaces, and the pods that requested one in vain.

use viaduct_api::interfaces::Memif;
use viaduct_config::MemifPorts;
use viaduct_fib::InterfaceId;
use viaduct_model::Problem;
use viaduct_reconciler::InterfaceStatus;

use super::ReportView;
use crate::ipcache::PodLookup;
use crate::kubernetes::memif_annotation::{MemifProblem, Refusal};
use crate::problem::{NodeProblem, Subject};

/// The name and description of the drop reason for [`Memif::tap_drops`].
pub(super) const TAP_FULL: (&str, &str) = (
    "memif-tap-full",
    "Packets for a memif client arrived on the pod's veth faster than the worker read them: give \
     the worker its own CPU, or use AF_XDP mode.",
);

/// A pod's memif interface.
pub(crate) struct MemifInterface<'a> {
    pub(crate) interface: &'a InterfaceStatus,
    pub(crate) ranges: &'a MemifPorts,
    pub(crate) status: Memif,
}

/// Returns the memif interfaces. Takes the router's lock.
pub(crate) fn interfaces<'a>(view: &'a ReportView<'_>) -> Vec<MemifInterface<'a>> {
    let all = view
        .state
        .merged
        .wanted
        .interfaces
        .iter()
        .filter_map(|wanted| {
            let ranges = wanted.memif_ports.as_ref()?;
            let interface = view
                .agent
                .interfaces
                .iter()
                .find(|it| it.name == wanted.name)?;
            let it = view.router.lock().memif_status(InterfaceId(interface.id));
            let it = it.unwrap_or_default();
            let disconnects = it.disconnects.into_iter();
            let status = Memif {
                ports: ranges.to_string(),
                listening: it.listening,
                error: it.error,
                client: it.client,
                rx_workers: it.rx_workers,
                tx_workers: it.tx_workers,
                region_bytes: it.region_bytes,
                rx_packets: it.rx_packets,
                rx_ordinary: it.rx_ordinary,
                tx_packets: it.tx_packets,
                tx_ordinary: it.tx_ordinary,
                tap_drops: it.tap_drops,
                disconnects: disconnects.map(|(why, n)| (why.to_owned(), n)).collect(),
                last_disconnect: it.last_disconnect,
            };
            Some(MemifInterface {
                interface,
                ranges,
                status,
            })
        });
    all.collect()
}

/// Returns the refused requests, and the sockets that cannot listen.
pub(crate) fn failures(view: &ReportView<'_>) -> Vec<MemifProblem> {
    let mut all = view.state.merged.memif_problems.clone();
    all.extend(interfaces(view).into_iter().filter_map(|it| {
        let fix = "check that the agent can open the pod's network namespace, and that the \
                   application is a memif client, not a server; the agent keeps retrying";
        let refusal = Refusal::new(it.status.error?, fix);
        Some(MemifProblem::Interface(it.interface.name.clone(), refusal))
    }));
    all
}

/// Returns the [`failures`] of the pods that have a Pod object, and those of the others.
pub(crate) fn problems(view: &ReportView<'_>) -> (Vec<Problem>, Vec<NodeProblem>) {
    let (mut of_objects, mut of_node) = (Vec::new(), Vec::new());
    let pods = std::cell::LazyCell::new(|| PodLookup::new(view.state));
    let objects = view.state.cluster.as_ref().map(|it| &it.cluster.pods);
    for problem in failures(view) {
        match problem {
            MemifProblem::Annotation(name, refusal) => {
                let pod = objects.and_then(|it| it.get(&name));
                of_objects.push(refusal.of_pod(&name, pod.map(|it| &**it)));
            }
            MemifProblem::Interface(name, refusal) => {
                let interface = view.agent.interfaces.iter().find(|it| it.name == name);
                let object =
                    interface.and_then(|it| objects?.get_key_value(pods.by_interface(it)?));
                if let Some((name, pod)) = object {
                    of_objects.push(refusal.of_pod(name, Some(&**pod)));
                } else {
                    let text = format!("pod {name} has no memif: {}", refusal.cause);
                    of_node.push(NodeProblem::minor(
                        Subject::Pod,
                        text,
                        Some(refusal.fix.to_owned()),
                    ));
                }
            }
        }
    }
    (of_objects, of_node)
}
