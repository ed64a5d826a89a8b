//! Validates the `[domains]` table.

use std::time::Duration;

use super::values::{choice, number};
use crate::model::DomainsConfig;
use crate::raw::{Domains, Text};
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
    let codes = [("refused", false), ("nxdomain", true)];
    let default = DomainsConfig::default();
    DomainsConfig {
        min_ttl: min_ttl.map_or(default.min_ttl, Duration::from_secs),
        max_per_pod: max_per_pod.unwrap_or(default.max_per_pod),
        max_per_namespace: max_per_namespace.unwrap_or(default.max_per_namespace),
        proxy_port: proxy_port.unwrap_or(default.proxy_port),
        dns_service: raw
            .dns_service
            .as_ref()
            .and_then(|it| service(it, problems)),
        rejects_with_nxdomain: choice(raw.reject_code.as_ref(), "reject_code", &codes, problems),
    }
}

fn service(text: &Text, problems: &mut ErrorCollector<'_>) -> Option<[String; 2]> {
    let is_label = |it: &str| {
        !it.is_empty()
            && it
                .bytes()
                .all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    let parts = text.get_ref().split_once('/');
    let parts = parts.filter(|it| is_label(it.0) && is_label(it.1));
    if parts.is_none() {
        let message = "`dns_service` needs a namespace and a name, like \"kube-system/coredns\"";
        problems.report(&text.span(), message.to_owned());
    }
    parts.map(|it| [it.0.to_owned(), it.1.to_owned()])
}
