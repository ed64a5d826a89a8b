//! The single owner of the desired state: the pods and routes from the configuration file,
//! commands, CNI and other nodes.
//!
//! The orchestrator applies one change at a time. Readers use snapshots and never wait for it.

mod compile_thread;
pub(crate) mod compiled;
mod containers;
mod egress;
#[cfg(test)]
mod golden;
mod handle;
pub(crate) mod node_ports;
mod reload;
mod rulesets;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use viaduct_api::change::EntryKind;
use viaduct_cni::protocol::AttachmentId;
use viaduct_gossip::{GossipHandle, GossipNodes, PodsByNode};
use viaduct_ir::{DnsFallbacks, Policies};
use viaduct_model::{ObjectName, Objects, Pod, PodSubset};
use viaduct_mounts::state_files;
use viaduct_reconciler::sources::{RejectedEntry, Source};
use viaduct_reconciler::{AgentHandle, StatusHandle};

use self::compile_thread::CompileThread;
use self::compiled::ClusterCompiler;
use self::containers::STARTUP_WINDOW;
pub(crate) use self::containers::{is_interface_gone, since_boot};
use self::handle::{ChangeReplySender, QueuedChange};
pub(crate) use self::handle::{ChangeRequest, ContainerRequest, OrchestratorHandle, StateSnapshot};
use crate::egress::{Egress, held_ips};
use crate::gossip::announcer::{GOSSIP_STOPPED, NodeAdvertiser};
use crate::gossip::peers;
use crate::state::admission::Admission;
use crate::state::desired::{DesiredState, RepeatedAdd, parse_entry};
use crate::state::local_pods;
use crate::state::merge::{MergeResult, MissingVteps, is_annotated};
use crate::state::remote_pods::RemotePods;
use crate::util::watch::wait_for_change;

/// How long updates from gossip or the cluster are batched before they are applied.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// The interval at which the reconciler's status is polled for changes to the underlay addresses
/// and pod interfaces.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The capacity of the queue of change requests.
const QUEUE_CAPACITY: usize = 64;
/// How long the routes that a previous agent left in the kernel are kept after the first gossip
/// peer responds. The delay lets the other nodes' gossip records arrive.
const CONVERGENCE: Duration = Duration::from_secs(10);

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
            self.sync_egress(None).await;
            self.sync_remote_pods().await;
            self.sync_service_addresses().await;
        }
    }

    /// Applies the request `first` and all other queued requests. Requests to attach or detach
    /// containers are applied last, as one batch.
    async fn apply_queued(&mut self, first: QueuedChange) {
        let mut containers = Vec::new();
        let mut next = Some(first);
        while let Some((request, reply)) = next {
            match request {
                ChangeRequest::Container(request) => containers.push((request, reply)),
                ChangeRequest::Add(kind, entry) => {
                    let change = Box::pin(self.addition(kind, entry)).await;
                    Box::pin(self.apply_and_reply(change, reply)).await;
                }
                ChangeRequest::Remove(kind, key) => {
                    let change = self.state.desired.without(kind, &key);
                    Box::pin(self.apply_and_reply(change, reply)).await;
                }
            }
            next = self.requests.try_recv().ok();
        }
        if !containers.is_empty() {
            self.apply_container_requests(containers).await;
        }
    }

    /// Returns the change to the desired state that an `add` command requests. Adding a pod or
    /// route that already exists with an identical entry is not an error.
    async fn addition(&mut self, kind: EntryKind, keys: Value) -> anyhow::Result<DesiredState> {
        let entry = parse_entry(kind, keys)?;
        let key = entry.key().unwrap_or_default();
        let desired = Arc::clone(&self.state.desired);
        let is_it = |it: &RejectedEntry| it.source == Source::Command && it.what == key;
        if !self.state.merged.refused.iter().any(is_it) {
            match desired.repeat(&entry).await? {
                RepeatedAdd::No => {}
                RepeatedAdd::Identical => return Ok(DesiredState::clone(&desired)),
                RepeatedAdd::NewInterface => {
                    // The reconciler rebinds a port only after its removal.
                    let removal = desired.without(kind, key)?;
                    let addition = removal.with_entry(entry).await?;
                    self.apply_change(removal).await?;
                    if let Err(error) = Box::pin(self.validate_and_apply(addition)).await {
                        self.apply_change(DesiredState::clone(&desired)).await?;
                        return Err(error);
                    }
                    return Ok(DesiredState::clone(&self.state.desired));
                }
            }
        }
        self.state.desired.with_entry(entry).await
    }

    async fn apply_and_reply(
        &mut self,
        change: anyhow::Result<DesiredState>,
        reply: ChangeReplySender,
    ) {
        let done = match change {
            Ok(change) => Box::pin(self.validate_and_apply(change)).await,
            Err(error) => Err(error),
        };
        if done.is_ok() {
            self.save();
        }
        // The change stays even if the client has disconnected.
        let _ = reply.send(done);
    }

    async fn validate_and_apply(&mut self, change: DesiredState) -> anyhow::Result<()> {
        self.admit(&change)?;
        // An entry from a command may conflict with the existing desired state.
        let merged = self.merged_with(&change);
        if let Some(refused) = merged.newly_rejected(&self.state.merged) {
            anyhow::bail!("{}: {}", refused.what, refused.why);
        }
        self.apply_change(change).await
    }

    /// Fails if `change` gives a pod another node's address.
    fn admit(&self, change: &DesiredState) -> anyhow::Result<()> {
        let nodes = self.gossip.as_ref().map(|(_, nodes)| nodes.borrow());
        let admission = Admission {
            desired: &self.state.desired,
            merged: &self.state.merged.wanted,
            own: self.announcer.underlay_addresses(),
            nodes: nodes.as_deref(),
            cluster: self.state.cluster.as_ref().map(|it| &*it.cluster),
        };
        admission.check(change)
    }

    /// Writes the checkpoint file. If the write fails, the change that was just applied stays in
    /// effect, the failure is reported as a problem, and the write is retried later.
    fn save(&mut self) {
        let failed = self.state.desired.save().err();
        let unsaved = failed.map(|error| Arc::from(format!("{error:#}")));
        if unsaved == self.state.unsaved {
            return;
        }
        if let Some(why) = &unsaved {
            tracing::error!(
                "pods and routes added by command cannot be saved, and will be lost at the next restart: {why}"
            );
        } else {
            tracing::info!("pods and routes added by command are saved again");
        }
        self.state.unsaved = unsaved;
        self.published.send_replace(self.state.clone());
    }

    async fn apply_change(&mut self, change: DesiredState) -> anyhow::Result<()> {
        // Announce first: if peers would reject the record, nothing has changed locally yet.
        self.announcer.announce(change.config()).await?;
        // Advertise a pod before it is connected, and withdraw it before its address is released.
        let pods = self.advertise_pods(&change).await;
        let merged = self.merged_with(&change);
        if let Err(error) = self.reconfigure(&change, &merged).await {
            let before = Arc::clone(&self.state.desired);
            self.announcer.reannounce(before.config()).await;
            self.advertise_pods(&before).await;
            return Err(error);
        }
        self.state.desired = Arc::new(change);
        self.state.pods = pods;
        self.commit(merged);
        self.sync_seed_peers().await
    }

    /// Computes this node's pods from `desired`, advertises them by gossip, and returns them.
    async fn advertise_pods(&mut self, desired: &DesiredState) -> Objects<ObjectName, Pod> {
        let here = self.compiled.pods(desired, self.state.cluster.as_ref());
        let cluster = self.state.cluster.as_ref().map(|it| &*it.cluster);
        let groups = local_pods::advertised_pods(desired, cluster, &here);
        self.announcer.advertise_pods(groups).await;
        here
    }

    /// Applies the pods that other nodes advertise by gossip. An advertised pod address is accepted
    /// only if it is routed to the advertising node.
    async fn sync_remote_pods(&mut self) {
        let merged = &self.state.merged;
        let advertised = self.pods.as_ref();
        if advertised.is_some_and(|it| self.remote_pods.update(&it.borrow(), merged)) {
            self.sync_cluster().await;
        }
    }

    /// Recomputes the external addresses of Services. The inputs are the other nodes' load-balancer
    /// IP leases, the routes and the configured IP pools.
    async fn sync_service_addresses(&mut self) {
        let desired = Arc::clone(&self.state.desired);
        let (config, assigner) = (desired.config(), &mut self.compiled.assigner);
        {
            let nodes = self.gossip.as_ref().map(|(_, nodes)| nodes.borrow());
            if let Some(nodes) = &nodes {
                assigner.set_peers(config, nodes);
            }
            if let Some(state) = &self.state.cluster {
                let own = self.egress.as_ref().map(Egress::claims);
                assigner.set_egress_ips(held_ips(own, nodes.as_deref(), &state.cluster));
            }
        }
        assigner.set_routes(
            config,
            &self.state.merged,
            self.announcer.underlay_addresses(),
        );
        self.sync_services().await;
        let leases = self.state.assigned.advertised.as_ref();
        self.announcer.advertise_leases(config, leases).await;
        if !Arc::ptr_eq(&self.published.borrow().assigned, &self.state.assigned) {
            self.published.send_replace(self.state.clone());
        }
    }

    /// Sends the seed peers to gossip if they have changed.
    async fn sync_seed_peers(&mut self) -> anyhow::Result<()> {
        let Some((gossip, _)) = &self.gossip else {
            return Ok(());
        };
        let cluster = self.state.cluster.as_ref().map(|it| &*it.cluster);
        let peers = peers::seed_peers(self.state.desired.config(), cluster);
        if peers != self.peers {
            gossip
                .set_peers(peers.clone())
                .await
                .context(GOSSIP_STOPPED)?;
            self.peers = peers;
        }
        Ok(())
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

    /// Drops the routes that a previous agent left in the kernel, once current routes have been
    /// learned. Current routes are learned from the API servers if the agent uses any, and
    /// otherwise from gossip.
    async fn expire_inherited(&mut self) {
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

    /// Applies the latest cluster state to the pods, Services, policies and routes.
    async fn sync_cluster(&mut self) {
        // The source has batched its events already, so only a burst of states needs a pause.
        tokio::time::sleep_until(self.next_cluster_sync.into()).await;
        self.next_cluster_sync = Instant::now() + DEBOUNCE;
        let cluster = self
            .cluster
            .as_mut()
            .map(|it| it.borrow_and_update().clone());
        for problem in cluster.iter().flat_map(|it| &it.problems) {
            let mut before = self.state.cluster.iter().flat_map(|it| &it.problems);
            if !before.any(|known| known == problem) {
                tracing::warn!("{problem}");
            }
        }
        self.state.cluster = cluster.map(|it| self.remote_pods.merge_into(it));
        let desired = Arc::clone(&self.state.desired);
        self.state.pods = self.advertise_pods(&desired).await;
        // This fails only if gossip has exited, and then the agent exits too.
        let _ = self.sync_seed_peers().await;
        self.sync_services().await;
        // Before they have synced, the policies isolate all pods.
        self.sync_egress(None).await;
        let policies = self.policies_with(desired).await;
        self.set_policies(policies).await;
        self.published.send_replace(self.state.clone());
        // The merge depends only on Nodes and annotated pods, which change less often than the rest.
        let pods_changed = self.update_annotated_pods();
        let now = self.state.cluster.as_ref().map(|it| &it.cluster);
        let same = match (&self.learned, now) {
            (Some(before), Some(now)) => before.nodes == now.nodes,
            (before, now) => before.is_none() && now.is_none(),
        };
        if same && !pods_changed {
            self.learned = now.map(Arc::clone);
        } else {
            self.sync_routes().await;
        }
    }

    /// Updates the annotated pods from the cluster state, and returns whether they have changed.
    fn update_annotated_pods(&mut self) -> bool {
        let (config, annotated) = (self.state.desired.config(), &mut self.annotated_pods);
        let pods = self.state.cluster.as_ref().map(|it| &it.cluster.pods);
        pods.is_some_and(|all| annotated.update(all, |pod| is_annotated(config, pod)))
    }

    /// Merges `desired` with the current gossip records and cluster state, without applying the
    /// result.
    fn merged_with(&self, desired: &DesiredState) -> MergeResult {
        let nodes = self.gossip.as_ref().map(|(_, nodes)| nodes.borrow());
        let own = self.announcer.underlay_addresses();
        let cluster = self.state.cluster.as_ref();
        let mut merged = MergeResult::new(desired, own, nodes.as_deref(), cluster);
        merged.apply_annotations(desired, self.annotated_pods.matching());
        merged
    }

    /// Sends the pods and routes to the reconciler. A pod's network policies are installed before
    /// the pod is added, and stay installed until the pod has been removed.
    async fn reconfigure(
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

    /// Merges the latest gossip records and Node objects, and applies the resulting routes.
    async fn sync_routes(&mut self) {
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

    /// Reports that an update of the routes could not be applied. The previous routes stay in use,
    /// and the update is retried when the reconciler's status is next polled.
    fn report_sync_error(&mut self, why: &str) {
        if self.state.problem.as_deref() != Some(why) {
            tracing::error!("updates from other nodes are not being applied: {why}");
            self.state.problem = Some(why.into());
            self.published.send_replace(self.state.clone());
        }
    }

    /// Stores the pods and routes that were merged from all sources, after they have been applied.
    /// Then publishes a new snapshot of the agent's state.
    fn commit(&mut self, merged: MergeResult) {
        merged.log_new_rejections(&self.state.merged);
        if let Some((gossip, _)) = &self.gossip {
            gossip.set_allowed_addresses(&merged.gossip_addresses);
        }
        self.state.merged = Arc::new(merged);
        self.state.problem = None;
        self.published.send_replace(self.state.clone());
    }
}
