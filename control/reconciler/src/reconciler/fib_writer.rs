//! Stages FIB updates, and publishes them to the workers and the fast path.

use std::time::{Duration, Instant};

use tracing::warn;
use viaduct_fib::{Fib, FibPublisher, FibUpdate, FibUpdateError, NetworkId, ReaderStuck};

use crate::data_plane::DataPlane;
use crate::error::AgentError;
use crate::options::NetworkOptions;

/// The delay before trying again to publish the FIB to the datapath's worker threads, after a stuck
/// worker has blocked the previous attempt.
const PUBLISH_RETRY: Duration = Duration::from_secs(1);

pub(super) struct FibWriter {
    publisher: FibPublisher,
    /// FIB updates that are not yet published.
    staged: Vec<FibUpdate>,
    /// When to publish the staged updates, or `None` if there are none.
    publish_at: Option<Instant>,
    /// The epoch of the most recently published FIB.
    epoch: u64,
    status_stale: bool,
}

impl FibWriter {
    pub(super) fn new(publisher: FibPublisher) -> Self {
        Self {
            publisher,
            staged: Vec::new(),
            publish_at: None,
            epoch: 0,
            status_stale: false,
        }
    }

    /// Returns the FIB, including the staged updates.
    pub(super) fn table(&self) -> &Fib {
        self.publisher.fib()
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn publish_at(&self) -> Option<Instant> {
        self.publish_at
    }

    /// Returns whether a publication was attempted since the last call.
    pub(super) fn take_status_stale(&mut self) -> bool {
        std::mem::take(&mut self.status_stale)
    }

    /// Stages a FIB update for the next publication.
    pub(super) fn stage(&mut self, update: FibUpdate) -> Result<(), FibUpdateError> {
        self.publisher.apply(update.clone())?;
        self.staged.push(update);
        Ok(())
    }

    /// Stages all of `updates`, or none.
    pub(super) fn stage_all(&mut self, updates: Vec<FibUpdate>) -> Result<(), AgentError> {
        self.publisher.apply_all(updates.clone())?;
        self.staged.extend(updates);
        Ok(())
    }

    pub(super) fn stage_networks(&mut self, networks: &[NetworkOptions]) -> Result<(), AgentError> {
        for (id, options) in (0..=u16::MAX).map(NetworkId).zip(networks) {
            let network = options.to_fib_network();
            self.stage(FibUpdate::PutNetwork { id, network })?;
        }
        Ok(())
    }

    pub(super) fn publish(&mut self, data_plane: &mut impl DataPlane) -> Result<(), ReaderStuck> {
        self.status_stale = true;
        data_plane.invalidate_fast_path(&self.staged);
        self.epoch = self.publisher.publish()?;
        self.publish_at = None;
        data_plane.update_fast_path(&self.staged);
        self.staged.clear();
        Ok(())
    }

    /// Schedules the staged FIB updates to be published at the end of the current round of the
    /// event loop, unless publication is already scheduled.
    pub(super) fn publish_soon(&mut self, now: Instant) {
        self.publish_at.get_or_insert(now);
    }

    /// Publishes the staged FIB updates to the datapath's worker threads. If a stuck worker
    /// prevents that, keeps the updates staged and schedules a retry.
    pub(super) fn publish_or_retry(&mut self, data_plane: &mut impl DataPlane, now: Instant) {
        if let Err(error) = self.publish(data_plane) {
            warn!(%error, "cannot publish the forwarding table; will retry");
            self.publish_at = Some(now + PUBLISH_RETRY);
        }
    }
}
