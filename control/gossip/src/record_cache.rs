//! The record cache, which is the file `NODE.records`. It stores other nodes' signed records of
//! their prefixes and pods, so that a starting node has routes to those nodes even if none of them
//! is reachable.
//!
//! The file is ignored if it is corrupt or too old. Peers may have expired the tombstones that are
//! newer than an old file, so it could resurrect nodes that left or were forgotten.
//!
//! Without a cache, the agent keeps the kernel's routes of the default network until 10 seconds
//! after a peer responds.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use ring::digest::{SHA256, digest};

use crate::claims::PersistedNode;
use crate::record::SignedRecord;
use crate::store::TOMBSTONE_TTL;

/// The magic number at the start of the file.
const MAGIC: &[u8; 16] = b"viaduct records2";
/// The magic number of the legacy format, which holds only the records.
const LEGACY_MAGIC: &[u8; 16] = b"viaduct records1";
/// The header length in bytes: magic number, SHA-256 checksum and timestamp.
const HEADER_LEN: usize = MAGIC.len() + 32 + 8;
/// The maximum file size in bytes.
const MAX_FILE: usize = 64 << 20;

/// The reason why the record cache is unusable.
#[derive(Debug, thiserror::Error)]
pub enum RecordCacheError {
    /// The file cannot be read.
    #[error("it cannot be read: {0}")]
    Io(#[from] io::Error),
    /// The file is larger than any that a node writes.
    #[error("it is larger than {MAX_FILE} bytes")]
    TooLong,
    /// The file is truncated, corrupt or of another format.
    #[error("it is damaged")]
    Damaged,
    /// The cache file is older than the time for which nodes keep the tombstones of departed nodes.
    #[error("it is older than {} hours", TOMBSTONE_TTL.as_secs() / 3600)]
    Expired,
}

/// The state of other nodes that is cached across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordCache {
    /// The latest signed records of other nodes.
    pub records: Vec<SignedRecord>,
    /// The times at which this node first saw each other node and each of that node's prefix claims
    /// (prefixes advertised as a node's own).
    pub(super) nodes: Vec<PersistedNode>,
    /// The names of the stale nodes.
    pub(super) stale: Vec<String>,
}

/// Creates a cache that holds only other nodes' signed records of their prefixes and pods. It lists
/// no stale nodes, and no times at which prefixes were first seen.
impl From<Vec<SignedRecord>> for RecordCache {
    fn from(records: Vec<SignedRecord>) -> Self {
        Self {
            records,
            ..Self::default()
        }
    }
}

/// Encodes the cache file with the Unix timestamp `at`. Returns `None` if it would be too large.
pub fn encode(cache: &RecordCache, at: u64) -> Option<Vec<u8>> {
    let mut body = at.to_be_bytes().to_vec();
    body.extend(postcard::to_stdvec(&(&cache.records, &cache.nodes, &cache.stale)).ok()?);
    let bytes = [&MAGIC[..], digest(&SHA256, &body).as_ref(), &body].concat();
    (bytes.len() <= MAX_FILE).then_some(bytes)
}

/// Reads the cache file. Returns an empty cache if the file does not exist.
///
/// # Errors
/// Fails if the file is unreadable, too large, corrupt, or expired at the Unix time `now`.
pub(super) fn read(path: &Path, now: u64) -> Result<RecordCache, RecordCacheError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(RecordCache::default()),
        Err(error) => return Err(error.into()),
    };
    let mut bytes = Vec::new();
    let limit = u64::try_from(MAX_FILE).unwrap_or(u64::MAX);
    file.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_FILE {
        return Err(RecordCacheError::TooLong);
    }
    decode(&bytes, now)
}

/// Decodes the content of a cache file.
///
/// # Errors
/// Fails if the content is corrupt, or expired at the Unix time `now`.
pub fn decode(bytes: &[u8], now: u64) -> Result<RecordCache, RecordCacheError> {
    let (header, records) = bytes
        .split_at_checked(HEADER_LEN)
        .ok_or(RecordCacheError::Damaged)?;
    let (magic, rest) = header.split_at(MAGIC.len());
    let (sum, at) = rest.split_at(32);
    let known = magic == MAGIC || magic == LEGACY_MAGIC;
    if !known || digest(&SHA256, &bytes[MAGIC.len() + 32..]).as_ref() != sum {
        return Err(RecordCacheError::Damaged);
    }
    let at = u64::from_be_bytes(at.try_into().map_err(|_| RecordCacheError::Damaged)?);
    if now.saturating_sub(at) >= TOMBSTONE_TTL.as_secs() {
        return Err(RecordCacheError::Expired);
    }
    if magic == LEGACY_MAGIC {
        let records: Vec<SignedRecord> =
            postcard::from_bytes(records).map_err(|_| RecordCacheError::Damaged)?;
        return Ok(records.into());
    }
    let kept = postcard::from_bytes(records).map_err(|_| RecordCacheError::Damaged)?;
    let (records, nodes, overdue) = kept;
    Ok(RecordCache {
        records,
        nodes,
        stale: overdue,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::{key, record};
    use std::fs;

    const AT: u64 = 1_800_000_000;

    /// Node `a` has a claim to a MAC, and may have missed this node's claims. Node `b` has neither.
    #[test]
    fn identifier_claims_and_unaware_nodes_are_read_and_written() {
        let fixture = include_bytes!("../../../tests/compat/version-2-disputes.records");
        let mut cache = decode(fixture, AT).expect("valid");
        let mut history = crate::claims::ClaimHistory::default();
        history.restore(cache.nodes);
        assert!(!history.is_aware("a") && history.is_aware("b"));
        let mac = history.get("a", crate::mac_claim_key(1, [2, 0, 0, 0, 0, 1]));
        assert_eq!(mac.map(|it| (it.first_seen, it.since)), Some((Some(AT), 5)));
        cache.nodes = history.to_persisted();
        assert_eq!(encode(&cache, AT).expect("short"), fixture);
    }

    #[test]
    fn cache_round_trips_and_rejects_corrupt_or_expired_files() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.records");
        assert_eq!(
            read(&path, AT).expect("nothing is there"),
            RecordCache::default()
        );
        let signed = ["b", "c"]
            .map(|name| SignedRecord::new(&record(name, 1, 1), "test", &key(1)).expect("short"));
        let kept = RecordCache::from(signed.to_vec());
        let whole = encode(&kept, AT).expect("short");
        fs::write(&path, &whole).expect("written");
        let day = TOMBSTONE_TTL.as_secs();
        for now in [AT, AT + day - 1, AT - 9] {
            assert_eq!(read(&path, now).expect("sound"), kept);
        }
        assert!(matches!(
            read(&path, AT + day),
            Err(RecordCacheError::Expired)
        ));
        let damaged = |bytes: &[u8]| {
            fs::write(&path, bytes).expect("written");
            matches!(read(&path, AT), Err(RecordCacheError::Damaged))
        };
        for len in 0..whole.len() {
            assert!(damaged(&whole[..len]), "cut to {len}");
            let mut changed = whole.clone();
            changed[len] ^= 1;
            assert!(damaged(&changed), "changed at {len}");
        }
        assert!(damaged(&[&whole[..], b"x"].concat()));
        let long = File::create(&path).expect("a file");
        long.set_len(MAX_FILE as u64 + 1).expect("sparse");
        assert!(matches!(read(&path, AT), Err(RecordCacheError::TooLong)));
    }
}
