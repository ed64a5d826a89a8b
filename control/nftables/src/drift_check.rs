//! Schedules drift checks, which compare the kernel's nftables table with what the agent wrote.
//!
//! Listing 100,000 elements takes seconds, while listing only chains and set declarations (the
//! outline) is cheap. So the outline is checked whenever it may have changed, and element checks
//! are rate-limited.

use std::time::{Duration, Instant};

use crate::table::Table;

/// The factors that determine the pause between two full listings of the nftables table. The pause
/// is the duration of the last listing, multiplied by one of the factors. The first factor applies
/// after another program changed the table, and the second applies to periodic checks.
const PAUSE_FACTORS: [u32; 2] = [20, 200];
/// The maximum pauses between two full listings of the nftables table, in the same order as
/// `PAUSE_FACTORS`.
const MAX_PAUSES: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(3600)];
/// The delay per set element that postpones the next periodic check of the elements, after the
/// whole nftables table has been written.
const GRACE_PER_ELEMENT: Duration = Duration::from_millis(10);
/// The number of consecutive mismatches between the kernel's nftables table and the expected table
/// that are tolerated if a concurrent write could explain them. The next mismatch counts as drift.
const MAX_RACY_MISMATCHES: u32 = 2;
/// The delay before a failed full listing is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The part of the kernel's nftables table that a drift check compares with the expected table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DriftScope {
    /// Chains and set declarations, without elements.
    Outline,
    /// The whole table, including set elements.
    All,
}

/// A drift check in progress.
pub(crate) struct RunningDriftCheck {
    pub(crate) scope: DriftScope,
    since: Instant,
    /// The number of table writes started before the check began.
    pub(crate) writes: u64,
    /// The nftables table that was installed when the drift check began. `None` if the check does
    /// not include set elements.
    pub(crate) table: Option<Table>,
}

/// The scheduler of drift checks, which compare the kernel's nftables table with the table that the
/// agent wrote. It decides when the next check runs and which part of the table the check covers.
#[derive(Default)]
pub(crate) struct DriftScheduler {
    outline: bool,
    elements: bool,
    /// The earliest times at which the whole nftables table can be listed again. The first time
    /// applies to checks that follow a change by another program, and the second applies to
    /// periodic checks.
    next: [Option<Instant>; 2],
    running: Option<Box<RunningDriftCheck>>,
    /// The numbers of consecutive drift checks that found a mismatch while the nftables table was
    /// being written. The first number counts checks without set elements, and the second counts
    /// checks of the whole table.
    racy_mismatches: [u32; 2],
}

impl DriftScheduler {
    /// Requests a drift check of the nftables table's chains and set declarations.
    pub(crate) const fn request_outline(&mut self) {
        self.outline = true;
    }

    /// Requests a drift check of the whole nftables table, because another program changed the
    /// table.
    pub(crate) const fn request_full(&mut self) {
        self.outline = true;
        self.elements = true;
    }

    /// Requests a periodic check for unnoticed changes to the nftables table. The check includes
    /// the elements of nftables sets only if enough time has passed since they were last checked.
    pub(crate) fn request_periodic(&mut self, now: Instant) {
        self.outline = true;
        self.elements |= self.next[1].is_none_or(|at| at <= now);
    }

    /// Records that the whole nftables table was written. This postpones the next periodic check of
    /// the table's set elements, in proportion to the number of elements.
    pub(crate) fn note_full_write(&mut self, elements: usize, now: Instant) {
        let elements = u32::try_from(elements).unwrap_or(u32::MAX);
        self.next[1] = Some(
            now + GRACE_PER_ELEMENT
                .saturating_mul(elements)
                .min(MAX_PAUSES[1]),
        );
    }

    /// Starts a drift check of the nftables table if a check is due and none is running. Returns
    /// the part of the table that the new check covers. `writes` is the number of table writes so
    /// far.
    pub(crate) fn begin(&mut self, table: &Table, writes: u64, now: Instant) -> Option<DriftScope> {
        let elements = self.elements && self.next[0].is_none_or(|at| at <= now);
        if self.running.is_some() || !(elements || self.outline) {
            return None;
        }
        self.outline = false;
        self.elements &= !elements;
        let part = if elements {
            DriftScope::All
        } else {
            DriftScope::Outline
        };
        self.running = Some(Box::new(RunningDriftCheck {
            scope: part,
            since: now,
            writes,
            table: (part == DriftScope::All).then(|| table.clone()),
        }));
        Some(part)
    }

    /// Ends the running drift check, whether or not the nftables table could be listed. If the
    /// check covered the whole table, this starts a pause that must elapse before the next check of
    /// the whole table.
    pub(crate) fn end(&mut self, now: Instant) -> Option<RunningDriftCheck> {
        let running = self.running.take()?;
        if running.scope == DriftScope::All {
            let took = now - running.since;
            for (index, next) in self.next.iter_mut().enumerate() {
                let pause = took.saturating_mul(PAUSE_FACTORS[index]);
                *next = Some(now + pause.min(MAX_PAUSES[index]));
            }
        }
        Some(*running)
    }

    /// Requests another drift check of the nftables table, because the last check was inconclusive.
    pub(crate) fn retry(&mut self, scope: DriftScope) {
        self.outline = true;
        self.elements |= scope == DriftScope::All;
    }

    /// Records that a drift check failed to list the table. A check of the whole table is retried
    /// after a delay. A check without set elements is retried at the next periodic request.
    pub(crate) fn fail(&mut self, scope: DriftScope, now: Instant) {
        if scope == DriftScope::All {
            self.elements = true;
            self.next[0] = self.next[0].max(Some(now + RETRY_DELAY));
        }
    }

    /// Records that the checked part of the table matches what was written.
    pub(crate) const fn note_match(&mut self, scope: DriftScope) {
        self.racy_mismatches[0] = 0;
        if matches!(scope, DriftScope::All) {
            self.racy_mismatches[1] = 0;
        }
    }

    /// Records that the kernel's nftables table differed from the expected table in a way that a
    /// concurrent write could explain. Returns whether the mismatch counts as drift. If the
    /// mismatch does not count, another check is requested.
    pub(crate) fn note_racy_mismatch(&mut self, scope: DriftScope) -> bool {
        let doubts = &mut self.racy_mismatches[usize::from(scope == DriftScope::All)];
        *doubts += 1;
        let counts = *doubts > MAX_RACY_MISMATCHES;
        if counts {
            self.racy_mismatches = [0; 2];
        } else {
            self.retry(scope);
        }
        counts
    }

    /// Returns the earliest time at which a pending drift check of the elements in nftables sets
    /// can start.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.next[0].filter(|_| self.elements && self.running.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_checks_are_rate_limited_but_outline_checks_are_not() {
        let mut comparison = DriftScheduler::default();
        let (table, start) = (Table::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        comparison.request_full();
        assert_eq!(comparison.begin(&table, 1, at(0)), Some(DriftScope::All));
        assert_eq!(comparison.begin(&table, 1, at(0)), None, "one at a time");
        assert!(comparison.end(at(3)).is_some());

        comparison.request_full();
        assert_eq!(
            comparison.begin(&table, 1, at(4)),
            Some(DriftScope::Outline)
        );
        assert!(comparison.end(at(4)).is_some());
        assert_eq!(comparison.begin(&table, 1, at(5)), None);
        assert_eq!(comparison.next_due(), Some(at(63)));
        assert_eq!(comparison.begin(&table, 1, at(63)), Some(DriftScope::All));
        assert!(comparison.end(at(63)).is_some());

        // Periodic checks list the elements less often.
        comparison.note_full_write(100_000, at(63));
        comparison.request_periodic(at(78));
        assert_eq!(
            comparison.begin(&table, 1, at(78)),
            Some(DriftScope::Outline)
        );
        assert!(comparison.end(at(78)).is_some());
        comparison.request_periodic(at(2000));
        assert_eq!(comparison.begin(&table, 1, at(2000)), Some(DriftScope::All));
    }

    #[test]
    fn drift_is_detected_despite_continuous_writes() {
        let mut comparison = DriftScheduler::default();
        // A matching outline must not reset the count of element mismatches.
        for _ in 0..MAX_RACY_MISMATCHES {
            assert!(!comparison.note_racy_mismatch(DriftScope::All));
            comparison.note_match(DriftScope::Outline);
        }
        assert!(comparison.note_racy_mismatch(DriftScope::All));
        assert!(!comparison.note_racy_mismatch(DriftScope::All));
        comparison.note_match(DriftScope::All);
        assert!(
            !comparison.note_racy_mismatch(DriftScope::All)
                && !comparison.note_racy_mismatch(DriftScope::All)
        );
    }
}
