//! The orchestrator's interface: snapshots of the desired state, and requests to change it.

use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};
use viaduct_api::change::EntryKind;
use viaduct_cni::protocol::AttachmentId;
use viaduct_config::Endpoint;
use viaduct_ir::Services;
use viaduct_model::{ObjectName, Objects, Pod};

use crate::domains::DomainPolicies;
use crate::egress::EgressState;
use crate::load_balancer::AssignedServices;
use crate::policy::{PolicyView, policy_view};
use crate::state::checkpoint::ContainerRecord;
use crate::state::desired::DesiredState;
use crate::state::merge::MergeResult;

/// A snapshot of the desired state and everything that is derived from it.
#[derive(Clone)]
pub(crate) struct StateSnapshot {
    pub(crate) desired: Arc<DesiredState>,
    pub(crate) merged: Arc<MergeResult>,
    /// Whether this agent has had a route to another node since its start.
    pub(crate) has_had_node_route: bool,
    /// The cluster's objects. `None` if the configuration has no `[kubernetes]`.
    pub(crate) cluster: Option<viaduct_kubernetes::ClusterState>,
    /// The pods that run on this node. They are stored separately so that code that needs them does
    /// not have to scan all pods of the cluster.
    pub(crate) pods: Objects<ObjectName, Pod>,
    /// The compiled Services. `None` if this node does not proxy Services.
    pub(crate) services: Option<Arc<Services>>,
    /// The cluster's Services, each with only the IP addresses that it is allowed to use.
    pub(crate) assigned: Arc<AssignedServices>,
    /// The egress IPs, which are empty if they are off.
    pub(crate) egress: Arc<EgressState>,
    /// The names that local pods have resolved. They change without a new snapshot.
    pub(crate) domains: Option<Arc<DomainPolicies>>,
    /// The error that prevents updates from other nodes from being applied, if any.
    pub(crate) problem: Option<Arc<str>>,
    /// The error that prevents the checkpoint from being written, if any.
    pub(crate) unsaved: Option<Arc<str>>,
    /// The errors of the last reload.
    pub(crate) reload_errors: Arc<[String]>,
}

impl StateSnapshot {
    /// Returns the view of the cluster against which this node evaluates network policies.
    pub(crate) fn policy_view(&self) -> anyhow::Result<PolicyView> {
        policy_view(&self.desired, &self.merged, self.cluster.as_ref())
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
