//! The store of every node's latest records. A record is a node's signed advertisement of its
//! prefixes or pods.
//!
//! Stores converge: two that have seen the same records hold the same state, regardless of order
//! and duplicates.

mod digest;
mod table;
#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(super) use self::digest::BUCKETS;
pub use self::digest::{RecordSummary, SummaryRange};
pub use self::table::RecordTable;
use crate::pods::NodePods;
use crate::record::{
    FAR_FUTURE, MAX_JUMP, MAX_PARTS, MAX_SECONDS, NameHash, NodeRecord, RecordContent, RecordError,
    RecordVersion, SignedRecord,
};
use crate::record_v1;
use crate::signature_cache::{DecodedRecord, SignatureCache, fingerprint};
use crate::trust::{TrustError, TrustPolicy};

/// The maximum number of pod IPs that [`RecordStore::pods_with_fallback`] retains for a peer. The
/// limit prevents a peer from exhausting this node's memory by withholding a part.
const MAX_RETAINED: usize = 16_384;

/// How long the tombstone of a node that has left the cluster is kept. The tombstone prevents peers
/// from reintroducing an older record of that node.
pub const TOMBSTONE_TTL: Duration = Duration::from_secs(24 * 3600);

/// A verified record in the store.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    decoded: Arc<DecodedRecord>,
    /// The time at which the record was stored, on the engine's monotonic clock.
    pub since: Duration,
}

impl Deref for StoredRecord {
    type Target = DecodedRecord;

    fn deref(&self) -> &DecodedRecord {
        &self.decoded
    }
}

impl StoredRecord {
    /// Returns the record's version and content hash as a sort key. If two records have the same
    /// node name and part number, the store keeps the one with the higher sort key.
    pub(super) fn rank(&self) -> (RecordVersion, u64) {
        (self.record.version, self.content_hash)
    }
}

/// The result of trying to add a gossip record to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OfferOutcome {
    /// The record was stored, and should be pushed to peers.
    Accepted {
        /// The lookup key of a node's signed record of its prefixes or pods.
        name: NameHash,
        /// Whether the store held, or might have held, an earlier version of this record.
        replaced: bool,
    },
    /// The record was not stored. Either it is not newer than the stored record, or it is a later
    /// datagram-sized part of a large record, and the stored first part does not declare it.
    Ignored,
    /// The node's signed record of its prefixes or pods was rejected.
    Rejected(StoreError),
}

/// The reason why the store rejected a record. Each reason has its own counter.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
pub enum StoreError {
    /// The record is malformed or has a bad signature.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The signing key is not trusted for the record's node.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The record is a tombstone created by the `forget` command, but the node that it would remove
    /// might still be alive.
    #[error("it marks its node as forgotten, but that node is reachable")]
    Lives,
    /// The record's incarnation number is implausibly high, so its node might be unable to replace
    /// the record with a newer one.
    #[error(
        "its incarnation is more than {} days ahead of both the stored one and the clock; correct \
         its node's clock, then restart that node's agent",
        MAX_JUMP / 86400
    )]
    Implausible,
}

impl StoreError {
    /// Returns the label of the counter for this error. The label differs from all labels that are
    /// used to count datagram errors.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Record(why) => why.label(),
            Self::Trust(why) => why.label(),
            Self::Lives => "node-answers",
            Self::Implausible => "implausible-incarnation",
        }
    }
}

/// A record that has passed [`RecordStore::validate`], and is therefore allowed to replace the
/// stored version.
#[derive(Debug)]
pub struct ValidatedRecord {
    decoded: Arc<DecodedRecord>,
    replaced: bool,
}

impl ValidatedRecord {
    /// Returns the decoded record.
    pub fn record(&self) -> &NodeRecord {
        &self.decoded.record
    }
}

/// Selects one of the record store's two tables: the nodes' addresses and prefixes, or the nodes'
/// pods. Each table has its own digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableKind {
    /// The signed records of nodes' addresses and prefixes.
    Nodes,
    /// The records that list nodes' pods. Only nodes that advertise pods accept them.
    Pods,
}

/// The latest verified records of each node.
#[derive(Debug)]
pub struct RecordStore {
    cluster: Box<str>,
    trust: TrustPolicy,
    /// A cache shared with the other simulated nodes in this process, if any.
    signature_cache: Option<SignatureCache>,
    records: RecordTable,
    pods: RecordTable,
}

impl RecordStore {
    /// Creates an empty store for `cluster` that accepts signing keys according to `trust`.
    pub fn new(cluster: &str, trust: TrustPolicy) -> Self {
        Self {
            cluster: cluster.into(),
            trust,
            signature_cache: None,
            records: RecordTable::default(),
            pods: RecordTable::default(),
        }
    }

    /// Returns whether every node has the CA key, and can therefore certify any name.
    pub(super) const fn is_ca_shared(&self) -> bool {
        matches!(self.trust, TrustPolicy::SharedCa(_))
    }

    /// Uses a shared cache to skip signatures that other stores have already verified.
    pub fn set_signature_cache(&mut self, cache: SignatureCache) {
        self.signature_cache = Some(cache);
    }

    /// Stores a record if it passes [`validate`](Self::validate).
    pub fn offer(
        &mut self,
        signed: &SignedRecord,
        is_alive: impl FnOnce(&NodeRecord) -> bool,
        clock: u64,
        now: Duration,
    ) -> OfferOutcome {
        match self.validate(signed, is_alive, clock) {
            Ok(Some(new)) => self.accept(new, now),
            Ok(None) => OfferOutcome::Ignored,
            Err(why) => OfferOutcome::Rejected(why),
        }
    }

    /// Validates and stores a record that was loaded from the cache file `NODE.records`. The record
    /// may be encoded in the obsolete version 1 of the gossip protocol.
    pub(super) fn restore(
        &mut self,
        signed: &SignedRecord,
        clock: u64,
        now: Duration,
    ) -> OfferOutcome {
        let old = signed
            .decode()
            .err()
            .and_then(|_| record_v1::decode(signed));
        let Some(record) = old else {
            return self.offer(signed, |_| false, clock, now);
        };
        let checked = Arc::new(DecodedRecord {
            record: Arc::new(record),
            signed: signed.clone(),
            content_hash: content_hash(signed),
            v1: true,
        });
        match self.validate_decoded(checked, false, |_| false, clock) {
            Ok(Some(new)) => self.accept(new, now),
            Ok(None) => OfferOutcome::Ignored,
            Err(why) => OfferOutcome::Rejected(why),
        }
    }

    /// Stores a validated record.
    pub fn accept(&mut self, new: ValidatedRecord, now: Duration) -> OfferOutcome {
        let ValidatedRecord {
            decoded: checked,
            replaced,
        } = new;
        let name = checked.record.id();
        let since = now;
        self.insert(
            name,
            StoredRecord {
                decoded: checked,
                since,
            },
        );
        OfferOutcome::Accepted { name, replaced }
    }

    /// Checks that a record is valid, trusted and newer than the stored one. Returns `None` if the
    /// record is not newer. It also returns `None` for a later datagram-sized part of a large
    /// record, if the stored first part does not declare it.
    ///
    /// Any trusted node may sign a `forget`, unless `is_alive` holds for the target's stored
    /// record. A hash breaks ties between equal versions, so all nodes keep the same record.
    /// `clock` is the Unix time in seconds.
    ///
    /// # Errors
    /// Fails if the record is invalid, untrusted or implausible, or if it forgets a live node.
    pub fn validate(
        &self,
        signed: &SignedRecord,
        is_alive: impl FnOnce(&NodeRecord) -> bool,
        clock: u64,
    ) -> Result<Option<ValidatedRecord>, StoreError> {
        // Most records are duplicates, because several members push each one.
        if self.is_duplicate_or_older(signed) {
            return Ok(None);
        }
        let (checked, verified) = self.decode_cached(signed)?;
        self.validate_decoded(checked, verified, is_alive, clock)
    }

    fn validate_decoded(
        &self,
        checked: Arc<DecodedRecord>,
        verified: bool,
        is_alive: impl FnOnce(&NodeRecord) -> bool,
        clock: u64,
    ) -> Result<Option<ValidatedRecord>, StoreError> {
        let (record, signed, content) = (&checked.record, &checked.signed, checked.content_hash);
        let stored = self.get(record.id());
        let later = |held: &StoredRecord| {
            (held.record.version, held.content_hash) < (record.version, content)
        };
        if record.part > 0 {
            // A part that arrives before its head is ignored, and will be sent again.
            if !self.head_declares(record, signed) || !stored.is_none_or(later) {
                return Ok(None);
            }
        } else {
            let before = stored.map(|held| (&*held.record, &held.signed.key));
            if before.is_some_and(|(_, key)| *key == signed.key) && !stored.is_none_or(later) {
                return Ok(None);
            }
            (self.trust).authorize(record, &signed.key, before, &self.cluster)?;
            if !stored.is_none_or(later) {
                return Ok(None);
            }
        }
        if !is_plausible(signed, record, stored, clock) {
            return Err(StoreError::Implausible);
        }
        let alive = stored.is_some_and(|held| is_alive(&held.record));
        if record.content == RecordContent::Forgotten && alive {
            return Err(StoreError::Lives);
        }
        // Verify last, because it costs the most. A record that changes nothing needs no check.
        if !verified {
            self.verify(&checked)?;
        }
        // An earlier version of a part may have been stored, and removed with its head.
        let replaced = stored.is_some() || record.part > 0;
        Ok(Some(ValidatedRecord {
            decoded: checked,
            replaced,
        }))
    }

    /// Returns whether the store holds exactly this record, or a newer version that is signed with
    /// the same key. Only the record's leading fields are decoded for this check.
    fn is_duplicate_or_older(&self, signed: &SignedRecord) -> bool {
        let Some((name, part, version)) = signed.peek() else {
            return false;
        };
        let stored = self.get(NameHash::of_part(name, part));
        stored.is_some_and(|held| {
            let later = version < held.record.version && signed.key == held.signed.key;
            later || *signed == held.signed
        })
    }

    /// Decodes a record, or finds the decoded record in the signature cache. The returned flag is
    /// `true` if the record's signature is already verified.
    fn decode_cached(
        &self,
        signed: &SignedRecord,
    ) -> Result<(Arc<DecodedRecord>, bool), RecordError> {
        let shared = self.signature_cache.as_ref();
        let known = shared.and_then(|all| all.get(&fingerprint(signed, &self.cluster)));
        if let Some(known) = known {
            return Ok((known, true));
        }
        let checked = DecodedRecord {
            record: Arc::new(signed.decode()?),
            signed: signed.clone(),
            content_hash: content_hash(signed),
            v1: false,
        };
        Ok((Arc::new(checked), false))
    }

    fn verify(&self, checked: &Arc<DecodedRecord>) -> Result<(), RecordError> {
        checked.signed.verify(&self.cluster)?;
        if let Some(verified) = &self.signature_cache {
            verified.insert(fingerprint(&checked.signed, &self.cluster), checked);
        }
        Ok(())
    }

    /// Returns whether `part` belongs to the stored record of its node. The stored first
    /// datagram-sized part of that record must declare `part`, and the first part and `part` must
    /// be signed with the same key.
    fn head_declares(&self, part: &NodeRecord, signed: &SignedRecord) -> bool {
        let head = self.get(NameHash::of(&part.name));
        head.is_some_and(|head| {
            let declared = match part.part.checked_sub(MAX_PARTS) {
                None => part.part < head.record.parts(),
                Some(index) => head.record.pod_parts().is_some_and(|parts| index < parts),
            };
            declared && head.signed.key == signed.key
        })
    }

    fn insert(&mut self, name: NameHash, stored: StoredRecord) {
        if matches!(stored.record.content, RecordContent::Pods { .. }) {
            self.pods.insert(name, stored);
            return;
        }
        let (parts, key) = (stored.record.parts(), stored.signed.key);
        let pod_parts = stored.record.pod_parts().unwrap_or(0);
        let is_head = stored.record.part == 0;
        let Some(old) = self.records.insert(name, stored) else {
            return;
        };
        // Remove the parts that the new head does not declare, or all parts if the key changed.
        if is_head {
            let (first, first_pods) = if old.signed.key == key {
                (parts.max(1), pod_parts)
            } else {
                (1, 0)
            };
            for part in first..old.record.parts() {
                self.records
                    .remove(NameHash::of_part(&old.record.name, part));
            }
            for part in first_pods..old.record.pod_parts().unwrap_or(0) {
                let part = NameHash::of_part(&old.record.name, MAX_PARTS + part);
                self.pods.remove(part);
            }
        }
    }

    /// Removes the tombstones older than [`TOMBSTONE_TTL`], and returns their node names.
    pub fn expire(&mut self, now: Duration) -> Vec<String> {
        let is_expired = |held: &StoredRecord| {
            let gone = matches!(
                held.record.content,
                RecordContent::Gone | RecordContent::Forgotten
            );
            gone && now.saturating_sub(held.since) >= TOMBSTONE_TTL
        };
        let expired: Vec<_> = (self.iter())
            .filter(|held| is_expired(held))
            .map(|held| held.record.name.clone())
            .collect();
        for name in &expired {
            self.records.remove(NameHash::of(name));
        }
        expired
    }

    /// Returns a node's complete record, built by merging all other stored datagram-sized parts
    /// into `head`, the first part. If `head` is the only part, it is returned without being
    /// copied.
    pub fn merged_record(&self, head: &StoredRecord) -> Arc<NodeRecord> {
        let parts = (1..head.record.parts()).map(|part| NameHash::of_part(&head.record.name, part));
        let parts: Vec<_> = parts.filter_map(|name| self.get(name)).collect();
        if parts.is_empty() {
            return Arc::clone(&head.decoded.record);
        }
        let mut whole = NodeRecord::clone(&head.record);
        for part in parts {
            whole.append(&part.record);
        }
        Arc::new(whole)
    }

    /// Returns each node's record with all parts merged, and the time at which the record's first
    /// datagram-sized part was stored.
    pub fn nodes(&self) -> impl Iterator<Item = (Arc<NodeRecord>, Duration)> {
        let heads = self.iter().filter(|held| held.record.part == 0);
        heads.map(|held| (self.merged_record(held), held.since))
    }

    /// Returns the pods of node `name`, by IP. If two datagram-sized parts of the node's record
    /// list the same IP, the newer part wins, because an update of the older part may still be in
    /// flight.
    pub fn pods(&self, name: &str) -> NodePods {
        let mut parts: Vec<_> = self.pod_parts(name).filter_map(|it| self.get(it)).collect();
        parts.sort_by_key(|held| held.rank());
        let mut all = NodePods::new();
        for part in parts {
            let RecordContent::Pods { groups } = &part.record.content else {
                continue;
            };
            for group in groups {
                let identity = Arc::new(group.identity.clone());
                let addresses = group.addresses.iter();
                all.extend(addresses.map(|it| (*it, Arc::clone(&identity))));
            }
        }
        all
    }

    /// Returns the pods of node `name`, falling back to the previously known pods in `before`.
    /// Those pods are included only while datagram-sized parts of the record that the node
    /// published after its last start are still missing. The fallback is needed because a restarted
    /// node redistributes its pods over the record's parts, which arrive one by one.
    pub fn pods_with_fallback(&self, name: &str, before: &NodePods) -> NodePods {
        let mut pods = self.pods(name);
        if before.len() <= MAX_RETAINED && self.missing_pod_parts(name).next().is_some() {
            for (address, identity) in before {
                pods.entry(*address).or_insert_with(|| Arc::clone(identity));
            }
        }
        pods
    }

    /// Returns the first part of the record of node `name`.
    pub(super) fn head(&self, name: &str) -> Option<&StoredRecord> {
        self.get(NameHash::of(name))
    }

    /// Returns the lookup keys of the missing datagram-sized parts that list the pods of node
    /// `name`. A stored part also counts as missing if its incarnation number differs from that of
    /// the record's head (first part).
    pub(super) fn missing_pod_parts(&self, name: &str) -> impl Iterator<Item = NameHash> {
        let incarnation = |name| self.get(name).map(|it| it.record.version.incarnation);
        let of_head = incarnation(NameHash::of(name));
        self.pod_parts(name)
            .filter(move |it| incarnation(*it) != of_head)
    }

    /// Returns the lookup keys of the datagram-sized parts of the pod list of node `name`. The
    /// first part of the node's advertised state declares how many there are.
    fn pod_parts(&self, name: &str) -> impl Iterator<Item = NameHash> {
        let head = self.get(NameHash::of(name));
        let parts = head.and_then(|it| it.record.pod_parts()).unwrap_or(0);
        (0..parts).map(move |part| NameHash::of_part(name, MAX_PARTS + part))
    }

    /// Looks up a node record or a pod record by its key.
    pub fn get(&self, name: NameHash) -> Option<&StoredRecord> {
        self.records.get(name).or_else(|| self.pods.get(name))
    }

    /// Iterates over the node records in key order, excluding pod records (nodes' signed lists of
    /// their pods).
    pub fn iter(&self) -> impl Iterator<Item = &StoredRecord> {
        self.records.iter()
    }

    /// Returns the table of node records or of pod records (nodes' signed lists of their pods).
    pub const fn table(&self, kind: TableKind) -> &RecordTable {
        match kind {
            TableKind::Nodes => &self.records,
            TableKind::Pods => &self.pods,
        }
    }
}

/// Returns whether a record's incarnation number is plausible. The number must be low enough that
/// the record's node can still replace the record by publishing a higher incarnation number.
///
/// For a known node, the bound is [`MAX_JUMP`] above the stored incarnation or [`FAR_FUTURE`]. The
/// node's own records may jump twice as far, so that peers that missed a forged record still accept
/// its refutation. The local clock may be wrong, so it bounds only a `forget`, which repeats the
/// stored incarnation. An unknown node is bounded by [`MAX_SECONDS`].
fn is_plausible(
    signed: &SignedRecord,
    record: &NodeRecord,
    stored: Option<&StoredRecord>,
    clock: u64,
) -> bool {
    let limit = stored.map_or(MAX_SECONDS, |held| {
        let forgets = record.content == RecordContent::Forgotten;
        let own = held.signed.key == signed.key && !forgets;
        let jump = if own { 2 * MAX_JUMP } else { MAX_JUMP };
        let least = if forgets { clock } else { FAR_FUTURE };
        let from = held.record.version.incarnation.max(least);
        from.saturating_add(jump)
    });
    record.version.incarnation.max(record.started) <= limit
}

/// Returns the first 64 bits of the SHA-256 of a record's bytes and signature.
fn content_hash(signed: &SignedRecord) -> u64 {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    context.update(&signed.bytes);
    context.update(&signed.signature);
    let mut first = [0; 8];
    first.copy_from_slice(&context.finish().as_ref()[..8]);
    u64::from_be_bytes(first)
}
