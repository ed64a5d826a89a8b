//! A map of records that maintains a hash for each digest bucket. A record is a node's signed
//! advertisement of its prefixes or pods.

use std::collections::BTreeMap;

use super::StoredRecord;
use super::digest::{BUCKETS, bucket, bucket_contribution};
use crate::record::NameHash;

/// A table of stored gossip records of one kind. The table groups the records into buckets and
/// keeps one hash per bucket, so that it can be compared with a peer's table.
#[derive(Debug)]
pub struct RecordTable {
    records: BTreeMap<NameHash, StoredRecord>,
    buckets: [u64; BUCKETS],
}

impl Default for RecordTable {
    fn default() -> Self {
        Self {
            records: BTreeMap::new(),
            buckets: [0; BUCKETS],
        }
    }
}

impl RecordTable {
    /// Returns the hash of each bucket. Tables with the same records have the same hashes.
    pub fn digest(&self) -> &[u64; BUCKETS] {
        &self.buckets
    }

    /// Looks up a record by its key.
    pub fn get(&self, name: NameHash) -> Option<&StoredRecord> {
        self.records.get(&name)
    }

    /// Iterates over the records in key order.
    pub fn iter(&self) -> impl Iterator<Item = &StoredRecord> {
        self.records.values()
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns whether the table has no records.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the records with keys from `first` to `last`, inclusive. Omits the records of the
    /// obsolete version 1 of the gossip protocol, which peers cannot decode.
    pub(super) fn between(
        &self,
        first: NameHash,
        last: NameHash,
    ) -> impl Iterator<Item = (NameHash, &StoredRecord)> {
        // `BTreeMap::range` would panic on an inverted range.
        let last = last.max(first);
        let range = self.records.range(first..=last);
        let shared = range.filter(|(_, held)| !held.v1);
        shared.map(|(name, held)| (*name, held))
    }

    /// Inserts a record, and returns the one that it replaces.
    pub(super) fn insert(&mut self, name: NameHash, stored: StoredRecord) -> Option<StoredRecord> {
        self.buckets[bucket(name)] ^= bucket_contribution(name, &stored);
        let old = self.records.insert(name, stored);
        if let Some(old) = &old {
            self.buckets[bucket(name)] ^= bucket_contribution(name, old);
        }
        old
    }

    pub(super) fn remove(&mut self, name: NameHash) {
        if let Some(stored) = self.records.remove(&name) {
            self.buckets[bucket(name)] ^= bucket_contribution(name, &stored);
        }
    }
}
