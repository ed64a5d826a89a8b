//! Caches an expensive value, so that frequent requests do not recompute it.

use std::time::{Duration, Instant};

use tokio::sync::Mutex;

/// A value stays cached for at least this many times as long as it took to compute. This bounds the
/// CPU time that clients can consume by requesting the value.
const MIN_TTL_FACTOR: u32 = 4;

/// A single cached value with its expiry time.
pub(crate) struct TtlCache<T>(Mutex<Option<(Instant, T)>>);

impl<T> Default for TtlCache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> TtlCache<T> {
    /// Returns the cached value. If the value has expired, calls `refresh` with the old value to
    /// compute a new one. A value is cached for `ttl`, or longer if the refresh was slow.
    pub(crate) async fn get(&self, ttl: Duration, refresh: impl AsyncFnOnce(Option<T>) -> T) -> T {
        let mut cached = self.0.lock().await;
        if let Some((until, found)) = &*cached
            && Instant::now() < *until
        {
            return found.clone();
        }
        let before = cached.as_ref().map(|(_, found)| found.clone());
        let since = Instant::now();
        let found = refresh(before).await;
        let lifetime = ttl.max(since.elapsed() * MIN_TTL_FACTOR);
        *cached = Some((Instant::now() + lifetime, found.clone()));
        found
    }
}
