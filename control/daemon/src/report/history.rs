//! The reply to a request for the connection history.

use viaduct_api::history::{ClusterAddresses, History, HistoryPod};

use crate::flows::{FlowsHandle, history_pod};
use crate::orchestrator::StateSnapshot;

/// Returns the history of the last `seconds`, with the node's running pods and addresses.
pub(crate) fn history(flows: &FlowsHandle, seconds: u64, state: &StateSnapshot) -> History {
    let (mut history, config) = (flows.history(seconds), state.desired.config());
    history.node.clone_from(&config.node.name);
    let running =
        (state.pods.iter()).filter(|(_, it)| !it.host_network && !it.addresses.is_empty());
    history.pods.extend(running.map(|(name, pod)| HistoryPod {
        running: pod.addresses.clone(),
        ..history_pod(name, pod)
    }));
    let cluster = state.cluster.as_ref().map(|it| &it.cluster);
    let node = cluster.and_then(|it| it.nodes.get(&config.node.name));
    let api_servers = (cluster.iter().flat_map(|it| &it.slices))
        .filter(|(name, it)| (&*name.namespace, &*it.service) == ("default", "kubernetes"))
        .flat_map(|(_, slice)| {
            let endpoints = slice.endpoints.iter();
            endpoints.flat_map(|it| slice.ports.iter().map(|port| it.socket_addr(port.port)))
        });
    let pod_cidrs = config
        .networks
        .iter()
        .take(1)
        .flat_map(|it| &it.cluster_prefixes);
    history.addresses = ClusterAddresses {
        node: node.map(|it| it.addresses.clone()).unwrap_or_default(),
        api_servers: api_servers.collect(),
        dns: config.dns.iter().flat_map(|it| it.listen.clone()).collect(),
        pod_cidrs: pod_cidrs.map(ToString::to_string).collect(),
    };
    history
}
