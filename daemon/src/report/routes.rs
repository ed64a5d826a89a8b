//! Builds the reply to `viaduct routes`.

use viaduct_agent::sources::{RejectedEntry, Source};
use viaduct_agent::{MtuSource, NextHopStatus, RouteState, RouteStatus};
use viaduct_api::routes::{self as api, NextHop, Rejection, Route, Routes};

use super::ReportView;

/// Lists this node's routes to other nodes. The list does not say where each route was learned
/// from.
pub(crate) fn routes(view: &ReportView<'_>) -> Routes {
    Routes {
        routes: view.agent.routes.iter().map(route).collect(),
        ..Routes::default()
    }
}

fn route(status: RouteStatus) -> Route {
    let route = Route {
        network: status.network,
        prefix: status.prefix.to_string(),
        vtep: status.vtep.to_string(),
        vtep_mac: status.vtep_mac.to_string(),
        tunnel: status.tunnel,
        ..Route::default()
    };
    match status.state {
        RouteState::Resolved {
            next_hops,
            mtu,
            mtu_by,
            pod_mtu,
            warning,
        } => Route {
            state: api::RouteState::Resolved,
            next_hops: Some(next_hops.iter().map(next_hop).collect()),
            mtu: Some(mtu),
            mtu_source: Some(match mtu_by {
                MtuSource::Interface => api::MtuSource::Interface,
                MtuSource::Route => api::MtuSource::Route,
                MtuSource::Path => api::MtuSource::Path,
            }),
            pod_mtu: Some(pod_mtu),
            warning,
            ..route
        },
        RouteState::Unresolved { reason, mend } => Route {
            state: api::RouteState::Unresolved,
            reason: Some(reason),
            fix: Some(mend),
            ..route
        },
    }
}

fn next_hop(status: &NextHopStatus) -> NextHop {
    NextHop {
        address: status.address.to_string(),
        mac: status.mac.to_string(),
        weight: status.weight,
    }
}

/// Converts the source of a route or pod to the type that control socket replies use.
pub(super) fn source(source: Source) -> api::Source {
    match source {
        Source::File => api::Source::File,
        Source::Command => api::Source::Command,
        Source::Gossip => api::Source::Gossip,
        Source::Kubernetes => api::Source::Kubernetes,
    }
}

/// Converts a rejected route or pod to the type that control socket replies use.
pub(super) fn rejection(entry: &RejectedEntry) -> Rejection {
    Rejection {
        node: entry.node.clone(),
        entry: entry.what.clone(),
        reason: entry.why.clone(),
        source: source(entry.source),
        fix: entry.mend.clone(),
        notice: entry.notice,
    }
}
