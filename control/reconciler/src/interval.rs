//! The intervals of the agent's periodic checks, which end-to-end tests can shorten.

use std::time::Duration;

/// Returns `interval`. In debug builds, the interval is first divided by the environment variable
/// `VIADUCT_TEST_TIMER_DIVISOR`, if that variable is set.
pub(crate) fn periodic(interval: Duration) -> Duration {
    if !cfg!(debug_assertions) {
        return interval;
    }
    let divisor = std::env::var("VIADUCT_TEST_TIMER_DIVISOR").ok();
    let divided = divisor.and_then(|it| interval.checked_div(it.parse().ok()?));
    divided.unwrap_or(interval)
}
