//! Applies the Pod annotation `viaduct/datapath`, which overrides the node's default datapath for
//! all interfaces of one pod.

use viaduct_cni::protocol::PodName;
use viaduct_model::{DatapathPreference, ObjectName, Objects, Pod, Problem};
use viaduct_reconciler::InterfaceOptions;

use super::desired::DesiredState;
use super::local_pods::{containers, has_uid_of};
use crate::kubernetes::datapath_annotation::{is_annotated, problem};

/// Sets the datapath of the `interfaces` that belong to annotated `pods`. Returns a problem for
/// each running pod whose annotation is ignored.
pub(super) fn apply(
    desired: &DesiredState,
    pods: &Objects<ObjectName, Pod>,
    interfaces: &mut [InterfaceOptions],
) -> Vec<Problem> {
    let (config, containers) = (desired.config(), containers(desired));
    let mut problems = Vec::new();
    for (name, pod) in pods.iter().filter(|it| is_annotated(config, it.1)) {
        if pod.host_network {
            if !pod.addresses.is_empty() {
                problems.extend(problem(config, name, pod, None));
            }
            continue;
        }
        for interface in &mut *interfaces {
            if belongs_to(
                interface,
                containers.get(&*interface.name).copied(),
                name,
                pod,
            ) {
                match problem(config, name, pod, Some(interface)) {
                    Some(found) => problems.push(found),
                    None => interface.af_xdp = pod.datapath == Some(DatapathPreference::AfXdp),
                }
            }
        }
    }
    problems.dedup();
    problems
}

/// Returns whether `interface` is an interface of `pod`. The name from a CNI request takes
/// precedence over addresses, because a stale Pod object can list a reused address.
pub(super) fn belongs_to(
    interface: &InterfaceOptions,
    container: Option<&PodName>,
    name: &ObjectName,
    pod: &Pod,
) -> bool {
    let is_named = |namespace: &str, own: &str| *name.namespace == *namespace && *name.name == *own;
    match (container, &interface.identity) {
        (Some(it), _) => is_named(&it.namespace, &it.name) && has_uid_of(pod, it),
        (None, Some(it)) if pod.addresses.is_empty() => is_named(&it.namespace, &interface.name),
        _ => {
            interface.network == 0
                && pod
                    .addresses
                    .iter()
                    .any(|it| interface.addresses.contains(it))
        }
    }
}
