//! The task that writes the Services to the BPF maps of all eBPF mechanisms.
//!
//! nftables serves every frontend that is not in a map, so only BGP waits for this task.
//!
//! Socket load balancing and DSR each hold 65,536 frontends and 262,144 backends, in immutable
//! groups that frontends share. UDP flows and fast NodePorts use the slots of nftables, with 65,536
//! backends together.
//!
//! After a change, the fast path opens no UDP flow to a Service until both nftables and the map are
//! current. So it cannot pick a backend whose conntrack entries are being deleted.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::{JoinError, spawn_blocking};
use viaduct_config::{Config, ForwardingMode};
use viaduct_ir::{Frontend, Services};
use viaduct_reconciler::{AgentStatus, StatusHandle};
use viaduct_router::{DsrBalancer, DsrDrops, SocketLb};
use viaduct_services::{Mechanism, ServiceNode, ServicePlan};

use super::dsr::DsrState;
use super::socket_lb::SocketLbState;
use super::socket_lb_pods::STARTUP_SCAN_INTERVAL;
use crate::datapath::programmed::ProgrammedServices;
use crate::datapath::shared_router::{ServiceInput, SharedRouter};
use crate::orchestrator::StateSnapshot;
use crate::util::problem_list::ProblemList;

/// The interval between repairs of the BPF maps.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// How long [`ServiceMaps::await_frontends`] waits.
const PROGRAMMING_TIMEOUT: Duration = Duration::from_millis(300);

/// The owner of the Services' BPF maps. Clones share them.
#[derive(Clone)]
pub(crate) struct ServiceMaps {
    pins: PathBuf,
    pub(crate) input: watch::Sender<ServiceInput>,
    programs: Arc<Mutex<Programs>>,
    pub(crate) problems: ProblemList,
    /// The counters as of the last sync, for which a report must not wait.
    pub(crate) dsr_drops: watch::Sender<DsrDrops>,
}

/// The programs that are loaded apart from the tc programs.
#[derive(Default)]
struct Programs {
    sockets: SocketLbState,
    dsr: DsrState,
    next_repair: Option<Instant>,
}

impl ServiceMaps {
    /// Creates the owner without loading anything. A previous agent's programs keep running.
    pub(crate) fn new(config: &Config) -> Self {
        let mut input = ServiceInput::default();
        if let Some(network) = config.networks.first() {
            input.node = ServiceNode {
                socket_lb: config.socket_lb,
                fast_node_ports: config.fast_node_ports,
                dsr: config.forwarding == ForwardingMode::Dsr,
                snat_to_gateway: config.cilium_policies,
                cluster_prefixes: network.cluster_prefixes.clone(),
                pod_prefixes: network.pod_prefixes.clone(),
                ..input.node
            };
        }
        Self {
            pins: config.runtime.pin_directory(&config.node.name),
            input: watch::Sender::new(input),
            programs: Arc::default(),
            problems: ProblemList::default(),
            dsr_drops: watch::Sender::default(),
        }
    }

    pub(crate) fn node(&self) -> ServiceNode {
        self.input.borrow().node.clone()
    }

    /// Returns the reason why the pod with this netns cookie gets no socket load balancing.
    pub(crate) fn socket_lb_exclusion(&self, cookie: u64) -> Option<&'static str> {
        self.lock().sockets.exclusions.get(&cookie).copied()
    }

    /// Returns whether the program of a mechanism runs, and has the frontend in its map.
    pub(crate) fn serves(&self, router: &SharedRouter, by: Mechanism, at: &Frontend) -> bool {
        match by {
            Mechanism::Socket => (self.lock().sockets.loaded.as_ref()).is_some_and(|it| it.has(at)),
            Mechanism::Dsr => (self.lock().dsr.loaded.as_ref()).is_some_and(|it| it.has(at)),
            Mechanism::UdpFlows | Mechanism::FastNodePort => router.lock().serves_frontend(at),
            Mechanism::Nftables(_) => true,
        }
    }

    /// Waits briefly until nftables and the maps have all frontends of `services`, and the first
    /// local backend of each. Returns whether they do. A connection that arrives earlier is dropped,
    /// or gets no DSR.
    pub(crate) async fn await_frontends(&self, services: Option<&Services>) -> bool {
        let mut programmed = self.input.borrow().programmed.subscribe();
        let has_all = programmed.wait_for(|known| services.is_none_or(|it| known.serves(it)));
        (tokio::time::timeout(PROGRAMMING_TIMEOUT, has_all).await).is_ok()
    }

    /// Runs the task, which must share the reconciler's thread.
    pub(crate) async fn run(
        &self,
        router: &SharedRouter,
        mut states: watch::Receiver<StateSnapshot>,
        agent: &StatusHandle,
    ) -> Infallible {
        self.remove_unused(&self.node());
        let (mut inputs, mut plan) = (self.input.subscribe(), ServicePlan::default());
        loop {
            // An await before the write could let an outdated input resume the UDP flows.
            let input = inputs.borrow_and_update().clone();
            let programmed = &input.programmed;
            programmed.send_modify(|it| it.begin(&input.ruleset.services));
            plan.update(&input.node, &input.ruleset);
            if let Err(error) = (router.lock()).set_backends(&plan.fast_path, input.is_installed) {
                tracing::warn!(%error, "new UDP flows go through netfilter, which is slower");
            }
            let mut pause = REPAIR_INTERVAL;
            if input.node.socket_lb || input.node.dsr {
                let (maps, plan, agent) = (self.clone(), plan.clone(), agent.get());
                let state = states.borrow_and_update().clone();
                let step = spawn_blocking(move || maps.sync(&input.node, &plan, &state, &agent));
                let failed = |error: JoinError| (vec![error.to_string()], None);
                let (problems, next_scan) = step.await.unwrap_or_else(failed);
                self.problems.set(problems);
                pause = next_scan.unwrap_or(pause);
            }
            if input.is_installed {
                programmed.send_modify(ProgrammedServices::finish);
            }
            tokio::select! {
                Ok(()) = inputs.changed() => {}
                Ok(()) = states.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Loads, updates and repairs the programs. Returns the remaining problems, and the time until
    /// the next scan of starting pods.
    fn sync(
        &self,
        node: &ServiceNode,
        plan: &ServicePlan,
        state: &StateSnapshot,
        agent: &AgentStatus,
    ) -> (Vec<String>, Option<Duration>) {
        let programs = &mut *self.lock();
        let (sockets, dsr) = (&mut programs.sockets, &mut programs.dsr);
        // Services may change far more often than the maps need repair.
        if programs.next_repair <= Some(Instant::now()) {
            programs.next_repair = Some(Instant::now() + REPAIR_INTERVAL);
            let entries = sockets.loaded.as_mut().map_or(0, SocketLb::repair)
                + dsr.loaded.as_mut().map_or(0, DsrBalancer::repair);
            if entries > 0 {
                tracing::warn!(
                    entries,
                    "repaired the Service BPF maps, which another process had changed"
                );
            }
        }
        let mut problems = Vec::new();
        if node.socket_lb {
            problems = sockets.sync(&self.pins, &plan.sockets, state);
        }
        if node.dsr {
            let synced = dsr.sync(&self.pins, &plan.dsr, state, agent);
            problems.extend(synced.unwrap_or_else(|error| vec![format!("{error:#}")]));
            if let Some(loaded) = &dsr.loaded {
                self.dsr_drops.send_replace(loaded.drops());
            }
        }
        let has_starting_pods = sockets.scanner.has_starting_pods();
        (problems, has_starting_pods.then_some(STARTUP_SCAN_INTERVAL))
    }

    /// Detaches the programs for socket load balancing and DSR, and removes their pins.
    pub(crate) fn remove(&self) {
        self.remove_unused(&ServiceNode::default());
    }

    fn remove_unused(&self, node: &ServiceNode) {
        // Wait for any sync in progress.
        let _programs = self.lock();
        if let Some(Err(error)) = (!node.socket_lb).then(|| SocketLb::remove(&self.pins)) {
            tracing::error!(%error, "cannot remove socket load balancing, so it stays active");
        }
        if let Some(Err(error)) = (!node.dsr).then(|| DsrBalancer::remove(&self.pins)) {
            tracing::error!(%error, "cannot remove the DSR program, so it stays active");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Programs> {
        self.programs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
