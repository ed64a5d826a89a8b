//! Timers that pass from one request to the next.
//!
//! Almost no request reaches its timeout. Its timer therefore stays armed for a later request,
//! which saves an allocation and two changes to the timer wheel.

use std::cell::RefCell;
use std::pin::Pin;

use tokio::time::{Instant, Sleep, sleep_until};

/// The maximum number of spare timers. Each retains the memory of its last task until it expires.
const MAX_SPARE: usize = 1024;

/// The spare timers of a worker thread.
#[derive(Default)]
pub(crate) struct TimerPool(RefCell<Vec<Pin<Box<Sleep>>>>);

impl TimerPool {
    /// Returns a timer that expires at `due` or earlier.
    pub(crate) fn take(&self, due: Instant) -> Pin<Box<Sleep>> {
        let spare = self.0.borrow_mut().pop().filter(|it| it.deadline() <= due);
        spare.unwrap_or_else(|| Box::pin(sleep_until(due)))
    }

    pub(crate) fn put(&self, timer: Pin<Box<Sleep>>) {
        let mut spare = self.0.borrow_mut();
        if spare.len() < MAX_SPARE {
            spare.push(timer);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_timer_is_reused_unless_it_would_expire_late() {
        let (pool, now) = (TimerPool::default(), Instant::now());
        for (due, expected) in [(60, 60), (61, 60), (3, 3)] {
            let timer = pool.take(now + Duration::from_secs(due));
            assert_eq!(timer.deadline(), now + Duration::from_secs(expected));
            pool.put(timer);
        }
    }
}
