//! Decides whether an idle worker keeps polling, naps for a fixed time, or sleeps until a packet
//! arrives. Polling occupies a whole CPU. A wake-up costs several microseconds, which is expensive
//! for a single packet.

use std::time::Duration;

use crate::tick::Tick;

/// The action that a worker takes between two iterations of its main loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IdleAction {
    /// Start the next iteration immediately.
    Poll,
    /// Sleep for a fixed time so that packets accumulate. Arriving packets do not end the sleep.
    Nap(Duration),
    /// Sleep until a packet or message arrives.
    Sleep,
}

/// The time in nanoseconds for which an idle worker keeps polling before it sleeps. Waking a
/// sleeping worker takes about the same time.
const IDLE_POLL_NS: u64 = 5_000;
/// The minimum number of packets that must be expected during a nap (a short, fixed sleep) for the
/// nap to be worthwhile. With fewer packets, waking up for each packet costs no more than napping.
const MIN_PACKETS_PER_NAP: u64 = 2;
/// The fewest packets in an iteration for which a worker skips its nap. Chasing single packets costs
/// a system call each, and slows the sending CPU by sharing the rings' cache lines with it.
const MIN_BATCH: usize = 8;
/// The percentage of time spent working above which a worker always polls and never sleeps. At that
/// load, sleeping would save little CPU time, and queues would fill up.
const LOADED_PERCENT: u64 = 75;
/// Length of the window over which the packet rate is measured, in nanoseconds.
const WINDOW_NS: u64 = 500_000;
/// The packet rate, per second, above which a worker rarely sleeps even if naps (short, fixed
/// sleeps) are disabled. At this rate the gaps between packets are shorter than [`IDLE_POLL_NS`].
const BUSY_PPS: u64 = 250_000;

/// Tracks a worker's packet rate and idle time, to choose its [`IdleAction`].
pub(super) struct IdlePolicy {
    adaptive: bool,
    nap: Duration,
    /// The packet rate, per second, above which it is cheaper to nap (sleep for a short, fixed
    /// time) than to wake up for each packet. `None` if naps are disabled.
    nap_threshold: Option<u64>,
    last_work: Tick,
    window_start: Tick,
    /// The total number of packets received, as of the start of the current measurement window.
    window_start_count: u32,
    /// The packet rate in the last measurement window, in packets per second.
    rate: u64,
    /// The start time of the last iteration of the worker's loop, and whether that iteration did
    /// any work.
    last_iteration: (Tick, bool),
    /// The nanoseconds spent in iterations that did work, during the current measurement window.
    busy: u64,
    /// Whether the worker was busy for most of the last measurement window.
    loaded: bool,
}

impl IdlePolicy {
    /// Creates an idle policy. `nap` is the length of the fixed sleep that lets packets accumulate
    /// at high rates. It must be under a second, and zero disables such sleeps.
    pub(super) fn new(adaptive: bool, nap: Duration) -> Self {
        let nanos = u64::from(nap.subsec_nanos());
        Self {
            adaptive,
            nap,
            nap_threshold: MIN_PACKETS_PER_NAP
                .saturating_mul(1_000_000_000)
                .checked_div(nanos),
            last_work: Tick(0),
            window_start: Tick(0),
            window_start_count: 0,
            rate: 0,
            last_iteration: (Tick(0), false),
            busy: 0,
            loaded: false,
        }
    }

    /// Chooses what the worker does after an iteration that started at `now` and handled `packets`.
    /// `taken` returns the total number of packets received, a count that may wrap around.
    #[inline]
    pub(super) fn next_action(
        &mut self,
        packets: usize,
        now: Tick,
        taken: impl FnOnce() -> u32,
    ) -> IdleAction {
        if !self.adaptive {
            return IdleAction::Poll;
        }
        let worked = packets >= if self.prefers_naps() { MIN_BATCH } else { 1 };
        let (began, busy) = std::mem::replace(&mut self.last_iteration, (now, worked));
        if busy {
            self.busy = self.busy.saturating_add(now.0.saturating_sub(began.0));
        }
        let window = now.0.saturating_sub(self.window_start.0);
        if window >= WINDOW_NS {
            let taken = taken();
            let came = u64::from(taken.wrapping_sub(self.window_start_count))
                .saturating_mul(1_000_000_000);
            self.rate = came.checked_div(window).unwrap_or(0);
            self.loaded = self.busy.saturating_mul(100) > window.saturating_mul(LOADED_PERCENT);
            (self.window_start, self.window_start_count, self.busy) = (now, taken, 0);
        }
        if packets > 0 {
            self.last_work = now;
        }
        if worked || self.loaded {
            return IdleAction::Poll;
        }
        if self.prefers_naps() {
            return IdleAction::Nap(self.nap);
        }
        if now.0.saturating_sub(self.last_work.0) > IDLE_POLL_NS {
            // Count as not busy until the next window, so that the sockets stay in the epoll set.
            self.rate = 0;
            return IdleAction::Sleep;
        }
        IdleAction::Poll
    }

    fn prefers_naps(&self) -> bool {
        self.nap_threshold.is_some_and(|worth| self.rate >= worth)
    }

    /// Returns whether the packet rate is so high that the worker rarely sleeps.
    #[inline]
    pub(super) fn is_busy(&self) -> bool {
        self.rate
            >= self
                .nap_threshold
                .map_or(BUSY_PPS, |worth| worth.min(BUSY_PPS))
    }
}

#[cfg(test)]
#[expect(
    clippy::arithmetic_side_effects,
    clippy::expect_used,
    reason = "a test may fail"
)]
mod tests {
    use super::*;

    const NAP: Duration = Duration::from_micros(25);

    /// Simulates one second of a worker's loop, in which a packet arrives every `gap` ns and each
    /// iteration takes 1 µs. Returns the number of naps (short, fixed sleeps) and the number of
    /// ordinary sleeps that `pace` chose.
    fn simulate_second(pace: &mut IdlePolicy, gap: u64) -> (u32, u32) {
        let (mut now, mut seen) = (1_000_000_000, 0u64);
        let (mut naps, mut sleeps) = (0, 0);
        while now < 2_000_000_000 {
            let due = (now - 1_000_000_000) / gap;
            let packets = usize::try_from(due - seen).expect("few");
            seen = due;
            let taken = u32::try_from(seen).expect("few");
            now += match pace.next_action(packets, Tick(now), || taken) {
                IdleAction::Poll => 1_000,
                IdleAction::Nap(time) => {
                    naps += 1;
                    u64::try_from(time.as_nanos()).expect("short")
                }
                IdleAction::Sleep => {
                    sleeps += 1;
                    gap - (now - 1_000_000_000) % gap
                }
            };
        }
        (naps, sleeps)
    }

    #[test]
    fn busy_polling_worker_never_sleeps() {
        let mut pace = IdlePolicy::new(false, NAP);
        assert_eq!(simulate_second(&mut pace, 1_000_000), (0, 0));
    }

    #[test]
    fn low_rate_wakes_the_worker_per_packet() {
        let mut pace = IdlePolicy::new(true, NAP);
        let (naps, sleeps) = simulate_second(&mut pace, 1_000_000);
        assert_eq!(naps, 0);
        assert!((990..=1001).contains(&sleeps), "{sleeps}");
        assert!(!pace.is_busy());
    }

    #[test]
    fn high_rate_makes_the_worker_nap() {
        let mut pace = IdlePolicy::new(true, NAP);
        let (naps, sleeps) = simulate_second(&mut pace, 2_500);
        // Each cycle is one busy iteration, one idle iteration and a nap: 27 µs.
        assert!((30_000..=40_000).contains(&naps), "{naps}");
        assert!(sleeps <= 100, "{sleeps}");
        assert!(pace.is_busy());
        // The worker sleeps once the traffic stops.
        let late = Tick(2_100_000_000);
        assert_eq!(pace.next_action(0, late, || 400_000), IdleAction::Sleep);
        assert!(!pace.is_busy());
    }

    #[test]
    fn a_worker_that_always_finds_one_packet_naps() {
        let (naps, _) = simulate_second(&mut IdlePolicy::new(true, NAP), 1_000);
        assert!(naps > 30_000, "{naps}");
    }

    #[test]
    fn loaded_worker_keeps_polling() {
        let mut pace = IdlePolicy::new(true, NAP);
        // Busy iterations take 8 µs, and every tenth iteration is idle.
        let (mut now, mut rests) = (1_000_000_000, 0);
        for turn in 0..10_000u32 {
            if pace.next_action(8 * usize::from(turn % 10 != 0), Tick(now), || turn * 8)
                != IdleAction::Poll
            {
                rests += 1;
            }
            now += if turn % 10 == 0 { 1_000 } else { 8_000 };
        }
        // The worker rests only in the first window.
        assert!(rests < 20, "{rests}");
        // The worker sleeps again once the traffic stops.
        for _ in 0..2_000 {
            now += 1_000;
            rests += u32::from(pace.next_action(0, Tick(now), || 80_000) == IdleAction::Sleep);
        }
        assert!(rests > 900, "{rests}");
    }

    #[test]
    fn zero_nap_time_disables_naps() {
        let mut pace = IdlePolicy::new(true, Duration::ZERO);
        assert_eq!(simulate_second(&mut pace, 2_500).0, 0);
        assert!(pace.is_busy());
    }
}
