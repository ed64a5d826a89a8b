//! Sends `explain` and `policy why` queries to the node that hosts the source pod.

use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use viaduct_api::change::ErrorReply;
use viaduct_api::explain::{Explanation, PacketVerdict, PathExplanation};
use viaduct_api::policy::PolicyWhy;
use viaduct_api::routes::Routes;
use viaduct_api::socket::to_json;

use super::agents::{AgentPod, ClusterAgents};
use super::objects::{Pod, is_object_name};
use super::subprocess::KubectlError;
use super::verbatim::Verbatim;

/// Maximum number of agents to query when looking up which node owns an IP address.
const MAX_LOOKUP_ATTEMPTS: usize = 3;

/// The JSON form of a [`PathExplanation`]. Each node's reply is serialized exactly as it was
/// received.
#[derive(Serialize)]
struct VerbatimPath<'a> {
    node: &'a str,
    sent: Verbatim<Explanation>,
    arrives: Option<VerbatimArrival<'a>>,
}

#[derive(Serialize)]
struct VerbatimArrival<'a> {
    node: &'a str,
    /// The destination node's reply, or an [`ErrorReply`].
    explained: Value,
}

impl ClusterAgents {
    /// Runs `viaduct explain` for a packet on the packet's source node. If the packet would be sent
    /// to another node, also runs the command on that node. `args` are the command's options, and
    /// `from` is the packet source given in those options.
    ///
    /// # Errors
    /// Fails if the source cannot be located, or the query to its node fails.
    pub(crate) async fn explain(
        &self,
        from: &str,
        args: &[String],
    ) -> anyhow::Result<Verbatim<PathExplanation>> {
        let agent = self.source_agent(from).await?;
        let mut command = vec!["explain"];
        command.extend(args.iter().map(String::as_str));
        let sent: Verbatim<Explanation> = self.query_with_context(agent, &command).await?;
        let path = VerbatimPath {
            node: &agent.node,
            arrives: self.explain_arrival(&sent).await,
            sent,
        };
        Ok(serde_json::from_value(to_json(&path))?)
    }

    /// Runs `viaduct explain` on a packet's destination node. `sent` is the source node's
    /// explanation of the packet. Returns `None` unless the packet is sent to a node whose agent is
    /// among those selected.
    async fn explain_arrival(&self, sent: &Explanation) -> Option<VerbatimArrival<'_>> {
        let to = sent
            .to
            .as_ref()
            .filter(|_| sent.verdict == PacketVerdict::Sent)?;
        let agent = self.agent_on(to.node.as_deref()?)?;
        // Use the packet as it was sent, after any Service DNAT.
        let args = destination_explain_args(sent);
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let explained = match self.query::<Verbatim<Explanation>>(agent, &args).await {
            Ok(reply) => to_json(&reply),
            Err(failure) => to_json(&ErrorReply {
                error: failure.text,
            }),
        };
        Some(VerbatimArrival {
            node: &agent.node,
            explained,
        })
    }

    /// Runs `viaduct policy why` for a connection on the source's node.
    ///
    /// # Errors
    /// Fails if the source cannot be located, or the query to its node fails.
    pub(crate) async fn policy_why(
        &self,
        from: &str,
        to: &str,
        port: &str,
    ) -> anyhow::Result<Verbatim<PolicyWhy>> {
        let agent = match self.source_agent(from).await {
            Ok(agent) => agent,
            // Any node can evaluate a source outside the cluster.
            Err(_) if from.parse::<IpAddr>().is_ok() => self.first_agent()?,
            Err(error) => return Err(error),
        };
        self.query_with_context(agent, &["policy", "why", from, to, port])
            .await
    }

    async fn query_with_context<T: DeserializeOwned>(
        &self,
        agent: &AgentPod,
        args: &[&str],
    ) -> anyhow::Result<T> {
        let reply = self.query(agent, args).await;
        reply.with_context(|| format!("node {}", agent.node))
    }

    fn first_agent(&self) -> anyhow::Result<&AgentPod> {
        self.agents.first().context("no node to query")
    }

    /// Returns the agent selected by `--node`. Without that flag, returns the agent on the node
    /// that hosts the source pod. `named` identifies that pod by name or by IP address.
    async fn source_agent(&self, named: &str) -> anyhow::Result<&AgentPod> {
        if self.has_selected_node() {
            return self.first_agent();
        }
        let node = match named.parse() {
            Ok(address) => self.node_of_address(address).await?,
            Err(_) => self.node_of_pod(named).await?,
        };
        self.agent_on(&node)
            .with_context(|| format!("{named} is on node {node}, which has no Viaduct pod"))
    }

    async fn node_of_pod(&self, named: &str) -> anyhow::Result<String> {
        let (namespace, name) = match named.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, named),
        };
        let sound = is_object_name(name) && namespace.is_none_or(is_object_name);
        ensure!(
            sound,
            "{named:?} is neither an address nor a pod's name (NAMESPACE/NAME)"
        );
        let selector = format!("--field-selector=metadata.name={name}");
        let mut words = vec!["pods", &selector];
        match namespace {
            Some(namespace) => words.extend(["--namespace", namespace]),
            None => words.push("--all-namespaces"),
        }
        let pods: Vec<Pod> = self.kubectl.list(&words).await?;
        match pods.as_slice() {
            [] => bail!("there is no pod {named}"),
            [pod] => {
                let node = pod.spec.node_name.clone();
                node.with_context(|| format!("pod {named} is not scheduled yet"))
            }
            _ => bail!("{} pods are named {named}: use NAMESPACE/NAME", pods.len()),
        }
    }

    /// Finds the node that owns a pod address. Any agent can answer this query, because every agent
    /// has routes to all pods.
    async fn node_of_address(&self, address: IpAddr) -> anyhow::Result<String> {
        let address = address.to_string();
        let mut last: Option<KubectlError> = None;
        for agent in self.agents.iter().take(MAX_LOOKUP_ATTEMPTS) {
            let routes: Routes = match self.query(agent, &["routes", &address]).await {
                Ok(routes) => routes,
                Err(failure) => {
                    last = Some(failure);
                    continue;
                }
            };
            if routes.local.is_some_and(|prefixes| !prefixes.is_empty()) {
                return Ok(agent.node.clone());
            }
            let node = routes.routes.first().and_then(|it| it.node.clone());
            return node.with_context(|| {
                format!(
                    "no node has a pod with the address {address}. For a client outside the \
                     cluster, use --node to name the node that receives the packet"
                )
            });
        }
        match last {
            Some(failure) => Err(failure).context("cannot find the node that has this address"),
            None => bail!("no node to query"),
        }
    }
}

/// Builds the destination node's `explain` arguments from the source node's reply.
fn destination_explain_args(sent: &Explanation) -> Vec<String> {
    let options = [
        ("from", sent.from.as_ref().map(|it| it.address.clone())),
        ("to", sent.to.as_ref().map(|it| it.address.clone())),
        ("proto", sent.protocol.map(|it| it.to_string())),
        ("sport", sent.source_port.map(|it| it.to_string())),
        ("dport", sent.port.map(|it| it.to_string())),
        ("size", sent.size.map(|it| it.to_string())),
    ];
    let options = options.into_iter();
    // The `--name=value` form keeps a value from a node from being parsed as an option.
    let options = options.filter_map(|(name, it)| Some(format!("--{name}={}", it?)));
    ["explain".to_owned()].into_iter().chain(options).collect()
}

#[cfg(test)]
mod tests {
    use viaduct_api::explain::{PacketEnd, ProbeProtocol};

    use super::*;

    #[test]
    fn destination_node_explains_the_same_packet() {
        let end = |address: &str| PacketEnd {
            address: address.into(),
            ..PacketEnd::default()
        };
        let sent = Explanation {
            from: Some(end("10.0.1.2")),
            to: Some(end("--json")),
            protocol: Some(ProbeProtocol::Icmp),
            size: Some(84),
            ..Explanation::default()
        };
        assert_eq!(
            destination_explain_args(&sent),
            [
                "explain",
                "--from=10.0.1.2",
                "--to=--json",
                "--proto=icmp",
                "--size=84"
            ]
        );
    }
}
