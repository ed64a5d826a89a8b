//! The single owner of the desired state: the pods and routes from the configuration file,
//! commands, CNI and other nodes.
//!
//! Every event takes the same path. It changes the [`Inputs`], the [`Planner`] derives a
//! [`NodePlan`] from them, [`apply::apply`] installs the differences in a safe order, and the result
//! is published as a [`StateSnapshot`]. Readers use snapshots and never wait for the orchestrator.

mod apply;
mod changes;
mod compile_thread;
mod containers;
#[cfg(test)]
mod golden;
mod handle;
mod inputs;
mod plan;
mod reload;
mod rulesets;
mod start;
mod sync;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, sleep_until};
use viaduct_cni::protocol::AttachmentId;
use viaduct_gossip::GossipHandle;
use viaduct_kubernetes::ClusterState;
use viaduct_mounts::state_files;
use viaduct_reconciler::{AgentHandle, StatusHandle};

use self::compile_thread::CompileThread;
use self::containers::STARTUP_WINDOW;
pub(crate) use self::containers::{is_interface_gone, since_boot};
use self::handle::QueuedChange;
pub(crate) use self::handle::{ChangeRequest, ContainerRequest, OrchestratorHandle, StateSnapshot};
pub(crate) use self::inputs::Inputs;
pub(crate) use self::plan::{FeaturePlanner, NodePlan, Planner, node_port_addresses};
use self::rulesets::Rulesets;
pub(crate) use self::start::InitialState;
use crate::egress::Probes;
use crate::gossip::announcer::NodeAdvertiser;
use crate::state::merge::MissingVteps;
use crate::util::watch::wait_for_change;

/// How long updates from gossip or the cluster are batched before they are applied.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// The interval at which the host's addresses and the reconciler's status are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long inherited routes are kept after the first gossip peer responds. The delay lets the other
/// nodes' gossip records arrive.
const CONVERGENCE: Duration = Duration::from_secs(10);
/// The capacity of the queue of change requests.
const QUEUE_CAPACITY: usize = 64;

/// The task that owns the agent's desired state. It passes each change of that state to the
/// reconciler and to gossip.
pub(crate) struct Orchestrator {
    requests: mpsc::Receiver<QueuedChange>,
    gossip: Option<GossipHandle>,
    status: StatusHandle,
    inputs: Inputs,
    compile_thread: CompileThread,
    planner: Planner,
    rulesets: Rulesets,
    probes: Probes,
    /// The plan that the reconciler and gossip have received.
    installed: NodePlan,
    agent: AgentHandle,
    announcer: NodeAdvertiser,
    published: watch::Sender<StateSnapshot>,
    /// The containers whose interface is missing, each with the time at which the interface was
    /// first found to be missing.
    orphaned: HashMap<AttachmentId, Instant>,
    /// The containers of the previous agent, each with the end of its [`STARTUP_WINDOW`].
    restored: HashMap<AttachmentId, Instant>,
    /// The time at which a gossip peer first responded. It is recorded only while the agent still
    /// uses routes that a previous agent left in the kernel.
    joined: Option<Instant>,
    missing_vteps: MissingVteps,
}

impl Orchestrator {
    /// Creates the orchestrator and a handle to it.
    pub(crate) fn new(
        initial: InitialState,
        gossip: Option<GossipHandle>,
        status: StatusHandle,
        agent: AgentHandle,
        announcer: NodeAdvertiser,
    ) -> anyhow::Result<(Self, OrchestratorHandle)> {
        let compile_thread = CompileThread::spawn().context("cannot start a thread")?;
        let desired = &initial.inputs.desired;
        let restored = desired.containers().map(|(_, it)| it.id.clone());
        let restored = restored.map(|id| (id, Instant::now() + STARTUP_WINDOW));
        let restored = restored.collect();
        let (published, state) = watch::channel(StateSnapshot {
            desired: Arc::clone(desired),
            plan: Arc::new(initial.installed.clone()),
            has_had_node_route: initial.installed.merged.has_node_route(),
            domains: initial.rulesets.domains.clone(),
            problem: None,
            unsaved: None,
            reload_errors: Arc::default(),
        });
        let (sender, requests) = mpsc::channel(QUEUE_CAPACITY);
        let handle = OrchestratorHandle {
            requests: sender,
            state,
            compiling_since: compile_thread.busy_since(),
        };
        let orchestrator = Self {
            requests,
            gossip,
            status,
            inputs: initial.inputs,
            compile_thread,
            planner: initial.planner,
            rulesets: initial.rulesets,
            probes: initial.probes,
            installed: initial.installed,
            agent,
            announcer,
            published,
            orphaned: HashMap::new(),
            restored,
            joined: None,
            missing_vteps: MissingVteps::default(),
        };
        Ok((orchestrator, handle))
    }

    /// Runs the event loop. `dns` has the addresses of the node-local DNS server. `hang_up` has
    /// received SIGHUP since the beginning of the startup, so that no reload is lost.
    pub(crate) async fn run(
        &mut self,
        mut cluster: Option<watch::Receiver<ClusterState>>,
        mut dns: watch::Receiver<Vec<IpAddr>>,
        mut hang_up: Signal,
    ) -> Infallible {
        let gossip = self.gossip.clone();
        let gossip = gossip.as_ref();
        let mut nodes = gossip.map(GossipHandle::nodes);
        let mut pods = (self.inputs.gossip_pods.as_ref()).and(gossip.map(GossipHandle::pods));
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        let mut next_cluster_read = Instant::now();
        // The start may have recovered or dropped entries.
        self.save();
        loop {
            let deadline = self.installed.deadline;
            let wake_at = deadline.unwrap_or_else(Instant::now);
            tokio::select! {
                Some(request) = self.requests.recv() => Box::pin(self.apply_queued(request)).await,
                () = wait_for_change(nodes.as_mut()) => self.batch_gossip().await,
                () = wait_for_change(pods.as_mut()) => self.batch_gossip().await,
                () = wait_for_change(cluster.as_mut()) => {
                    // The source has batched its events, so only a burst of states needs a pause.
                    sleep_until(next_cluster_read.into()).await;
                    next_cluster_read = Instant::now() + DEBOUNCE;
                    let latest = cluster.as_mut().map(|it| it.borrow_and_update().clone());
                    self.inputs.set_cluster(latest);
                }
                () = wait_for_change(Some(&mut dns)) => self.inputs.dns.clone_from(&dns.borrow()),
                () = wait_for_change(Some(&mut self.announcer.wireguard_key)) => {
                    self.announcer.reannounce(self.inputs.desired.config()).await;
                }
                _ = polls.tick() => Box::pin(self.poll()).await,
                _ = hang_up.recv() => Box::pin(self.reload()).await,
                () = sleep_until(wake_at.into()), if deadline.is_some() => {
                    self.inputs.read_gossip(gossip);
                }
            }
            self.sync().await;
            let config = self.inputs.desired.config();
            self.announcer.release_macs(config).await;
        }
    }

    /// Reads gossip after a pause, because a starting cluster produces a burst of updates.
    async fn batch_gossip(&mut self) {
        sleep(DEBOUNCE).await;
        self.inputs.read_gossip(self.gossip.as_ref());
    }

    /// Updates the inputs that have no notification, and retries failed writes.
    async fn poll(&mut self) {
        self.missing_vteps.warn_overdue(&self.installed.merged);
        self.reap_orphaned_containers().await;
        self.expire_inherited();
        if self.published.borrow().unsaved.is_some() {
            self.save();
        }
        if !state_files::failures().is_empty() {
            tokio::task::spawn_blocking(state_files::retry);
        }
        self.inputs.read_host();
        let status = self.status.get();
        if let Some(desired) = self
            .inputs
            .desired
            .with_interfaces(&status.interfaces)
            .await
        {
            self.inputs.desired = Arc::new(desired);
            self.save();
        }
        if let Some(own) = self.announcer.update_addresses(&status.underlay_addresses) {
            self.inputs.underlay = own;
            let config = self.inputs.desired.config();
            self.announcer.reannounce(config).await;
        }
    }

    /// Drops the inherited routes once current ones have been learned: from the API servers if the
    /// agent uses any, and otherwise from gossip.
    fn expire_inherited(&mut self) {
        let inputs = &mut self.inputs;
        if inputs.desired.inherited().is_empty() {
            return;
        }
        let config = inputs.desired.config();
        let mut nodes = inputs.gossip.iter().flat_map(|it| it.iter());
        if nodes.any(|(name, node)| *name != config.node.name && node.answers && !node.is_pending) {
            self.joined.get_or_insert_with(Instant::now);
        }
        let synced = if config.has_api_servers() {
            inputs.cluster.as_ref().is_some_and(|it| it.synced)
        } else {
            self.joined.is_some_and(|it| it.elapsed() >= CONVERGENCE)
        };
        if synced {
            inputs.desired = Arc::new(inputs.desired.without_inherited());
        }
    }
}
