//! The control thread's heartbeat, by which other threads detect that it has stalled.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;

/// The interval between heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The time without a heartbeat after which the control thread counts as stalled. In normal
/// operation, the thread can wait up to two seconds for a worker while it applies a change.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The time of the control thread's last heartbeat. All clones of this value share the same
/// timestamp.
#[derive(Clone)]
pub(crate) struct ControlHeartbeat(watch::Sender<Instant>);

impl Default for ControlHeartbeat {
    fn default() -> Self {
        Self(watch::Sender::new(Instant::now()))
    }
}

impl ControlHeartbeat {
    /// Records a heartbeat every second, as long as the future is polled. While a compilation
    /// runs, the heartbeat stays at `compiling_since`, so a stuck compiler counts as a stall too.
    pub(crate) async fn beat(
        &self,
        compiling_since: &watch::Receiver<Option<Instant>>,
    ) -> Infallible {
        loop {
            let progress = compiling_since.borrow().unwrap_or_else(Instant::now);
            self.0.send_replace(progress);
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Returns the time since the last heartbeat.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.borrow().elapsed()
    }

    /// Returns a message if the control thread has stalled. In that case, everything else that the
    /// node reports about its status is out of date.
    pub(crate) fn problem(&self) -> Option<String> {
        let silent = self.elapsed();
        let seconds = silent.as_secs();
        (silent >= STALL_TIMEOUT)
            .then(|| format!("the control thread has not responded for {seconds} s"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stuck_compiler_is_a_stall() {
        let heartbeat = ControlHeartbeat::default();
        for since in [Instant::now().checked_sub(STALL_TIMEOUT), None] {
            let compiling_since = watch::channel(since).1;
            let _ = tokio::time::timeout(Duration::ZERO, heartbeat.beat(&compiling_since)).await;
            assert_eq!(heartbeat.problem().is_some(), since.is_some());
        }
    }
}
