//! Decides whether this node honours a Pod's annotation `viaduct/datapath`.

use viaduct_config::Config;
use viaduct_model::{DATAPATH_ANNOTATION, DatapathPreference, ObjectName, ObjectRef, Pod, Problem};
use viaduct_reconciler::InterfaceOptions;

/// Returns whether `pod` is on this node and has the annotation.
pub(crate) fn is_annotated(config: &Config, pod: &Pod) -> bool {
    pod.datapath.is_some() && pod.is_on(&config.node.name)
}

/// Returns why an annotated pod's annotation is ignored on `port`, or on every interface if `port`
/// is `None`.
pub(crate) fn problem(
    config: &Config,
    name: &ObjectName,
    pod: &Pod,
    interface: Option<&InterfaceOptions>,
) -> Option<Problem> {
    let (cause, fix) = if pod.datapath == Some(DatapathPreference::Invalid) {
        (
            "the value is neither \"af-xdp\" nor \"fast-path\"",
            "set one of these values",
        )
    } else if !config.af_xdp.allows_annotation(&name.namespace) {
        (
            "pods in this namespace may not choose their datapath",
            "add the namespace to `annotation_namespaces` in [af_xdp] (chart value \
             afXdp.annotationNamespaces)",
        )
    } else if pod.host_network {
        ("the pod uses the host's network", "turn `hostNetwork` off")
    } else if interface.is_some_and(|it| it.has_limit()) {
        ("the pod has a bandwidth limit", "remove the limit")
    } else if !config.ebpf.fast_path {
        ("the fast path is off", "set `fast_path = true` in [ebpf]")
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
