//! A cache of the kernel's addresses, routes, neighbours and FDB entries.
//!
//! One dump fills the cache. The agent's own writes and netlink notifications keep it current, so
//! the cost of a sync is proportional to the change. The dump is repeated periodically, and
//! whenever the kernel may have removed entries without a notification.

use std::collections::{BTreeMap, BTreeSet};

use viaduct_netlink::{EntryChange, KernelEntries, KernelEntry, KernelEntryKey};

use super::desired_entries::DesiredEntries;

/// A cache of the kernel's addresses, routes, neighbours and FDB entries, indexed by
/// `KernelEntryKey`. The cache marks a key as dirty if its cached entries might differ from the
/// desired entry.
#[derive(Debug)]
pub(super) struct EntryCache {
    /// The cached kernel entries, by key. Each entry is paired with a flag that is `true` if
    /// Viaduct created the entry.
    entries: BTreeMap<KernelEntryKey, Vec<(KernelEntry, bool)>>,
    /// The keys to check in the next sync.
    dirty: BTreeSet<KernelEntryKey>,
    /// Whether the cache must be reloaded from a full netlink dump.
    stale: bool,
    /// Interfaces that went down or lost an address. The kernel removes their IPv4 routes without a
    /// notification.
    flushed_interfaces: BTreeSet<u32>,
}

/// The changes that bring one address, route, neighbour or FDB entry in the kernel to its desired
/// state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EntryDiff {
    /// The entry to add, paired with the existing entry that has the same key, if there is one. The
    /// flag is `true` if Viaduct created the existing entry.
    pub(super) add: Option<(KernelEntry, Option<(KernelEntry, bool)>)>,
    pub(super) remove: Vec<KernelEntry>,
}

impl EntryCache {
    /// Creates an empty cache, which must be filled from a netlink dump before use.
    pub(super) fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            dirty: BTreeSet::new(),
            stale: true,
            flushed_interfaces: BTreeSet::new(),
        }
    }

    /// Returns whether the cache needs a full dump from the kernel.
    pub(super) fn is_stale(&self) -> bool {
        self.stale || !self.flushed_interfaces.is_empty()
    }

    /// Forces a full dump in the next sync.
    pub(super) fn invalidate(&mut self) {
        self.stale = true;
    }

    /// Replaces the cache's contents with `entries`, a full dump from the kernel. Marks a key as
    /// dirty if its entries differ from `desired`.
    pub(super) fn load_dump(&mut self, entries: &KernelEntries, desired: &DesiredEntries) {
        self.entries.clear();
        for (entry, ours) in entries {
            let held = self.entries.entry(entry.key()).or_default();
            held.push((*entry, *ours));
        }
        self.stale = false;
        self.flushed_interfaces.clear();
        self.dirty = desired.keys().chain(self.entries.keys()).copied().collect();
        let mut todo = std::mem::take(&mut self.dirty);
        todo.retain(|key| !self.is_in_sync(key, desired));
        self.dirty = todo;
    }

    /// Marks `keys` as dirty because their desired entries changed.
    pub(super) fn mark_dirty(&mut self, keys: BTreeSet<KernelEntryKey>) {
        self.dirty.extend(keys);
    }

    /// Applies a netlink notification to the cache, and returns whether the kernel's entries must
    /// be synced with `desired`. `interfaces` holds the ifindexes of the interfaces that the
    /// desired entries refer to.
    pub(super) fn apply_change(
        &mut self,
        change: &EntryChange,
        desired: &DesiredEntries,
        interfaces: &BTreeSet<u32>,
    ) -> bool {
        let key = match *change {
            EntryChange::Present(entry, ours) => {
                // Ignore the FDB entries of other control planes, and entries that are already
                // cached.
                if matches!(entry, KernelEntry::Fdb { interface, .. } if !interfaces.contains(&interface))
                    || self.contains(&entry, ours)
                {
                    return false;
                }
                self.insert(entry, ours);
                entry.key()
            }
            EntryChange::Removed(key, entry) => {
                let held = self.entries.get(&key).into_iter().flatten();
                let is = |held: &KernelEntry| entry.is_none_or(|entry| entry == *held);
                if !held.clone().any(|(held, _)| is(held)) {
                    // A late notification. Request a sync only if the key is still dirty.
                    return self.dirty.contains(&key);
                }
                let left: Vec<_> = held.filter(|(held, _)| !is(held)).copied().collect();
                self.entries.insert(key, left);
                // The kernel also removes routes that use this address as their source, and all
                // routes of an interface that loses its last address.
                if let KernelEntryKey::Address(interface, _) = key
                    && interfaces.contains(&interface)
                {
                    self.flushed_interfaces.insert(interface);
                }
                key
            }
        };
        let differs = !self.is_in_sync(&key, desired);
        if differs {
            self.dirty.insert(key);
        }
        differs || self.is_stale()
    }

    /// Records that an interface went down, which makes the cache stale.
    pub(super) fn on_link_down(&mut self, interface: u32) {
        self.flushed_interfaces.insert(interface);
    }

    /// Records that an interface was removed, along with all its entries.
    pub(super) fn on_link_removed(&mut self, interface: u32) {
        self.flushed_interfaces.remove(&interface);
        for (key, held) in &mut self.entries {
            let before = held.len();
            held.retain(|(entry, _)| !entry.uses_interface(interface));
            if held.len() < before {
                self.dirty.insert(*key);
            }
        }
        self.entries.retain(|_, held| !held.is_empty());
    }

    /// Adds `entry` to the cache. For most entry types, the new entry replaces any cached entry
    /// with the same key. `ours` is `true` if Viaduct created the entry.
    pub(super) fn insert(&mut self, entry: KernelEntry, ours: bool) {
        let held = self.entries.entry(entry.key()).or_default();
        held.retain(|(other, _)| entry.allows_duplicate_key() && *other != entry);
        held.push((entry, ours));
    }

    /// Removes one of Viaduct's entries from the cache.
    pub(super) fn remove(&mut self, entry: &KernelEntry) {
        let key = entry.key();
        if let Some(held) = self.entries.get_mut(&key) {
            held.retain(|(other, _)| other != entry);
            if held.is_empty() {
                self.entries.remove(&key);
            }
        }
    }

    /// Clears the set of dirty keys, and returns those keys with the changes that each one needs.
    /// After applying the changes, the caller must pass every key to [`Self::recheck`].
    pub(super) fn take_dirty(
        &mut self,
        desired: &DesiredEntries,
    ) -> BTreeMap<KernelEntryKey, EntryDiff> {
        let todo = std::mem::take(&mut self.dirty);
        let of = |key| (key, self.diff(&key, desired));
        todo.into_iter().map(of).collect()
    }

    /// Marks `key` as dirty again if its cached entries still differ from the desired state.
    pub(super) fn recheck(&mut self, key: KernelEntryKey, desired: &DesiredEntries) {
        if !self.is_in_sync(&key, desired) {
            self.dirty.insert(key);
        }
    }

    fn diff(&self, key: &KernelEntryKey, desired: &DesiredEntries) -> EntryDiff {
        let held = self.entries.get(key).map_or(&[][..], Vec::as_slice);
        let wanted = desired.get(key);
        let mut to_do = EntryDiff::default();
        if let Some(wanted) = wanted
            && !held.iter().any(|(entry, _)| entry == wanted)
        {
            // Viaduct's own entry takes precedence over a foreign one.
            let in_place = held.iter().max_by_key(|(_, ours)| *ours);
            to_do.add = Some((*wanted, in_place.copied()));
        }
        let ours = held
            .iter()
            .filter(|(_, ours)| *ours)
            .map(|(entry, _)| entry);
        // Replacing an entry removes the old one. FDB entries can share a key, so each needs its
        // own removal.
        let surplus = |entry: &&KernelEntry| match wanted {
            Some(wanted) => *entry != wanted && entry.allows_duplicate_key(),
            None => true,
        };
        to_do.remove = ours.filter(surplus).copied().collect();
        to_do
    }

    fn is_in_sync(&self, key: &KernelEntryKey, desired: &DesiredEntries) -> bool {
        self.diff(key, desired) == EntryDiff::default()
    }

    fn contains(&self, entry: &KernelEntry, ours: bool) -> bool {
        let held = self.entries.get(&entry.key());
        held.is_some_and(|held| held.contains(&(*entry, ours)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::inputs::{EntryInputs, VxlanIfindexes};
    use super::*;
    use crate::testing;

    const DEVICE: u32 = 9;

    /// Builds a test fixture. Returns a cache, a set of desired entries that is in sync with the
    /// cache, and the key and entry of one route to another node.
    fn synced_cache() -> (EntryCache, DesiredEntries, KernelEntryKey, KernelEntry) {
        let options = testing::options();
        let mut wanted = DesiredEntries::default();
        let devices = VxlanIfindexes {
            v4: Some(DEVICE),
            v6: None,
        };
        wanted.update(&EntryInputs {
            narrow_paths: &std::sync::Arc::default(),
            dsr_devices: VxlanIfindexes::default(),
            network: &options.networks[0],
            routes: &options.routes,
            devices,
            pods: &[],
            v6: true,
            device_v6: true,
            spared: &BTreeSet::new(),
        });
        let entry = |key: &KernelEntryKey| Some((*wanted.get(key)?, true));
        let there: KernelEntries = wanted.keys().filter_map(entry).collect();
        let mut mirror = EntryCache::new();
        mirror.load_dump(&there, &wanted);
        assert!(mirror.take_dirty(&wanted).is_empty() && !mirror.is_stale());
        let key = KernelEntryKey::Route("10.42.2.0/24".parse().unwrap(), false);
        let entry = *wanted.get(&key).unwrap();
        (mirror, wanted, key, entry)
    }

    fn note(mirror: &mut EntryCache, wanted: &DesiredEntries, change: EntryChange) -> bool {
        mirror.apply_change(&change, wanted, &BTreeSet::from([DEVICE]))
    }

    #[test]
    fn notifications_of_own_writes_need_no_sync() {
        let (mut mirror, wanted, key, entry) = synced_cache();
        assert!(!note(
            &mut mirror,
            &wanted,
            EntryChange::Present(entry, true)
        ));
        mirror.remove(&entry);
        let gone = EntryChange::Removed(key, Some(entry));
        assert!(!note(&mut mirror, &wanted, gone));
        assert!(mirror.take_dirty(&wanted).is_empty() && !mirror.is_stale());
    }

    #[test]
    fn removed_entry_dirties_only_its_key() {
        let (mut mirror, wanted, key, entry) = synced_cache();
        assert!(note(
            &mut mirror,
            &wanted,
            EntryChange::Removed(key, Some(entry))
        ));
        let todo = mirror.take_dirty(&wanted);
        assert_eq!(todo.keys().collect::<Vec<_>>(), [&key]);
        assert_eq!(todo[&key].add, Some((entry, None)));
        assert!(!mirror.is_stale());
        // After a failed add, the key stays dirty until the entry exists. A notification that the
        // conflicting entry is gone requests a sync.
        mirror.recheck(key, &wanted);
        assert!(note(
            &mut mirror,
            &wanted,
            EntryChange::Removed(key, Some(entry))
        ));
        assert_eq!(mirror.take_dirty(&wanted).len(), 1);
        mirror.insert(entry, true);
        mirror.recheck(key, &wanted);
        assert!(mirror.take_dirty(&wanted).is_empty());
    }

    #[test]
    fn unexpected_fdb_entry_is_detected() {
        let (mut mirror, wanted, ..) = synced_cache();
        let mac = testing::mac(0xa2);
        let key = KernelEntryKey::Fdb(DEVICE, mac);
        let other = KernelEntry::Fdb {
            interface: DEVICE,
            mac,
            to: "192.0.2.66".parse().unwrap(),
        };
        assert!(note(
            &mut mirror,
            &wanted,
            EntryChange::Present(other, true)
        ));
        assert_eq!(mirror.take_dirty(&wanted)[&key].remove, [other]);
        let elsewhere = KernelEntry::Fdb {
            interface: DEVICE + 1,
            mac,
            to: "192.0.2.66".parse().unwrap(),
        };
        assert!(!note(
            &mut mirror,
            &wanted,
            EntryChange::Present(elsewhere, true)
        ));
    }

    #[test]
    fn unnotified_removals_force_a_dump() {
        let (mut mirror, wanted, ..) = synced_cache();
        let address = KernelEntryKey::Address(DEVICE, "10.42.1.0/32".parse().unwrap());
        assert!(note(
            &mut mirror,
            &wanted,
            EntryChange::Removed(address, None)
        ));
        assert!(mirror.is_stale());
        let (mut mirror, wanted, ..) = synced_cache();
        mirror.on_link_down(DEVICE);
        assert!(mirror.is_stale());
        mirror.on_link_removed(DEVICE);
        assert!(!mirror.is_stale(), "what it had is known to be gone");
        let missing = mirror.take_dirty(&wanted);
        assert!(missing.values().all(|it| it.add.is_some()) && missing.len() > 5);
    }
}
