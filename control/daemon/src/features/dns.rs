//! The node-local DNS server as a [`Feature`].

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use viaduct_api::status::{DnsServer, Status};
use viaduct_config::Config;
use viaduct_dns::{CacheStats, DnsServerStatus};
use viaduct_netlink::Kernel;

use super::{Context, Feature, FeatureStatus, Health};
use crate::dns::{self, NodeLocalDns};
use crate::exposition::Metrics;
use crate::problem::{NodeProblem, Subject};
use crate::table_usage::TableUsage;

/// The server, or `None` if it is off.
pub(super) struct Dns(pub(super) Option<Arc<NodeLocalDns>>);

impl Feature for Dns {
    fn run<'a>(&'a self, context: &'a Context<'_>) -> LocalBoxFuture<'a, Infallible> {
        match &self.0 {
            Some(dns) => Box::pin(dns.maintain(context.kernel)),
            None => Box::pin(pending()),
        }
    }

    fn status(&self) -> Box<dyn FeatureStatus> {
        Box::new(self.0.as_deref().map(NodeLocalDns::status))
    }

    fn drain(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(dns::fail_over(self.0.as_deref()))
    }

    fn remove<'a>(&'a self, kernel: &'a Kernel) -> LocalBoxFuture<'a, ()> {
        Box::pin(dns::remove(kernel))
    }
}

impl FeatureStatus for Option<DnsServerStatus> {
    fn problems(&self, health: &mut Health) {
        let Some(status) = self else { return };
        let problem = |text: &String| NodeProblem::minor(Subject::Dns, text.clone(), None);
        health.node.extend(status.problems.iter().map(problem));
        let cache = TableUsage::new("dns_cache", status.cache.entries, CacheStats::CAPACITY);
        health.tables.push(cache);
    }

    fn metrics(&self, _: &Config, all: &mut Metrics) {
        if let Some(status) = self {
            server(all, status);
        }
    }

    fn describe(&self, config: &Config, reply: &mut Status) {
        let is_on = config.dns.is_some();
        reply.features.insert("dns".to_owned(), is_on);
        reply.dns = self.as_ref().map(|status| {
            let counts = status.counts.iter();
            let queries = counts.map(|(outcome, count)| (status_name(outcome.label()), *count));
            DnsServer {
                listening: status.listening.iter().map(ToString::to_string).collect(),
                upstreams: status.upstreams.iter().map(ToString::to_string).collect(),
                queries: queries.collect(),
            }
        });
    }
}

/// Returns the name that `status` gives to the outcome with this metric label.
fn status_name(label: &str) -> String {
    let name = match label {
        "stranger" => "external-client",
        "silent-client" => "idle-client",
        "too-many-questions" => "too-many-queries",
        other => other,
    };
    name.to_owned()
}

/// Adds the metrics of queries, responses and the cache.
fn server(all: &mut Metrics, status: &DnsServerStatus) {
    let family = all.counter(
        "viaduct_dns_questions",
        "Queries to this node's DNS server, by outcome.",
    );
    for (outcome, count) in &status.counts {
        family.set([("outcome", outcome.label())], *count);
    }
    let responses = &status.responses;
    let family = all.counter(
        "viaduct_dns_responses",
        "Responses of this node's DNS server, by response code.",
    );
    for (code, count) in responses.codes() {
        family.set([("rcode", code)], count);
    }
    let family = all.histogram(
        "viaduct_dns_request_duration_seconds",
        "Time to resolve a DNS query, by whether it waited for an upstream server.",
    );
    for (source, latency) in [
        ("local", &responses.local),
        ("upstream", &responses.upstream),
    ] {
        let sum = latency.sum.as_secs_f64();
        family.set_histogram([("source", source)], sum, latency.buckets());
    }
    all.counter(
        "viaduct_dns_cache_hits",
        "Lookups that found an upstream response in the DNS cache.",
    )
    .set([], status.cache.hits);
    all.counter(
        "viaduct_dns_cache_misses",
        "Lookups that found no valid response in the DNS cache.",
    )
    .set([], status.cache.misses);
    all.counter(
        "viaduct_dns_cache_evictions",
        "Responses that the full DNS cache removed before they expired.",
    )
    .set([], status.cache.evictions);
    all.gauge("viaduct_dns_cache_entries", "Responses in the DNS cache.")
        .set([], status.cache.entries);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exposition::ExpositionFormat;

    #[test]
    fn an_idle_server_exports_codes_latency_and_cache() {
        let mut all = Metrics::default();
        server(&mut all, &DnsServerStatus::default());
        let text = Metrics::text(&Arc::new(all), ExpositionFormat::Prometheus);
        for line in [
            "viaduct_dns_responses_total{rcode=\"NXDOMAIN\"} 0",
            "# TYPE viaduct_dns_request_duration_seconds histogram",
            "viaduct_dns_request_duration_seconds_count{source=\"upstream\"} 0",
            "viaduct_dns_cache_entries 0",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}: {text}");
        }
        assert_eq!(text.matches("le=\"+Inf\"").count(), 2, "{text}");
    }
}
