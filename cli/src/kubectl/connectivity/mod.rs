//! `kubectl viaduct connectivity`: starts test pods on the nodes, and probes pod-to-pod, Service,
//! DNS, hostPort and policy paths. The pods run in a temporary namespace, which is deleted even if
//! the test fails or is interrupted.

mod diagnosis;
mod manifest;
mod plan;
pub(crate) mod report;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, stream};
use tokio::time::sleep;
use viaduct_api::socket::to_json;
use viaduct_daemon::doctor::sample_evenly;

use self::diagnosis::{CheckResult, diagnose};
use self::manifest::{CONTAINER, manifest, pod_name};
use self::plan::{CheckBatch, NodeUnderTest, ProbeSource, ReadyPod};
use self::report::{ConnectivityReport, UnreadyPod};
use super::agents::{self, ClusterAgents, MAX_CONCURRENCY};
use super::objects::{Pod, Service};
use super::report::{ClusterReport, UnresponsiveNode};
use super::subprocess::{Container, Kubectl, KubectlError, KubectlOutput};
use crate::probe::ProbeOutcome;

/// Timeout for all test pods to become ready.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Minimum timeout for slow `kubectl` calls, such as creating or deleting the test's objects.
const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of retries, and the delay between retries, for a failed connectivity check. They
/// apply to checks that cannot succeed until a node has received an update from the API server.
const PROPAGATION_RETRIES: (usize, Duration) = (4, Duration::from_secs(2));

/// One run of the connectivity test.
pub(crate) struct ConnectivityTest {
    nodes: ClusterAgents,
    namespace: String,
    /// The hostPort that the connectivity test uses. Each node has two test pods, called `one` and
    /// `two`, and the port maps to the `one` pod.
    host_port: u16,
}

impl ConnectivityTest {
    /// Prepares a test on all nodes, or on a sample of at most `max_nodes`.
    pub(crate) fn new(mut nodes: ClusterAgents, max_nodes: Option<usize>) -> Self {
        let random = RandomState::new().hash_one(0);
        if let Some(most) = max_nodes {
            nodes.agents = sample_evenly(nodes.agents, most);
        }
        Self {
            nodes,
            namespace: format!("viaduct-connectivity-{:08x}", random >> 32),
            // Below both the default NodePort range and the ephemeral port range.
            host_port: 20_000 + u16::try_from(random % 10_000).unwrap_or(0),
        }
    }

    /// Creates the test pods, runs the probes and returns the report. Calls `progress` with a
    /// message before each slow step.
    ///
    /// # Errors
    /// Fails if no node is selected, or the test's objects cannot be created or listed.
    pub(crate) async fn run(
        &self,
        progress: fn(&str),
    ) -> anyhow::Result<ClusterReport<ConnectivityReport>> {
        let agents = &self.nodes.agents;
        ensure!(!agents.is_empty(), "no node was selected");
        let objects = manifest(&self.namespace, agents, self.host_port).to_string();
        progress(&format!(
            "creating pods on {} nodes in namespace {}",
            agents.len(),
            self.namespace
        ));
        let kubectl = self.slow_kubectl();
        let made = kubectl.call(&["create", "--filename=-"], &objects);
        let made = made.await.and_then(KubectlOutput::into_result);
        made.context("cannot create the test objects")?;
        let (pods, not_started) = self.wait_for_pods().await?;
        let words = ["services", "--namespace", &self.namespace];
        let services: Vec<Service> = kubectl.list(&words).await?;
        let service = services.into_iter().next();
        let sites: Vec<NodeUnderTest> = (1..)
            .zip(agents)
            .map(|(n, it)| test_node(n, &it.node, &pods))
            .collect();
        let isolated = pods.get(&pod_name("closed", 1));
        let batches = plan::plan(
            &sites,
            &isolated.map(Pod::pod_ips).unwrap_or_default(),
            &service.unwrap_or_default(),
            self.host_port,
        );
        let count: usize = batches.iter().map(|it| it.checks.len()).sum();
        progress(&format!("trying {count} connections"));
        let runs = batches.into_iter().map(|batch| self.run_batch(batch));
        let runs: Vec<_> = stream::iter(runs).buffered(MAX_CONCURRENCY).collect().await;
        let (mut results, mut unresponsive) = (Vec::new(), Vec::new());
        for run in runs {
            match run {
                Ok(batch_results) => results.extend(batch_results),
                Err(node) => unresponsive.push(node),
            }
        }
        let mut report = diagnose(&results, &sites).with_unresponsive(unresponsive);
        report.healthy &= not_started.is_empty();
        report.merged.namespace.clone_from(&self.namespace);
        report.merged.not_started = not_started;
        Ok(report)
    }

    /// Deletes the test's namespace, without waiting for it to go away.
    ///
    /// # Errors
    /// Fails if the deletion fails. The message gives the command for deleting it by hand.
    pub(crate) async fn remove(&self) -> anyhow::Result<()> {
        let words = [
            "delete",
            "namespace",
            &self.namespace,
            "--ignore-not-found",
            "--wait=false",
        ];
        let done = self.slow_kubectl().call(&words, "").await;
        let done = done.and_then(KubectlOutput::into_result);
        done.with_context(|| {
            let namespace = &self.namespace;
            format!("test pods may remain; to remove them: kubectl delete namespace {namespace}")
        })?;
        Ok(())
    }

    /// Returns a `kubectl` runner with a timeout of at least [`SLOW_CALL_TIMEOUT`].
    fn slow_kubectl(&self) -> Kubectl {
        Kubectl {
            timeout: SLOW_CALL_TIMEOUT.max(self.nodes.kubectl.timeout),
            ..self.nodes.kubectl.clone()
        }
    }

    /// Waits until all test pods are ready or [`STARTUP_TIMEOUT`] expires. Returns a map of the
    /// ready pods, keyed by name, and the status of each pod that is not ready.
    async fn wait_for_pods(&self) -> anyhow::Result<(BTreeMap<String, Pod>, Vec<UnreadyPod>)> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            let words = ["pods", "--namespace", &self.namespace];
            let pods: Vec<Pod> = self.nodes.kubectl.list(&words).await?;
            let (mut ready, mut others) = (BTreeMap::new(), Vec::new());
            for pod in pods {
                if pod.is_ready() {
                    ready.insert(pod.metadata.name.clone(), pod);
                    continue;
                }
                let reason = pod.not_running_reason(CONTAINER);
                others.push(UnreadyPod {
                    node: pod.spec.node_name,
                    pod: pod.metadata.name,
                    text: reason.unwrap_or_else(|| "it is not ready".to_owned()),
                });
            }
            if (others.is_empty() && !ready.is_empty()) || Instant::now() > deadline {
                return Ok((ready, others));
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Runs a batch of connectivity checks from one source, which is a pod or a node. Retries
    /// checks that might have failed because an API server update has not reached a node yet.
    async fn run_batch(&self, batch: CheckBatch) -> Result<Vec<CheckResult>, UnresponsiveNode> {
        let CheckBatch {
            source,
            node,
            checks: mut pending,
        } = batch;
        let mut results: Vec<CheckResult> = Vec::new();
        for round in 0..=PROPAGATION_RETRIES.0 {
            let probes: Vec<_> = pending.iter().map(|it| &it.probe).collect();
            let probes = to_json(&probes).to_string();
            let outcomes = self.exec_probes(&source, &node, &probes);
            let outcomes = outcomes.await.and_then(|outcomes| {
                let complete = outcomes.len() == pending.len();
                complete.then_some(outcomes).ok_or_else(|| {
                    KubectlError::failed("it did not return a result for every probe")
                })
            });
            let outcomes = outcomes.map_err(|failure| UnresponsiveNode {
                node: node.clone(),
                pod: source.to_string(),
                failure,
            })?;
            let mut again = Vec::new();
            for (check, outcome) in pending.into_iter().zip(outcomes) {
                let it = CheckResult { check, outcome };
                if round < PROPAGATION_RETRIES.0
                    && it.check.kind.needs_propagation()
                    && it.failure().is_some()
                {
                    again.push(it.check);
                } else {
                    results.push(it);
                }
            }
            pending = again;
            if pending.is_empty() {
                break;
            }
            sleep(PROPAGATION_RETRIES.1).await;
        }
        Ok(results)
    }

    async fn exec_probes(
        &self,
        source: &ProbeSource,
        node: &str,
        probes_json: &str,
    ) -> Result<Vec<ProbeOutcome>, KubectlError> {
        let args = ["probe", "ask"];
        let reply = match source {
            ProbeSource::Pod(pod) => {
                let at = Container {
                    namespace: &self.namespace,
                    pod,
                    name: CONTAINER,
                };
                agents::exec_viaduct(&self.slow_kubectl(), at, &args, probes_json).await?
            }
            ProbeSource::Node => {
                let daemon = self.nodes.agent_on(node);
                let daemon = daemon.ok_or_else(|| KubectlError::failed("its agent pod is gone"))?;
                self.nodes.run(daemon, &args, probes_json).await?
            }
        };
        serde_json::from_value(reply).map_err(|error| {
            let text = format!("cannot parse its probe results: {error}");
            KubectlError::failed(text)
        })
    }
}

/// Collects the addresses of node number `n` and of its ready test pods.
fn test_node(n: usize, node: &str, pods: &BTreeMap<String, Pod>) -> NodeUnderTest {
    let [one, two] = ["one", "two"].map(|role| pods.get(&pod_name(role, n)));
    let test_pod = |pod: &Pod| {
        let (name, addresses) = (pod.metadata.name.clone(), pod.pod_ips());
        (!addresses.is_empty()).then_some(ReadyPod { name, addresses })
    };
    NodeUnderTest {
        node: node.to_owned(),
        host: one.or(two).map(Pod::host_ips).unwrap_or_default(),
        one: one.and_then(test_pod),
        two: two.and_then(test_pod),
    }
}
