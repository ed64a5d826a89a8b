//! Collects the agents' connection histories, and the Services, for the map and for policies.

use std::pin::pin;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::time::{Instant, sleep_until};
use viaduct_api::history::History;
use viaduct_map::Observations;

use super::agents::{ClusterAgents, MAX_CONCURRENCY};
use super::proxy::ExecProxy;

/// How often partial results are passed on, so that a slow node does not delay the picture.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(1500);

impl ClusterAgents {
    /// Updates `seen` with the last `seconds` of each node's history. Calls `progress` while
    /// responses are outstanding.
    pub(crate) async fn observe(
        &self,
        seconds: u64,
        seen: &mut Observations,
        progress: impl Fn(&Observations),
    ) {
        let mut due = Instant::now() + PROGRESS_INTERVAL;
        seen.warnings.clear();
        let services = self.kubectl.list(&["services", "--all-namespaces"]);
        let (services, proxy) = tokio::join!(Box::pin(services), ExecProxy::start(&self.kubectl));
        let proxy = proxy.as_ref();
        seen.services = Some(services.unwrap_or_else(|error| {
            seen.warnings.push(format!(
                "Connections through Services may be missing: {error}"
            ));
            Vec::new()
        }));
        if self.has_selected_node() {
            seen.warnings
                .push("Only one node was queried, because of --node.".to_owned());
        }
        seen.histories
            .retain(|node, _| self.agent_on(node).is_some());
        seen.unresponsive
            .retain(|node, _| self.agent_on(node).is_some());
        for agent in self
            .agents
            .iter()
            .filter(|it| !seen.histories.contains_key(&it.node))
        {
            let entry = seen.unresponsive.entry(agent.node.clone());
            entry.or_insert_with(|| "no response yet".to_owned());
        }
        let args = ["history", &seconds.to_string()];
        let queries = stream::iter(&self.agents).map(|agent| async move {
            (
                agent.node.clone(),
                self.query_through::<History>(proxy, agent, &args).await,
            )
        });
        let mut replies = pin!(queries.buffer_unordered(MAX_CONCURRENCY));
        loop {
            tokio::select! {
                reply = replies.next() => match reply {
                    Some((node, reply)) => seen.set(node, reply.map_err(|it| describe(it.text))),
                    None => return,
                },
                () = sleep_until(due) => {
                    progress(seen);
                    due = Instant::now() + PROGRESS_INTERVAL;
                }
            }
        }
    }
}

fn describe(error: String) -> String {
    if error.contains("unrecognized subcommand") {
        return "the agent is too old to report its history".to_owned();
    }
    error
}
