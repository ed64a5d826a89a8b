//! Prometheus metrics. Requests are labelled by Ingress or route, and unmatched requests get an
//! empty label.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

/// The bucket bounds of the request duration histogram, in seconds.
const DURATION_BUCKETS: [f64; 12] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0,
];

/// The value of the `ingress` metric label. The value names the Ingress or route whose rule matched
/// the request, and is empty if no rule matched.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SourceLabel(Arc<str>);

impl EncodeLabelValue for SourceLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        (&*self.0).encode(encoder)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DurationLabels {
    ingress: SourceLabel,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    ingress: SourceLabel,
    code: u16,
}

/// The proxy's Prometheus metrics.
#[derive(Debug)]
pub(crate) struct ProxyMetrics {
    requests: Family<RequestLabels, Counter>,
    seconds: Family<DurationLabels, Histogram>,
    connections: Counter,
    /// The number of requests in flight.
    pub(crate) open: Gauge,
    /// Connections that were refused, or that ended before their first request.
    pub(crate) refused: Counter,
    /// UDP datagrams that the relay dropped.
    pub(crate) lost_datagrams: Counter,
    /// Load balancer connections with a missing or invalid PROXY protocol header.
    pub(crate) bad_proxy_headers: Counter,
    /// The current number of problems that the proxy has found in Kubernetes objects.
    pub(crate) problems: Gauge,
}

impl Default for ProxyMetrics {
    fn default() -> Self {
        Self {
            requests: Family::default(),
            seconds: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS)),
            connections: Counter::default(),
            open: Gauge::default(),
            refused: Counter::default(),
            bad_proxy_headers: Counter::default(),
            lost_datagrams: Counter::default(),
            problems: Gauge::default(),
        }
    }
}

impl ProxyMetrics {
    /// Registers all metrics with `registry`. `lost` counts the dropped access log lines.
    pub(crate) fn register(&self, registry: &mut Registry, lost: Counter) {
        registry.register(
            "viaduct_ingress_requests",
            "Completed requests, by Ingress and status; 0: the client disconnected first",
            self.requests.clone(),
        );
        registry.register_with_unit(
            "viaduct_ingress_request_duration",
            "Time from the request header to the end of the response",
            Unit::Seconds,
            self.seconds.clone(),
        );
        registry.register(
            "viaduct_ingress_connections",
            "Client connections",
            self.connections.clone(),
        );
        registry.register(
            "viaduct_ingress_open_requests",
            "Requests in flight",
            self.open.clone(),
        );
        registry.register(
            "viaduct_ingress_refused_connections",
            "Connections that ended before any request: the TLS handshake failed, or the hostname \
             has no backend",
            self.refused.clone(),
        );
        registry.register(
            "viaduct_ingress_refused_proxy_headers",
            "Load balancer connections refused because the PROXY protocol header was missing or \
             invalid",
            self.bad_proxy_headers.clone(),
        );
        registry.register(
            "viaduct_ingress_lost_datagrams",
            "Datagrams dropped between clients and Services: no session slot, no endpoint, or the \
             send failed",
            self.lost_datagrams.clone(),
        );
        registry.register(
            "viaduct_ingress_object_problems",
            "Refused or ignored parts of Ingresses and Gateway API objects",
            self.problems.clone(),
        );
        registry.register(
            "viaduct_ingress_lost_log_lines",
            "Access log lines dropped because the reader was too slow",
            lost,
        );
    }

    /// Removes the time series of an Ingress or route.
    pub(crate) fn forget(&self, ingress: &str) {
        let ingress = SourceLabel(ingress.into());
        for code in 0..600 {
            let ingress = ingress.clone();
            self.requests.remove(&RequestLabels { ingress, code });
        }
        self.seconds.remove(&DurationLabels { ingress });
    }

    pub(crate) fn count_connection(&self) {
        self.connections.inc();
    }

    pub(crate) fn record_request(&self, ingress: Option<&Arc<str>>, code: u16, duration: Duration) {
        let ingress = SourceLabel(ingress.map_or_else(Arc::default, Arc::clone));
        let answered = RequestLabels {
            ingress: ingress.clone(),
            code,
        };
        self.requests.get_or_create(&answered).inc();
        let seconds = self.seconds.get_or_create(&DurationLabels { ingress });
        seconds.observe(duration.as_secs_f64());
    }
}
