//! The settings of policy rules that allow domain names.

use std::time::Duration;

/// The `[domains]` table: the DNS proxy, and the addresses that it learns for policy rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainsConfig {
    /// The minimum lifetime of a learned address, between 1 s and a day.
    pub min_ttl: Duration,
    /// The maximum number of learned addresses for one pod, at least 100.
    pub max_per_pod: usize,
    /// The maximum number of learned addresses for one namespace's pods on this node, at least 100.
    pub max_per_namespace: usize,
    /// The UDP and TCP port of the DNS proxy. Never 0 or 53.
    pub proxy_port: u16,
    /// The namespace and name of the Service of the cluster's DNS, or `None` to detect it.
    pub dns_service: Option<[String; 2]>,
    /// Whether a name that a pod may not query gets NXDOMAIN instead of REFUSED.
    pub rejects_with_nxdomain: bool,
}

impl Default for DomainsConfig {
    fn default() -> Self {
        Self {
            min_ttl: Duration::from_secs(300),
            max_per_pod: 10_000,
            max_per_namespace: 50_000,
            proxy_port: 18_053,
            dns_service: None,
            rejects_with_nxdomain: false,
        }
    }
}
