//! The orchestrator's interface: snapshots of the desired state, and requests to change it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};
use viaduct_api::change::EntryKind;
use viaduct_cni::protocol::AttachmentId;
use viaduct_config::Endpoint;

use super::plan::NodePlan;
use crate::domains::DomainPolicies;
use crate::policy::PolicyView;
use crate::state::checkpoint::ContainerRecord;
use crate::state::desired::DesiredState;
use crate::util::host_addresses::HostAddresses;

/// A snapshot of the desired state and its installed plan, to which it dereferences.
#[derive(Clone)]
pub(crate) struct StateSnapshot {
    pub(crate) desired: Arc<DesiredState>,
    pub(crate) plan: Arc<NodePlan>,
    /// Whether this agent has had a route to another node since its start.
    pub(crate) has_had_node_route: bool,
    /// The names that local pods have resolved. They change without a new snapshot.
    pub(crate) domains: Option<Arc<DomainPolicies>>,
    /// The error that prevents updates from other nodes from being applied, if any.
    pub(crate) problem: Option<Arc<str>>,
    /// The error that prevents the checkpoint from being written, if any.
    pub(crate) unsaved: Option<Arc<str>>,
    /// The errors of the last reload.
    pub(crate) reload_errors: Arc<[String]>,
}

impl Deref for StateSnapshot {
    type Target = NodePlan;

    fn deref(&self) -> &NodePlan {
        &self.plan
    }
}

impl StateSnapshot {
    /// Returns whether this node has a Node object.
    pub(crate) fn has_node(&self) -> bool {
        let name = &self.desired.config().node.name;
        (self.cluster.as_ref()).is_some_and(|it| it.cluster.nodes.contains_key(name))
    }

    /// Returns the host's addresses that the plan was derived from. Reads them if it needs none.
    pub(crate) fn host_addresses(&self) -> Arc<HostAddresses> {
        if !self.host.all.is_empty() {
            return Arc::clone(&self.host);
        }
        Arc::new(HostAddresses::read().unwrap_or_default())
    }

    /// Returns the view of the cluster against which this node evaluates network policies.
    ///
    /// # Errors
    /// If this node does not enforce network policies.
    pub(crate) fn policy_view(&self) -> anyhow::Result<PolicyView> {
        anyhow::ensure!(
            self.cluster.is_some(),
            "this node watches no cluster: its configuration has no [kubernetes]"
        );
        let cluster = self.policy_cluster.as_ref().context(
            "network policies are not enforced on this node: its configuration has neither \
             `policies = true` nor `services = true` in [kubernetes] (chart value policies.enabled)",
        )?;
        let config = self.desired.config();
        Ok(PolicyView::of_node(config, &self.merged, cluster))
    }
}

/// A request to change this node's pods or routes.
pub(crate) enum ChangeRequest {
    /// Adds a pod or a route. The JSON object has the same keys as a `[[pods]]` or `[[routes]]`
    /// entry in the configuration file.
    Add(EntryKind, Value),
    /// Removes the previously added pod or route with this key.
    Remove(EntryKind, String),
    /// Attaches or detaches a container.
    Container(ContainerRequest),
}

/// A request to attach or detach a container.
#[derive(Clone)]
pub(crate) enum ContainerRequest {
    /// Adds a container. The container's veth pair must already exist.
    Attach(Arc<(Endpoint, ContainerRecord)>),
    /// Removes the attachment with this ID.
    Detach(AttachmentId),
}

pub(super) type ChangeReplySender = oneshot::Sender<anyhow::Result<()>>;

pub(super) type QueuedChange = (ChangeRequest, ChangeReplySender);

/// A handle for reading the orchestrator's state and requesting changes.
#[derive(Clone)]
pub(crate) struct OrchestratorHandle {
    pub(super) requests: mpsc::Sender<QueuedChange>,
    pub(super) state: watch::Receiver<StateSnapshot>,
    /// The time at which the running compilation of Services or policies began, if one is running.
    pub(crate) compiling_since: watch::Receiver<Option<Instant>>,
}

impl OrchestratorHandle {
    /// Returns a receiver that is notified of each new snapshot.
    pub(crate) fn states(&self) -> watch::Receiver<StateSnapshot> {
        self.state.clone()
    }

    /// Returns the latest snapshot of the agent's state. The snapshot does not include a change
    /// that is still being applied.
    pub(crate) fn state(&self) -> StateSnapshot {
        self.state.borrow().clone()
    }

    /// Queues a change and waits until it has been applied. Changes are applied one at a time.
    ///
    /// # Errors
    /// If the change is rejected, which leaves the state unchanged, or the agent is stopping.
    pub(crate) async fn change(&self, request: ChangeRequest) -> anyhow::Result<()> {
        let stopping = "the agent is stopping";
        let (reply, answer) = oneshot::channel();
        let sent = self.requests.send((request, reply)).await;
        sent.ok().context(stopping)?;
        answer.await.context(stopping)?
    }
}
