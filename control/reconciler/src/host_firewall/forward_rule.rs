//! Keeps the accept rule in the host's `FORWARD` chains, in a background task.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use viaduct_nftables::{NftError, host_forward};

use super::commands::has_legacy_tables;
use crate::ruleset::host_forward::MARK_BIT;

/// The pause after each pass. It also limits a contest with another program for the last position.
const PAUSE: Duration = Duration::from_secs(1);

/// Whether the host filters forwarded packets, or else why its rules are out of date.
type Outcome = Result<bool, NftError>;

/// The state of the rule, and the task that keeps it.
#[derive(Debug)]
pub(crate) struct ForwardRule {
    outcome: watch::Receiver<Outcome>,
    task: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl ForwardRule {
    pub(crate) fn new() -> Self {
        Self {
            outcome: watch::channel(Ok(false)).1,
            task: None,
        }
    }

    /// Adds the rule where it is needed, and starts the task. Unless `is_enabled`, only removes the
    /// rule of a previous agent.
    pub(crate) async fn start(&mut self, is_enabled: bool) {
        if !is_enabled {
            return self.remove().await;
        }
        let (outcome, receiver) = watch::channel(sync().await);
        let (requests, mut requested) = mpsc::channel(1);
        let task = tokio::spawn(async move {
            while requested.recv().await.is_some() {
                let new = sync().await;
                outcome.send_if_modified(|old| std::mem::replace(old, new.clone()) != new);
                tokio::time::sleep(PAUSE).await;
            }
        });
        (self.outcome, self.task) = (receiver, Some((requests, task)));
    }

    /// Requests another pass, because the host's rules might have changed.
    pub(crate) fn request(&self) {
        if let Some((requests, _)) = &self.task {
            // A full channel already holds a request.
            let _ = requests.try_send(());
        }
    }

    /// Waits until [`needs_mark`](Self::needs_mark) or [`error`](Self::error) may have changed.
    /// Returns `None` at once if no task runs. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Option<()> {
        self.outcome.changed().await.ok()
    }

    /// Returns whether pod traffic needs the mark. A host without a firewall saves that work.
    pub(crate) fn needs_mark(&self) -> bool {
        *self.outcome.borrow() != Ok(false)
    }

    /// Returns the reason why the last pass failed.
    pub(crate) fn error(&self) -> Option<NftError> {
        self.outcome.borrow().clone().err()
    }

    /// Stops the task, and removes the rule.
    pub(crate) async fn remove(&mut self) {
        if let Some((requests, task)) = self.task.take() {
            drop(requests);
            // A pass in progress would add the rule again.
            let _ = task.await;
        }
        if let Err(error) = host_forward::sync(None).await {
            tracing::debug!(%error, "cannot remove the rule from the host's FORWARD chain");
        }
    }
}

async fn sync() -> Outcome {
    let has_chains = host_forward::sync(Some(MARK_BIT)).await?;
    Ok(has_chains || [true, false].into_iter().any(has_legacy_tables))
}
