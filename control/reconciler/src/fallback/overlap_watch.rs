//! Periodically checks for host routes and addresses that overlap the cluster prefixes.

use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use tracing::debug;
use viaduct_netlink::{Kernel, KernelError};

use crate::cidr_overlaps::CidrOverlaps;
use crate::interval::periodic;
use crate::options::AgentOptions;

/// The interval between checks for overlaps between the host's networks and the cluster CIDRs.
const OVERLAPS_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum interval between CIDR overlap checks that are triggered by changes to the host's
/// routes or addresses.
const OVERLAPS_MIN_INTERVAL: Duration = Duration::from_secs(5);

/// The result of the latest check for overlaps between the host's networks and the cluster CIDRs.
/// The checks run in a background task, because a host might have many routes.
#[derive(Debug)]
pub(super) struct OverlapWatch {
    pub(super) found: CidrOverlaps,
    /// When the last check started.
    last_check: Instant,
    /// When the next check is due.
    next_check: Instant,
    /// Whether a check is due and has not started yet.
    is_due: bool,
    task: Option<JoinHandle<Option<CidrOverlaps>>>,
}

impl OverlapWatch {
    pub(super) fn new(found: CidrOverlaps) -> Self {
        let now = Instant::now();
        Self {
            found,
            last_check: now,
            next_check: now + periodic(OVERLAPS_INTERVAL),
            is_due: false,
            task: None,
        }
    }

    /// Schedules the next CIDR overlap check sooner, because the host's routes or addresses have
    /// changed.
    pub(super) fn changed(&mut self) {
        self.next_check = self
            .next_check
            .min(self.last_check + periodic(OVERLAPS_MIN_INTERVAL));
    }

    /// Waits until the running check finishes, or the next one is due. Cancel-safe.
    pub(super) async fn next(&mut self) {
        if let Some(task) = &mut self.task {
            if let Ok(Some(found)) = task.await {
                self.found = found;
            }
            self.task = None;
            return;
        }
        tokio::time::sleep_until(self.next_check.into()).await;
        self.next_check = Instant::now() + periodic(OVERLAPS_INTERVAL);
        self.is_due = true;
    }

    /// Starts a check for CIDR overlaps if one is due. The check opens its own netlink socket,
    /// because a socket can run only one dump at a time.
    pub(super) fn start_if_due(&mut self, options: &AgentOptions) {
        if std::mem::take(&mut self.is_due) && self.task.is_none() {
            self.last_check = Instant::now();
            let options = options.clone();
            self.task = Some(tokio::spawn(async move {
                let found = async { CidrOverlaps::find(&Kernel::open()?, &options).await };
                let missed = |error: &KernelError| debug!(%error, "cannot read the host's addresses and routes");
                found.await.inspect_err(missed).ok()
            }));
        }
    }
}
