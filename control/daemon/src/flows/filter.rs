//! Matches flows and packets against a client's filter.

use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_api::flows::{FilterField, FlowFilter, FlowVerdict, UnknownFilterName};

use super::endpoint::FlowEndpoint;
use crate::ipcache::{IpCache, parse_domain, pod_matches, service_matches};

/// Returns whether a flow or packet matches the filter. The filter's `pod` and `namespace` must
/// match one of the two `ends`, and its `peer` must match the other end.
pub(crate) fn filter_matches(
    filter: &FlowFilter,
    ends: [&FlowEndpoint; 2],
    verdict: FlowVerdict,
    reason: Option<&str>,
) -> bool {
    let [one, other] = ends;
    let ends_match = (matches_pod(filter, one) && matches_peer(filter, other))
        || (matches_pod(filter, other) && matches_peer(filter, one));
    let has_service = filter.service.as_deref().is_none_or(|name| {
        let mut services = one.services.iter().chain(&other.services);
        services.any(|it| service_matches(it, name))
    });
    ends_match
        && has_service
        && filter.verdict.is_none_or(|it| it == verdict)
        && filter.reason.as_deref().is_none_or(|it| Some(it) == reason)
}

fn matches_pod(filter: &FlowFilter, end: &FlowEndpoint) -> bool {
    let namespace = filter.namespace.as_deref();
    filter.pod.as_deref().is_none_or(|it| end.has_name(it))
        && namespace.is_none_or(|it| {
            let pod = end.owner.pod.as_ref();
            pod.is_some_and(|pod| *pod.namespace == *it)
        })
}

fn matches_peer(filter: &FlowFilter, end: &FlowEndpoint) -> bool {
    let peer = filter.peer.as_deref();
    peer.is_none_or(|it| match parse_prefix(it) {
        Some(prefix) => prefix.contains(&end.address),
        None => end.owner.node.as_deref() == Some(it) || end.has_name(it) || end.has_domain(it),
    })
}

/// Parses a prefix, or a single address as a host prefix.
fn parse_prefix(text: &str) -> Option<IpNet> {
    let prefix = text.parse::<IpNet>().ok();
    prefix.or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Returns the names in the filter that match nothing known to this node, and so might be mistyped.
pub(crate) fn unknown_names(filter: &FlowFilter, ipcache: &IpCache) -> Vec<UnknownFilterName> {
    let is_pod = |it: &str| !ipcache.addresses(it).is_empty();
    let is_namespace = |it: &str| ipcache.has_namespace(it);
    let is_service = |it: &str| ipcache.has_service(it);
    let is_domain =
        |it: &str| ipcache.learns_domains() && parse_domain(it.trim_start_matches("*.")).is_some();
    let is_peer = |it: &str| {
        parse_prefix(it).is_some() || is_pod(it) || ipcache.has_node(it) || is_domain(it)
    };
    let unknown = |kind, name: &Option<String>, is_known: &dyn Fn(&str) -> bool| {
        let name = name.clone().filter(|it| !is_known(it))?;
        Some(UnknownFilterName { kind, name })
    };
    let all = [
        unknown(FilterField::Pod, &filter.pod, &is_pod),
        unknown(FilterField::Namespace, &filter.namespace, &is_namespace),
        unknown(FilterField::Service, &filter.service, &is_service),
        unknown(FilterField::Peer, &filter.peer, &is_peer),
    ];
    all.into_iter().flatten().collect()
}

impl FlowEndpoint {
    /// Returns whether the client has resolved `pattern` to this address. A leading `*.` matches
    /// one or more labels.
    fn has_domain(&self, pattern: &str) -> bool {
        let pattern = pattern.strip_suffix('.').unwrap_or(pattern);
        self.names
            .iter()
            .any(|name| match pattern.strip_prefix("*.") {
                Some(parent) => (name.match_indices('.'))
                    .any(|(dot, _)| name[dot + 1..].eq_ignore_ascii_case(parent)),
                None => name.eq_ignore_ascii_case(pattern),
            })
    }

    /// Returns whether `named` is the name of this flow endpoint's pod or of the pod's interface
    /// (port).
    fn has_name(&self, named: &str) -> bool {
        self.owner
            .pod
            .as_ref()
            .is_some_and(|it| pod_matches(it, named))
            || self.owner.interface.as_deref() == Some(named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipcache::AddressOwner;
    use viaduct_model::ObjectName;

    fn end(pod: &str, node: &str, address: [u8; 4], services: &[&str]) -> FlowEndpoint {
        let pod = ObjectName {
            namespace: "shop".into(),
            name: pod.into(),
        };
        FlowEndpoint {
            is_host: false,
            address: address.into(),
            port: 80,
            owner: AddressOwner {
                pod: Some(pod),
                interface: None,
                node: Some(node.into()),
            },
            services: services.iter().map(|it| (*it).into()).collect(),
            spoofed: false,
            backend: None,
            names: Vec::new(),
        }
    }

    #[test]
    fn pod_and_peer_are_different_ends() {
        let web = end("web", "a", [10, 0, 1, 2], &[]);
        let db = end("db", "b", [10, 0, 2, 2], &["shop/sql:tcp"]);
        let admits = |filter: FlowFilter| {
            let admits =
                filter_matches(&filter, [&web, &db], FlowVerdict::Dropped, Some("too-big"));
            let other = filter_matches(&filter, [&db, &web], FlowVerdict::Dropped, Some("too-big"));
            assert_eq!(admits, other);
            admits
        };
        let text = |it: &str| Some(it.to_owned());
        let of = |pod: &str, peer: &str| FlowFilter {
            pod: text(pod),
            peer: text(peer),
            ..FlowFilter::default()
        };
        for (pod, peer, is) in [
            ("web", "shop/db", true),
            ("shop/web", "10.0.2.0/24", true),
            ("db", "a", true),
            ("web", "web", false),
            ("web", "10.0.1.2", false),
            ("other/web", "db", false),
        ] {
            assert_eq!(admits(of(pod, peer)), is, "{pod} and {peer}");
        }
        let service = |name: &str| FlowFilter {
            service: text(name),
            verdict: Some(FlowVerdict::Dropped),
            reason: text("too-big"),
            namespace: text("shop"),
            ..FlowFilter::default()
        };
        assert!(admits(service("sql")) && !admits(service("web")));
        assert!(!admits(FlowFilter {
            verdict: Some(FlowVerdict::Forwarded),
            ..FlowFilter::default()
        }));
    }
}
