//! How long a connection has been without a request.
//!
//! pingora limits single reads only, and none after a connection's first request. A client could keep its place for ever by
//! silence, or by sending a header byte by byte (Slowloris).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The requests of one connection.
pub(crate) struct Activity(Mutex<Requests>);

#[derive(Clone, Copy)]
struct Requests {
    /// How many have a complete header and no complete answer.
    open: usize,
    /// When the last one ended, or the connection began.
    last: Instant,
}

/// A request keeps its connection from being idle until this is dropped.
pub(crate) struct Busy(Arc<Activity>);

impl Activity {
    pub(crate) fn new() -> Arc<Self> {
        let last = Instant::now();
        Arc::new(Self(Mutex::new(Requests { open: 0, last })))
    }

    fn requests(&self) -> MutexGuard<'_, Requests> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a request whose header is complete.
    pub(crate) fn begin(self: &Arc<Self>) -> Busy {
        self.requests().open += 1;
        Busy(Arc::clone(self))
    }

    /// Notes progress of a request that no longer counts as open.
    pub(crate) fn touch(&self) {
        self.requests().last = Instant::now();
    }

    /// Returns when no request has been open for so long. It sets one timer for each such period, not one for each request.
    pub(crate) async fn idle_for(&self, limit: Duration) {
        loop {
            let Requests { open, last } = *self.requests();
            let now = Instant::now();
            let due = if open > 0 { now } else { last } + limit;
            if due <= now {
                return;
            }
            sleep_until(due).await;
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut requests = self.0.requests();
        requests.open -= 1;
        requests.last = Instant::now();
    }
}
