//! Decides which pod interfaces get memif.
//!
//! A network namespace has one socket. A `memif_ports` key or CNI argument takes precedence over
//! the Pod's annotation, which applies to the pod's interface in its first network.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use viaduct_cni::protocol::PodName;
use viaduct_config::{Config, Endpoint, MemifPorts};
use viaduct_model::{Cluster, ObjectName, Objects, Pod};
use viaduct_reconciler::InterfaceOptions;

use super::checkpoint::ContainerRecord;
use super::desired::DesiredState;
use super::local_pods::{has_uid_of, object_name};
use super::pod_datapath::belongs_to;
use crate::kubernetes::memif_annotation::{
    MemifProblem, Refusal, check, check_enabled, check_request,
};

/// Sets `memif_ports` and `netns` in exactly those `interfaces` that get memif. Returns the refused
/// requests of running pods.
pub(super) fn apply(
    desired: &DesiredState,
    pods: &Objects<ObjectName, Pod>,
    interfaces: &mut [InterfaceOptions],
) -> Vec<MemifProblem> {
    let config = desired.config();
    let containers: HashMap<&str, &ContainerRecord> = (desired.containers())
        .filter_map(|(entry, it)| Some((entry.name.as_deref()?, it)))
        .collect();
    let mut interfaces: Vec<&mut InterfaceOptions> = interfaces.iter_mut().collect();
    interfaces.sort_by_key(|it| it.network);
    let (mut problems, mut served) = (Vec::new(), HashSet::new());
    let mut grant = |endpoint: &mut Endpoint, wanted: MemifPorts| -> Result<(), Refusal> {
        if let Some(container) = containers.get(endpoint.name.as_str()) {
            endpoint.netns = container.netns_path().map(Path::to_owned);
        }
        let fix = "recreate the pod, or set `netns` in its entry";
        let unknown = || Refusal::new("the pod's network namespace is unknown", fix);
        if served.insert(endpoint.netns.clone().ok_or_else(unknown)?) {
            endpoint.memif_ports = Some(wanted);
        }
        Ok(())
    };
    for interface in &mut interfaces {
        let endpoint = &mut interface.endpoint;
        let request = match containers.get(endpoint.name.as_str()) {
            Some(container) => {
                let namespace = container.pod.as_ref().map(|it| it.namespace.as_str());
                (container.memif_ports.as_deref()).map(|it| check_request(config, namespace, it))
            }
            None => (endpoint.memif_ports.take()).map(|it| check_enabled(config).map(|()| it)),
        };
        if let Some(request) = request
            && let Err(refusal) = request.and_then(|it| grant(endpoint, it))
        {
            problems.push(MemifProblem::Interface(endpoint.name.clone(), refusal));
        }
    }
    for (name, pod) in pods {
        let Some(request) = check(config, name, pod) else {
            continue;
        };
        let runs_on_host = pod.host_network && !pod.addresses.is_empty();
        let mut refusal = request.clone().err().filter(|_| runs_on_host);
        for interface in &mut interfaces {
            let container = containers.get(interface.name.as_str());
            if interface.memif_ports.is_none()
                && belongs_to(
                    interface,
                    container.and_then(|it| it.pod.as_ref()),
                    name,
                    pod,
                )
            {
                let granted = request
                    .clone()
                    .and_then(|it| grant(&mut interface.endpoint, it));
                refusal = refusal.or(granted.err());
            }
        }
        problems.extend(refusal.map(|it| MemifProblem::Annotation(name.clone(), it)));
    }
    problems
}

/// Returns whether a new pod may have a memif annotation that the API server has yet to report.
pub(crate) fn awaits_object(config: &Config, cluster: Option<&Cluster>, name: &PodName) -> bool {
    let pod = cluster.and_then(|it| it.pods.get(&object_name(name)));
    config.has_api_servers()
        && config.memif.allows(&name.namespace)
        && !pod.is_some_and(|it| it.is_on(&config.node.name) && has_uid_of(it, name))
}
