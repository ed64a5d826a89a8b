//! Dispatches control socket requests and builds their replies. Queries read a snapshot, so they
//! never wait for a change in progress.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::{Value, json};
use tokio::sync::mpsc::Receiver;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use viaduct_agent::{DenyCounter, PortState, StatusHandle, deny_counters};
use viaduct_api::socket::{ControlReply, ControlRequest};
use viaduct_cni::protocol::{self, CniError, code};
use viaduct_config::EntryError;
use viaduct_fib::FibReaderFactory;
use viaduct_gossip::{ClusterKeyStatus, GossipHandle, GossipStatus, KeyChange};
use viaduct_kubernetes::{ApiCounters, EventProblem};
use viaduct_model::Vtep;
use viaduct_nftables::check_interface_name;
use viaduct_process::escape;

use super::requests::{added_pod, parse_change, parse_key_change};
use crate::cni::CniHandler;
use crate::datapath::counter_history::{self, CounterHistory};
use crate::datapath::shared_router::SharedRouter;
use crate::dns::NodeLocalDns;
use crate::explain::{self, ExplainInputs};
use crate::flows::{FlowsHandle, PacketSubscription};
use crate::gossip::announcer::GOSSIP_STOPPED;
use crate::gossip::peers::has_configured_peers;
use crate::kubernetes::cluster;
use crate::orchestrator::{ChangeRequest, OrchestratorHandle, StateSnapshot};
use crate::process::liveness::ControlHeartbeat;
use crate::process::procfs::{ProcessUsage, interface_counters};
use crate::report::metrics::exposition::{ExpositionFormat, Metrics, MonotonicCounters};
use crate::report::{self, FlowQuery, MetricsInputs, ReportView, not_ready, route_origins};
use crate::services::dsr::DsrManager;
use crate::services::l2_announcer::L2AnnouncerStatus;
use crate::services::socket_lb::SocketLbManager;
use crate::state::desired::EntryKind;
use crate::util::problem_list::ProblemList;
use crate::{doctor, policy, preflight};

/// The handler for control socket requests. It holds handles to all of the agent's components, and
/// is cloned for each client.
#[derive(Clone)]
pub(crate) struct ControlHandler {
    pub(crate) router: SharedRouter,
    pub(crate) agent: StatusHandle,
    pub(crate) orchestrator: OrchestratorHandle,
    pub(crate) containers: CniHandler,
    /// `None` if the configuration has no `[gossip]`.
    pub(crate) gossip: Option<GossipHandle>,
    pub(crate) socket_lb: SocketLbManager,
    pub(crate) dsr: DsrManager,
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
    /// `None` if the configuration has no `[dns]`.
    pub(crate) dns: Option<Arc<NodeLocalDns>>,
    pub(crate) started: Instant,
    /// Packet counter samples from the last minute.
    pub(crate) history: Arc<CounterHistory>,
    /// The status of load-balancer IP allocation and announcement.
    pub(crate) balancing: watch::Receiver<Arc<L2AnnouncerStatus>>,
    /// Creates readers of the FIB.
    pub(crate) tables: FibReaderFactory,
    /// The flow records. `None` if flow recording is disabled.
    pub(crate) flows: Option<FlowsHandle>,
}

/// How long a newly started node reports not ready while it has no routes to other nodes. After
/// this timeout the lack of routes is accepted, because the cluster might have only this node.
const ROUTE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

impl ControlHandler {
    /// Handles a request. The reply is one JSON object, with an `error` field on failure. For a
    /// `watch` request, the reply is a stream with one object per packet.
    pub(crate) async fn handle(self, request: ControlRequest) -> ControlReply {
        match request.line.strip_prefix("watch ") {
            Some(asked) => {
                let lines = self.watch(asked);
                lines.map_or_else(|error| error_reply(&error).into(), ControlReply::Stream)
            }
            None => self.handle_unary(request).await.into(),
        }
    }

    /// Handles a control or CNI request whose reply is a single JSON object.
    pub(crate) async fn handle_unary(self, request: ControlRequest) -> Value {
        let ControlRequest { line, file } = request;
        if let Ok(cni_request) = serde_json::from_str(&line) {
            if matches!(cni_request, protocol::CniRequest::Status { .. })
                && let Some(why) = not_ready(&self.troubles().await)
            {
                let text = format!("the node's agent is not ready: {why}");
                return json!(CniError::new(code::LIMITED_CONNECTIVITY, text));
            }
            return self.containers.handle(cni_request, file).await;
        }
        let answer = self.dispatch(&line).await;
        answer.unwrap_or_else(|error| error_reply(&error))
    }

    fn watch(&self, request: &str) -> anyhow::Result<Receiver<String>> {
        let request: PacketSubscription =
            serde_json::from_str(request).context("invalid watch request")?;
        report::check_reason(request.filter.reason.as_deref())?;
        self.flows()?.subscribe(request)
    }

    fn flows(&self) -> anyhow::Result<&FlowsHandle> {
        let flows = self.flows.as_ref();
        flows.context(
            "this node does not record flows: its configuration has `enabled = false` in [flows]",
        )
    }

    async fn nodes(&self, state: &StateSnapshot) -> anyhow::Result<Value> {
        // Another thread may be reading the flows, so this can block.
        let flows = self.flows.clone();
        let exchanged = spawn_blocking(move || flows.as_ref().map(FlowsHandle::node_traffic));
        let exchanged = exchanged.await.context("cannot compute the flow totals")?;
        let view = self.view_with_gossip(state).await;
        Ok(report::nodes(&view, exchanged.as_ref()))
    }

    async fn dispatch(&self, request: &str) -> anyhow::Result<Value> {
        let state = self.orchestrator.state();
        match request {
            "status" => return Ok(report::status(&self.view_with_gossip(&state).await)),
            "ports" => return Ok(report::ports(&self.view(&state))),
            "nodes" => return self.nodes(&state).await,
            "routes" => return Ok(self.routes(&state).await),
            "drops" => {
                let refused = policy_denials(&state).await;
                return Ok(report::drops(&self.view(&state), &refused));
            }
            // For clients that cannot use HTTP. Only the HTTP endpoint retains the counters of
            // deleted pods.
            "metrics" => {
                let refused = policy_denials(&state).await;
                let metrics = self
                    .metrics(&refused, &mut MonotonicCounters::default())
                    .await;
                let text = Metrics::text(&Arc::new(metrics), ExpositionFormat::Prometheus);
                return Ok(json!({ "metrics": text }));
            }
            "peers" => return self.peers(&state).await,
            "leave" => {
                self.gossip()?.leave().await;
                return Ok(done());
            }
            "key list" => return self.keys(KeyChange::List).await,
            _ => {}
        }
        if let Some(prefix) = request.strip_prefix("routes ") {
            let asked = route_origins::parse_prefix(prefix)?;
            let mut routes = self.routes(&state).await;
            route_origins::select(&mut routes, asked, state.desired.config(), &state.merged);
            return Ok(routes);
        }
        if let Some(name) = request.strip_prefix("services") {
            return services(&state, name.trim());
        }
        if let Some(asked) = request.strip_prefix("why ") {
            let cluster =
                policy::policy_view(&state.desired, &state.merged, state.cluster.as_ref())?;
            return report::explain_policy(&cluster, asked);
        }
        if let Some(question) = request.strip_prefix("explain ") {
            let question = serde_json::from_str(question).context("invalid explain request")?;
            let (answers, routes) = (self.clone(), self.routes(&state).await);
            // Evaluating policy selectors can be slow in a large cluster.
            let said = spawn_blocking(move || answers.explain(&state, &routes, &question));
            return said.await.context("the explain request failed")?;
        }
        if let Some(text) = request.strip_prefix("policies ") {
            let cluster =
                policy::policy_view(&state.desired, &state.merged, state.cluster.as_ref())?;
            let text: String =
                serde_json::from_str(text).context("the policies are not a JSON string")?;
            // It may take a second in a large cluster.
            let trial = spawn_blocking(move || report::check_policies(&cluster, &text));
            return trial.await.context("the policy comparison failed")?;
        }
        if let Some(text) = request.strip_prefix("traffic ") {
            let cluster =
                policy::policy_view(&state.desired, &state.merged, state.cluster.as_ref())?;
            let text: String =
                serde_json::from_str(text).context("the policies are not a JSON string")?;
            let flows = self.flows()?.clone();
            let trial = spawn_blocking(move || {
                report::check_policies_against_history(&cluster, &text, &flows.connection_history())
            });
            return trial.await.context("the policy comparison failed")?;
        }
        if let Some(asked) = request.strip_prefix("flows") {
            let asked = if asked.is_empty() { "{}" } else { asked };
            let query: FlowQuery = serde_json::from_str(asked).context("invalid flows request")?;
            report::check_reason(query.filter.reason.as_deref())?;
            let flows = self.flows()?.clone();
            let agent = self.agent.get();
            let said = spawn_blocking(move || report::flows(&flows, &query, &state, &agent));
            return said.await.context("the flows cannot be listed");
        }
        if let Some(most) = request.strip_prefix("doctor ") {
            let most = most.parse().context("invalid number of nodes to probe")?;
            return self.run_doctor(&state, most).await;
        }
        if let Some(change) = request.strip_prefix("key ") {
            return self.keys(parse_key_change(change)?).await;
        }
        if let Some(name) = request.strip_prefix("forget ") {
            let forgotten = self.gossip()?.forget(name).await.context(GOSSIP_STOPPED)?;
            forgotten.with_context(|| format!("cannot forget {name}"))?;
            return Ok(done());
        }
        let wish = parse_change(request)?;
        check_interface(&wish, &state)?;
        let pod = added_pod(&wish);
        self.orchestrator.change(wish).await?;
        let mut reply = done();
        reply["problem"] = pod.and_then(|pod| self.pod_problem(&pod)).into();
        Ok(reply)
    }

    /// Runs the checks of `viaduct doctor` on this node, probing up to `max_peers` other nodes.
    async fn run_doctor(&self, state: &StateSnapshot, max_peers: usize) -> anyhow::Result<Value> {
        let view = self.view_with_gossip(state).await;
        let named = has_configured_peers(state.desired.config());
        let peers = view.gossip.as_ref();
        let peers = peers.map(|it| report::peers(it, &state.merged, named));
        let known = doctor::NodeReports {
            status: report::status(&view),
            ports: report::ports(&view),
            routes: self.routes(state).await,
            peers: peers.unwrap_or_default(),
        };
        let (router, tables) = (self.router.clone(), self.tables.clone());
        let config = state.desired.config().clone();
        // The checks run in the agent, because the CLI may be in another network namespace.
        let found = spawn_blocking(move || {
            let findings = preflight::findings(&config, true);
            doctor::diagnose(&known, &router, &tables, &findings, max_peers)
        });
        found.await.context("the doctor checks failed to run")
    }

    fn explain(
        &self,
        state: &StateSnapshot,
        routes: &Value,
        question: &explain::ExplainRequest,
    ) -> anyhow::Result<Value> {
        let judged = policy::policy_view(&state.desired, &state.merged, state.cluster.as_ref());
        let known = ExplainInputs {
            view: &self.view(state),
            tables: &self.tables,
            routes,
            policy_view: judged.as_ref().ok(),
            socket_lb: self.socket_lb.coverage(),
        };
        explain::explain_request(&known, question)
    }

    /// Returns the reason and the fix if a pod's interface is down.
    fn pod_problem(&self, pod: &str) -> Option<String> {
        let status = self.agent.get();
        let port = status.ports.iter().find(|port| port.name == pod)?;
        match &port.state {
            PortState::Up | PortState::Kernel { .. } => None,
            PortState::Down { reason, mend } => Some(format!(
                "{} ({}) is not connected yet: {reason}. To fix it: {mend}",
                port.name, port.interface
            )),
        }
    }

    fn view<'a>(&'a self, state: &'a StateSnapshot) -> ReportView<'a> {
        ReportView {
            state,
            router: &self.router,
            agent: self.agent.get(),
            gossip: None,
            services: [
                self.socket_lb.problems(),
                self.dsr.problems(),
                self.health.get(),
            ]
            .concat(),
            metrics: self.metrics.get(),
            page: self.page.get(),
            dns: self.dns.as_ref().map(|dns| dns.status()),
            learning: self.is_awaiting_routes(state),
            recent: &self.history,
            balancing: self.balancing.borrow().clone(),
        }
    }

    pub(crate) async fn view_with_gossip<'a>(&'a self, state: &'a StateSnapshot) -> ReportView<'a> {
        ReportView {
            gossip: self.gossip_status().await,
            ..self.view(state)
        }
    }

    /// Checks whether this node has just started, has gossip peers configured, and has no route to
    /// another node yet.
    fn is_awaiting_routes(&self, state: &StateSnapshot) -> bool {
        let gossip = state.desired.config().gossip.as_ref();
        gossip.is_some_and(|gossip| !gossip.peers.is_empty())
            && state
                .merged
                .wanted
                .origins
                .iter()
                .all(|it| it.node.is_none())
            && self.started.elapsed() < ROUTE_WAIT_TIMEOUT
    }

    /// Collects all metrics. `kept` holds the counters that must persist between scrapes, and
    /// `refused` holds the counts of packets that network policies have denied.
    pub(crate) async fn metrics(
        &self,
        refused: &[DenyCounter],
        kept: &mut MonotonicCounters,
    ) -> Metrics {
        let state = self.orchestrator.state();
        let view = self.view_with_gossip(&state).await;
        let devices = view.agent.slow_path.as_ref();
        let devices = devices.map_or(&[][..], |it| &it.devices);
        let beside = MetricsInputs {
            denials: refused,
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

    /// Watches for problems in Kubernetes objects, and logs each problem when it appears.
    pub(crate) async fn log_object_problems(&self) -> Infallible {
        let mut logged = BTreeSet::new();
        loop {
            let state = self.orchestrator.state();
            let current = BTreeSet::from_iter(report::object_problems(&self.view(&state)));
            for problem in current.difference(&logged) {
                tracing::warn!(fix = problem.fix, "{problem}");
            }
            logged = current;
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Samples the packet counters periodically, so that reports can show recent rates.
    pub(crate) async fn sample_counters(&self) -> Infallible {
        loop {
            let state = self.orchestrator.state();
            let counts = report::counts(&self.view(&state));
            self.history.record(Instant::now(), counts);
            sleep(counter_history::SAMPLE_INTERVAL).await;
        }
    }

    /// Returns this node's VTEP, or `None` while the underlay has no address.
    pub(crate) fn vtep(&self) -> Option<Vtep> {
        let state = self.orchestrator.state();
        cluster::vtep(state.desired.config(), &self.agent.get().underlay_addresses)
    }

    fn gossip(&self) -> anyhow::Result<&GossipHandle> {
        let gossip = self.gossip.as_ref();
        gossip.context("this command needs gossip, and this node's configuration has no [gossip]")
    }

    async fn gossip_status(&self) -> Option<GossipStatus> {
        match &self.gossip {
            Some(gossip) => gossip.status().await,
            None => None,
        }
    }

    async fn peers(&self, state: &StateSnapshot) -> anyhow::Result<Value> {
        let Some(gossip) = &self.gossip else {
            let routes = self.routes(state).await;
            return Ok(report::peers_by_routes(&self.view(state), &routes));
        };
        let status = gossip.status().await;
        let named = has_configured_peers(state.desired.config());
        Ok(report::peers(
            &status.context(GOSSIP_STOPPED)?,
            &state.merged,
            named,
        ))
    }

    async fn routes(&self, state: &StateSnapshot) -> Value {
        let mut routes = report::routes(&self.view(state));
        let status = self.gossip_status().await;
        route_origins::annotate(
            &mut routes,
            state.desired.config(),
            &state.merged,
            status.as_ref(),
        );
        routes
    }

    async fn keys(&self, change: KeyChange) -> anyhow::Result<Value> {
        let keys = self
            .gossip()?
            .keys(change)
            .await
            .context(GOSSIP_STOPPED)??;
        let key = |key: &ClusterKeyStatus| json!({ "id": viaduct_gossip::format_key_id(key.id), "used": key.used, "heard_s": key.heard_s });
        Ok(json!({ "keys": keys.iter().map(key).collect::<Vec<_>>() }))
    }
}

/// Lists the Services that match `name`, or all Services if `name` is empty.
fn services(state: &StateSnapshot, name: &str) -> anyhow::Result<Value> {
    let known = state.services.as_ref().zip(state.cluster.as_ref());
    let (services, cluster_state) = known.context(
        "this node does not load-balance Services: its configuration has no `services = true` in \
         [kubernetes]",
    )?;
    let name = (!name.is_empty()).then_some(name);
    Ok(report::services(services, &cluster_state.cluster, name))
}

/// Reads the counters of traffic that network policies have denied.
async fn policy_denials(state: &StateSnapshot) -> Vec<DenyCounter> {
    if !state.desired.config().policies {
        return Vec::new();
    }
    // Without `nft` there are no rules either, and the status reports that.
    deny_counters().await.unwrap_or_default()
}

/// Rejects a request to add a pod if nftables cannot match the name of the pod's interface. The
/// agent could not bring up the networking of such a pod.
fn check_interface(command: &ChangeRequest, state: &StateSnapshot) -> anyhow::Result<()> {
    if let ChangeRequest::Add(EntryKind::Port, entry) = command
        && let Some(name) = entry["interface"].as_str()
        && state.desired.config().slow_path.enabled
    {
        check_interface_name(name).context("cannot add the pod; rename its interface")?;
    }
    Ok(())
}

/// Builds the JSON reply for an error. The error text is a single line, except for an `EntryError`,
/// whose text has one line for each mistake.
fn error_reply(error: &anyhow::Error) -> Value {
    let mut text = format!("{error:#}");
    if !error.is::<EntryError>() {
        text = escape::line(&text);
    }
    json!({ "error": text })
}

fn done() -> Value {
    json!({ "done": true })
}
