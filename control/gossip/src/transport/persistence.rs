//! Loads and writes the record cache, `NODE.records`, and follows `NODE.unchecked`.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use tracing::{info, warn};

use super::Gossip;
use crate::engine::Engine;
use crate::identity::{persist, unix_seconds};
use crate::{record_cache, unchecked};

/// The delay between a change to the stored records and the write of the record cache file.
const PERSIST_DELAY: Duration = Duration::from_secs(2);
/// The interval at which an unchanged record cache is rewritten, so that it does not expire.
pub(super) const PERSIST_INTERVAL: Duration = Duration::from_secs(3600);

impl Gossip {
    pub(super) fn load_unchecked(&mut self) {
        self.is_unchecked = unchecked::path(&self.state_dir, &self.engine.member().name).exists();
    }

    /// Makes a node with a new prefix wait for a peer, unless it is a seed and may thus be the first
    /// node. Removes `NODE.unchecked` after the join.
    pub(super) fn track_unchecked(&mut self) {
        let me = self.engine.member();
        if !self.is_unchecked || me.address.ip().is_unspecified() {
            return;
        }
        let is_waiting = self.engine.is_joining() && self.peers.has_others(me.address);
        let needs_peer = is_waiting && !self.peers.includes(me.address);
        if !is_waiting {
            self.is_unchecked = false;
            let path = unchecked::path(&self.state_dir, &me.name);
            if let Err(error) = fs::remove_file(&path) {
                warn!("cannot remove {}: {error}", path.display());
            }
        }
        self.engine.set_needs_peer(needs_peer);
    }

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
            let taken = engine.restore(kept, Duration::ZERO);
            info!(taken, "restored other nodes' records from the cache");
        }
        Err(error) => {
            warn!(file = %path.display(), "ignoring the cache of other nodes' records: {error}");
        }
    }
}
