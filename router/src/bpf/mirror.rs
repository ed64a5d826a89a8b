//! Keeps a BPF map in sync with its desired contents.
//!
//! A failed write stays pending, and is retried until the map has room or the kernel has memory.
//! The map is also read back in batches. This restores entries that another process removed or
//! changed, and deletes entries that the agent did not add.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::Bound;

/// Key-value operations on a kernel BPF map.
pub(crate) trait MapOps<K, V> {
    /// Returns whether the map has this key with this value.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    fn has_entry(&mut self, key: &K, value: &V) -> io::Result<bool>;

    /// Adds or replaces an entry.
    ///
    /// # Errors
    /// Returns the bpf(2) error, which is `E2BIG` or `ENOSPC` if the map is full.
    fn put(&mut self, key: &K, value: &V) -> io::Result<()>;

    /// Removes an entry.
    ///
    /// # Errors
    /// Returns the bpf(2) error, which is `ENOENT` if the key is missing.
    fn delete(&mut self, key: &K) -> io::Result<()>;

    /// Returns the key that follows `after` in the map's iteration order. Returns the first key if
    /// `after` is `None` or not in the map.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    fn next_key(&self, after: Option<&K>) -> io::Result<Option<K>>;
}

/// The number of calls to `repair` that pass between two scans of a BPF map. A scan looks for
/// entries that another process has added to the map.
const SCAN_PAUSE: u8 = 9;

/// Describes whether a BPF map matches its desired contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MapSyncState {
    /// The map has the desired contents.
    InSync,
    /// The map is full. The value is the number of entries that are still waiting to be written.
    Full(usize),
    /// Some map writes failed. The values are the number of failed writes and the last error.
    Failed(usize, String),
}

/// The desired contents of a BPF map, and the keys that are known to be out of sync.
#[derive(Debug)]
pub(crate) struct MapMirror<K, V> {
    desired: BTreeMap<K, V>,
    /// Keys whose last write or removal failed.
    pending: BTreeSet<K>,
    full: bool,
    last_error: String,
    /// The last key whose entry was read back from the map and compared with its desired value.
    verify_cursor: Option<K>,
    /// The last key visited by the scan for entries that another process added.
    scan_cursor: Option<K>,
    /// The number of calls to `repair` that remain before the map is next scanned for entries that
    /// another process has added.
    scan_countdown: u8,
}

impl<K: Ord + Clone, V: PartialEq + Clone> MapMirror<K, V> {
    pub(crate) const fn new() -> Self {
        Self {
            desired: BTreeMap::new(),
            pending: BTreeSet::new(),
            full: false,
            last_error: String::new(),
            verify_cursor: None,
            scan_cursor: None,
            scan_countdown: 0,
        }
    }

    pub(crate) const fn desired(&self) -> &BTreeMap<K, V> {
        &self.desired
    }

    /// Returns the desired value for a key.
    pub(crate) fn desired_value(&self, key: &K) -> Option<&V> {
        self.desired.get(key)
    }

    /// Adds an entry to the desired contents, and writes the entry to the BPF map.
    ///
    /// # Errors
    /// Fails if the write fails. The entry stays desired, and [`repair`](Self::repair) retries it.
    pub(crate) fn set(
        &mut self,
        table: &mut impl MapOps<K, V>,
        key: K,
        value: V,
    ) -> io::Result<()> {
        let in_sync = self.desired.get(&key) == Some(&value) && !self.pending.contains(&key);
        if in_sync {
            return Ok(());
        }
        self.desired.insert(key.clone(), value);
        self.sync_key(table, key)
    }

    /// Removes a key from the desired contents and from the map.
    ///
    /// # Errors
    /// Fails if the removal fails. [`repair`](Self::repair) retries it.
    pub(crate) fn unset(&mut self, table: &mut impl MapOps<K, V>, key: &K) -> io::Result<()> {
        if self.desired.remove(key).is_none() && !self.pending.contains(key) {
            return Ok(());
        }
        self.sync_key(table, key.clone())
    }

    /// Replaces the desired contents and updates the map. A failed write does not stop the other
    /// writes.
    ///
    /// # Errors
    /// Returns the first error. [`repair`](Self::repair) retries all failed changes.
    pub(crate) fn replace(
        &mut self,
        table: &mut impl MapOps<K, V>,
        desired: BTreeMap<K, V>,
    ) -> io::Result<()> {
        let gone = self.desired.keys().filter(|key| !desired.contains_key(key));
        let gone: Vec<K> = gone.cloned().collect();
        let mut result = Ok(());
        // Delete first, to make room.
        for key in gone {
            result = result.and(self.unset(table, &key));
        }
        for (key, value) in desired {
            result = result.and(self.set(table, key, value));
        }
        result
    }

    /// Writes or deletes one map entry to match the desired contents. If that fails, the key is
    /// marked for a later retry.
    fn sync_key(&mut self, table: &mut impl MapOps<K, V>, key: K) -> io::Result<()> {
        let result = match self.desired.get(&key) {
            Some(value) => table.put(&key, value),
            None => match table.delete(&key) {
                Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(()),
                done => done,
            },
        };
        match &result {
            Ok(()) => {
                self.pending.remove(&key);
            }
            Err(e) => {
                self.full = matches!(e.raw_os_error(), Some(libc::E2BIG | libc::ENOSPC));
                self.last_error = e.to_string();
                self.pending.insert(key);
            }
        }
        result
    }

    /// Repairs part of the BPF map. First retries failed writes, then verifies up to `limit`
    /// desired entries, and scans up to `limit` keys for entries that should not exist. The next
    /// call resumes where this one stopped. Returns the number of entries that another process had
    /// removed, changed or added.
    pub(crate) fn repair(&mut self, table: &mut impl MapOps<K, V>, limit: usize) -> usize {
        let pending: Vec<K> = self.pending.iter().cloned().collect();
        let (gone, missing): (Vec<K>, Vec<K>) = pending
            .into_iter()
            .partition(|key| !self.desired.contains_key(key));
        for key in gone.into_iter().chain(missing) {
            let removal = !self.desired.contains_key(&key);
            if self.sync_key(table, key).is_err() && self.full && !removal {
                // The map is full, so the remaining writes would fail too.
                break;
            }
        }
        let checked = self.verify(table, limit);
        // Scan rarely: the kernel iterates over a map's whole capacity, even if it is nearly empty.
        if let (None, Some(rest)) = (&self.scan_cursor, self.scan_countdown.checked_sub(1)) {
            self.scan_countdown = rest;
            return checked;
        }
        self.scan_countdown = SCAN_PAUSE;
        checked + self.remove_foreign(table, limit)
    }

    /// Compares up to `limit` desired entries with the BPF map, and rewrites those that differ.
    /// Returns the number of entries that differed.
    fn verify(&mut self, table: &mut impl MapOps<K, V>, limit: usize) -> usize {
        let from = match &self.verify_cursor {
            Some(key) => Bound::Excluded(key.clone()),
            None => Bound::Unbounded,
        };
        let part: Vec<(K, V)> = self
            .desired
            .range((from, Bound::Unbounded))
            .take(limit)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        self.verify_cursor = match part.last() {
            Some((key, _)) if part.len() == limit => Some(key.clone()),
            _ => None,
        };
        let mut lost = 0;
        for (key, value) in part {
            if self.pending.contains(&key) {
                continue;
            }
            // If the lookup fails, the next pass checks the entry again.
            if table.has_entry(&key, &value).is_ok_and(|held| !held) {
                lost += 1;
                let _ = self.sync_key(table, key);
            }
        }
        lost
    }

    /// Scans up to `limit` keys of the map, and deletes those that are not in the desired contents.
    /// Returns the number of such keys found.
    fn remove_foreign(&mut self, table: &mut impl MapOps<K, V>, limit: usize) -> usize {
        let mut cursor = self.scan_cursor.take();
        let mut foreign = Vec::new();
        for _ in 0..limit {
            cursor = table.next_key(cursor.as_ref()).unwrap_or_default();
            let Some(key) = &cursor else {
                break;
            };
            if !self.desired.contains_key(key) && !self.pending.contains(key) {
                foreign.push(key.clone());
            }
        }
        self.scan_cursor = cursor;
        let count = foreign.len();
        for key in foreign {
            let _ = self.sync_key(table, key);
        }
        count
    }

    /// Returns whether the map is in sync, full, or has failed writes.
    pub(crate) fn state(&self) -> MapSyncState {
        match (self.pending.len(), self.full) {
            (0, _) => MapSyncState::InSync,
            (count, true) => MapSyncState::Full(count),
            (count, false) => MapSyncState::Failed(count, self.last_error.clone()),
        }
    }
}

impl MapSyncState {
    /// Returns a message for the operator, or `None` if the map is in sync.
    pub(crate) fn problem(&self, map: impl fmt::Display) -> Option<String> {
        match self {
            Self::InSync => None,
            Self::Full(count) => Some(format!(
                "the BPF map {map} is full: {count} entries do not fit and are not in effect; \
                 reduce their number on this node"
            )),
            Self::Failed(count, cause) => Some(format!(
                "{count} updates to the BPF map {map} failed ({cause}); they are retried every \
                 second"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// An in-memory map with a limited capacity and injected failures.
    #[derive(Default)]
    struct FlakyMap {
        entries: BTreeMap<u8, u8>,
        capacity: usize,
        /// The interval between injected failures: one call in every `fail_every` calls fails. A
        /// value of 0 disables the failures.
        fail_every: u32,
        calls: std::cell::Cell<u32>,
    }

    impl FlakyMap {
        fn with_capacity(capacity: usize) -> Self {
            Self {
                capacity,
                ..Self::default()
            }
        }

        fn call(&self) -> io::Result<()> {
            self.calls.set(self.calls.get() + 1);
            if self.fail_every > 0 && self.calls.get().is_multiple_of(self.fail_every) {
                return Err(io::Error::from_raw_os_error(libc::ENOMEM));
            }
            Ok(())
        }
    }

    impl MapOps<u8, u8> for FlakyMap {
        fn has_entry(&mut self, key: &u8, value: &u8) -> io::Result<bool> {
            self.call()?;
            Ok(self.entries.get(key) == Some(value))
        }

        fn put(&mut self, key: &u8, value: &u8) -> io::Result<()> {
            self.call()?;
            if self.entries.len() >= self.capacity && !self.entries.contains_key(key) {
                return Err(io::Error::from_raw_os_error(libc::E2BIG));
            }
            self.entries.insert(*key, *value);
            Ok(())
        }

        fn delete(&mut self, key: &u8) -> io::Result<()> {
            self.call()?;
            match self.entries.remove(key) {
                Some(_) => Ok(()),
                None => Err(io::Error::from_raw_os_error(libc::ENOENT)),
            }
        }

        fn next_key(&self, after: Option<&u8>) -> io::Result<Option<u8>> {
            self.call()?;
            let from = after
                .filter(|key| self.entries.contains_key(key))
                .map_or(Bound::Unbounded, |key| Bound::Excluded(*key));
            Ok(self
                .entries
                .range((from, Bound::Unbounded))
                .next()
                .map(|(key, _)| *key))
        }
    }

    #[test]
    fn failed_writes_are_retried_and_do_not_block_others() {
        let (mut mirror, mut map) = (MapMirror::new(), FlakyMap::with_capacity(100));
        map.fail_every = 3;
        let all: BTreeMap<u8, u8> = (0..10).map(|n| (n, n)).collect();
        assert!(mirror.replace(&mut map, all.clone()).is_err());
        assert_eq!(map.entries.len(), 7);
        assert!(matches!(mirror.state(), MapSyncState::Failed(3, _)));
        map.fail_every = 0;
        mirror.repair(&mut map, 100);
        assert_eq!((&map.entries, mirror.state()), (&all, MapSyncState::InSync));
        // One removal fails, and another finds its key already gone.
        map.fail_every = 1;
        assert!(mirror.unset(&mut map, &1).is_err());
        map.fail_every = 0;
        map.entries.remove(&2);
        assert!(mirror.unset(&mut map, &2).is_ok());
        mirror.repair(&mut map, 100);
        assert_eq!(
            (&map.entries, mirror.state()),
            (mirror.desired(), MapSyncState::InSync)
        );
    }

    #[test]
    fn full_map_is_reported_and_filled_once_it_has_room() {
        let (mut mirror, mut map) = (MapMirror::new(), FlakyMap::with_capacity(3));
        let all = (0..5).map(|n| (n, 1)).collect();
        assert!(mirror.replace(&mut map, all).is_err());
        assert_eq!(mirror.state(), MapSyncState::Full(2));
        let message = mirror.state().problem("pods").unwrap_or_default();
        assert!(message.contains("map pods is full: 2 entries"), "{message}");
        mirror.repair(&mut map, 100);
        assert_eq!(mirror.state(), MapSyncState::Full(2));
        // Removing an entry makes room for a pending one.
        mirror.unset(&mut map, &0).expect("it was there");
        mirror.repair(&mut map, 100);
        assert_eq!(mirror.state(), MapSyncState::Full(1));
        map.capacity = 10;
        mirror.repair(&mut map, 100);
        assert_eq!(
            (&map.entries, mirror.state()),
            (mirror.desired(), MapSyncState::InSync)
        );
    }

    #[test]
    fn large_map_is_verified_in_batches() {
        let (mut mirror, mut map) = (MapMirror::new(), FlakyMap::with_capacity(1000));
        let all = (0..200).map(|n| (n, 0)).collect();
        mirror.replace(&mut map, all).expect("there is room");
        for key in [0, 99, 199] {
            map.entries.remove(&key);
        }
        map.entries.insert(7, 9);
        map.entries.insert(250, 9);
        let mut found = 0;
        for _ in 0..21 {
            map.calls.set(0);
            found += mirror.repair(&mut map, 10);
            assert!(map.calls.get() <= 24, "{} calls", map.calls.get());
        }
        assert_eq!((found, &map.entries), (5, mirror.desired()));
    }

    proptest! {
        #[test]
        fn whatever_fails_and_vanishes_the_map_comes_to_be_as_wanted(
            steps in prop::collection::vec((0..5u8, 0..20u8, 0..4u8, 0..6u32), 1..100),
        ) {
            let (mut mirror, mut map) = (MapMirror::new(), FlakyMap::with_capacity(12));
            for (what, key, value, fails_each) in steps {
                map.fail_every = fails_each;
                match what {
                    0 | 1 => { let _ = mirror.set(&mut map, key, value); }
                    2 => { let _ = mirror.unset(&mut map, &key); }
                    3 => { map.entries.remove(&key); }
                    _ => { map.entries.insert(key, value); }
                }
                mirror.repair(&mut map, 3);
            }
            map.fail_every = 0;
            map.capacity = 100;
            for _ in 0..60 {
                mirror.repair(&mut map, 3);
            }
            prop_assert_eq!(mirror.state(), MapSyncState::InSync);
            prop_assert_eq!(&map.entries, mirror.desired());
        }
    }
}
