//! The idle timeout of client connections.
//!
//! pingora limits only single reads, and none after a connection's first request. A client could
//! hold its connection slot forever by sending nothing, or by sending a header byte by byte
//! (Slowloris).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Tracks the requests in flight on one connection, in order to detect when the connection is idle.
pub(crate) struct IdleTracker(Mutex<IdleState>);

#[derive(Clone, Copy)]
struct IdleState {
    /// The number of requests whose header has been received and whose response is not yet
    /// finished.
    open: usize,
    /// The time of the last activity on the connection. Accepting the connection, forwarding body
    /// data and finishing a request all count as activity.
    last: Instant,
}

/// A guard that keeps a connection from counting as idle for as long as the guard exists.
pub(crate) struct BusyGuard(Arc<IdleTracker>);

impl IdleTracker {
    pub(crate) fn new() -> Arc<Self> {
        let last = Instant::now();
        Arc::new(Self(Mutex::new(IdleState { open: 0, last })))
    }

    fn requests(&self) -> MutexGuard<'_, IdleState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the start of a request whose header is complete.
    pub(crate) fn begin(self: &Arc<Self>) -> BusyGuard {
        self.requests().open += 1;
        BusyGuard(Arc::clone(self))
    }

    /// Restarts the idle timer. Call this when a request that holds no [`BusyGuard`] makes
    /// progress.
    pub(crate) fn touch(&self) {
        self.requests().last = Instant::now();
    }

    /// Completes once the connection has been idle for `limit`. The timer that implements the wait
    /// is not reset on each request. Instead, the idle time is checked again whenever the timer
    /// expires.
    pub(crate) async fn idle_for(&self, limit: Duration) {
        loop {
            let IdleState { open, last } = *self.requests();
            let now = Instant::now();
            let due = if open > 0 { now } else { last } + limit;
            if due <= now {
                return;
            }
            sleep_until(due).await;
        }
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        let mut requests = self.0.requests();
        requests.open -= 1;
        requests.last = Instant::now();
    }
}
