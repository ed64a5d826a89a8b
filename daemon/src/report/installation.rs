//! Reports problems in how Viaduct fits into the node: its container runtime, kube-proxy and the
//! kind of underlay.

use viaduct_model::ObjectName;

use super::ReportView;
use super::problem::NodeProblem;

pub(super) fn problems(view: &ReportView<'_>) -> impl Iterator<Item = NodeProblem> {
    kube_proxy(view).into_iter().chain(needs_ethernet(view))
}

pub(super) fn unused_plugin(view: &ReportView<'_>) -> Option<NodeProblem> {
    let pod = view.overdue_pod.as_ref()?;
    let text = format!(
        "pod {pod} is waiting for an IP, but the container runtime has never called the CNI plugin"
    );
    let fix = "`kubectl describe pod` shows why. If the runtime cannot find the plugin, set the \
               chart values cni.binDir and cni.confDir to the directories that `crictl info` \
               shows; Debian's containerd uses /usr/lib/cni";
    Some(NodeProblem::minor("pod", text, Some(fix.to_owned())).with_key("plugin".to_owned()))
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
        NodeProblem::minor("service", text, Some(fix.to_owned())).with_key("kube-proxy".to_owned()),
    )
}

/// Reports the configured features that the kernel fallback alone does not provide.
fn needs_ethernet(view: &ReportView<'_>) -> Option<NodeProblem> {
    view.agent.underlay.filter(|it| !it.is_ethernet)?;
    let config = view.config();
    let mut missing = Vec::new();
    if config.pods.iter().any(viaduct_config::Endpoint::has_limit) {
        missing.push("bandwidth limits are not enforced");
    }
    if config.networks.len() > 1 {
        missing.push("additional networks do not reach other nodes");
    }
    let (name, effects) = (&config.underlay.interface, missing.join(", and "));
    let text = format!("the underlay {name} has no Ethernet framing, so {effects}");
    let fix =
        "set `interface` in [underlay] to an Ethernet interface, or do without these features";
    (!missing.is_empty()).then(|| NodeProblem::minor("underlay", text, Some(fix.to_owned())))
}
