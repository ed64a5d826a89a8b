//! Schedules writes to the API server that every node computes but only one node needs to perform.
//!
//! There is no leader election. Each node waits for a delay proportional to its rank, then writes
//! whatever is still pending.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The interval at which the status writers check whether a write to the API server is due.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time that each node has to write a status to the API server. The nodes attempt a write in a
/// fixed order, and the next node takes over after this time.
const DELAY_PER_RANK: Duration = Duration::from_secs(5);
/// The delay before a status write is attempted again, if the status still needs to be written.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The pending status writes, by object name. Each entry holds the value to write and the time at
/// which the write is due.
pub(crate) struct WriteSchedule<N, V>(BTreeMap<N, (V, Instant)>);

impl<N: Ord + Clone, V: PartialEq + Clone> WriteSchedule<N, V> {
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Replaces the pending writes with `pending`. A new or changed write is delayed in proportion
    /// to `rank`, the number of nodes that get to attempt the write before this node.
    pub(crate) fn update(&mut self, pending: &BTreeMap<N, V>, rank: u32) {
        let at = Instant::now() + DELAY_PER_RANK * rank;
        (self.0).retain(|name, (before, _)| pending.get(name) == Some(before));
        for (name, wanted) in pending {
            (self.0)
                .entry(name.clone())
                .or_insert_with(|| (wanted.clone(), at));
        }
    }

    /// Returns the writes that are due, and reschedules them for [`RETRY_DELAY`] later.
    pub(crate) fn take_due(&mut self) -> Vec<(N, V)> {
        let now = Instant::now();
        let due = self.0.iter_mut().filter(|(_, (_, at))| *at <= now);
        due.map(|(name, (wanted, at))| {
            *at = now + RETRY_DELAY;
            (name.clone(), wanted.clone())
        })
        .collect()
    }

    /// Makes a write due at the next poll.
    pub(crate) fn retry(&mut self, name: &N) {
        if let Some((_, at)) = self.0.get_mut(name) {
            *at = Instant::now();
        }
    }
}
