//! Builds and publishes the agent's status.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tracing::warn;
use viaduct_fib::InterfaceId;

use super::Reconciler;
use super::endpoint::{DownReason, Endpoint, EndpointState};
use super::vtep::Vtep;
use crate::data_plane::DataPlane;
use crate::next_hop::{self, IPV6_MIN_MTU, UnresolvedReason};
use crate::options::{AgentOptions, RouteOptions};
use crate::status::{
    AgentStatus, InterfaceState, InterfaceStatus, NodeRoute, RouteState, UnderlayStatus,
};

impl<D: DataPlane> Reconciler<D> {
    /// Ends a reconciliation: updates the memif interfaces, and publishes a new status if anything
    /// has changed.
    pub(crate) fn report(&mut self) {
        self.data_plane
            .set_memif_pods(&self.interfaces.memif_pods());
        self.status_stale |= self.fib.take_status_stale();
        if !self.status_stale {
            return;
        }
        self.status_stale = false;
        let name = self.underlay_name();
        let interfaces = self.interfaces.iter();
        let interfaces =
            interfaces.map(|(&id, interface)| interface_status(id, interface, &self.options));
        let status = AgentStatus {
            interfaces: interfaces.collect(),
            routes: self.route_statuses.list(),
            narrow_paths: Arc::clone(self.route_statuses.narrow_paths()),
            epoch: self.fib.epoch(),
            underlay_interface: name.to_owned(),
            underlay_addresses: self.options.underlay.addresses.iter().collect(),
            underlay: self.underlay.state().ok().map(|it| UnderlayStatus {
                index: it.index,
                is_ethernet: it.mac.is_some(),
                mtu: self.options.underlay.vxlan_mtu(it.mtu),
            }),
            underlay_problem: self.underlay.state().err().map(ToString::to_string),
            underlay_lost: self.underlay.lost,
            underlay_mend: self.underlay.state().err().map(|it| it.remedy(name)),
            kernel_fallback: self.fallback.clone(),
            interlock_problem: self.policies.interlock_problem.clone(),
            shaping: self.shaping.clone(),
        };
        self.status.send_replace(Arc::new(status));
    }

    /// Returns the current name of the underlay interface.
    fn underlay_name(&self) -> &str {
        self.underlay.link().name(&self.options.underlay.name)
    }

    /// Rebuilds the status entries of the routes. The first `front` routes and the last `back`
    /// routes have not changed, so their entries are kept.
    pub(super) fn rebuild_route_statuses(&mut self, front: usize, back: usize) {
        let routes = &self.options.routes;
        let end = routes.len().saturating_sub(back);
        let middle: Vec<&RouteOptions> = routes.iter().take(end).skip(front).collect();
        // A new VTEP has no state yet.
        let mut states = BTreeMap::new();
        for route in &middle {
            states
                .entry(route.vtep)
                .or_insert_with(|| Arc::new(self.route_state(route.vtep)));
        }
        for (vtep, state) in &states {
            if let Some(known) = self.route_index.vteps.get_mut(vtep) {
                known.state = Arc::clone(state);
            }
        }
        let listed = middle.into_iter().filter_map(|route| {
            let entry = NodeRoute {
                network: network_name(&self.options, route.network),
                prefixes: route.prefixes.clone(),
                vtep: route.vtep,
                vtep_mac: route.vtep_mac,
                tunnel: self.route_index.tunnel_of(route)?.0,
            };
            Some((entry, Arc::clone(states.get(&route.vtep)?)))
        });
        self.route_statuses.replace(front, back, listed);
    }

    /// Updates the status of the routes to `vtep`, if its state has changed.
    pub(super) fn update_route_status(&mut self, vtep: IpAddr) {
        let state = self.route_state(vtep);
        let Some(known) = self.route_index.vteps.get_mut(&vtep) else {
            return;
        };
        if *known.state == state {
            return;
        }
        if let RouteState::Resolved {
            warning: Some(warning),
            ..
        } = &state
            && self.route_statuses.has_ipv6(vtep)
        {
            warn!(%vtep, %warning, "problem on the path to the node");
        }
        known.state = Arc::new(state);
        self.route_statuses.set_state(vtep, &known.state);
        self.status_stale = true;
    }

    /// Computes the status to report for the routes to `vtep`. If both the underlay interface and
    /// the route have a problem, the underlay's problem is reported.
    fn route_state(&self, vtep: IpAddr) -> RouteState {
        let underlay = match self.underlay.state() {
            Ok(underlay) => underlay,
            Err(reason) => {
                return RouteState::Unresolved {
                    reason: format!("the underlay cannot be used: {reason}"),
                    mend: reason.remedy(self.underlay_name()),
                };
            }
        };
        let own = underlay.addresses.same_family_as(vtep);
        let state = self.route_index.vteps.get(&vtep);
        let hops = state.map_or(Err(&UnresolvedReason::NoRoute), |state| state.hops.as_ref());
        match own
            .ok_or(&UnresolvedReason::NoOwnAddress)
            .and_then(|own| Ok((own, hops?)))
        {
            Err(reason) => RouteState::Unresolved {
                reason: reason.to_string(),
                mend: reason.remedy(self.underlay_name()),
            },
            Ok((own, hops)) => {
                let limits = state.map(Vtep::limits).unwrap_or_default();
                let mtu = next_hop::tunnel_mtu(underlay.mtu, limits);
                let pod_mtu =
                    next_hop::overlay_mtu(self.options.underlay.vxlan_mtu(mtu.bytes.into()), own);
                RouteState::Resolved {
                    next_hops: hops.clone(),
                    mtu: mtu.bytes,
                    mtu_by: mtu.source,
                    pod_mtu,
                    warning: ipv6_mtu_warning(pod_mtu),
                }
            }
        }
    }
}

/// Returns a warning if `pod_mtu` is below the IPv6 minimum.
fn ipv6_mtu_warning(pod_mtu: u16) -> Option<String> {
    (u32::from(pod_mtu) < IPV6_MIN_MTU).then(|| {
        format!(
            "the path MTU leaves {pod_mtu} bytes for pod packets, and IPv6 needs {IPV6_MIN_MTU}: \
             larger IPv6 packets are dropped"
        )
    })
}

fn interface_status(id: InterfaceId, endpoint: &Endpoint, all: &AgentOptions) -> InterfaceStatus {
    let options = &endpoint.options;
    let state = match &endpoint.state {
        EndpointState::Up {
            interface: endpoint,
            ..
        } if !endpoint.policy_enforced => InterfaceState::Up,
        EndpointState::Up { .. } if options.af_xdp => InterfaceState::Kernel {
            reason: "a network policy selects it, so workers get only its allowed flows".to_owned(),
        },
        EndpointState::Up { .. } | EndpointState::Isolated { .. } => InterfaceState::Kernel {
            reason: DownReason::Isolated.to_string(),
        },
        EndpointState::Down(reason) => InterfaceState::Down {
            reason: reason.to_string(),
            mend: reason.remedy(endpoint.interface()),
        },
    };
    InterfaceStatus {
        id: id.0,
        name: options.name.clone(),
        interface: endpoint.interface().to_owned(),
        renamed_from: (endpoint.interface() != options.interface)
            .then(|| options.interface.clone()),
        network: network_name(all, options.network),
        addresses: options.addresses.clone(),
        granted_sources: options.granted_sources.clone(),
        mac: endpoint.mac(),
        state,
        attached_index: endpoint.attached(),
    }
}

fn network_name(options: &AgentOptions, network: usize) -> String {
    let network = options.networks.get(network);
    network.map_or_else(String::new, |network| network.name.clone())
}
