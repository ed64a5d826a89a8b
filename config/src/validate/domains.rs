//! Validates the `[domains]` table.

use std::time::Duration;

use super::values::number;
use crate::model::DomainsConfig;
use crate::raw::Domains;
use crate::source::ErrorCollector;

pub(super) fn domains(raw: &Domains, problems: &mut ErrorCollector<'_>) -> DomainsConfig {
    let min_ttl = number(raw.min_ttl_s.as_ref(), "min_ttl_s", &(1..=86_400), problems);
    let mut limit = |value, key| number(value, key, &(100..=10_000_000), problems);
    let max_per_pod = limit(raw.max_per_pod.as_ref(), "max_per_pod");
    let max_per_namespace = limit(raw.max_per_namespace.as_ref(), "max_per_namespace");
    let port = raw.proxy_port.as_ref();
    let proxy_port = number(port, "proxy_port", &(1..=u16::MAX), problems);
    if let Some(port) = port.filter(|_| proxy_port == Some(53)) {
        let message = "port 53 is for DNS servers; give the proxy another port, like 18053";
        problems.report(&port.span(), message.to_owned());
    }
    let default = DomainsConfig::default();
    DomainsConfig {
        min_ttl: min_ttl.map_or(default.min_ttl, Duration::from_secs),
        max_per_pod: max_per_pod.unwrap_or(default.max_per_pod),
        max_per_namespace: max_per_namespace.unwrap_or(default.max_per_namespace),
        proxy_port: proxy_port.unwrap_or(default.proxy_port),
    }
}
