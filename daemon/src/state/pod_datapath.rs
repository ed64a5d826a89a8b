//! Applies the Pod annotation `viaduct/datapath`, which overrides the node's default datapath for
//! all interfaces of one pod.

use viaduct_agent::PortOptions;
use viaduct_cni::protocol::PodName;
use viaduct_config::Config;
use viaduct_model::{
    DATAPATH_ANNOTATION, DatapathPreference, ObjectName, ObjectRef, Objects, Pod, Problem,
};
use viaduct_router::TcRole;

use super::desired::DesiredState;
use super::local_pods::{containers, has_uid_of};
use crate::datapath::options::tc_role;

/// Returns whether `pod` is on this node and has the annotation.
pub(crate) fn is_annotated(config: &Config, pod: &Pod) -> bool {
    pod.datapath.is_some() && pod.is_on(&config.node.name)
}

/// Sets the datapath of the `ports` that belong to annotated `pods`. Returns a problem for each
/// running pod whose annotation is ignored.
pub(super) fn apply(
    desired: &DesiredState,
    pods: &Objects<ObjectName, Pod>,
    ports: &mut [PortOptions],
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
        for port in &mut *ports {
            if belongs_to(port, containers.get(&*port.name).copied(), name, pod) {
                match problem(config, name, pod, Some(port)) {
                    Some(found) => problems.push(found),
                    None => port.af_xdp = pod.datapath == Some(DatapathPreference::AfXdp),
                }
            }
        }
    }
    problems.dedup();
    problems
}

/// Returns whether `port` is an interface of `pod`. The name from a CNI request takes precedence
/// over addresses, because a stale Pod object can list a reused address.
fn belongs_to(
    port: &PortOptions,
    container: Option<&PodName>,
    name: &ObjectName,
    pod: &Pod,
) -> bool {
    let is_named = |namespace: &str, own: &str| *name.namespace == *namespace && *name.name == *own;
    match (container, &port.identity) {
        (Some(it), _) => is_named(&it.namespace, &it.name) && has_uid_of(pod, it),
        (None, Some(it)) if pod.addresses.is_empty() => is_named(&it.namespace, &port.name),
        _ => port.network == 0 && pod.addresses.iter().any(|it| port.addresses.contains(it)),
    }
}

/// Returns why an annotated pod's annotation is ignored on `port`, or on every interface if `port`
/// is `None`.
pub(crate) fn problem(
    config: &Config,
    name: &ObjectName,
    pod: &Pod,
    port: Option<&PortOptions>,
) -> Option<Problem> {
    let (cause, fix) = if pod.datapath == Some(DatapathPreference::Invalid) {
        (
            "the value is neither \"af-xdp\" nor \"fast-path\"",
            "set one of these values",
        )
    } else if !config.af_xdp.allows_annotation(&name.namespace) {
        (
            "pods in this namespace may not choose their datapath",
            "add the namespace to `annotation_namespaces` in [af_xdp]",
        )
    } else if pod.host_network {
        ("the pod uses the host's network", "turn `hostNetwork` off")
    } else if port.is_some_and(|it| it.has_limit()) {
        ("the pod has a bandwidth limit", "remove the limit")
    } else if port.is_some_and(|it| it.sockets) {
        (
            "the pod has the attachment \"xsk\"",
            "set `pods` in [ebpf] and the pod's `attach` to \"tc\"",
        )
    } else if !matches!(tc_role(config), TcRole::FastPath) {
        (
            "the fast path is off",
            "set `fast_path = true` and `pods = \"tc\"` in [ebpf]",
        )
    } else {
        return None;
    };
    Some(Problem::new(
        ObjectRef::new("v1", "Pod", name.clone()).with_uid(pod.uid.clone()),
        format!("metadata.annotations[{DATAPATH_ANNOTATION}]"),
        cause,
        "the annotation is ignored",
        format!("{fix}, or remove the annotation"),
    ))
}
