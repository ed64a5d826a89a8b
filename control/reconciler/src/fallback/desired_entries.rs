//! The desired addresses, routes, neighbours and FDB entries of the kernel fallback.
//!
//! Updates are incremental: a route change touches only the entries of the affected nodes, and
//! reports their keys.

use std::collections::btree_map::Entry as Slot;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_netlink::{KernelEntry, KernelEntryKey};

use super::egress_entries::EgressInputs;
use super::inputs::{EntryInputs, VxlanIfindexes};
use super::{plan, pod_to_node};
use crate::options::{InterfaceOptions, NetworkOptions, RouteOptions};
use crate::route_diff::{RouteDiff, diff_routes};
use crate::status::NarrowPaths;

/// An owned copy of [`EntryInputs`], used to detect changes in the inputs. The copy omits the
/// routes to other nodes.
#[derive(Debug, PartialEq)]
struct InputSnapshot {
    network: NetworkOptions,
    devices: VxlanIfindexes,
    dsr_devices: VxlanIfindexes,
    v6: bool,
    device_v6: bool,
    pods: Vec<(u32, InterfaceOptions)>,
    spared: BTreeSet<IpNet>,
    /// The cluster CIDRs for which a single route sends the entire CIDR to another node.
    routed: BTreeSet<IpNet>,
}

impl InputSnapshot {
    /// Creates a snapshot of `inputs`. `routed` is the set of cluster CIDRs that are routed as a
    /// whole to another node. Pass the previous snapshot's set if the routes have not changed, or
    /// `None` to compute the set again.
    fn new(inputs: &EntryInputs<'_>, routed: Option<&BTreeSet<IpNet>>) -> Self {
        let pods = inputs.pods.iter();
        Self {
            network: inputs.network.clone(),
            devices: inputs.devices,
            dsr_devices: inputs.dsr_devices,
            v6: inputs.v6,
            device_v6: inputs.device_v6,
            pods: pods.map(|it| (it.index, it.pod.clone())).collect(),
            spared: inputs.spared.clone(),
            routed: routed.map_or_else(
                || plan::routed_cluster_prefixes(inputs.network, inputs.routes),
                BTreeSet::clone,
            ),
        }
    }
}

/// The addresses, routes, neighbours and FDB entries that the kernel should have. Each entry is
/// identified by a unique `KernelEntryKey`.
#[derive(Debug, Default)]
pub(super) struct DesiredEntries {
    snapshot: Option<InputSnapshot>,
    /// Entries for this node and its pods.
    own: BTreeMap<KernelEntryKey, KernelEntry>,
    /// The kernel entries for reaching other nodes. If the `own` field has an entry with the same
    /// key, the entry in this field takes precedence.
    nodes: NodeEntries,
    /// The entries for egress IPs, and their inputs.
    egress: (BTreeMap<KernelEntryKey, KernelEntry>, Option<EgressInputs>),
    /// The entries that tunnel pods' connections to other nodes.
    to_nodes: BTreeMap<KernelEntryKey, KernelEntry>,
}

impl DesiredEntries {
    /// Returns the desired entry for `key`.
    pub(super) fn get(&self, key: &KernelEntryKey) -> Option<&KernelEntry> {
        let node = self.nodes.entries.get(key).map(|(entry, _)| entry);
        node.or_else(|| self.own.get(key))
            .or_else(|| self.egress.0.get(key))
            .or_else(|| self.to_nodes.get(key))
    }

    /// Iterates over the keys of all desired entries. The iterator can yield the same key twice.
    pub(super) fn keys(&self) -> impl Iterator<Item = &KernelEntryKey> {
        self.nodes
            .entries
            .keys()
            .chain(self.own.keys())
            .chain(self.egress.0.keys())
            .chain(self.to_nodes.keys())
    }

    /// Like [`Self::update`]. With host policies, pods also reach other nodes through the tunnel.
    pub(super) fn update_with_hosts(
        &mut self,
        inputs: &EntryInputs<'_>,
        has_host_policies: bool,
    ) -> BTreeSet<KernelEntryKey> {
        let has_same_routes = Arc::ptr_eq(&self.nodes.routes, inputs.routes);
        let mut changed = self.update(inputs);
        if has_host_policies && has_same_routes && changed.is_empty() && !self.to_nodes.is_empty() {
            return changed;
        }
        let entries = has_host_policies.then(|| pod_to_node::entries(inputs));
        let old = std::mem::replace(&mut self.to_nodes, entries.unwrap_or_default());
        changed.extend(changed_keys(&old, &self.to_nodes));
        changed
    }

    /// Recomputes the entries for egress IPs, and returns the keys that have changed.
    pub(super) fn update_egress(
        &mut self,
        inputs: Option<EgressInputs>,
    ) -> BTreeSet<KernelEntryKey> {
        if inputs == self.egress.1 {
            return BTreeSet::new();
        }
        let entries = inputs
            .as_ref()
            .map(EgressInputs::entries)
            .unwrap_or_default();
        let (old, _) = std::mem::replace(&mut self.egress, (entries, inputs));
        changed_keys(&old, &self.egress.0)
    }

    /// Returns a message for each conflict between nodes, such as a duplicate VTEP MAC.
    pub(super) fn conflicts(&self) -> &[String] {
        &self.nodes.conflicts
    }

    /// Recomputes the desired kernel entries from `inputs`, and returns the keys of the entries
    /// that might have changed.
    pub(super) fn update(&mut self, inputs: &EntryInputs<'_>) -> BTreeSet<KernelEntryKey> {
        let before = self.snapshot.as_ref();
        let known = before.filter(|it| {
            Arc::ptr_eq(&self.nodes.routes, inputs.routes)
                && it.network.cluster_prefixes == inputs.network.cluster_prefixes
        });
        let basis = InputSnapshot::new(inputs, known.map(|it| &it.routed));
        let same = before.is_some_and(|before| {
            let v6 = |it: &InputSnapshot| (it.v6, it.device_v6);
            (&before.network, before.devices, v6(before))
                == (&basis.network, basis.devices, v6(&basis))
        });
        let mut changed = BTreeSet::new();
        if !same || !self.nodes.apply_diff(inputs, &mut changed) {
            changed.extend(self.nodes.rebuild(inputs));
        }
        if before != Some(&basis) {
            let own = plan::own_entries(inputs, &basis.routed);
            let old = std::mem::replace(&mut self.own, own);
            changed.extend(changed_keys(&old, &self.own));
            self.snapshot = Some(basis);
        }
        changed
    }
}

/// Returns the keys that were added, removed or changed between `old` and `new`.
fn changed_keys<V: PartialEq>(
    old: &BTreeMap<KernelEntryKey, V>,
    new: &BTreeMap<KernelEntryKey, V>,
) -> BTreeSet<KernelEntryKey> {
    let other = |(key, value): &(&KernelEntryKey, &V)| old.get(*key) != Some(*value);
    let mut keys: BTreeSet<KernelEntryKey> =
        new.iter().filter(other).map(|(key, _)| *key).collect();
    keys.extend(old.keys().filter(|key| !new.contains_key(*key)));
    keys
}

/// The FDB, neighbour and route entries for other nodes, each with a reference count.
#[derive(Debug, Default)]
struct NodeEntries {
    routes: Arc<Vec<RouteOptions>>,
    narrow_paths: NarrowPaths,
    entries: BTreeMap<KernelEntryKey, (KernelEntry, u32)>,
    conflicts: Vec<String>,
    /// Whether two routes have produced different kernel entries with the same key. If so, the
    /// order of all routes decides which entry is used, and the entries cannot be updated
    /// incrementally.
    has_key_conflict: bool,
}

impl NodeEntries {
    /// Updates the entries incrementally to match the routes in `inputs`, and adds the keys of the
    /// affected entries to `changed`. Returns `false` if the entries must be rebuilt from scratch
    /// instead.
    fn apply_diff(
        &mut self,
        inputs: &EntryInputs<'_>,
        changed: &mut BTreeSet<KernelEntryKey>,
    ) -> bool {
        if self.has_key_conflict {
            return false;
        }
        let old = std::mem::replace(&mut self.routes, Arc::clone(inputs.routes));
        let RouteDiff {
            mut removed,
            mut added,
            ..
        } = diff_routes(&old, inputs.routes);
        let old_paths = std::mem::replace(&mut self.narrow_paths, Arc::clone(inputs.narrow_paths));
        if old_paths != self.narrow_paths {
            let is_resized =
                |it: &&RouteOptions| old_paths.get(&it.vtep) != inputs.narrow_paths.get(&it.vtep);
            for (list, routes) in [(&mut removed, &old), (&mut added, inputs.routes)] {
                list.retain(|it| !is_resized(it));
                list.extend(routes.iter().filter(is_resized));
            }
        }
        for route in removed {
            for entry in node_entries(inputs, route) {
                self.release(&entry.key());
                changed.insert(entry.key());
            }
        }
        for route in added {
            self.add(inputs, route);
            changed.extend(node_entries(inputs, route).map(|entry| entry.key()));
        }
        !self.has_key_conflict
    }

    /// Rebuilds all entries from the routes, and returns the keys that changed.
    fn rebuild(&mut self, inputs: &EntryInputs<'_>) -> BTreeSet<KernelEntryKey> {
        let old = std::mem::take(self);
        for route in &**inputs.routes {
            self.add(inputs, route);
        }
        self.routes = Arc::clone(inputs.routes);
        self.narrow_paths = Arc::clone(inputs.narrow_paths);
        let entries = |all: &BTreeMap<KernelEntryKey, (KernelEntry, u32)>| -> BTreeMap<KernelEntryKey, KernelEntry> {
            all.iter().map(|(key, (entry, _))| (*key, *entry)).collect()
        };
        changed_keys(&entries(&old.entries), &entries(&self.entries))
    }

    /// Adds the entries for a route to another node. Records a conflict if two nodes have the same
    /// VTEP MAC, because the kernel would then send one node's packets to the other.
    fn add(&mut self, inputs: &EntryInputs<'_>, route: &RouteOptions) {
        let Some(interface) = device(inputs, route) else {
            return;
        };
        let (mac, to) = (route.vtep_mac, route.vtep);
        if let Err(KernelEntry::Fdb { to: other, .. }) =
            self.acquire(plan::fdb_entry(route, interface))
        {
            self.conflicts.push(format!(
                "nodes {other} and {to} have the same VTEP MAC, {mac}: the kernel sends nothing \
                 to {to}; give each its own vtep_mac"
            ));
            return;
        }
        for &prefix in &route.prefixes {
            let prefix_entries = plan::prefix_entries(inputs, prefix, route, interface);
            if prefix_entries
                .iter()
                .any(|entry| !inputs.overlay_has_v6() && !entry.is_v4())
            {
                continue;
            }
            let [neighbour, to_prefix] = prefix_entries;
            // Two prefixes may share their first address (10.1.0.0/16 and 10.1.0.0/24).
            if self.acquire(neighbour).is_err() {
                self.conflicts.push(format!(
                    "{prefix} and another node's prefix start at the same address: the kernel has \
                     no route to {prefix}; split one of them"
                ));
                continue;
            }
            // If two routes have the same prefix, the first wins.
            let _ = self.acquire(to_prefix);
        }
    }

    /// Adds `entry`, or increments its reference count if it is already present. If a different
    /// entry already has the same key, returns that other entry as the error.
    fn acquire(&mut self, entry: KernelEntry) -> Result<(), KernelEntry> {
        match self.entries.entry(entry.key()) {
            Slot::Vacant(slot) => {
                slot.insert((entry, 1));
            }
            Slot::Occupied(mut slot) if slot.get().0 == entry => slot.get_mut().1 += 1,
            Slot::Occupied(slot) => {
                self.has_key_conflict = true;
                return Err(slot.get().0);
            }
        }
        Ok(())
    }

    /// Decrements the reference count of the entry at `key`, and removes the entry when the count
    /// reaches zero.
    fn release(&mut self, key: &KernelEntryKey) {
        if let Some((_, count)) = self.entries.get_mut(key) {
            *count -= 1;
            if *count == 0 {
                self.entries.remove(key);
            }
        }
    }
}

/// Returns the ifindex of the VXLAN device that `route` uses. Returns `None` if there is no such
/// device, or if the route is not in the default network.
fn device(inputs: &EntryInputs<'_>, route: &RouteOptions) -> Option<u32> {
    let device = inputs.devices.for_vtep(route.vtep);
    device.filter(|_| route.network == 0)
}

/// Returns every entry that `route` needs, ignoring conflicts with other routes.
fn node_entries(
    inputs: &EntryInputs<'_>,
    route: &RouteOptions,
) -> impl Iterator<Item = KernelEntry> {
    let of = device(inputs, route).into_iter().flat_map(move |device| {
        let prefixes = route.prefixes.iter();
        let ways =
            prefixes.flat_map(move |&prefix| plan::prefix_entries(inputs, prefix, route, device));
        [plan::fdb_entry(route, device)].into_iter().chain(ways)
    });
    of.filter(|entry| inputs.overlay_has_v6() || entry.is_v4())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn all(wanted: &DesiredEntries) -> BTreeMap<KernelEntryKey, KernelEntry> {
        let entry = |key: &KernelEntryKey| Some((*key, *wanted.get(key)?));
        wanted.keys().filter_map(entry).collect()
    }

    proptest::proptest! {
                #[test]
                fn incremental_updates_match_a_rebuild(
                    lists in proptest::collection::vec(testing::route_lists(), 1..6),
                    v6: bool,
                ) {
                    let options = testing::options();
                    let mut wanted = DesiredEntries::default();
                    for routes in lists {
                        let devices = VxlanIfindexes { v4: Some(9), v6: Some(10) };
                        let inputs = EntryInputs {
    narrow_paths: &std::sync::Arc::default(),
        dsr_devices: VxlanIfindexes::default(),
                            network: &options.networks[0],
                            routes: &Arc::new(routes),
                            devices,
                            pods: &[],
                            v6,
                            device_v6: true,
                            spared: &BTreeSet::new(),
                        };
                        let before = all(&wanted);
                        let changed = wanted.update(&inputs);
                        let mut anew = DesiredEntries::default();
                        anew.update(&inputs);
                        proptest::prop_assert_eq!(all(&wanted), all(&anew));
                        proptest::prop_assert_eq!(wanted.conflicts(), anew.conflicts());
                        let others = changed_keys(&before, &all(&wanted));
                        proptest::prop_assert!(others.is_subset(&changed));
                    }
                }
            }

    #[test]
    fn one_route_changes_its_own_entries_only() {
        let options = testing::options();
        let mut routes: Vec<RouteOptions> = (2..200).map(testing::route).collect();
        let mut wanted = DesiredEntries::default();
        let mut changed = |routes: &[RouteOptions]| {
            let devices = VxlanIfindexes {
                v4: Some(9),
                v6: None,
            };
            let changed = wanted.update(&EntryInputs {
                narrow_paths: &std::sync::Arc::default(),
                dsr_devices: VxlanIfindexes::default(),
                network: &options.networks[0],
                routes: &Arc::new(routes.to_vec()),
                devices,
                pods: &[],
                v6: true,
                device_v6: true,
                spared: &BTreeSet::new(),
            });
            changed.len()
        };
        assert!(changed(&routes) > 3 * 198);
        assert_eq!(changed(&routes), 0);
        routes.remove(100);
        assert_eq!(changed(&routes), 3);
        routes[50].vtep = "192.0.2.250".parse().unwrap();
        assert_eq!(changed(&routes), 3);
    }
}
