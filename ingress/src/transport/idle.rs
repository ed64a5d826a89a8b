//! The idle timeout of client connections.
//!
//! A connection is idle while none of its requests waits for a backend, and no body data moves.
//! That covers a client that sends nothing, one that sends a header byte by byte (Slowloris), and
//! one that stops reading.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

use super::runtime::SendCell;

/// The idle timeout for upgraded connections and gRPC streams, on which both sides might pause for
/// a long time.
pub(crate) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum size of one read. hyper grows a connection's buffer for as long as reads fill it.
const MAX_READ: u64 = 64 << 10;

/// Tracks the activity on one connection, in order to detect when the connection is idle.
pub(crate) struct IdleTracker {
    /// The number of requests that wait for a backend.
    waiting: SendCell,
    /// The number of established streams.
    streams: SendCell,
    /// The time of the last activity, in nanoseconds since `created`.
    last: SendCell,
    created: Instant,
}

/// A guard that raises a connection's idle timeout to [`STREAM_IDLE_TIMEOUT`].
pub(crate) struct StreamGuard(Arc<IdleTracker>);

impl IdleTracker {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            waiting: SendCell::default(),
            streams: SendCell::default(),
            last: SendCell::default(),
            created: Instant::now(),
        })
    }

    /// Records that a request waits for a backend. The connection is not idle until the matching
    /// call of [`end_wait`](Self::end_wait).
    pub(crate) fn begin_wait(&self) {
        self.waiting.set(self.waiting.get() + 1);
    }

    pub(crate) fn end_wait(&self) {
        self.waiting.set(self.waiting.get() - 1);
        self.touch();
    }

    /// Records that a backend has accepted an upgrade or a gRPC call.
    pub(crate) fn begin_stream(self: &Arc<Self>) -> StreamGuard {
        self.streams.set(self.streams.get() + 1);
        StreamGuard(Arc::clone(self))
    }

    /// Restarts the idle timer.
    pub(crate) fn touch(&self) {
        let elapsed = self.created.elapsed().as_nanos();
        self.last.set(u64::try_from(elapsed).unwrap_or(u64::MAX));
    }

    /// Completes once the connection has been idle for `limit`. Activity does not reset the timer.
    /// Instead, the idle time is checked again whenever the timer expires.
    pub(crate) async fn idle_for(&self, limit: Duration) {
        loop {
            let now = Instant::now();
            let since = match self.waiting.get() {
                0 => self.created + Duration::from_nanos(self.last.get()),
                _ => now,
            };
            let due = match self.streams.get() {
                0 => since + limit,
                _ => since + limit.max(STREAM_IDLE_TIMEOUT),
            };
            if due <= now {
                return;
            }
            sleep_until(due.min(now + limit)).await;
        }
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.streams.set(self.0.streams.get() - 1);
        self.0.touch();
    }
}

/// A stream whose writes restart an idle timer. A slow client thus stays connected while it reads
/// the buffered end of a response.
pub(crate) struct TrackedStream<S> {
    pub(crate) stream: S,
    pub(crate) tracker: Arc<IdleTracker>,
    /// The size of the smallest write that counts as activity.
    pub(crate) min_write: usize,
}

impl<S> TrackedStream<S> {
    fn note(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if matches!(written, Poll::Ready(Ok(count)) if count >= self.min_write) {
            self.tracker.touch();
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut (&mut self.stream).take(MAX_READ)).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, data);
        self.note(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.note(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn idle_time_starts_when_the_last_wait_ends() {
        let (tracker, limit) = (IdleTracker::new(), Duration::from_millis(10));
        tracker.begin_wait();
        tracker.begin_wait();
        tracker.end_wait();
        assert!(timeout(3 * limit, tracker.idle_for(limit)).await.is_err());
        let ended = Instant::now();
        tracker.end_wait();
        tracker.idle_for(limit).await;
        assert!(ended.elapsed() >= limit);
    }
}
