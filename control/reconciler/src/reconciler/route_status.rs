//! Maintains the status of the routes incrementally.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use crate::status::{MtuSource, NarrowPaths, NodeRoute, NodeRoutes, RouteList, RouteState};

/// The status entry of each desired route, in the order in which the agent's options list the
/// routes.
#[derive(Default)]
pub(crate) struct RouteStatusTable {
    entries: Arc<Vec<NodeRoutes>>,
    /// Maps each VTEP to the positions of its routes in `entries`.
    indexes: BTreeMap<IpAddr, Vec<usize>>,
    narrow_paths: NarrowPaths,
}

/// Returns the largest pod packet on a path that is narrower than the underlay interface.
fn narrow_mtu(state: &RouteState) -> Option<u16> {
    match *state {
        RouteState::Resolved {
            mtu_by, pod_mtu, ..
        } if mtu_by != MtuSource::Interface => Some(pod_mtu),
        _ => None,
    }
}

impl RouteStatusTable {
    pub(crate) const fn narrow_paths(&self) -> &NarrowPaths {
        &self.narrow_paths
    }

    /// Returns a snapshot that later changes do not affect.
    pub(super) fn list(&self) -> RouteList {
        RouteList(Arc::clone(&self.entries))
    }

    /// Keeps the first `front` entries and the last `back` entries, and replaces the entries
    /// between them with `middle`.
    pub(super) fn replace(
        &mut self,
        front: usize,
        back: usize,
        middle: impl IntoIterator<Item = (NodeRoute, Arc<RouteState>)>,
    ) {
        let entries = Arc::make_mut(&mut self.entries);
        let end = entries.len().saturating_sub(back);
        let middle = middle.into_iter().map(|(route, state)| NodeRoutes {
            route: Arc::new(route),
            state,
        });
        entries.splice(front.min(end)..end, middle);
        self.indexes.clear();
        for (index, entry) in entries.iter().enumerate() {
            let indexes = self.indexes.entry(entry.route.vtep).or_default();
            indexes.push(index);
        }
        let narrow = |it: &NodeRoutes| Some((it.route.vtep, narrow_mtu(&it.state)?));
        self.narrow_paths = Arc::new(entries.iter().filter_map(narrow).collect());
    }

    /// Returns whether any route to `vtep` has an IPv6 prefix.
    pub(super) fn has_ipv6(&self, vtep: IpAddr) -> bool {
        let indexes = self.indexes.get(&vtep).into_iter().flatten();
        let entries = indexes.filter_map(|&place| self.entries.get(place));
        let mut prefixes = entries.flat_map(|entry| &entry.route.prefixes);
        prefixes.any(|prefix| prefix.addr().is_ipv6())
    }

    /// Sets the state of all routes to `vtep`.
    pub(super) fn set_state(&mut self, vtep: IpAddr, state: &Arc<RouteState>) {
        let Some(indexes) = self.indexes.get(&vtep) else {
            return;
        };
        let paths = Arc::make_mut(&mut self.narrow_paths);
        paths.remove(&vtep);
        paths.extend(narrow_mtu(state).map(|mtu| (vtep, mtu)));
        let entries = Arc::make_mut(&mut self.entries);
        for &index in indexes {
            if let Some(entry) = entries.get_mut(index) {
                entry.state = Arc::clone(state);
            }
        }
    }
}
