//! Metrics of the node-local DNS server, and of policies with domain names.

use viaduct_dns::DnsServerStatus;

use super::exposition::Metrics;
use crate::domains::DomainStatus;

/// Adds the metrics of queries, responses and the cache.
pub(super) fn server(all: &mut Metrics, status: &DnsServerStatus) {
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

/// Adds the metrics of the DNS proxy and of the addresses that it has learned.
pub(super) fn domains(all: &mut Metrics, status: &DomainStatus) {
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::report::metrics::exposition::ExpositionFormat;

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
