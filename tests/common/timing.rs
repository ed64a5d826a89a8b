//! How long a test waits, and how often it repeats its steps.

use std::thread::sleep;
use std::time::{Duration, Instant};

/// Polls `ready` until it returns true, and panics after a minute. Each pause between polls lasts
/// ten times as long as the preceding call of `ready`, within fixed limits. As a result, slow
/// checks, such as those that start a process, leave the CPU to other tests. Fast checks, such as
/// those that drain a pipe, run often enough to keep up.
pub fn wait_for(what: &str, mut ready: impl FnMut() -> bool) {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let poll = Instant::now();
        if ready() {
            return;
        }
        assert!(Instant::now() < until, "timed out: {what}");
        // Benchmarks, which are release builds, time their waits.
        let longest = if cfg!(debug_assertions) { 250 } else { 100 };
        let (shortest, longest) = (Duration::from_millis(20), Duration::from_millis(longest));
        sleep((10 * poll.elapsed()).clamp(shortest, longest));
    }
}

/// Returns how often a test repeats its steps: `full` times if the environment variable
/// `VIADUCT_TEST_FULL` is set, and `quick` times otherwise. List the test under that variable in
/// `tests/runner.py`, so that `./dev test all` runs every round. `./dev bench` sets it too.
pub fn rounds<T>(quick: T, full: T) -> T {
    if is_full_run() { full } else { quick }
}

pub(super) fn is_full_run() -> bool {
    std::env::var_os("VIADUCT_TEST_FULL").is_some()
}
