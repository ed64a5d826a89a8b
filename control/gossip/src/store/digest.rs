//! Anti-entropy between two nodes' record stores. The nodes first compare one hash per bucket of
//! records. For the buckets that differ, they then compare the keys and versions of the records. A
//! record is a node's signed advertisement of its prefixes or pods.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{RecordTable, StoredRecord};
use crate::record::{NameHash, RecordVersion, SignedRecord};

/// The number of hash buckets in a digest of the stored gossip records. The top 7 bits of a
/// record's key select the record's bucket.
pub(crate) const BUCKETS: usize = 128;
/// The maximum number of record summaries in a [`SummaryRange`]. The limit ensures that a message
/// with one range fits within any path MTU.
pub(super) const MAX_RANGE: usize = 12;

/// The key, version and hash of a record, without its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordSummary {
    /// The lookup key of a node's signed record of its prefixes or pods.
    pub name: NameHash,
    /// The version of a node's signed record of its prefixes or pods.
    pub version: RecordVersion,
    /// A hash of the record, which distinguishes two records with the same version.
    pub content: u64,
}

/// The summaries of all gossip records in a node's store whose lookup keys lie between `first` and
/// `last`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SummaryRange {
    /// The lowest key in the range.
    pub first: NameHash,
    /// The highest key in the range, inclusive.
    pub last: NameHash,
    /// The records in the range, at most [`MAX_RANGE`].
    pub records: Vec<RecordSummary>,
}

/// Returns the upper 32 bits of a hash.
fn truncate_hash(hash: u64) -> u32 {
    u32::try_from(hash >> 32).unwrap_or(0)
}

/// Returns the index of the bucket for a record key.
pub(super) fn bucket(name: NameHash) -> usize {
    usize::try_from(name.0 >> 57).unwrap_or(0)
}

/// Returns the value that is XORed into the hash of a digest bucket for the record `stored`.
pub(super) fn bucket_contribution(name: NameHash, stored: &StoredRecord) -> u64 {
    if stored.v1 {
        return 0;
    }
    // Both values are already SHA-256 prefixes. The rotation keeps equal values from cancelling
    // out.
    name.0 ^ stored.content_hash.rotate_left(29)
}

impl RecordTable {
    /// Returns the upper 32 bits of each bucket's hash, as sent in a digest message.
    pub fn short_digest(&self) -> Vec<u32> {
        self.digest()
            .iter()
            .map(|hash| truncate_hash(*hash))
            .collect()
    }

    /// Returns whether a peer's `digest`, which starts at bucket number `first`, shows that the
    /// peer has this table's version of the record `name`.
    pub(crate) fn is_shared(&self, name: NameHash, first: usize, digest: &[u32]) -> bool {
        let theirs = (bucket(name).checked_sub(first)).and_then(|it| digest.get(it));
        self.get(name).is_some() && theirs == Some(&truncate_hash(self.digest()[bucket(name)]))
    }

    /// Compares the local bucket hashes with those in a peer's `digest`, and returns summaries of
    /// the records in each bucket that differs. The first hash in `digest` belongs to bucket number
    /// `first`.
    pub fn differing_ranges(&self, first: usize, digest: &[u32]) -> Vec<SummaryRange> {
        let buckets = self.digest().iter().enumerate().skip(first);
        buckets
            .zip(digest)
            .map(|((number, own), other)| (number, (truncate_hash(*own), *other)))
            .filter(|(_, (own, other))| own != other)
            .flat_map(|(number, _)| self.ranges(number))
            .collect()
    }

    /// Returns summaries of all records in digest bucket `number`, split into key ranges that
    /// together cover the bucket.
    fn ranges(&self, number: usize) -> Vec<SummaryRange> {
        let start = u64::try_from(number).unwrap_or(u64::MAX) << 57;
        let end = NameHash(start | ((1 << 57) - 1));
        let mut first = NameHash(start);
        let mut all = Vec::new();
        let records: Vec<_> = self
            .between(first, end)
            .map(|(name, held)| RecordSummary {
                name,
                version: held.record.version,
                content: held.content_hash,
            })
            .collect();
        let mut rest = &records[..];
        while rest.len() > MAX_RANGE {
            let (now, later) = rest.split_at(MAX_RANGE);
            let last = NameHash(later[0].name.0 - 1);
            let records = now.to_vec();
            all.push(SummaryRange {
                first,
                last,
                records,
            });
            (first, rest) = (later[0].name, later);
        }
        all.push(SummaryRange {
            first,
            last: end,
            records: rest.to_vec(),
        });
        all
    }

    /// Compares this table with a peer's summaries of a key range. Returns the keys of the records
    /// to request from the peer, and the local records that the peer lacks or has in an older
    /// version.
    pub fn compare(&self, other: &SummaryRange) -> (Vec<NameHash>, Vec<&SignedRecord>) {
        let rank = |s: &RecordSummary| (s.version, s.content);
        let own = |name| self.get(name).map(|h| (h.record.version, h.content_hash));
        let wanted = (other.records.iter())
            .filter(|s| own(s.name).is_none_or(|own| own < rank(s)))
            .map(|s| s.name)
            .collect();
        let theirs: BTreeMap<_, _> = other.records.iter().map(|s| (s.name, rank(s))).collect();
        let lacked = self
            .between(other.first, other.last)
            .filter(|(name, held)| {
                let own = (held.record.version, held.content_hash);
                theirs.get(name).is_none_or(|theirs| *theirs < own)
            })
            .map(|(_, held)| &held.signed)
            .collect();
        (wanted, lacked)
    }
}
