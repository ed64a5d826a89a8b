//! The single owner of the desired state: the pods and routes from the configuration file,
//! commands, CNI and other nodes.
//!
//! The orchestrator applies one change at a time. Readers use snapshots and never wait for it.

mod changes;
mod cluster;
mod compile_thread;
pub(crate) mod compiled;
mod containers;
mod egress;
#[cfg(test)]
mod golden;
mod handle;
pub(crate) mod node_ports;
mod reload;
mod routes;
mod rulesets;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use viaduct_cni::protocol::AttachmentId;
use viaduct_gossip::{GossipHandle, GossipNodes, PodsByNode};
use viaduct_ir::{DnsFallbacks, Policies};
use viaduct_model::PodSubset;
use viaduct_mounts::state_files;
use viaduct_reconciler::{AgentHandle, StatusHandle};

use self::compile_thread::CompileThread;
use self::compiled::ClusterCompiler;
use self::containers::STARTUP_WINDOW;
pub(crate) use self::containers::{is_interface_gone, since_boot};
use self::handle::QueuedChange;
pub(crate) use self::handle::{ChangeRequest, ContainerRequest, OrchestratorHandle, StateSnapshot};
use crate::egress::Egress;
use crate::gossip::announcer::NodeAdvertiser;
use crate::state::desired::DesiredState;
use crate::state::merge::{MergeResult, MissingVteps};
use crate::state::remote_pods::RemotePods;
use crate::util::watch::wait_for_change;

/// How long updates from gossip or the cluster are batched before they are applied.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// The interval at which the reconciler's status is polled for changes to the underlay addresses
/// and pod interfaces.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The capacity of the queue of change requests.
const QUEUE_CAPACITY: usize = 64;

/// The task that owns the agent's desired state. It passes each change of that state to the
/// reconciler and to gossip.
pub(crate) struct Orchestrator {
    state: StateSnapshot,
    published: watch::Sender<StateSnapshot>,
    requests: mpsc::Receiver<QueuedChange>,
    agent: AgentHandle,
    status: StatusHandle,
    announcer: NodeAdvertiser,
    /// The gossip handle and the records of other nodes. `None` without gossip.
    gossip: Option<(GossipHandle, watch::Receiver<GossipNodes>)>,
    cluster: Option<watch::Receiver<viaduct_kubernetes::ClusterState>>,
    compiled: ClusterCompiler,
    compile_thread: CompileThread,
    egress: Option<Egress>,
    /// The pods that other nodes advertise by gossip. `None` if gossip is off, or if pods are
    /// learned from the API servers.
    pods: Option<watch::Receiver<PodsByNode>>,
    remote_pods: RemotePods,
    /// This node's pods that have a datapath or memif annotation.
    annotated_pods: PodSubset,
    /// The addresses at which the node-local DNS server responds.
    dns: watch::Receiver<Vec<IpAddr>>,
    /// The fallback DNS servers that were last sent to the reconciler, or `None` before the first
    /// update.
    dns_fallbacks: Option<DnsFallbacks>,
    /// The snapshot of the Kubernetes objects that was used the last time that routes from all
    /// sources were merged.
    learned: Option<Arc<viaduct_model::Cluster>>,
    /// The earliest time at which the next cluster state is applied.
    next_cluster_sync: Instant,
    /// The seed peers that the orchestrator last sent to the gossip task. The list is initially
    /// empty, even if gossip was started with seed peers.
    peers: Vec<(String, u16)>,
    /// The network policies last sent to the reconciler.
    policies: Option<Arc<Policies>>,
    sighup: Signal,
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

/// The state with which the reconciler was started.
pub(crate) struct InitialState {
    pub(crate) desired: DesiredState,
    pub(crate) merged: Arc<MergeResult>,
    pub(crate) compiled: ClusterCompiler,
    pub(crate) remote_pods: RemotePods,
    pub(crate) egress: Option<Egress>,
}

/// The sources of updates that the orchestrator watches.
pub(crate) struct Sources {
    pub(crate) gossip: Option<GossipHandle>,
    pub(crate) cluster: Option<watch::Receiver<viaduct_kubernetes::ClusterState>>,
    pub(crate) dns: watch::Receiver<Vec<IpAddr>>,
    /// Receives SIGHUP from the beginning of the startup, so that no reload is lost.
    pub(crate) hang_up: Signal,
}

impl Orchestrator {
    /// Creates the orchestrator and a handle to it.
    pub(crate) fn new(
        initial: InitialState,
        sources: Sources,
        status: StatusHandle,
        agent: AgentHandle,
        mut announcer: NodeAdvertiser,
    ) -> anyhow::Result<(Self, OrchestratorHandle)> {
        let (desired, mut compiled) = (initial.desired, initial.compiled);
        let (gossip, cluster, dns) = (sources.gossip, sources.cluster, sources.dns);
        let compile_thread = CompileThread::spawn().context("cannot start a thread")?;
        let cluster_state = cluster.as_ref().map(|it| it.borrow().clone());
        for problem in cluster_state.iter().flat_map(|it| &it.problems) {
            tracing::warn!("{problem}");
        }
        let cluster_state = cluster_state.map(|it| initial.remote_pods.merge_into(it));
        let pod_gossip = gossip
            .as_ref()
            .filter(|_| !desired.config().has_api_servers());
        let pods = pod_gossip.map(GossipHandle::pods);
        let restored = desired.containers().map(|(_, it)| it.id.clone());
        let restored = restored.map(|id| (id, Instant::now() + STARTUP_WINDOW));
        let restored = restored.collect();
        let egress = initial.egress;
        announcer.claims = egress.as_ref().and_then(|it| it.claims().to_network());
        let state = StateSnapshot {
            egress: egress.as_ref().map(Egress::state).unwrap_or_default(),
            services: compiled.services(desired.config(), cluster_state.as_ref(), &dns.borrow()),
            assigned: compiled.assigner.assigned(),
            pods: compiled.pods(&desired, cluster_state.as_ref()),
            domains: compiled.domains.clone(),
            desired: Arc::new(desired),
            has_had_node_route: initial.merged.has_node_route(),
            merged: initial.merged,
            cluster: cluster_state,
            problem: None,
            unsaved: None,
            reload_errors: Arc::default(),
        };
        let (published, reader) = watch::channel(state.clone());
        let (sender, requests) = mpsc::channel(QUEUE_CAPACITY);
        let mut orchestrator = Self {
            state,
            published,
            requests,
            agent,
            status,
            announcer,
            gossip: gossip.map(|handle| {
                let nodes = handle.nodes();
                (handle, nodes)
            }),
            cluster,
            compiled,
            compile_thread,
            egress,
            pods,
            remote_pods: initial.remote_pods,
            annotated_pods: PodSubset::default(),
            dns,
            dns_fallbacks: None,
            learned: None,
            next_cluster_sync: Instant::now(),
            peers: Vec::new(),
            policies: None,
            sighup: sources.hang_up,
            orphaned: HashMap::new(),
            restored,
            joined: None,
            missing_vteps: MissingVteps::default(),
        };
        orchestrator.update_annotated_pods();
        let handle = OrchestratorHandle {
            requests: sender,
            state: reader,
            compiling_since: orchestrator.compile_thread.busy_since(),
        };
        Ok((orchestrator, handle))
    }

    /// Runs the event loop: applies change requests, reloads, and updates from gossip and the
    /// cluster.
    pub(crate) async fn run(&mut self) -> Infallible {
        let mut status = tokio::time::interval(STATUS_INTERVAL);
        // The start may have recovered or dropped entries.
        self.save();
        // The Services may have changed since the reconciler started.
        self.send_service_rules().await;
        loop {
            let awaits_failover = self.awaits_failover();
            tokio::select! {
                Some(request) = self.requests.recv() => Box::pin(self.apply_queued(request)).await,
                () = wait_for_change(self.gossip.as_mut().map(|(_, nodes)| nodes)) => {
                    // A starting cluster produces a burst of updates.
                    tokio::time::sleep(DEBOUNCE).await;
                    self.sync_routes().await;
                }
                () = wait_for_change(self.cluster.as_mut()) => self.sync_cluster().await,
                () = wait_for_change(self.pods.as_mut()) => tokio::time::sleep(DEBOUNCE).await,
                () = wait_for_change(Some(&mut self.dns)) => self.sync_services().await,
                () = wait_for_change(Some(&mut self.announcer.wireguard_key)) => {
                    self.announcer.reannounce(self.state.desired.config()).await;
                }
                _ = status.tick() => {
                    self.missing_vteps.warn_overdue(&self.state.merged);
                    Box::pin(self.poll_status()).await;
                }
                _ = self.sighup.recv() => self.reload().await,
                () = tokio::time::sleep(egress::FAILOVER_INTERVAL), if awaits_failover => {}
            }
            self.announcer
                .release_macs(self.state.desired.config())
                .await;
            self.sync_egress(None).await;
            self.sync_remote_pods().await;
            self.sync_service_addresses().await;
        }
    }

    async fn poll_status(&mut self) {
        self.reap_orphaned_containers().await;
        self.expire_inherited().await;
        if self.state.unsaved.is_some() {
            self.save();
        }
        if !state_files::failures().is_empty() {
            tokio::task::spawn_blocking(state_files::retry);
        }
        let has_new_nodes = self.refresh_unlisted_nodes();
        let config = self.state.desired.config();
        if self.compiled.refresh_host_addresses(config) || has_new_nodes {
            self.sync_cluster().await;
        }
        let status = self.status.get();
        if let Some(desired) = self.state.desired.with_interfaces(&status.ports).await {
            self.state.desired = Arc::new(desired);
            self.save();
            self.sync_routes().await;
        }
        if self.announcer.update_addresses(&status.underlay_addresses) {
            self.announcer.reannounce(self.state.desired.config()).await;
            self.sync_routes().await;
        } else if self.state.problem.is_some() {
            self.sync_routes().await;
        }
    }
}
