//! Dispatches control socket requests and builds their replies. Queries read a snapshot, so they
//! never wait for a change in progress.

use std::sync::Arc;

use anyhow::Context;
use serde_json::Value;
use tokio::task::spawn_blocking;
use viaduct_api::change::{Done, ErrorReply, MetricsText};
use viaduct_api::doctor::Diagnosis;
use viaduct_api::encryption::RotatedKey;
use viaduct_api::explain::{ExplainRequest, Explanation};
use viaduct_api::flows::{FlowQuery, Flows};
use viaduct_api::nodes::Nodes;
use viaduct_api::peers::Peers;
use viaduct_api::request::Request;
use viaduct_api::routes::Routes;
use viaduct_api::services::Services;
use viaduct_api::socket::{ControlReply, ControlRequest, to_json};
use viaduct_cni::protocol::{CniError, CniRequest, code};
use viaduct_config::EntryError;
use viaduct_process::escape;
use viaduct_reconciler::drop_counters;

use super::handlers::ControlHandler;
use crate::explain::{self, ExplainInputs};
use crate::exposition::{ExpositionFormat, Metrics, MonotonicCounters};
use crate::flows::FlowsHandle;
use crate::gossip::announcer::GOSSIP_STOPPED;
use crate::orchestrator::StateSnapshot;
use crate::report::{self, not_ready, route_origins};
use crate::{doctor, preflight};

impl ControlHandler {
    /// Handles a control or CNI request. The reply is one JSON object, with an `error` field on
    /// failure. For a `watch` request, the reply is a stream with one object per packet.
    pub(crate) async fn handle(self, request: ControlRequest) -> ControlReply {
        let ControlRequest { line, file } = request;
        if let Ok(cni_request) = serde_json::from_str(&line) {
            if matches!(cni_request, CniRequest::Status { .. })
                && let Some(why) = not_ready(&self.troubles().await)
            {
                let text = format!("the node's agent is not ready: {why}");
                return ControlReply::one(&CniError::new(code::LIMITED_CONNECTIVITY, text));
            }
            return self.containers.handle(cni_request, file).await.into();
        }
        let reply = self.dispatch(&line).await;
        reply.unwrap_or_else(|error| ControlReply::one(&error_reply(&error)))
    }

    /// Handles a request whose reply is a single JSON object.
    pub(crate) async fn handle_unary(self, request: ControlRequest) -> Value {
        match self.handle(request).await {
            ControlReply::One(reply) => reply,
            ControlReply::Stream(_) => to_json(&ErrorReply {
                error: "the reply to this request is a stream".to_owned(),
            }),
        }
    }

    async fn dispatch(&self, line: &str) -> anyhow::Result<ControlReply> {
        let request: Request = line.parse()?;
        let state = self.orchestrator.state();
        let reply = match request {
            Request::Status => to_json(&report::status(&self.view_with_gossip(&state).await)),
            Request::Interfaces => to_json(&report::interfaces(&self.view(&state))),
            Request::Nodes => to_json(&self.nodes(&state).await?),
            Request::Routes(None) => to_json(&self.routes(&state).await),
            Request::Routes(Some(prefix)) => {
                let prefix = route_origins::parse_prefix(&prefix)?;
                let mut routes = self.routes(&state).await;
                route_origins::select(&mut routes, prefix, state.desired.config(), &state.merged);
                to_json(&routes)
            }
            Request::Drops => {
                let counters = drop_counters().await.unwrap_or_default();
                to_json(&report::drops(&self.view(&state), &counters))
            }
            Request::Metrics => to_json(&self.metrics_text().await),
            Request::Peers => {
                let peers = self.peers(&state).await?;
                to_json(&report::with_sessions(&self.view(&state), peers))
            }
            Request::Services(name) => to_json(&services(&state, name.as_deref())?),
            Request::Explain(request) => to_json(&self.explain(state, request).await?),
            Request::PolicyWhy(connection) => {
                let (view, domains) = (state.policy_view()?, state.domains.as_deref());
                let secondary = report::explain_secondary(&state.desired, &connection);
                to_json(&secondary.map_or_else(|| view.explain(&connection, domains, None), Ok)?)
            }
            Request::PolicyCheck(policies) => {
                let view = state.policy_view()?;
                // The comparison may take a second in a large cluster.
                let check = spawn_blocking(move || report::check_policies(&view, &policies));
                to_json(&check.await.context("the policy comparison failed")??)
            }
            Request::TrafficCheck(policies) => {
                let view = state.policy_view()?;
                let flows = self.flows()?.clone();
                let check = spawn_blocking(move || {
                    let history = flows.history(24 * 3600);
                    report::check_policies_against_history(&view, &policies, &history)
                });
                to_json(&check.await.context("the policy comparison failed")??)
            }
            Request::Flows(query) => to_json(&self.list_flows(state, query).await?),
            Request::History(seconds) => {
                let flows = self.flows()?.clone();
                let reply =
                    spawn_blocking(move || to_json(&report::history(&flows, seconds, &state)));
                reply.await.context("the history cannot be listed")?
            }
            Request::Watch(subscription) => {
                report::check_reason(subscription.filter.reason.as_deref())?;
                return Ok(ControlReply::Stream(self.flows()?.subscribe(subscription)?));
            }
            Request::Doctor(max_peers) => to_json(&self.run_doctor(&state, max_peers).await?),
            Request::Key(request) => to_json(&self.keys(&request).await?),
            Request::RotateWireguardKey => to_json(&RotatedKey {
                public_key: self.encryption.rotate_key().await?.to_string(),
            }),
            Request::Leave => {
                let left = self.gossip()?.leave().await.context(GOSSIP_STOPPED)?;
                left.context("this node has not left")?;
                to_json(&Done { done: true })
            }
            Request::Join => {
                self.gossip()?.join().await.context(GOSSIP_STOPPED)??;
                to_json(&Done { done: true })
            }
            Request::Forget(node) => {
                let forgotten = self.gossip()?.forget(&node).await.context(GOSSIP_STOPPED)?;
                forgotten.with_context(|| format!("cannot forget {node}"))?;
                to_json(&Done { done: true })
            }
            Request::Change(change) => to_json(&self.change(&state, change).await?),
        };
        Ok(reply.into())
    }

    fn flows(&self) -> anyhow::Result<&FlowsHandle> {
        let flows = self.flows.as_ref();
        flows.context(
            "this node does not record flows: its configuration has `enabled = false` in [flows]",
        )
    }

    async fn list_flows(&self, state: StateSnapshot, query: FlowQuery) -> anyhow::Result<Flows> {
        report::check_reason(query.filter.reason.as_deref())?;
        let flows = self.flows()?.clone();
        let agent = self.agent.get();
        let reply = spawn_blocking(move || report::flows(&flows, &query, &state, &agent));
        reply.await.context("the flows cannot be listed")
    }

    async fn nodes(&self, state: &StateSnapshot) -> anyhow::Result<Nodes> {
        // Another thread may be reading the flows, so this can block.
        let flows = self.flows.clone();
        let traffic = spawn_blocking(move || flows.as_ref().map(FlowsHandle::node_traffic));
        let traffic = traffic.await.context("cannot compute the flow totals")?;
        let view = self.view_with_gossip(state).await;
        Ok(report::nodes(&view, traffic.as_ref()))
    }

    async fn routes(&self, state: &StateSnapshot) -> Routes {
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

    async fn peers(&self, state: &StateSnapshot) -> anyhow::Result<Peers> {
        let Some(gossip) = &self.gossip else {
            let routes = self.routes(state).await;
            return Ok(report::peers_by_routes(&self.view(state), &routes));
        };
        let status = gossip.status().await.context(GOSSIP_STOPPED)?;
        Ok(report::peers(&status, state))
    }

    /// Returns the metrics as text, for clients that cannot use the HTTP metrics endpoint. Unlike
    /// that endpoint, this method does not retain the counters of deleted pods.
    async fn metrics_text(&self) -> MetricsText {
        // If nftables cannot be read, it cannot be written either, and the status reports that.
        let drops = drop_counters().await.unwrap_or_default();
        let metrics = self
            .metrics(&drops, &mut MonotonicCounters::default())
            .await;
        MetricsText {
            metrics: Metrics::text(&Arc::new(metrics), ExpositionFormat::Prometheus),
        }
    }

    async fn explain(
        &self,
        state: StateSnapshot,
        request: ExplainRequest,
    ) -> anyhow::Result<Explanation> {
        let routes = self.routes(&state).await;
        let handler = self.clone();
        // Evaluating policy selectors can be slow in a large cluster.
        let explanation = spawn_blocking(move || {
            let policies = state.policy_view();
            let inputs = ExplainInputs {
                view: &handler.view(&state),
                tables: &handler.tables,
                routes: &routes,
                policy_view: policies.as_ref().ok(),
                services: &handler.services,
            };
            explain::explain_request(&inputs, &request)
        });
        explanation.await.context("the explain request failed")?
    }

    /// Runs the checks of `viaduct doctor` on this node, probing up to `max_peers` other nodes.
    async fn run_doctor(
        &self,
        state: &StateSnapshot,
        max_peers: usize,
    ) -> anyhow::Result<Diagnosis> {
        let view = self.view_with_gossip(state).await;
        let peers = view.gossip.as_ref();
        let peers = peers.map(|it| report::peers(it, state));
        let reports = doctor::NodeReports {
            status: report::status(&view),
            interfaces: report::interfaces(&view),
            routes: self.routes(state).await,
            peers: peers.unwrap_or_default(),
        };
        let (router, tables) = (self.router.clone(), self.tables.clone());
        let config = state.desired.config().clone();
        // The checks run in the agent, because the CLI may be in another network namespace.
        let diagnosis = spawn_blocking(move || {
            let findings = preflight::findings(&config, true);
            doctor::diagnose(&reports, &router, &tables, &findings, max_peers)
        });
        diagnosis.await.context("the doctor checks failed to run")
    }
}

/// Lists the Services that match `name`, or all Services if `name` is `None`.
fn services(state: &StateSnapshot, name: Option<&str>) -> anyhow::Result<Services> {
    let (services, cluster_state) = state.services.as_ref().zip(state.cluster.as_ref()).context(
        "this node does not load-balance Services: its configuration has no `services = true` in \
         [kubernetes] (chart value services.enabled)",
    )?;
    Ok(report::services(services, &cluster_state.cluster, name))
}

/// Builds the reply for an error. The error text is a single line, except for an `EntryError`,
/// whose text has one line for each mistake.
fn error_reply(error: &anyhow::Error) -> ErrorReply {
    let mut text = format!("{error:#}");
    if !error.is::<EntryError>() {
        text = escape::line(&text);
    }
    ErrorReply { error: text }
}
