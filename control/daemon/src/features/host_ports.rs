//! Reports the hostPorts that overlap a Service's port or a later host socket, as a [`Feature`].
//!
//! Neither can be refused. The API server allocates NodePorts without regard to hostPorts. A socket
//! that reserved the port would close at each restart, and would let pods use up the host's
//! ephemeral ports.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use viaduct_config::Config;
use viaduct_model::{ObjectName, ObjectRef, Problem};
use viaduct_reconciler::HostPort;

use super::{Context, Feature, FeatureStatus, Health};
use crate::exposition::Metrics;
use crate::orchestrator::StateSnapshot;
use crate::problem::{NodeProblem, Subject};
use crate::state::desired::host_sockets;
use crate::state::local_pods::object_name;
use crate::util::watch::wait_for_change;

/// The kernel reports no new sockets, so they are polled while the node has a hostPort.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The default of the API server's `--service-node-port-range`.
const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;

#[derive(Default)]
pub(super) struct HostPorts(watch::Sender<Arc<Overlaps>>);

/// The first overlap of each container.
#[derive(Default)]
struct Overlaps {
    of_pods: Vec<Problem>,
    /// Those of containers that have no Pod object.
    of_node: Vec<NodeProblem>,
}

/// One of a container's hostPorts.
struct Mapping<'a> {
    container: &'a str,
    pod: Option<&'a ObjectName>,
    port: HostPort,
}

impl Feature for HostPorts {
    fn run<'a>(&'a self, context: &'a Context<'_>) -> LocalBoxFuture<'a, Infallible> {
        let mut states = context.states.clone();
        Box::pin(async move {
            loop {
                let state = states.borrow_and_update().clone();
                if (state.desired.containers()).all(|(_, it)| it.port_mappings.is_empty()) {
                    drop(state);
                    self.0.send_replace(Arc::default());
                    wait_for_change(Some(&mut states)).await;
                    continue;
                }
                let found = spawn_blocking(move || overlaps(&state)).await;
                let found = Arc::new(found.unwrap_or_default());
                let known = self.0.send_replace(Arc::clone(&found));
                // The problems of objects are logged with all others.
                for problem in (found.of_node.iter()).filter(|it| !known.of_node.contains(it)) {
                    tracing::warn!(fix = problem.fix.as_deref(), "{}", problem.text);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn status(&self) -> Box<dyn FeatureStatus> {
        Box::new(self.0.borrow().clone())
    }
}

impl FeatureStatus for Arc<Overlaps> {
    fn problems(&self, health: &mut Health) {
        health.pods.extend_from_slice(&self.of_pods);
        health.node.extend_from_slice(&self.of_node);
    }

    fn metrics(&self, _: &Config, _: &mut Metrics) {}
}

fn overlaps(state: &StateSnapshot) -> Overlaps {
    let pods: BTreeMap<_, _> = (state.desired.containers())
        .filter_map(|(entry, it)| Some((entry.name.as_deref()?, object_name(it.pod.as_ref()?))))
        .collect();
    let mut by_number = BTreeMap::<u16, Vec<_>>::new();
    for (container, ports) in state.desired.host_ports() {
        for port in ports {
            let pod = pods.get(container);
            let mapping = Mapping {
                container,
                pod,
                port,
            };
            by_number.entry(port.port).or_default().push(mapping);
        }
    }
    let at = |number: u16| by_number.get(&number).into_iter().flatten();
    let mut found = BTreeMap::new();
    let node = (state.cluster.as_ref())
        .and_then(|it| it.cluster.nodes.get(&state.desired.config().node.name));
    for (frontend, service) in state.services.iter().flat_map(|it| it.iter()) {
        let address = frontend.address;
        let is_local = || {
            service.node_port || node.is_some_and(|it| it.ips().listed().any(|it| it == address))
        };
        for mapping in at(frontend.port).filter(|it| it.port.protocol == frontend.protocol) {
            if mapping.port.host.map_or_else(is_local, |it| it == address) {
                let rival = format!("Service {} at {address}", service.name);
                let effect = "the Service gets that traffic";
                (found.entry(mapping.container)).or_insert((mapping, rival, effect));
            }
        }
    }
    for socket in host_sockets::of_servers() {
        // Runtimes without pods, such as podman, bind the port themselves.
        let of_pods = at(socket.address.port()).filter(|it| it.pod.is_some());
        for mapping in of_pods.filter(|it| socket.conflicts_with(&it.port)) {
            let rival = format!("a process of the host at {}", socket.address);
            let effect = "the pod gets that traffic";
            (found.entry(mapping.container)).or_insert((mapping, rival, effect));
        }
    }
    // Beside kube-proxy, the agent may not know the Services.
    if state.services.is_none() && state.desired.config().has_api_servers() {
        for mapping in by_number.range(NODE_PORTS).flat_map(|(_, it)| it) {
            let rival = "the default NodePort range".to_owned();
            let effect = "a Service with that NodePort would get the traffic";
            (found.entry(mapping.container)).or_insert((mapping, rival, effect));
        }
    }
    let mut all = Overlaps::default();
    for (mapping, rival, effect) in found.into_values() {
        let HostPort { port, protocol, .. } = mapping.port;
        let cause = format!("hostPort {port} ({protocol}) is also a port of {rival}");
        let fix = "give one of them another port";
        if let Some(pod) = mapping.pod.filter(|_| state.cluster.is_some()) {
            let pod = ObjectRef::new("v1", "Pod", pod.clone());
            all.of_pods
                .push(Problem::new(pod, "spec.containers", cause, effect, fix));
        } else {
            let text = format!("{}: {cause}; {effect}", mapping.container);
            all.of_node
                .push(NodeProblem::minor(Subject::Pod, text, Some(fix.to_owned())));
        }
    }
    all
}
