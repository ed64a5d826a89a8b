//! Validates the `[ingress]` table.

use std::collections::BTreeSet;
use std::time::Duration;

use toml::Spanned;

use super::prefix;
use super::values::{is_node_name, number};
use crate::model::IngressConfig;
use crate::raw::{Ingress, List};
use crate::source::ErrorCollector;

/// The default of `max_connections`.
const DEFAULT_MAX_CONNECTIONS: u32 = 20_000;
/// The default of `client_timeout_s`.
const DEFAULT_CLIENT_TIMEOUT_S: u32 = 60;

pub(super) fn ingress(
    raw: Option<&Spanned<Ingress>>,
    has_kubernetes: bool,
    problems: &mut ErrorCollector<'_>,
) -> Option<IngressConfig> {
    let at = raw?.span();
    let raw = raw?.get_ref();
    if !has_kubernetes {
        let message = "[ingress] needs [kubernetes], which has the Ingress objects";
        problems.report(&at, message.to_owned());
    }
    let port = |value, key, default_port| {
        let range = 1..=u16::MAX;
        move |problems: &mut ErrorCollector<'_>| {
            number(value, key, &range, problems).unwrap_or(default_port)
        }
    };
    let http = port(raw.http.as_ref(), "http", 80)(problems);
    let https = port(raw.https.as_ref(), "https", 443)(problems);
    if http == https {
        let other = raw.https.as_ref().or(raw.http.as_ref());
        let at = other.map_or(at, Spanned::span);
        problems.report(&at, "`http` and `https` must be different ports".to_owned());
    }
    let mut prefixes = |all: Option<&List<String>>| -> Vec<_> {
        let all = all.into_iter().flat_map(Spanned::get_ref);
        let all = all.filter_map(|it| prefix::parse_any(it.get_ref(), &it.span(), problems));
        all.collect()
    };
    let trusted = prefixes(raw.trusted_proxies.as_ref());
    let proxy_protocol = prefixes(raw.proxy_protocol.as_ref());
    let range = 100..=1_000_000;
    let connections = raw.max_connections.as_ref();
    let connections = number(connections, "max_connections", &range, problems);
    let seconds = raw.client_timeout_s.as_ref();
    let seconds = number(seconds, "client_timeout_s", &(1..=3600), problems);
    Some(IngressConfig {
        http,
        https,
        redirect: raw.redirect.unwrap_or(true),
        trusted_proxies: trusted,
        proxy_protocol,
        forwarded: raw.forwarded.unwrap_or(false),
        max_connections: connections.unwrap_or(DEFAULT_MAX_CONNECTIONS),
        client_timeout: Duration::from_secs(seconds.unwrap_or(DEFAULT_CLIENT_TIMEOUT_S).into()),
        access_log: raw.access_log.unwrap_or(true),
        gateway_api: raw.gateway_api.unwrap_or(true),
        namespaces: namespaces(raw.namespaces.as_ref(), problems),
    })
}

fn namespaces(raw: Option<&List<String>>, problems: &mut ErrorCollector<'_>) -> Vec<String> {
    if let Some(empty) = raw.filter(|list| list.get_ref().is_empty()) {
        let message = "`namespaces` is empty; name at least one, or remove the key to serve all";
        problems.report(&empty.span(), message.to_owned());
    }
    let mut names = BTreeSet::new();
    for entry in raw.into_iter().flat_map(Spanned::get_ref) {
        let name = entry.get_ref();
        if !is_node_name(name) || name.contains('.') {
            let message = format!(
                "{name:?} is not a namespace name: use 1 to 63 lower-case letters, digits and `-`"
            );
            problems.report(&entry.span(), message);
        }
        names.insert(name.clone());
    }
    names.into_iter().collect()
}
