//! The file `NODE.leases`, which stores the load-balancer IPs that this node has assigned to the
//! Services from manifest files.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use viaduct_balancer::{Lease, LeaseTable, Ledger};
use viaduct_config::Config;

use crate::util::files::{replace, state_path};

const VERSION: u32 = 1;
/// How long the node's status keeps reporting that the lease file could not be read.
const REPORT_LOSS: Duration = Duration::from_secs(600);

#[derive(Serialize, Deserialize)]
struct StoredLeases {
    version: u32,
    revision: u64,
    leases: Vec<(u64, IpAddr)>,
    released: Vec<(u64, IpAddr)>,
}

/// This node's record of which load-balancer IPs are leased to which Services, and the file that
/// persists the record.
#[derive(Debug)]
pub(super) struct LeaseFile {
    pub(super) ledger: Ledger,
    path: PathBuf,
    /// The record of load-balancer IP leases, as it was last read from or written to the lease
    /// file.
    saved: Ledger,
    /// The error that prevented the lease file from being read, and the time of that failure.
    lost: Option<(String, Instant)>,
}

impl LeaseFile {
    /// Loads this node's lease file. If the file is missing or unreadable, the node starts with no
    /// leases.
    pub(super) fn open(config: &Config) -> Self {
        Self::at(state_path(config, "leases"))
    }

    fn at(path: PathBuf) -> Self {
        let (ledger, lost) = match read(&path) {
            Ok(ledger) => (ledger, None),
            Err(error) => {
                let text = format!(
                    "cannot read {}: {error}; load-balancer IPs that no peer advertises are \
                     allocated again, so check them with `viaduct services`",
                    path.display()
                );
                tracing::warn!("{text}");
                (Ledger::default(), Some((text, Instant::now())))
            }
        };
        Self {
            saved: ledger.clone(),
            ledger,
            path,
            lost,
        }
    }

    /// Writes the load-balancer IP leases to the lease file, unless the file is already up to date.
    /// Returns the errors to show in the node's status.
    pub(super) fn save(&mut self) -> Vec<String> {
        let lost = self
            .lost
            .iter()
            .filter(|(_, at)| at.elapsed() < REPORT_LOSS);
        let mut faults: Vec<_> = lost.map(|(text, _)| text.clone()).collect();
        if self.ledger != self.saved {
            match write(&self.path, &self.ledger) {
                Ok(()) => self.saved.clone_from(&self.ledger),
                Err(error) => faults.push(format!(
                    "cannot write {}: {error}; load-balancer IPs may change at the next restart",
                    self.path.display()
                )),
            }
        }
        faults
    }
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

/// Replaces a lease file atomically.
pub(crate) fn write(path: &Path, ledger: &Ledger) -> anyhow::Result<()> {
    let pair = |it: &Lease| (it.service, it.address);
    let stored = StoredLeases {
        version: VERSION,
        revision: ledger.table.revision,
        leases: ledger.table.leases.iter().map(pair).collect(),
        released: ledger.released.iter().map(pair).collect(),
    };
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let bytes = serde_json::to_vec(&stored)?;
    Ok(replace(path, &bytes, 0o600)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIXTURE: &str = include_str!("../../../../tests/compat/version-1.leases");

    #[test]
    fn version_1_is_read_and_written_whole() {
        let directory = tempfile::tempdir().expect("a directory");
        let [old, new] = ["a.leases", "state/b.leases"].map(|it| directory.path().join(it));
        fs::write(&old, FIXTURE).expect("written");
        let mut file = LeaseFile::at(new.clone());
        file.ledger = read(&old).expect("valid");
        assert_eq!(file.save(), [""; 0]);
        assert_eq!(fs::read_to_string(new).expect("saved"), FIXTURE.trim_end());
    }

    #[test]
    fn a_file_that_cannot_be_read_or_written_is_reported() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.leases");
        let newer = FIXTURE.replace("\"version\":1", "\"version\":2");
        for text in ["", &FIXTURE[..40], &newer] {
            fs::write(&path, text).expect("written");
            let mut file = LeaseFile::at(path.clone());
            assert_eq!(file.ledger, Ledger::default());
            assert!(file.save()[0].starts_with("cannot read"), "{text}");
        }
        let mut file = LeaseFile::at(directory.path().join("a.leases/b.leases"));
        file.ledger.table.revision = 1;
        assert!(file.save().iter().any(|it| it.starts_with("cannot write")));
    }
}
