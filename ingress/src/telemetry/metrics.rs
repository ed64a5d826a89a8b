//! Prometheus metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use viaduct_process::access::Access;

use super::requests::RequestMetrics;

/// The proxy's Prometheus metrics.
#[derive(Debug, Default)]
pub(crate) struct ProxyMetrics {
    pub(crate) requests: RequestMetrics,
    connections: Counter,
    /// Connections that were refused, or that ended before their first request.
    pub(crate) refused: Counter,
    /// UDP datagrams that the relay dropped.
    pub(crate) lost_datagrams: Counter,
    /// Load balancer connections with a missing or invalid PROXY protocol header.
    pub(crate) bad_proxy_headers: Counter,
    /// The current number of problems that the proxy has found in Kubernetes objects.
    pub(crate) problems: Gauge,
}

impl ProxyMetrics {
    /// Registers the metrics that `access` permits. `lost` counts the dropped access log lines.
    pub(crate) fn register(&self, registry: &mut Registry, access: Access, lost: Counter) {
        self.requests.register(registry, access);
        registry.register(
            "viaduct_ingress_connections",
            "Client connections",
            self.connections.clone(),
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

    pub(crate) fn count_connection(&self) {
        self.connections.inc();
    }
}
