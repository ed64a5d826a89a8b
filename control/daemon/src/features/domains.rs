//! Domain rules as a [`Feature`].

use std::convert::Infallible;

use futures::future::LocalBoxFuture;
use viaduct_config::{Config, RuntimeConfig};

use super::{Cleanup, Context, Feature, FeatureStatus, Health};
use crate::domains::{DomainPolicies, DomainStatus};
use crate::exposition::Metrics;
use crate::problem::{NodeProblem, Subject};

impl Feature for DomainPolicies {
    fn run<'a>(&'a self, context: &'a Context<'_>) -> LocalBoxFuture<'a, Infallible> {
        Box::pin(self.maintain(context.router))
    }

    fn status(&self) -> Box<dyn FeatureStatus> {
        Box::new(self.proxy_status())
    }

    fn drain(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.fail_over())
    }

    fn cleanup<'a>(runtime: &'a RuntimeConfig, node: &'a str) -> Cleanup<'a> {
        Cleanup {
            files: vec![runtime.domains_path(node)],
            ..Cleanup::default()
        }
    }
}

impl FeatureStatus for Option<DomainStatus> {
    fn problems(&self, health: &mut Health) {
        let Some(status) = self else { return };
        let problem = |text: &String| NodeProblem::minor(Subject::Dns, text.clone(), None);
        health.node.extend(status.problems.iter().map(problem));
        health.pods.extend_from_slice(&status.pod_problems);
        health.tables.extend_from_slice(&status.tables);
    }

    fn metrics(&self, _: &Config, all: &mut Metrics) {
        let Some(status) = self else { return };
        let family = all.counter(
            "viaduct_dns_proxy_queries",
            "DNS queries of pods whose policies have domain names, by outcome.",
        );
        let queries = status.queries;
        for (outcome, count) in [
            ("relayed", queries.relayed),
            ("audited", queries.audited),
            ("refused", queries.refused),
            ("failed", queries.failed),
            ("overloaded", queries.overloaded),
            ("invalid", queries.invalid),
        ] {
            family.set([("outcome", outcome)], count);
        }
        all.gauge(
            "viaduct_domain_addresses",
            "Addresses that pods with domain rules have resolved.",
        )
        .set([], status.addresses);
        all.counter(
            "viaduct_domain_address_evictions",
            "Allowed addresses of domain names that a limit removed early.",
        )
        .set([], status.evictions);
    }
}
