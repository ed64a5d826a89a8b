//! Validates the `[ingress]` table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use toml::Spanned;

use super::prefix;
use super::values::{choice, is_node_name, number};
use crate::model::{IngressBehavior, IngressCompatibility, IngressConfig};
use crate::raw::{Ingress, List, Text};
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
    let controllers = [
        ("none", IngressCompatibility::None),
        ("ingress-nginx", IngressCompatibility::IngressNginx),
    ];
    let compatibility = choice(
        raw.compatibility.as_ref(),
        "compatibility",
        &controllers,
        problems,
    );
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
        compatibility,
        behavior: Box::new(behavior(raw, compatibility, problems)),
    })
}

fn behavior(
    raw: &Ingress,
    compatibility: IngressCompatibility,
    problems: &mut ErrorCollector<'_>,
) -> IngressBehavior {
    let base = match compatibility {
        IngressCompatibility::None => IngressBehavior::default(),
        IngressCompatibility::IngressNginx => IngressBehavior::ingress_nginx(),
    };
    let size = raw.max_body_bytes.as_ref();
    let size = number(size, "max_body_bytes", &(0..=1 << 50), problems);
    let retries = number(raw.retries.as_ref(), "retries", &(0..=10), problems);
    let mut seconds = |value, key| number(value, key, &(1..=86_400), problems);
    let connect = seconds(raw.connect_timeout_s.as_ref(), "connect_timeout_s");
    let idle = seconds(raw.backend_timeout_s.as_ref(), "backend_timeout_s");
    IngressBehavior {
        hsts: raw.hsts.as_ref().map_or(base.hsts, |it| hsts(it, problems)),
        max_body_bytes: size.unwrap_or(base.max_body_bytes),
        connect_timeout_s: connect.unwrap_or(base.connect_timeout_s),
        backend_timeout_s: idle.unwrap_or(base.backend_timeout_s),
        retries: retries.unwrap_or(base.retries),
        request_id: raw.request_id.unwrap_or(base.request_id),
        request_buffering: raw.request_buffering.unwrap_or(base.request_buffering),
        nginx_paths: raw.nginx_paths.unwrap_or(base.nginx_paths),
        nginx_headers: raw.nginx_headers.unwrap_or(base.nginx_headers),
        full_forwarded_for: raw.full_forwarded_for.unwrap_or(base.full_forwarded_for),
        underscores_in_headers: raw
            .underscores_in_headers
            .unwrap_or(base.underscores_in_headers),
        lenient_requests: raw.lenient_requests.unwrap_or(base.lenient_requests),
        extra_annotations: raw.extra_annotations.unwrap_or(base.extra_annotations),
        old_annotation_prefix: raw
            .old_annotation_prefix
            .unwrap_or(base.old_annotation_prefix),
        external_names: raw.external_names.unwrap_or(base.external_names),
        default_certificate: (raw.default_certificate.as_ref()).map(|it| secret(it, problems)),
        shared_hosts: (raw.shared_hosts.as_ref())
            .map_or_else(BTreeMap::new, |it| shared_hosts(it, problems)),
        auth_services: (raw.auth_services.iter().flat_map(Spanned::get_ref))
            .map(|it| auth_service(it, problems))
            .collect(),
    }
}

fn is_namespace(name: &str) -> bool {
    is_node_name(name) && !name.contains('.')
}

fn shared_hosts(
    raw: &Spanned<BTreeMap<String, Vec<String>>>,
    problems: &mut ErrorCollector<'_>,
) -> BTreeMap<String, Vec<String>> {
    for (host, namespaces) in raw.get_ref() {
        let mut labels = host.strip_prefix("*.").unwrap_or(host).split('.');
        if !matches!(&**host, "" | "*") && !labels.all(is_namespace) {
            let message =
                format!("{host:?} is not a host in lower case, a wildcard, \"*\" or \"\"");
            problems.report(&raw.span(), message);
        }
        for name in namespaces
            .iter()
            .filter(|it| *it != "*" && !is_namespace(it))
        {
            let message = format!("{name:?} is neither a namespace name nor \"*\"");
            problems.report(&raw.span(), message);
        }
    }
    raw.get_ref().clone()
}

fn auth_service(raw: &Text, problems: &mut ErrorCollector<'_>) -> String {
    let text = raw.get_ref();
    let (first, name) = text.split_once('/').unwrap_or((text, ""));
    if first.parse::<IpAddr>().is_ok() {
        if first != text {
            prefix::parse_any(text, &raw.span(), problems);
        }
    } else if !is_namespace(first) || !is_namespace(name) {
        let message = format!("{text:?} is neither a Service, as \"namespace/name\", nor a CIDR");
        problems.report(&raw.span(), message);
    }
    text.clone()
}

fn hsts(raw: &Text, problems: &mut ErrorCollector<'_>) -> String {
    let text = raw.get_ref();
    let is_valid = text.contains("max-age=") && text.bytes().all(|it| matches!(it, b' '..=b'~'));
    if !is_valid && !text.is_empty() {
        let message = "`hsts` must be empty or a header value, like \"max-age=31536000\"";
        problems.report(&raw.span(), message.to_owned());
    }
    text.clone()
}

fn secret(raw: &Text, problems: &mut ErrorCollector<'_>) -> String {
    let text = raw.get_ref();
    let (namespace, name) = text.split_once('/').unwrap_or_default();
    if !is_node_name(namespace) || name.is_empty() || name.contains('/') {
        let message = format!("{text:?} does not name a Secret: use \"namespace/name\"");
        problems.report(&raw.span(), message);
    }
    text.clone()
}

fn namespaces(raw: Option<&List<String>>, problems: &mut ErrorCollector<'_>) -> Vec<String> {
    if let Some(empty) = raw.filter(|list| list.get_ref().is_empty()) {
        let message = "`namespaces` is empty; name at least one, or remove the key to serve all";
        problems.report(&empty.span(), message.to_owned());
    }
    let mut names = BTreeSet::new();
    for entry in raw.into_iter().flat_map(Spanned::get_ref) {
        let name = entry.get_ref();
        if !is_namespace(name) {
            let message = format!(
                "{name:?} is not a namespace name: use 1 to 63 lower-case letters, digits and `-`"
            );
            problems.report(&entry.span(), message);
        }
        names.insert(name.clone());
    }
    names.into_iter().collect()
}
