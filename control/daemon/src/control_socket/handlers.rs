//! The handler of the control socket, and the views of the agent's state that it shares with the
//! health, metrics and status page servers. The sibling module `dispatch` handles the requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::watch;
use viaduct_fib::FibReaderFactory;
use viaduct_gossip::{GossipHandle, GossipStatus};
use viaduct_kubernetes::{ApiCounters, EventProblem};
use viaduct_model::Vtep;
use viaduct_reconciler::{DropCounters, StatusHandle};

use crate::cni::CniHandler;
use crate::datapath::counter_history::CounterHistory;
use crate::datapath::shared_router::SharedRouter;
use crate::encryption::EncryptionManager;
use crate::exposition::{Metrics, MonotonicCounters};
use crate::features::Features;
use crate::flows::FlowsHandle;
use crate::kubernetes::cluster;
use crate::orchestrator::{OrchestratorHandle, StateSnapshot};
use crate::process::liveness::ControlHeartbeat;
use crate::process::procfs::{ProcessUsage, interface_counters};
use crate::report::{self, MetricsInputs, ReportView, TableSample};
use crate::services::maps::ServiceMaps;
use crate::util::problem_list::ProblemList;

/// The handler for control socket requests. It holds handles to all of the agent's components, and
/// is cloned for each client.
#[derive(Clone)]
pub(crate) struct ControlHandler {
    pub(crate) router: SharedRouter,
    pub(crate) agent: StatusHandle,
    pub(crate) orchestrator: OrchestratorHandle,
    pub(crate) containers: CniHandler,
    /// The handle to the gossip task, or `None` if the configuration has no `[gossip]` section.
    pub(crate) gossip: Option<GossipHandle>,
    pub(crate) services: ServiceMaps,
    pub(crate) encryption: EncryptionManager,
    pub(crate) features: Features,
    /// The current problems of the servers that answer the health checks of external load
    /// balancers.
    pub(crate) health: ProblemList,
    /// Problems of the metrics server.
    pub(crate) metrics: ProblemList,
    /// Problems of the status page server.
    pub(crate) page: ProblemList,
    /// The state of the connection to the Kubernetes API servers. `None` if the agent uses no API
    /// server.
    pub(crate) contact: Option<Arc<ApiCounters>>,
    pub(crate) heartbeat: ControlHeartbeat,
    pub(crate) started: Instant,
    /// Packet counter samples from the last minute.
    pub(crate) history: Arc<CounterHistory>,
    /// Creates readers of the FIB.
    pub(crate) tables: FibReaderFactory,
    /// The flow records. `None` if flow recording is disabled.
    pub(crate) flows: Option<FlowsHandle>,
    /// The latest sample of the bounded tables.
    pub(crate) table_sample: watch::Sender<Arc<TableSample>>,
}

/// How long a newly started node reports not ready while it has no routes to other nodes. After
/// this timeout the lack of routes is accepted, because the cluster might have only this node.
const ROUTE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

impl ControlHandler {
    /// Returns a view of the agent's state for building reports. The view omits the gossip status.
    pub(super) fn view<'a>(&'a self, state: &'a StateSnapshot) -> ReportView<'a> {
        let (features, health) = self.features.status();
        ReportView {
            state,
            router: &self.router,
            agent: self.agent.get(),
            gossip: None,
            services: [self.services.problems.get(), self.health.get()].concat(),
            dsr_drops: *self.services.dsr_drops.borrow(),
            metrics: self.metrics.get(),
            page: self.page.get(),
            overdue_pod: self.containers.overdue_pod(state),
            encryption: self.encryption.status(),
            learning: self.is_awaiting_routes(state),
            recent: &self.history,
            features,
            health,
            table_sample: self.table_sample.borrow().clone(),
        }
    }

    /// Returns a view of the agent's state for building reports. The view includes the gossip
    /// status.
    pub(crate) async fn view_with_gossip<'a>(&'a self, state: &'a StateSnapshot) -> ReportView<'a> {
        ReportView {
            gossip: self.gossip_status().await,
            ..self.view(state)
        }
    }

    /// Checks whether this node has just started, has gossip peers configured, and has never had a
    /// route to another node.
    fn is_awaiting_routes(&self, state: &StateSnapshot) -> bool {
        let gossip = state.desired.config().gossip.as_ref();
        gossip.is_some_and(|gossip| !gossip.peers.is_empty())
            && !state.has_had_node_route
            && self.started.elapsed() < ROUTE_WAIT_TIMEOUT
    }

    /// Collects all metrics. `kept` holds the counters that must persist between scrapes, and
    /// `rule_drops` holds the counts of packets that nftables rules have dropped.
    pub(crate) async fn metrics(
        &self,
        rule_drops: &DropCounters,
        kept: &mut MonotonicCounters,
    ) -> Metrics {
        let state = self.orchestrator.state();
        let view = self.view_with_gossip(&state).await;
        let devices = view.agent.kernel_fallback.as_ref();
        let devices = devices.map_or(&[][..], |it| &it.devices);
        let beside = MetricsInputs {
            rule_drops,
            contact: self.contact.as_deref(),
            process: &ProcessUsage::read(),
            devices: &interface_counters(devices),
        };
        report::metrics(&view, &beside, kept)
    }

    /// Returns all problems of this node. The problems that make the node not ready are listed
    /// first.
    pub(crate) async fn troubles(&self) -> Vec<EventProblem> {
        let state = self.orchestrator.state();
        report::event_problems(&self.view_with_gossip(&state).await)
    }

    /// Returns this node's VTEP, or `None` while the underlay has no address.
    pub(crate) fn vtep(&self) -> Option<Vtep> {
        let state = self.orchestrator.state();
        let key = self.encryption.advertisements().borrow().clone();
        // With gossip, the claims are in the node's record.
        let claims = self
            .gossip
            .is_none()
            .then(|| state.egress.claims.to_texts());
        cluster::vtep(
            state.desired.config(),
            &self.agent.get().underlay_addresses,
            key,
            claims.unwrap_or_default(),
        )
    }

    pub(super) fn gossip(&self) -> anyhow::Result<&GossipHandle> {
        let gossip = self.gossip.as_ref();
        gossip.context(
            "this command needs gossip, and this node's configuration has no [gossip] (chart value \
             gossip.enabled)",
        )
    }

    pub(super) async fn gossip_status(&self) -> Option<GossipStatus> {
        match &self.gossip {
            Some(gossip) => gossip.status().await,
            None => None,
        }
    }
}
