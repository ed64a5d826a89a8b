//! Finds and queries the agents, which are the pods of the DaemonSet in `deploy/`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use futures::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::aggregate::ClusterQuery;
use super::objects::{Pod, is_object_name};
use super::proxy::ExecProxy;
use super::report::{ClusterReport, UnresponsiveNode};
use super::subprocess::{Container, Kubectl, KubectlError, KubectlErrorKind};

/// Maximum number of concurrent `kubectl exec` calls.
pub(super) const MAX_CONCURRENCY: usize = 16;
/// The label selector and container name of the agent pods. Both must match
/// `deploy/daemonset.yaml`.
const SELECTOR: &str = "--selector=app.kubernetes.io/name=viaduct";
const CONTAINER: &str = "viaduct";

/// Options that select the agents to query.
#[derive(Clone, Debug)]
pub(crate) struct AgentSelector {
    /// The namespace of the DaemonSet.
    pub(crate) namespace: String,
    /// The only node to query, or `None` for all nodes.
    pub(crate) node: Option<String>,
    /// The directory of the agents' control sockets, or `None` for the default.
    pub(crate) directory: Option<String>,
}

/// The agent's pod on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AgentPod {
    pub(super) node: String,
    pub(super) pod: String,
    pub(super) image: String,
    /// The reason that the container is not running, or `None` if it is.
    not_running: Option<String>,
}

/// The agent pods that the user selected, and the `kubectl` wrapper that runs commands in those
/// pods.
#[derive(Debug)]
pub(crate) struct ClusterAgents {
    pub(super) kubectl: Kubectl,
    selector: AgentSelector,
    pub(super) agents: Vec<AgentPod>,
}

impl ClusterAgents {
    /// Finds the agent pods that match `selector`.
    ///
    /// # Errors
    /// Fails if the pods cannot be listed, or none match.
    pub(crate) async fn find(kubectl: Kubectl, selector: AgentSelector) -> anyhow::Result<Self> {
        let words = ["pods", SELECTOR, "--namespace", &selector.namespace];
        let pods = kubectl.list(&words).await;
        let pods: Vec<Pod> = pods.context("cannot list the agent pods")?;
        let mut agents = agent_pods(&pods);
        if agents.is_empty() {
            bail!(
                "no Viaduct pods in namespace {}: if it is installed in another, pass that with \
                 --viaduct-namespace",
                selector.namespace
            );
        }
        if let Some(node) = &selector.node {
            agents.retain(|it| it.node == *node);
            if agents.is_empty() {
                bail!("no Viaduct pod on node {node}");
            }
        }
        Ok(Self {
            kubectl,
            selector,
            agents,
        })
    }

    /// Returns the agent pod on `node`.
    pub(super) fn agent_on(&self, node: &str) -> Option<&AgentPod> {
        self.agents.iter().find(|it| it.node == node)
    }

    /// Returns whether the user selected a node with `--node`.
    pub(super) fn has_selected_node(&self) -> bool {
        self.selector.node.is_some()
    }

    /// Runs a `viaduct` subcommand with `-o json` on one agent, and decodes the reply.
    pub(super) async fn query<T: DeserializeOwned>(
        &self,
        agent: &AgentPod,
        args: &[&str],
    ) -> Result<T, KubectlError> {
        self.query_through(None, agent, args).await
    }

    /// Like [`Self::query`], but tries `proxy` first. The subcommand may therefore run twice.
    pub(super) async fn query_through<T: DeserializeOwned>(
        &self,
        proxy: Option<&ExecProxy>,
        agent: &AgentPod,
        args: &[&str],
    ) -> Result<T, KubectlError> {
        let mut command = args.to_vec();
        command.extend(["-o", "json"]);
        if let Some(directory) = &self.selector.directory {
            command.extend(["--directory", directory]);
        }
        if let Some(proxy) = proxy.filter(|_| agent.not_running.is_none()) {
            let exec = Box::pin(proxy.exec_viaduct(self.container(agent), &command));
            let stdout = self.kubectl.with_timeout(exec).await?;
            if let Some(reply) = stdout.and_then(|it| serde_json::from_slice(&it).ok()) {
                return Ok(reply);
            }
        }
        let reply = self.run(agent, &command, "").await?;
        serde_json::from_value(reply).map_err(|error| KubectlError::undecodable(&error))
    }

    fn container<'a>(&'a self, agent: &'a AgentPod) -> Container<'a> {
        Container {
            namespace: &self.selector.namespace,
            pod: &agent.pod,
            name: CONTAINER,
        }
    }

    /// Runs `viaduct` in an agent's container, and parses its JSON output.
    pub(super) async fn run(
        &self,
        agent: &AgentPod,
        args: &[&str],
        input: &str,
    ) -> Result<Value, KubectlError> {
        if let Some(obstacle) = &agent.not_running {
            return Err(KubectlError::new(
                KubectlErrorKind::NotRunning,
                obstacle.clone(),
            ));
        }
        exec_viaduct(&self.kubectl, self.container(agent), args, input).await
    }

    /// Runs a query on all agents and merges the replies. A node is listed as unresponsive if the
    /// query fails there or its reply cannot be decoded.
    pub(crate) async fn query_all<S, M>(
        &self,
        query: &ClusterQuery<S, M>,
        args: &[&str],
    ) -> ClusterReport<M> {
        let names: BTreeSet<String> = self.agents.iter().map(|it| it.node.clone()).collect();
        let results = self.agents.iter().map(|agent| {
            let names = &names;
            async move {
                let reply = self.query(agent, &[&[query.command], args].concat()).await;
                let summary = reply.and_then(|reply| {
                    (query.summarize)(&agent.node, reply, names)
                        .map_err(|error| KubectlError::undecodable(&error))
                });
                (agent, summary)
            }
        });
        let results: Vec<_> = stream::iter(results)
            .buffered(MAX_CONCURRENCY)
            .collect()
            .await;
        let (mut summaries, mut unresponsive) = (Vec::new(), Vec::new());
        for (agent, result) in results {
            let (node, pod) = (agent.node.clone(), agent.pod.clone());
            match result {
                Ok(summary) => summaries.push((node, summary)),
                Err(failure) => unresponsive.push(UnresponsiveNode { node, pod, failure }),
            }
        }
        (query.merge)(summaries).with_unresponsive(unresponsive)
    }
}

/// Runs `viaduct` in a container through `kubectl exec`, and parses its JSON output.
pub(super) async fn exec_viaduct(
    kubectl: &Kubectl,
    container: Container<'_>,
    args: &[&str],
    input: &str,
) -> Result<Value, KubectlError> {
    let exec = [
        "exec",
        container.pod,
        "--namespace",
        container.namespace,
        "--container",
        container.name,
    ];
    let stdin: &[&str] = if input.is_empty() { &[] } else { &["--stdin"] };
    let args = [&exec[..], stdin, &["--", "viaduct"], args].concat();
    let output = kubectl.call(&args, input).await?;
    // Some commands print a valid reply and exit nonzero to signal a problem.
    match (parse_reply(&output.stdout), output.failure) {
        (Some(answer), _) => Ok(answer),
        (None, Some(failure)) => Err(failure),
        (None, None) => Err(KubectlError::failed(
            "its response is not JSON: does it run another version?",
        )),
    }
}

/// Parses `text` as JSON. A single value is returned as it is, and a sequence of values is returned
/// as an array. Returns `None` if `text` is empty or invalid.
fn parse_reply(text: &[u8]) -> Option<Value> {
    let values = serde_json::Deserializer::from_slice(text).into_iter();
    let mut values: Vec<Value> = values.collect::<Result<_, _>>().ok()?;
    match values.len() {
        0 => None,
        1 => values.pop(),
        _ => Some(Value::Array(values)),
    }
}

/// Picks one agent pod per node from a pod list, preferring a running one. The result is sorted by
/// node name.
fn agent_pods(pods: &[Pod]) -> Vec<AgentPod> {
    let mut found = BTreeMap::<String, AgentPod>::new();
    // Skip invalid names, which `kubectl` could mistake for options.
    for pod in pods.iter().filter(|it| is_object_name(&it.metadata.name)) {
        let name = &pod.metadata.name;
        let agent = AgentPod {
            // An unscheduled pod is listed under its own name.
            node: pod.spec.node_name.as_ref().unwrap_or(name).clone(),
            pod: name.clone(),
            image: pod.image(CONTAINER).unwrap_or_default().to_owned(),
            not_running: pod.not_running_reason(CONTAINER),
        };
        let other = found.get(&agent.node);
        if other.is_none_or(|it| it.not_running.is_some()) {
            found.insert(agent.node.clone(), agent);
        }
    }
    found.into_values().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kubectl::subprocess::decode_items;

    fn pod(name: &str, node: &str, state: &Value) -> Value {
        json!({
            "metadata": { "name": name },
            "spec": { "nodeName": node, "containers": [{ "name": "viaduct", "image": "i:1" }] },
            "status": { "phase": "Running", "containerStatuses": [{ "name": "viaduct", "state": state }] },
        })
    }

    #[test]
    fn picks_one_agent_per_node_preferring_running_pods() {
        let running = json!({ "running": {} });
        let crashed = json!({ "waiting": { "reason": "CrashLoopBackOff", "message": "back-off" } });
        let pods = json!({ "items": [
            pod("a-old", "a", &crashed),
            pod("a-new", "a", &running),
            pod("a-older", "a", &json!({})),
            pod("b-1", "b", &crashed),
            pod("--kubeconfig=/x", "c", &running),
            pod("", "c", &running),
            { "metadata": { "name": "pending" }, "status": { "phase": "Pending" } },
            { "metadata": 7, "spec": [] },
            "text", null,
        ]});
        let decode = |list: &Value| decode_items::<Pod>(list.to_string().as_bytes());
        let found = agent_pods(&decode(&pods).expect("a list"));
        let names: Vec<_> = found.iter().map(|it| (&*it.node, &*it.pod)).collect();
        assert_eq!(
            names,
            [("a", "a-new"), ("b", "b-1"), ("pending", "pending")]
        );
        assert_eq!(
            (found[0].image.as_str(), &found[0].not_running),
            ("i:1", &None)
        );
        let why = |at: usize| found[at].not_running.clone().unwrap_or_default();
        assert_eq!(
            why(1),
            "its pod is not running (CrashLoopBackOff: back-off)"
        );
        assert_eq!(why(2), "its pod is not running (Pending)");
        for other in [json!(null), json!([]), json!({ "items": {} })] {
            assert!(decode(&other).unwrap_or_default().is_empty());
        }
    }

    #[test]
    fn parses_single_and_line_delimited_json_replies() {
        assert_eq!(parse_reply(b"{\"a\": 1}\n"), Some(json!({ "a": 1 })));
        assert_eq!(
            parse_reply(b"{\"a\": 1}\n{\"a\": 2}\n"),
            Some(json!([{ "a": 1 }, { "a": 2 }]))
        );
        for other in ["", "{", "{} x", &"[".repeat(10_000)] {
            assert_eq!(parse_reply(other.as_bytes()), None);
        }
    }
}
