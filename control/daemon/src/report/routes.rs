//! Builds the reply to `viaduct routes`.

use std::collections::BTreeMap;

use viaduct_api::routes::{self as api, NextHop, Rejection, Route, Routes};
use viaduct_fib::TunnelId;
use viaduct_reconciler::sources::{RejectedEntry, Source};
use viaduct_reconciler::{FirstHop, MtuSource, RouteState, RouteStatus};
use viaduct_router::{NativePath, NativeState};

use super::ReportView;

/// Lists this node's routes to other nodes. The list does not say where each route was learned
/// from.
pub(crate) fn routes(view: &ReportView<'_>) -> Routes {
    let paths = view.router.lock().native_paths();
    let routes = view.agent.routes.iter().map(|status| {
        let native = paths.as_ref().and_then(|it| native(view, it, &status));
        Route {
            native: native.map(|it| it.is_ok()),
            not_native: native.and_then(Result::err).map(str::to_owned),
            ..route(status)
        }
    });
    Routes {
        routes: routes.collect(),
        ..Routes::default()
    }
}

/// Counts the routes that are native. Returns `None` if native routing is off.
pub(super) fn count_native(view: &ReportView<'_>) -> Option<usize> {
    let paths = view.router.lock().native_paths()?;
    let is_native = |status: &RouteStatus| native(view, &paths, status) == Some(Ok(()));
    Some(view.agent.routes.iter().filter(is_native).count())
}

/// Returns whether a route is native, or the reason why not. Returns `None` if it is unresolved.
fn native(
    view: &ReportView<'_>,
    paths: &BTreeMap<NativePath, NativeState>,
    status: &RouteStatus,
) -> Option<Result<(), &'static str>> {
    if !matches!(status.state, RouteState::Resolved { .. }) {
        return None;
    }
    let path = NativePath {
        tunnel: TunnelId(status.tunnel),
        ipv6: status.prefix.addr().is_ipv6(),
    };
    let is_default = view.config().networks.first()?.name == status.network;
    Some(match paths.get(&path) {
        Some(NativeState::Proven) => Ok(()),
        Some(NativeState::NoResponse) => Err("no response to probes"),
        Some(NativeState::NoSource) => Err("this node has no overlay address to probe from"),
        Some(NativeState::ZeroChecksumRejected) => {
            Err("the IPv6 VXLAN device lacks udp6zerocsumrx")
        }
        None if is_default => Err("the node is not on-link"),
        None => Err("not the default network"),
    })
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

fn next_hop(status: &FirstHop) -> NextHop {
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
