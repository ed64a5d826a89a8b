//! Limits the attempts to load an eBPF program that the kernel rejects.

use std::time::{Duration, Instant};

const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The time and the message of the last failed attempt.
#[derive(Default)]
pub(super) struct LoadBackoff(Option<(Instant, String)>);

impl LoadBackoff {
    /// Calls `load`, or repeats its error if it has failed recently.
    pub(super) fn attempt<T>(
        &mut self,
        load: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        match &self.0 {
            Some((at, why)) if at.elapsed() < RETRY_DELAY => anyhow::bail!("{why}"),
            _ => load().inspect_err(|error| self.0 = Some((Instant::now(), format!("{error:#}")))),
        }
    }
}
