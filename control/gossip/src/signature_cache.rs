//! Decoded records, and a signature cache for simulations that run many nodes in one process. A
//! record is a node's signed advertisement of its prefixes or pods.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use crate::record::{NodeRecord, SignedRecord};

/// The capacity of a [`SignatureCache`]. A full cache is cleared.
const MAX_VERIFIED: usize = 100_000;

/// A decoded record with its signed encoding. The record store verifies the signature before
/// storing the record.
#[derive(Debug)]
pub struct DecodedRecord {
    /// The decoded form.
    pub record: Arc<NodeRecord>,
    /// The signed encoding as received, for relaying to peers.
    pub signed: SignedRecord,
    /// A hash of the encoding and the signature.
    pub(super) content_hash: u64,
    /// Whether the record is encoded in the obsolete version 1 of the gossip protocol. Peers cannot
    /// decode such a record, so it is left out of digests and never sent.
    pub(super) v1: bool,
}

/// A cache of gossip records whose signatures have been verified. All nodes in a simulation share
/// one cache, which saves time and memory without changing the nodes' behaviour.
#[derive(Clone, Debug, Default)]
pub struct SignatureCache(Arc<Mutex<HashMap<[u8; 32], Arc<DecodedRecord>>>>);

impl SignatureCache {
    pub(super) fn get(&self, fingerprint: &[u8; 32]) -> Option<Arc<DecodedRecord>> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(fingerprint).cloned()
    }

    pub(super) fn insert(&self, fingerprint: [u8; 32], checked: &Arc<DecodedRecord>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= MAX_VERIFIED {
            all.clear();
        }
        all.insert(fingerprint, Arc::clone(checked));
    }
}

/// Returns the cache key: a SHA-256 of every input to the signature check.
pub(super) fn fingerprint(signed: &SignedRecord, cluster: &str) -> [u8; 32] {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for part in [
        cluster.as_bytes(),
        &signed.bytes,
        &signed.key,
        &signed.signature,
    ] {
        context.update(&part.len().to_be_bytes());
        context.update(part);
    }
    let mut bytes = [0; 32];
    bytes.copy_from_slice(context.finish().as_ref());
    bytes
}
