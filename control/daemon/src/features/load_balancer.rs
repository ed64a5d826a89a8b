//! The load balancer as a [`Feature`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::sync::watch;
use viaduct_api::status::{self, Status, WithheldIp};
use viaduct_config::Config;
use viaduct_kubernetes::{EventProblem, EventReason};

use super::{Context, Feature, FeatureStatus, Health};
use crate::exposition::Metrics;
use crate::load_balancer::attraction::Departure;
use crate::problem::{NodeProblem, Subject, summarize};
use crate::services::l2_announcer::{self, L2AnnouncerStatus, Sources};

/// How long routers and other nodes get to take over the load-balancer IPs.
const HANDOVER_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct LoadBalancer {
    pub(super) report: watch::Sender<Arc<L2AnnouncerStatus>>,
    pub(super) departure: watch::Sender<Option<Departure>>,
}

impl Feature for LoadBalancer {
    fn run<'a>(&'a self, context: &'a Context<'_>) -> LocalBoxFuture<'a, Infallible> {
        let sources = Sources {
            states: context.states.clone(),
            departure: self.departure.subscribe(),
            gossip: context.gossip,
            maps: context.services,
            status: context.status,
        };
        Box::pin(l2_announcer::run(sources, context.reconciler, &self.report))
    }

    fn status(&self) -> Box<dyn FeatureStatus> {
        Box::new(self.report.borrow().clone())
    }

    fn announce_exit<'a>(
        &'a self,
        config: &'a Config,
        departure: Option<Departure>,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            if departure.is_some() && config.load_balancer.is_some() {
                tracing::info!("handing the load-balancer IPs over to other nodes");
                self.departure.send_replace(departure);
                tokio::time::sleep(HANDOVER_TIME).await;
            }
        })
    }
}

impl FeatureStatus for Arc<L2AnnouncerStatus> {
    fn problems(&self, health: &mut Health) {
        let fix = "add addresses to a pool in [load_balancer] (chart value loadBalancer.pools), \
                   or change what the Service requests";
        let lacking = self.lacking.iter();
        let lacking = lacking.map(|(it, why)| (format!("{} {why}", it.name), fix.to_owned()));
        let all = self.services + self.lacking.len();
        let what = "LoadBalancer Services lack an address";
        let summary = summarize(Subject::Service, what, all, lacking);
        health.node.extend(summary);
        let fault = |text: &String| NodeProblem::minor(Subject::Underlay, text.clone(), None);
        health.node.extend(self.faults.iter().map(fault));
        health.objects.extend_from_slice(&self.problems);
        // Only the node that allocates LoadBalancer addresses reports on Services.
        let is_allocator = self.balanced.writer_rank == 0;
        let lacking = self.lacking.iter().filter(|_| is_allocator);
        let lacking = lacking.map(|(service, why)| EventProblem {
            kind: EventReason::Address,
            key: format!("{} {why}", service.name),
            text: format!("the Service {why}"),
            object: Some(service.clone()),
        });
        health.events.extend(lacking);
    }

    fn metrics(&self, config: &Config, all: &mut Metrics) {
        if config.load_balancer.is_some() {
            all.gauge(
                "viaduct_load_balancer_services",
                "Services of type LoadBalancer that have an address.",
            )
            .set([], self.services);
            all.gauge(
                "viaduct_load_balancer_lacking_services",
                "Services of type LoadBalancer that lack a requested address.",
            )
            .set([], self.lacking.len());
            all.gauge(
                "viaduct_load_balancer_addresses",
                "Service addresses that this node announces with ARP and NDP.",
            )
            .set([], self.announced.len());
        }
    }

    fn describe(&self, config: &Config, status: &mut Status) {
        let is_on = config.load_balancer.is_some();
        status.features.insert("load_balancer".to_owned(), is_on);
        let withheld = self.withheld().map(|(&address, it)| WithheldIp {
            address,
            last_resort: false,
            reason: it.reason.clone(),
        });
        status.load_balancer = is_on.then(|| status::LoadBalancer {
            services: self.services,
            announced: self.announced.iter().copied().collect(),
            withheld: withheld.collect(),
        });
    }
}
