//! Loads and writes the record cache, `NODE.records`.

use std::path::Path;
use std::time::{Duration, Instant};

use tracing::{info, warn};

use super::Gossip;
use crate::engine::Engine;
use crate::identity::{persist, unix_seconds};
use crate::record_cache;

/// The delay between a change to the stored records and the write of the record cache file.
const PERSIST_DELAY: Duration = Duration::from_secs(2);
/// The interval at which an unchanged record cache is rewritten, so that it does not expire.
pub(super) const PERSIST_INTERVAL: Duration = Duration::from_secs(3600);

impl Gossip {
    /// Schedules a write of the record cache after [`PERSIST_DELAY`].
    pub(super) fn persist_soon(&mut self) {
        self.persist_at = self.persist_at.min(Instant::now() + PERSIST_DELAY);
    }

    /// Writes the record cache on a blocking thread. Postpones the write if one is in progress.
    pub(super) fn persist_cache(&mut self) {
        if self
            .persist_task
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            self.persist_at = Instant::now() + PERSIST_DELAY;
            return;
        }
        self.persist_at = Instant::now() + PERSIST_INTERVAL;
        let Some(bytes) = record_cache::encode(&self.engine.to_cache(), unix_seconds()) else {
            warn!("other nodes' records are too large to cache for the next start");
            return;
        };
        let path = self.cache_path.clone();
        self.persist_task = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = persist(&path, &bytes) {
                warn!("cannot cache other nodes' records for the next start: {error}");
            }
        }));
    }
}

/// Loads the record cache into the engine. The cache is optional, so errors are only logged.
pub(super) fn restore(engine: &mut Engine, path: &Path) {
    match record_cache::read(path, unix_seconds()) {
        Ok(kept) if kept.records.is_empty() => {}
        Ok(kept) => {
            let of = kept.records.len();
            let taken = engine.restore(kept, Duration::ZERO);
            info!(taken, of, "restored other nodes' records from the cache");
        }
        Err(error) => {
            warn!(file = %path.display(), "ignoring the cache of other nodes' records: {error}");
        }
    }
}
