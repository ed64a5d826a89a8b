//! The file `NODE.leases`, which stores the load-balancer IPs that this node has assigned to the
//! Services from manifest files.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::time::Instant;

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use viaduct_balancer::{Lease, LeaseTable, Ledger};

const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct StoredLeases {
    version: u32,
    revision: u64,
    leases: Vec<(u64, IpAddr)>,
    released: Vec<(u64, IpAddr)>,
}

/// The error that prevented the lease file from being read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReadFailure {
    pub(super) text: String,
    pub(super) time: Instant,
}

/// Loads the previous agent's leases. After a failure, the node starts with none.
pub(super) fn load(path: &Path) -> Result<Ledger, ReadFailure> {
    read(path).map_err(|error| {
        let text = format!(
            "cannot read {}: {error}; load-balancer IPs that no peer advertises are allocated \
             again, so check them with `viaduct services`",
            path.display()
        );
        tracing::warn!("{text}");
        let time = Instant::now();
        ReadFailure { text, time }
    })
}

/// Reads a lease file. A missing file has no leases.
pub(crate) fn read(path: &Path) -> anyhow::Result<Ledger> {
    let stored: StoredLeases = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Ledger::default()),
        bytes => serde_json::from_slice(&bytes?)?,
    };
    let version = stored.version;
    ensure!(version == VERSION, "its version {version} is unknown");
    let lease = |(service, address)| Lease { service, address };
    Ok(Ledger {
        table: LeaseTable {
            revision: stored.revision,
            leases: stored.leases.into_iter().map(lease).collect(),
        },
        released: stored.released.into_iter().map(lease).collect(),
    })
}

/// Returns the content of a lease file.
pub(crate) fn encode(ledger: &Ledger) -> Vec<u8> {
    let pair = |it: &Lease| (it.service, it.address);
    let stored = StoredLeases {
        version: VERSION,
        revision: ledger.table.revision,
        leases: ledger.table.leases.iter().map(pair).collect(),
        released: ledger.released.iter().map(pair).collect(),
    };
    serde_json::to_vec(&stored).expect("it has no maps")
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIXTURE: &str = include_str!("../../../../tests/compat/version-1.leases");

    #[test]
    fn version_1_is_read_and_written_whole() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.leases");
        fs::write(&path, FIXTURE).expect("written");
        let ledger = load(&path).expect("valid");
        assert_eq!(encode(&ledger), FIXTURE.trim_end().as_bytes());
    }

    #[test]
    fn a_file_that_cannot_be_read_is_reported() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.leases");
        let newer = FIXTURE.replace("\"version\":1", "\"version\":2");
        for text in ["", &FIXTURE[..40], &newer] {
            fs::write(&path, text).expect("written");
            let failure = load(&path).expect_err(text);
            assert!(failure.text.starts_with("cannot read"), "{text}");
        }
    }
}
