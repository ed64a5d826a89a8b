//! Builds the reply to `viaduct peers` on a node without gossip.

use std::collections::BTreeMap;

use viaduct_api::peers::{Peer, PeerDetails, PeerSource, PeerState, Peers};
use viaduct_api::routes::{RouteState, Routes};

use super::ReportView;
use super::routes::rejection;

/// Builds the list of peers on a node that does not use gossip. The peers are derived from
/// `routes`, which is the reply to `viaduct routes`.
pub(crate) fn peers_by_routes(view: &ReportView<'_>, routes: &Routes) -> Peers {
    let mut others = BTreeMap::new();
    for route in &routes.routes {
        let node = route.node.as_ref().unwrap_or(&route.vtep);
        let other = others.entry(node).or_insert_with(|| Peer {
            node: node.clone(),
            state: PeerState::Routed,
            address: Some(route.vtep.clone()),
            age_s: route.age_s,
            used: true,
            ..Peer::default()
        });
        other.prefixes.push(route.prefix.clone());
        if route.state != RouteState::Resolved {
            other.state = PeerState::Unreachable;
            other.details = Some(PeerDetails::Unresolved {
                reason: route.reason.clone().unwrap_or_default(),
                fix: route.fix.clone(),
            });
        }
    }
    let config = view.config();
    let prefixes = config.networks.iter().flat_map(|it| &it.pod_prefixes);
    let own = Peer {
        node: config.node.name.clone(),
        state: PeerState::ThisNode,
        address: view
            .agent
            .underlay_addresses
            .first()
            .map(ToString::to_string),
        prefixes: prefixes.map(ToString::to_string).collect(),
        used: true,
        ..Peer::default()
    };
    Peers {
        source: PeerSource::Routes,
        peers: [own].into_iter().chain(others.into_values()).collect(),
        rejected: view.state.merged.refused.iter().map(rejection).collect(),
        ..Peers::default()
    }
}
