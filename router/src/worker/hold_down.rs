//! Decides how long a worker that has stalled stays without flows.
//!
//! An idle worker cannot know whether it would keep up again, and each attempt that fails loses
//! its queued packets. So the hold-down doubles while the stalls recur.

use crate::tick::Tick;

const SHORTEST_NS: u64 = 2_000_000_000;
const LONGEST_NS: u64 = 64_000_000_000;
/// A stall within this time after a hold-down counts as a recurrence.
const PROBATION_NS: u64 = 30_000_000_000;

/// The length and the end of the last hold-down, in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct HoldDown {
    length: u64,
    end: u64,
    is_active: bool,
}

impl HoldDown {
    pub(super) fn start(&mut self, now: Tick) {
        let recurs = now.0 < self.end.saturating_add(PROBATION_NS);
        let length = if recurs { self.length } else { 0 };
        self.length = length.saturating_mul(2).clamp(SHORTEST_NS, LONGEST_NS);
        self.end = now.0.saturating_add(self.length);
        self.is_active = true;
    }

    /// Ends the hold-down if its time is over. Returns whether this call has ended it.
    pub(super) fn expire(&mut self, now: Tick) -> bool {
        now.0 >= self.end && std::mem::take(&mut self.is_active)
    }

    pub(super) const fn is_active(&self) -> bool {
        self.is_active
    }
}

#[test]
fn it_doubles_while_stalls_recur() {
    const SECOND: u64 = 1_000_000_000;
    let (mut hold_down, mut now) = (HoldDown::default(), 0);
    let lengths = [1, 0, 29, 0, 0, 0, 0, 30].map(|healthy| {
        now += healthy;
        let start = now;
        hold_down.start(Tick(now * SECOND));
        while !hold_down.expire(Tick(now * SECOND)) {
            now += 1;
        }
        assert!(!hold_down.is_active() && !hold_down.expire(Tick(now * SECOND)));
        now - start
    });
    assert_eq!(lengths, [2, 4, 8, 16, 32, 64, 64, 2]);
}
