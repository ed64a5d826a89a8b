//! Detects when a starting node has received the cluster's records. Until then, it cannot know
//! whether another node holds its prefixes.

use std::time::Duration;

use super::{Engine, EngineTimer};
use crate::store::TableKind;

/// The interval between the digests that a joining node sends.
const ROUND: Duration = Duration::from_millis(250);
/// The number of successive digests that must bring no further record.
const QUIET_ROUNDS: u32 = 3;
/// The number of rounds after which a node assumes that it is the first one. Unlike a deadline, a
/// count cannot expire while the agent is busy starting.
const MAX_ROUNDS: u32 = 40;

/// The progress of a node that is joining the cluster.
#[derive(Debug, Default)]
pub(super) struct Joining {
    rounds: u32,
    quiet_rounds: u32,
    /// The number of stored records at the last round.
    records: usize,
}

impl Engine {
    /// Returns whether this node is still waiting for the cluster's records.
    pub const fn is_joining(&self) -> bool {
        self.joining.is_some()
    }

    pub(super) fn start_joining(&mut self, now: Duration) {
        if self.joining.replace(Joining::default()).is_none() {
            self.timers.schedule(now + ROUND, EngineTimer::Join);
        }
        self.liveness.mark_changed(&self.membership.me().name);
    }

    pub(super) fn continue_joining(&mut self, now: Duration) {
        let table = self.store.table(TableKind::Nodes);
        let me = &self.membership.me().name;
        let has_peer = self.membership.count() > 0 && table.iter().any(|it| it.record.name != *me);
        let may_yield = self.may_yield_name();
        let Some(joining) = &mut self.joining else {
            return;
        };
        let is_quiet = has_peer && !may_yield && joining.records == table.len();
        joining.quiet_rounds = if is_quiet {
            joining.quiet_rounds + 1
        } else {
            0
        };
        joining.records = table.len();
        joining.rounds += 1;
        if joining.quiet_rounds < QUIET_ROUNDS && joining.rounds < MAX_ROUNDS {
            self.pull();
            self.timers.schedule(now + ROUND, EngineTimer::Join);
            return;
        }
        self.joining = None;
        self.liveness.mark_changed(&self.membership.me().name);
        self.yield_pending_claims(now);
        self.end_rivals_probation();
    }
}
