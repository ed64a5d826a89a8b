//! Metrics of routes, gossip, Kubernetes and Services.

use std::collections::{BTreeMap, BTreeSet};

use viaduct_kubernetes::ApiCounters;
use viaduct_reconciler::RouteState;

use super::ReportView;
use crate::exposition::Metrics;
use crate::report::gossip::{STATES, state};

/// Adds the metrics of routes and gossip peers.
pub(super) fn routes(all: &mut Metrics, view: &ReportView<'_>) {
    let routes = view.agent.routes.iter();
    let resolved = routes.filter(|it| matches!(it.state, RouteState::Resolved { .. }));
    let resolved = resolved.count();
    let family = all.gauge(
        "viaduct_routes",
        "Routes to other nodes' prefixes, by whether they are resolved.",
    );
    family.set([("state", "resolved")], resolved);
    let others = view.agent.routes.len().saturating_sub(resolved);
    family.set([("state", "unresolved")], others);
    let Some(status) = &view.gossip else {
        return;
    };
    let nodes = status.nodes.values().map(|node| state(status, node));
    let nodes: Vec<_> = nodes.collect();
    let family = all.gauge(
        "viaduct_peers",
        "Nodes known through gossip, including this one, by state.",
    );
    for state in STATES {
        let count = nodes.iter().filter(|it| **it == state).count();
        family.set([("state", state.as_str())], count);
    }
    all.gauge(
        "viaduct_gossip_members",
        "Other nodes that currently respond to gossip.",
    )
    .set([], status.members.len());
    let family = all.counter(
        "viaduct_gossip_refused_datagrams",
        "Rejected gossip datagrams, by reason.",
    );
    for (why, count) in &status.refused {
        family.set([("reason", why.label())], *count);
    }
    let family = all.counter(
        "viaduct_gossip_refused_records",
        "Rejected gossip records of other nodes, by reason.",
    );
    for (why, count) in &status.records_refused {
        family.set([("reason", why.label())], *count);
    }
}

/// Adds the metrics of Kubernetes objects and API server requests.
pub(super) fn kubernetes(all: &mut Metrics, view: &ReportView<'_>, contact: Option<&ApiCounters>) {
    let Some(cluster_state) = &view.state.cluster else {
        return;
    };
    all.gauge(
        "viaduct_kubernetes_known",
        "Whether the cluster's objects have been read.",
    )
    .set([], cluster_state.synced);
    let silent = cluster_state.stale_since;
    let silent = silent.map_or(0, |since| {
        viaduct_gossip::unix_seconds().saturating_sub(since)
    });
    all.gauge(
        "viaduct_kubernetes_unconfirmed_seconds",
        "Seconds since an API server last confirmed the cached cluster state; 0 while in contact.",
    )
    .set([], silent);
    let cluster = &cluster_state.cluster;
    let family = all.gauge(
        "viaduct_kubernetes_objects",
        "Kubernetes objects cached on this node, by kind.",
    );
    for (kind, count) in [
        ("Node", cluster.nodes.len()),
        ("Pod", cluster.pods.len()),
        ("Namespace", cluster.namespaces.len()),
        ("Service", cluster.services.len()),
        ("EndpointSlice", cluster.slices.len()),
        ("NetworkPolicy", cluster.policies.len()),
        ("ClusterNetworkPolicy", cluster.cluster_policies.len()),
    ] {
        family.set([("kind", kind)], count);
    }
    let Some(contact) = contact else {
        return;
    };
    all.counter(
        "viaduct_kubernetes_requests",
        "Completed API server requests, including failed ones.",
    )
    .set([], contact.requests());
    all.counter(
        "viaduct_kubernetes_failed_requests",
        "API server requests that got no response or were rejected.",
    )
    .set([], contact.failed());
    if let Some(at) = contact.last_event() {
        all.gauge(
            "viaduct_kubernetes_last_event_timestamp_seconds",
            "Unix time when an API server last reported a change, or that nothing changed.",
        )
        .set([], at);
    }
}

/// Adds the metrics of Services.
pub(super) fn services(all: &mut Metrics, view: &ReportView<'_>) {
    if let Some(services) = &view.state.services {
        let mut interfaces = BTreeMap::<&str, usize>::new();
        for service in services.values() {
            let most = interfaces.entry(&service.name).or_default();
            *most = (*most).max(service.backends.len());
        }
        let names = interfaces
            .keys()
            .map(|interface| interface.split(':').next());
        let names: BTreeSet<_> = names.collect();
        all.gauge("viaduct_services", "Services that this node load-balances.")
            .set([], names.len());
        let answered = interfaces.values().filter(|it| **it > 0).count();
        let family = all.gauge(
            "viaduct_service_ports",
            "Service ports, by whether they have backends.",
        );
        family.set([("answered", "yes")], answered);
        family.set([("answered", "no")], interfaces.len() - answered);
        all.gauge(
            "viaduct_service_backends",
            "Backends, summed over all Service ports.",
        )
        .set([], interfaces.values().sum::<usize>());
    }
}
