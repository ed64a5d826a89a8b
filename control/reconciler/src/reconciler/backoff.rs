//! Exponential backoff for retrying or rechecking an interface.

use std::time::{Duration, Instant};

/// The delay before the first retry. After an `AF_XDP` socket releases a queue, it takes about this
/// long until the queue can be bound again.
const INITIAL_DELAY: Duration = Duration::from_millis(16);
const MAX_DELAY: Duration = Duration::from_secs(1);

/// An exponential backoff for retrying an operation on a network interface. The backoff restarts
/// when the interface's ifindex changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct InterfaceBackoff {
    wait: Duration,
    /// The ifindex being retried, and the time of the next attempt.
    waiting: Option<(u32, Instant)>,
}

impl Default for InterfaceBackoff {
    fn default() -> Self {
        Self {
            wait: INITIAL_DELAY,
            waiting: None,
        }
    }
}

impl InterfaceBackoff {
    /// Returns whether the backoff allows an attempt on `interface` at the time `now`.
    pub(super) fn permits(&self, interface: u32, now: Instant) -> bool {
        self.waiting
            .is_none_or(|(waiting, until)| waiting != interface || until <= now)
    }

    /// Returns the time of the next attempt, or `None` if none is scheduled.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.waiting.map(|(_, until)| until)
    }

    /// Schedules the next attempt for `interface` and doubles the delay.
    pub(super) fn schedule_retry(&mut self, interface: u32, now: Instant) {
        if self.waiting.is_none_or(|(waiting, _)| waiting != interface) {
            self.wait = INITIAL_DELAY;
        }
        self.waiting = Some((interface, now + self.wait));
        self.wait = (self.wait * 2).min(MAX_DELAY);
    }

    /// Schedules another check of `interface` if the previously scheduled check is due. The delay
    /// between checks grows each time, and no further check is scheduled once the delay has reached
    /// its maximum.
    pub(super) fn schedule_recheck(&mut self, interface: u32, now: Instant) {
        if self.retry_at().is_none_or(|at| at > now) {
            return;
        }
        if self.wait < MAX_DELAY {
            self.schedule_retry(interface, now);
        } else {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_a_second() {
        let mut now = Instant::now();
        let mut backoff = InterfaceBackoff::default();
        assert!(backoff.permits(5, now));
        let mut waits = Vec::new();
        for _ in 0..8 {
            backoff.schedule_retry(5, now);
            assert!(!backoff.permits(5, now));
            let at = backoff.retry_at().unwrap();
            waits.push((at - now).as_millis());
            now = at;
            assert!(backoff.permits(5, now));
        }
        assert_eq!(waits, [16, 32, 64, 128, 256, 512, 1000, 1000]);
    }

    #[test]
    fn new_ifindex_resets_the_delay() {
        let now = Instant::now();
        let mut backoff = InterfaceBackoff::default();
        backoff.schedule_retry(5, now);
        backoff.schedule_retry(5, now);
        assert!(backoff.permits(6, now));
        backoff.schedule_retry(6, now);
        assert_eq!(backoff.retry_at(), Some(now + INITIAL_DELAY));
    }

    #[test]
    fn rechecks_stop_at_the_maximum_delay() {
        let start = Instant::now();
        let mut backoff = InterfaceBackoff::default();
        backoff.schedule_recheck(5, start);
        assert_eq!(backoff.retry_at(), None);
        backoff.schedule_retry(5, start);
        let mut looks = 0;
        while let Some(at) = backoff.retry_at() {
            backoff.schedule_recheck(5, start);
            assert_eq!(backoff.retry_at(), Some(at));
            backoff.schedule_recheck(5, at);
            looks += 1;
        }
        assert_eq!(looks, 6);
    }
}
