//! Merges the pods and routes of all sources, and sends them to the reconciler.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Orchestrator;
use crate::state::desired::DesiredState;
use crate::state::merge::MergeResult;

/// How long the routes that a previous agent left in the kernel are kept after the first gossip
/// peer responds. The delay lets the other nodes' gossip records arrive.
const CONVERGENCE: Duration = Duration::from_secs(10);

impl Orchestrator {
    /// Merges the latest gossip records and Node objects, and applies the resulting routes.
    pub(super) async fn sync_routes(&mut self) {
        let cluster = self.state.cluster.as_ref();
        self.learned = cluster.map(|it| Arc::clone(&it.cluster));
        let merged = self.merged_with(&self.state.desired);
        let again = self.state.problem.is_some();
        if merged == *self.state.merged && !again {
            return;
        }
        let same = merged.wanted == self.state.merged.wanted && !again;
        let done = if same {
            Ok(())
        } else {
            let desired = Arc::clone(&self.state.desired);
            self.reconfigure(&desired, &merged).await
        };
        match done {
            Ok(()) => self.commit(merged),
            Err(error) => self.report_sync_error(&format!("{error:#}")),
        }
    }

    /// Merges `desired` with the current gossip records and cluster state, without applying the
    /// result.
    pub(super) fn merged_with(&self, desired: &DesiredState) -> MergeResult {
        let nodes = self.gossip.as_ref().map(|(_, nodes)| nodes.borrow());
        let own = self.announcer.underlay_addresses();
        let cluster = self.state.cluster.as_ref();
        let mut merged = MergeResult::new(desired, own, nodes.as_deref(), cluster);
        merged.apply_annotations(desired, self.annotated_pods.matching());
        merged
    }

    /// Sends the pods and routes to the reconciler. A pod's network policies are installed before
    /// the pod is added, and stay installed until the pod has been removed.
    pub(super) async fn reconfigure(
        &mut self,
        desired: &DesiredState,
        merged: &MergeResult,
    ) -> anyhow::Result<()> {
        let after = self.policies_with(Arc::new(desired.clone())).await;
        let both = after.as_ref().map(|after| {
            let before = self.policies.as_ref();
            before.map_or_else(|| Arc::clone(after), |it| Arc::new(after.merged_with(it)))
        });
        self.sync_egress(Some(desired)).await;
        self.set_policies(both).await;
        let wanted = merged.wanted.clone();
        let done = self.agent.reconfigure(wanted.ports, wanted.routes).await;
        if done.is_ok() {
            self.set_policies(after).await;
        }
        Ok(done?)
    }

    /// Stores the pods and routes that were merged from all sources, after they have been applied.
    /// Then publishes a new snapshot of the agent's state.
    pub(super) fn commit(&mut self, merged: MergeResult) {
        merged.log_new_rejections(&self.state.merged);
        if let Some((gossip, _)) = &self.gossip {
            gossip.set_allowed_addresses(&merged.gossip_addresses);
        }
        self.state.has_had_node_route |= merged.has_node_route();
        self.state.merged = Arc::new(merged);
        self.state.problem = None;
        self.published.send_replace(self.state.clone());
    }

    /// Reports that an update of the routes could not be applied. The previous routes stay in use,
    /// and the update is retried when the reconciler's status is next polled.
    fn report_sync_error(&mut self, why: &str) {
        if self.state.problem.as_deref() != Some(why) {
            tracing::error!("updates from other nodes are not being applied: {why}");
            self.state.problem = Some(why.into());
            self.published.send_replace(self.state.clone());
        }
    }

    /// Drops the routes that a previous agent left in the kernel, once current routes have been
    /// learned. Current routes are learned from the API servers if the agent uses any, and
    /// otherwise from gossip.
    pub(super) async fn expire_inherited(&mut self) {
        let desired = &self.state.desired;
        if desired.inherited().is_empty() {
            return;
        }
        let config = desired.config();
        if let Some((_, nodes)) = &self.gossip {
            let nodes = nodes.borrow();
            let mut others = nodes.iter().filter(|(name, _)| **name != config.node.name);
            if others.any(|(_, node)| node.answers) {
                self.joined.get_or_insert_with(Instant::now);
            }
        }
        let synced = if config.has_api_servers() {
            self.state.cluster.as_ref().is_some_and(|it| it.synced)
        } else {
            self.joined.is_some_and(|it| it.elapsed() >= CONVERGENCE)
        };
        if synced {
            self.state.desired = Arc::new(desired.without_inherited());
            self.published.send_replace(self.state.clone());
            self.sync_routes().await;
        }
    }
}
