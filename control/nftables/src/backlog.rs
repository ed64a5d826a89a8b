//! Decides when a write of the nftables table has been delayed so long that the node counts as not
//! ready.

use std::time::{Duration, Instant};

/// How long the nftables table can be missing before the node counts as not ready. This leaves time
/// to restore the table, and to retry a failed write.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an update of the nftables table can stay unwritten before the node counts as not ready.
/// The previous rules stay in force meanwhile.
pub const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);

/// Tracks how long a change to the nftables table has been waiting to be written to the kernel.
/// Each successful write resets the timer, so a steady stream of updates does not count as a
/// backlog.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    since: Option<Instant>,
    written: bool,
    overdue: bool,
}

impl Backlog {
    /// Records whether a change to the nftables table is waiting to be written.
    pub(crate) fn set_pending(&mut self, pending: bool, now: Instant) {
        self.since = pending.then(|| self.since.unwrap_or(now));
    }

    /// Records a successful write.
    pub(crate) fn written(&mut self) {
        self.written = true;
        self.since = None;
    }

    /// Returns whether the pending write of the nftables table is overdue, and stores the result.
    /// If this process has never written the table, the write is overdue immediately.
    pub(crate) fn check(&mut self, has_table: bool, now: Instant) -> bool {
        self.overdue = !self.written || self.deadline(has_table).is_some_and(|at| at <= now);
        self.overdue
    }

    /// Returns `true` if the last [`check`](Self::check) found that this process had never written
    /// the nftables table, or that a pending write had exceeded its timeout. The node then counts
    /// as not ready.
    pub(crate) const fn is_overdue(&self) -> bool {
        self.overdue
    }

    /// Returns the time at which the pending write becomes overdue. Returns `None` if no write is
    /// pending or the write is already overdue.
    pub(crate) fn next_due(&self, has_table: bool) -> Option<Instant> {
        self.deadline(has_table).filter(|_| !self.overdue)
    }

    fn deadline(&self, has_table: bool) -> Option<Instant> {
        let timeout = if has_table {
            UPDATE_TIMEOUT
        } else {
            REPAIR_TIMEOUT
        };
        self.since.map(|since| since + timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_table_that_was_never_written_is_overdue() {
        let (mut backlog, now) = (Backlog::default(), Instant::now());
        assert!(backlog.check(false, now));
        backlog.written();
        assert!(!backlog.check(true, now));
    }

    #[test]
    fn retries_do_not_extend_the_timeout() {
        for (has_table, timeout) in [(true, UPDATE_TIMEOUT), (false, REPAIR_TIMEOUT)] {
            let (mut backlog, start) = (Backlog::default(), Instant::now());
            backlog.written();
            for second in 0..30 {
                let now = start + SECOND * second;
                backlog.set_pending(true, now);
                let overdue = backlog.check(has_table, now);
                assert_eq!(overdue, SECOND * second >= timeout, "{second}");
                let due = (!overdue).then_some(start + timeout);
                assert_eq!(backlog.next_due(has_table), due);
            }
            backlog.written();
            assert!(!backlog.check(true, start + SECOND * 30));
        }
    }

    #[test]
    fn continuous_updates_are_never_overdue() {
        let (mut backlog, start) = (Backlog::default(), Instant::now());
        for second in 0..60 {
            backlog.written();
            backlog.set_pending(true, start + SECOND * second);
            assert!(!backlog.check(true, start + SECOND * (second + 1)));
        }
    }
}
