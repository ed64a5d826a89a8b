//! The file `NODE.history`, by which the connection history survives a restart of the agent. It is
//! one JSON object, with the fields `version`, `minor_version` and `history`.
//!
//! An agent discards a file of another version, but reads any minor version. A minor version only
//! adds fields that a rollback may lose: 1 adds `one_way_audit`.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use viaduct_api::history::History;
use viaduct_mounts::state_files::store;

use super::{ConnectionHistory, Record};
use crate::util::files::set_aside;

const VERSION: u32 = 1;
const MINOR_VERSION: u32 = 1;
pub(super) const MAX_BYTES: usize = 4 << 20;
/// The delay before a new record is persisted, and that for changed counters.
const NEW_RECORD_DELAY_S: u64 = 10;
const COUNTER_DELAY_S: u64 = 60;

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    #[serde(default)]
    minor_version: u32,
    history: History,
}

pub(in crate::flows) struct HistoryFile {
    path: PathBuf,
    saved_at: u64,
}

impl HistoryFile {
    pub(in crate::flows) const fn new(path: PathBuf, now: u64) -> Self {
        Self {
            path,
            saved_at: now,
        }
    }

    /// Returns the previous agent's history. Moves an unusable file aside.
    pub(in crate::flows) fn read(&self) -> Option<History> {
        let size = match fs::metadata(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            found => found.map(|it| it.len()),
        };
        let decode = || {
            ensure!(size? <= MAX_BYTES as u64, "it is too large");
            let text = fs::read_to_string(&self.path)?;
            let Contents {
                version, history, ..
            } = serde_json::from_str(&text)?;
            ensure!(version == VERSION, "unknown version {version}");
            Ok(history)
        };
        let history = decode().inspect_err(|error| {
            let (path, outcome) = (self.path.display(), set_aside(&self.path));
            tracing::warn!(
                "cannot read {path}: {error} ({outcome}); the connection history starts empty"
            );
        });
        history.ok()
    }

    pub(in crate::flows) const fn is_due(&self, history: &ConnectionHistory, now: u64) -> bool {
        let delay = if history.has_grown {
            NEW_RECORD_DELAY_S
        } else {
            COUNTER_DELAY_S
        };
        now.abs_diff(self.saved_at) >= delay
    }

    /// Writes the history, after evicting the records that have expired or exceed [`MAX_BYTES`].
    pub(in crate::flows) fn write(&mut self, history: &mut ConnectionHistory, now: u64) {
        history.expire(now);
        let had_failed = std::mem::take(&mut history.coverage.unsaved);
        let bytes = loop {
            let contents = Contents {
                version: VERSION,
                minor_version: MINOR_VERSION,
                history: history.snapshot(now, u64::MAX),
            };
            let bytes = serde_json::to_vec(&contents).expect("plain data");
            if bytes.len() <= MAX_BYTES {
                break bytes;
            }
            history.evict(history.records.len().div_ceil(10), now, estimated_size);
        };
        (self.saved_at, history.has_grown) = (now, false);
        if let Err(error) = store(&self.path, &bytes, 0o600) {
            history.coverage.unsaved = true;
            if !had_failed {
                let path = self.path.display();
                tracing::warn!(
                    "cannot write {path}: {error}; a restart would lose connection history"
                );
            }
        }
    }
}

fn estimated_size(record: &Record) -> usize {
    let pods = record.from.pod.iter().chain(&record.to.pod);
    let labels = pods.flat_map(|it| &it.pod.labels).flat_map(<[_; 2]>::from);
    let texts = labels.chain(&record.domains).chain(&record.policies);
    300 + texts.map(String::len).sum::<usize>()
}
