//! Egress IPs as a [`Feature`]. Each plan elects the gateways. A task announces the IPs that the
//! node holds, and maintains conntrack.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use viaduct_api::status::{self, Status};
use viaduct_balancer::{Announcer, AnnouncerRoles};
use viaduct_config::{Config, RuntimeConfig};
use viaduct_kubernetes::OptionalApi;
use viaduct_netlink::{delete_marked_connections, failed_conntrack_insertions};
use viaduct_nftables::query::dynamic_sets;
use viaduct_reconciler::egress::{STALE_BIT, STALE_SET};

use super::{Cleanup, Context, Declaration, Feature, FeatureStatus, Health};
use crate::egress::{Egress, EgressState, Sources, state_path};
use crate::exposition::Metrics;
use crate::orchestrator::{FeaturePlanner, Inputs, NodePlan, StateSnapshot};
use crate::problem::{NodeProblem, Subject};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between announcements of IPs that another node still claims.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a lack of source ports is reported.
const EXHAUSTION_MEMORY: Duration = Duration::from_secs(60);
/// The interval between elections while a gateway may be failing.
const FAILOVER_INTERVAL: Duration = Duration::from_millis(100);

pub(super) const DECLARATION: Declaration = Declaration {
    name: "egress_gateways",
    is_on: |config| config.egress_gateways,
    require: |needs| {
        needs.apis.push(OptionalApi::EgressPolicies);
        needs.locks_all_pods = true;
        needs.fast_failover = true;
        needs.default_interface = true;
    },
    add_settings: |_, _| {},
    planner: |config| Box::new(Egress::load(config)),
};

impl FeaturePlanner for Egress {
    fn restore(&self, plan: &mut NodePlan) {
        add_to_plan(self.state(), plan);
    }

    fn plan(&mut self, inputs: &Inputs, now: Instant, plan: &mut NodePlan) {
        let Some(cluster) = &plan.cluster else { return };
        let state = self.update(&Sources {
            desired: &inputs.desired,
            next: inputs.next.as_deref(),
            merged: &plan.merged,
            cluster,
            assigned: &plan.assigned,
            gossip: inputs.gossip.as_deref(),
            host: &inputs.host,
            unreachable: &inputs.unreachable,
            has_underlay: inputs.has_underlay,
            now,
        });
        add_to_plan(state, plan);
        plan.probe_targets.clone_from(&self.probe_targets);
        plan.files.extend(self.changed_file());
        if self.is_waiting() {
            plan.deadline = Some(now + FAILOVER_INTERVAL);
        }
    }
}

fn add_to_plan(state: Arc<EgressState>, plan: &mut NodePlan) {
    let claims = state.claims.to_network();
    plan.record_parts.insert("egress IPs", claims);
    plan.egress_rules = Some(Arc::clone(&state.plan));
    plan.egress = state;
}

#[derive(Clone, Default)]
struct EgressStatus {
    state: Arc<EgressState>,
    /// The new connections that found no source port while this node was a gateway.
    exhausted: u64,
    last_exhausted: Option<Instant>,
    announce_fault: Option<String>,
}

#[derive(Default)]
pub(super) struct EgressIps(watch::Sender<EgressStatus>);

impl Feature for EgressIps {
    fn run<'a>(&'a self, context: &'a Context<'_>) -> LocalBoxFuture<'a, Infallible> {
        Box::pin(async {
            let desired = Arc::clone(&context.states.borrow().desired);
            let config = desired.config();
            if !config.egress_gateways {
                let _ = std::fs::remove_file(state_path(&config.runtime, &config.node.name));
                return pending().await;
            }
            tokio::select! {
                never = self.announce(context.states.clone()) => never,
                never = self.maintain_conntrack(&config.node.name) => never,
            }
        })
    }

    fn status(&self) -> Box<dyn FeatureStatus> {
        Box::new(self.0.borrow().clone())
    }

    fn cleanup<'a>(runtime: &'a RuntimeConfig, node: &'a str) -> Cleanup<'a> {
        Cleanup {
            files: vec![state_path(runtime, node)],
            ..Cleanup::default()
        }
    }
}

impl EgressIps {
    /// Sends gratuitous ARP and NDP for the IPs that this node takes, and defends them.
    async fn announce(&self, mut states: watch::Receiver<StateSnapshot>) -> Infallible {
        let (mut announcer, mut repeated) = (None::<Announcer>, Instant::now());
        let roles = |elected: BTreeSet<IpAddr>| AnnouncerRoles {
            elected,
            ..AnnouncerRoles::default()
        };
        loop {
            let snapshot = states.borrow_and_update().clone();
            let (config, state) = (snapshot.desired.config(), &snapshot.egress);
            let mut held = state.plan.held.clone();
            held.retain(|_| config.load_balancer.as_ref().is_some_and(|it| it.layer2));
            let mut fault = None;
            if announcer.is_none() && !held.is_empty() {
                match Announcer::start(config.underlay.interface.clone()) {
                    Ok(it) => announcer = Some(it),
                    Err(error) => fault = Some(format!("cannot announce egress IPs: {error}")),
                }
            }
            if let Some(announcer) = &announcer {
                // The kernel of an earlier holder can answer the routers, until its agent gives up.
                let is_due = !state.contenders.is_empty() && repeated.elapsed() >= REPEAT_INTERVAL;
                if is_due || !(self.0.borrow().state.contenders).is_subset(&state.contenders) {
                    repeated = Instant::now();
                    announcer.set(roles(BTreeSet::new()));
                    sleep(Duration::from_millis(100)).await;
                }
                fault = announcer.problem().filter(|_| !held.is_empty());
                announcer.set(roles(held));
            }
            (self.0).send_modify(|it| (it.state, it.announce_fault) = (Arc::clone(state), fault));
            if let Ok(Err(_)) = timeout(POLL_INTERVAL, states.changed()).await {
                return pending().await;
            }
        }
    }

    /// Deletes the connections whose NAT is outdated, and counts those that got no source port.
    async fn maintain_conntrack(&self, me: &str) -> Infallible {
        let mut before = None;
        loop {
            let sets = dynamic_sets(|it| it == STALE_SET).await.unwrap_or_default();
            if sets.iter().any(|it| it.entries > 0)
                && let Err(error) = delete_marked_connections(STALE_BIT).await
            {
                tracing::warn!("cannot delete the connections with an outdated egress IP: {error}");
            }
            let gateways = Arc::clone(&self.0.borrow().state.gateways);
            let is_gateway = gateways.iter().any(|it| it.node.as_deref() == Some(me));
            let now = failed_conntrack_insertions().await.ok();
            if let Some((before, now)) = before.zip(now).filter(|it| is_gateway && it.0 < it.1) {
                self.0.send_modify(|it| {
                    it.exhausted += now - before;
                    it.last_exhausted = Some(Instant::now());
                });
            }
            before = now;
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl FeatureStatus for EgressStatus {
    fn problems(&self, health: &mut Health) {
        health.objects.extend_from_slice(&self.state.problems);
        let fault = |text: &String| NodeProblem::minor(Subject::Kernel, text.clone(), None);
        health.node.extend(self.announce_fault.iter().map(fault));
        if (self.last_exhausted).is_some_and(|it| it.elapsed() < EXHAUSTION_MEMORY) {
            health.node.push(NodeProblem::minor(
                Subject::Kernel,
                "this egress gateway drops connections for which SNAT finds no free source port"
                    .to_owned(),
                Some("add an egressIP to the policy's egressGateways".to_owned()),
            ));
        }
    }

    fn metrics(&self, config: &Config, all: &mut Metrics) {
        if !config.egress_gateways {
            return;
        }
        let gateways = self.state.gateways.iter();
        let count = |node: Option<&str>| {
            gateways
                .clone()
                .filter(|it| it.node.as_deref() == node)
                .count()
        };
        let (here, missing) = (count(Some(&config.node.name)), count(None));
        let family = all.gauge(
            "viaduct_egress_gateways",
            "Gateways of egress policies, by the node that serves them.",
        );
        family.set([("served", "here")], here);
        family.set([("served", "elsewhere")], gateways.len() - here - missing);
        family.set([("served", "nowhere")], missing);
        all.counter(
            "viaduct_egress_exhausted_ports",
            "New connections that this gateway dropped because SNAT found no free source port.",
        )
        .set([], self.exhausted);
    }

    fn describe(&self, config: &Config, status: &mut Status) {
        status.egress = config.egress_gateways.then(|| status::Egress {
            gateways: self.state.gateways.to_vec(),
            exhausted_ports: self.exhausted,
        });
    }
}
