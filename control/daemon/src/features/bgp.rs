//! BGP as a [`Feature`].

use std::convert::Infallible;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use viaduct_api::status::{Status, WithheldIp};
use viaduct_config::{Config, RuntimeConfig};

use super::load_balancer::LoadBalancer;
use super::{Cleanup, Context, Feature, FeatureStatus, Health};
use crate::bgp::{BgpManager, BgpStatus, peer_file};
use crate::exposition::Metrics;
use crate::load_balancer::attraction::{Attraction, Departure};
use crate::problem::{NodeProblem, Subject};
use crate::services::l2_announcer::L2AnnouncerStatus;

pub(super) struct Bgp {
    pub(super) sessions: BgpManager,
    pub(super) balancer: Arc<LoadBalancer>,
}

impl Feature for Bgp {
    fn run<'a>(&'a self, context: &'a Context<'_>) -> LocalBoxFuture<'a, Infallible> {
        let (states, node) = (context.states.clone(), context.status.clone());
        let departure = self.balancer.departure.subscribe();
        let is_ready = async move || (context.is_ready)().await;
        Box::pin(self.sessions.run(states, node, departure, is_ready))
    }

    fn status(&self) -> Box<dyn FeatureStatus> {
        let balancing = self.balancer.report.borrow().clone();
        let bgp = self.sessions.status();
        Box::new(Snapshot { bgp, balancing })
    }

    fn announce_exit<'a>(
        &'a self,
        config: &'a Config,
        departure: Option<Departure>,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.sessions.prepare_exit(config, departure))
    }

    fn cleanup<'a>(runtime: &'a RuntimeConfig, node: &'a str) -> Cleanup<'a> {
        Cleanup {
            knows_node: peer_file::path(runtime, node).exists(),
            withdraw: Some(Box::pin(peer_file::withdraw(runtime, node))),
            files: Vec::new(),
        }
    }
}

struct Snapshot {
    bgp: BgpStatus,
    balancing: Arc<L2AnnouncerStatus>,
}

impl FeatureStatus for Snapshot {
    fn problems(&self, health: &mut Health) {
        for (text, fix) in &self.bgp.problems {
            let problem = NodeProblem::minor(Subject::Bgp, text.clone(), fix.map(str::to_owned));
            health.node.push(problem);
        }
    }

    fn metrics(&self, config: &Config, all: &mut Metrics) {
        if config.bgp.is_none() {
            return;
        }
        let sessions = &self.bgp.sessions;
        let family = all.gauge(
            "viaduct_bgp_session_up",
            "Whether the BGP session is established.",
        );
        for it in sessions {
            family.set([("peer", &it.name)], it.established);
        }
        let family = all.gauge(
            "viaduct_bgp_announced_prefixes",
            "Prefixes announced to the BGP peer.",
        );
        for it in sessions {
            family.set([("peer", &it.name)], it.prefixes);
        }
        let family = all.counter(
            "viaduct_bgp_updates",
            "UPDATE messages sent to the BGP peer.",
        );
        for it in sessions {
            family.set([("peer", &it.name)], it.updates);
        }
        let family = all.counter(
            "viaduct_bgp_failures",
            "Lost BGP sessions and failed attempts, by reason.",
        );
        for it in sessions {
            for (reason, count) in &it.failures {
                family.set([("peer", &it.name), ("reason", reason)], *count);
            }
        }
        let with_bfd = sessions
            .iter()
            .filter_map(|it| Some((&it.name, it.bfd.as_ref()?)));
        let family = all.gauge("viaduct_bfd_session_up", "Whether the BFD session is up.");
        for (name, it) in with_bfd.clone() {
            family.set([("peer", name)], it.up);
        }
        let family = all.counter("viaduct_bfd_failures", "Failures of the BFD session.");
        for (name, it) in with_bfd {
            family.set([("peer", name)], it.failures);
        }
    }

    fn describe(&self, config: &Config, status: &mut Status) {
        let is_on = config.bgp.is_some();
        status.features.insert("bgp".to_owned(), is_on);
        status.bgp = is_on.then(|| self.bgp.sessions.clone());
        let Some(balancer) = status.load_balancer.as_mut().filter(|_| is_on) else {
            return;
        };
        // BGP may announce an IP for which the node is not elected.
        let obstacle = self.bgp.obstacles();
        let withheld = self.balancing.withheld().filter_map(|(&address, it)| {
            let (last_resort, reason) = match (it.by_bgp, obstacle(address)) {
                (Attraction::Withdrawn(why), _) | (_, Some(why)) => (false, why),
                (Attraction::LastResort(why), None) => (true, why),
                (Attraction::Preferred, None) => return None,
            };
            Some(WithheldIp {
                address,
                last_resort,
                reason: reason.to_owned(),
            })
        });
        balancer.withheld = withheld.collect();
    }
}
