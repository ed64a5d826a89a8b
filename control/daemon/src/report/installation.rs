//! Reports problems in how Viaduct fits into the node: its container runtime, kube-proxy, the
//! kind of underlay and its files.

use viaduct_model::ObjectName;

use super::ReportView;
use crate::problem::{NodeProblem, Subject};

pub(super) fn problems(view: &ReportView<'_>) -> impl Iterator<Item = NodeProblem> {
    let host = kube_proxy(view).into_iter().chain(needs_ethernet(view));
    host.chain(super::storage::problems(view))
}

pub(super) fn unused_plugin(view: &ReportView<'_>) -> Option<NodeProblem> {
    let pod = view.overdue_pod.as_ref()?;
    let text = format!(
        "pod {pod} is waiting for an IP, but the container runtime has never called the CNI plugin"
    );
    let fix = "`kubectl describe pod` shows why. If the runtime cannot find the plugin, set the \
               chart values cni.binDir and cni.confDir to the directories that `crictl info` \
               shows; Debian's containerd uses /usr/lib/cni";
    Some(NodeProblem::minor(Subject::Pod, text, Some(fix.to_owned())).with_key("plugin".to_owned()))
}

/// Reports a kube-proxy pod that runs on this node although Viaduct proxies the Services.
fn kube_proxy(view: &ReportView<'_>) -> Option<NodeProblem> {
    let config = view.config();
    let cluster = view.state.cluster.as_ref().filter(|_| config.services)?;
    let named = |name: &str| ObjectName {
        namespace: "kube-system".into(),
        name: name.into(),
    };
    // "." follows "-" in ASCII.
    let mut pods = (cluster.cluster.pods).range(named("kube-proxy-")..named("kube-proxy."));
    let (pod, _) = pods.find(|(_, it)| {
        it.host_network && !it.addresses.is_empty() && it.is_on(&config.node.name)
    })?;
    let text =
        format!("kube-proxy runs on this node ({pod}), although Viaduct proxies the Services");
    let fix = "delete its DaemonSet. `kubeadm upgrade` installs it again unless the \
               ClusterConfiguration in the ConfigMap kubeadm-config has `proxy: {disabled: true}`";
    Some(
        NodeProblem::minor(Subject::Service, text, Some(fix.to_owned()))
            .with_key("kube-proxy".to_owned()),
    )
}

/// Reports additional networks, which the kernel fallback does not forward.
fn needs_ethernet(view: &ReportView<'_>) -> Option<NodeProblem> {
    let config = view.config();
    view.agent
        .underlay
        .filter(|it| !it.is_ethernet && config.networks.len() > 1)?;
    let text = format!(
        "the underlay {} has no Ethernet framing, so additional networks do not reach other nodes",
        config.underlay.interface
    );
    let fix = "set `interface` in [underlay] to an Ethernet interface";
    Some(NodeProblem::minor(
        Subject::Underlay,
        text,
        Some(fix.to_owned()),
    ))
}
