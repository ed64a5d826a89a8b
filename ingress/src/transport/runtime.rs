//! The types that connect hyper to tokio, for client and backend connections alike.

use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};

use hyper::rt::Executor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::spawn_local;

/// The maximum number of header lines in an HTTP/1 message.
pub(crate) const MAX_HEADERS: usize = 256;

/// A TCP or TLS stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The error of a body. hyper finds the HTTP/2 error code in it, and passes the code on.
pub(crate) type BodyError = Box<dyn Error + Send + Sync>;

/// Runs hyper's HTTP/2 tasks on the current worker thread.
#[derive(Clone, Copy)]
pub(crate) struct LocalExecutor;

impl<F: Future + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, task: F) {
        spawn_local(task);
    }
}

/// A number that only the connection's thread uses, so its updates need no locked instructions. It
/// is not a `Cell` because hyper upgrades only streams that are `Send`.
#[derive(Default)]
pub(super) struct SendCell(AtomicU64);

impl SendCell {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}
