//! The engine's timer queue.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Timer;

use crate::wire::Member;

/// An action in the engine's timer queue.
#[derive(Clone, Debug)]
pub(super) enum EngineTimer {
    Swim(Timer<Member>),
    Push,
    Pull,
    /// Starts another digest exchange early, because the last exchange may have been incomplete.
    FollowUpPull,
    Seek,
    /// Runs the next round of a starting node's synchronization.
    Join,
    /// Looks for conflicts between claims, after one has changed.
    ReviewClaims,
    ResolveNameConflict,
    /// Retries the requests for records that have not arrived.
    RetryRequests,
    CompareClaims {
        last: bool,
    },
    /// Asks the polled peers that have not voted yet whether this node was forgotten.
    PollAbsence,
    /// Ends the probation period of the named node's prefix claims (prefixes advertised as a node's
    /// own). During that period, the claims lose conflicts with claims that were already known.
    EndProbation(String),
    /// Probes the named node, which has been unreachable since the given time. If the outage has
    /// lasted long enough, marks the node as stale instead.
    ProbeUnreachable(String, Duration),
    /// Re-evaluates a deferred `forget` tombstone, which would remove the named node from the
    /// cluster. This timer fires once the direct probes of that node have had time to finish.
    RetryForget(String),
    /// Re-evaluates a deferred record that moves the named node to another address.
    RetryMove(String),
}

#[derive(Default)]
pub(super) struct TimerQueue {
    timers: BTreeMap<(Duration, u64), EngineTimer>,
    /// A sequence number that orders timers with the same deadline.
    timer_seq: u64,
}

impl TimerQueue {
    pub(super) fn schedule(&mut self, deadline: Duration, timer: EngineTimer) {
        self.timer_seq += 1;
        self.timers.insert((deadline, self.timer_seq), timer);
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.timers.keys().next().map(|(at, _)| *at)
    }

    pub(super) fn pop_due(&mut self, now: Duration) -> Option<EngineTimer> {
        let first = self.timers.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }
}
