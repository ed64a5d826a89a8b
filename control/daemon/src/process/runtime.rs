//! The single-threaded tokio runtime of the control plane.

use anyhow::Context;

/// Builds a Tokio runtime that runs on the current thread.
///
/// # Errors
/// If the runtime's I/O driver cannot be created.
pub fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.context("cannot start an async runtime")
}
