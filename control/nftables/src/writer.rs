//! Keeps the kernel's table equal to the desired one without blocking the caller. Writes run on
//! their own thread, and their results come back as events.
//!
//! The table is never read back. The kernel reports every transaction, so any report of a change
//! by another program, or a lost report, causes a rewrite.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tracing::info;

use crate::backlog::Backlog;
use crate::commit::{Committer, LiveSets, Written};
use crate::error::NftError;
use crate::kernel_sets::KernelSets;
use crate::model::Table;
use crate::netlink::monitor::{RulesetMonitor, TableChange};
use crate::netlink::socket::NftSocket;
use crate::query;

/// The minimum delay before the whole table is written again, after a rewrite or a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long startup and shutdown wait for a pending write of the nftables table.
pub const WRITE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// An event for [`TableWriter`] to handle: a finished write, or an nftables notification.
pub struct TableEvent(TableEventKind);

impl TableEvent {
    /// Returns whether the kernel reported another program's transaction, on any table.
    pub const fn is_transaction(&self) -> bool {
        matches!(self.0, TableEventKind::Changed(_))
    }
}

enum TableEventKind {
    Changed(TableChange),
    Applied(Result<Written, NftError>),
}

/// A write of the table that is in progress.
struct PendingWrite {
    table: Table,
    /// Whether the write contains only edits that were made with [`TableWriter::amend`]. The caller
    /// does not need to reconcile after such a write.
    amendments_only: bool,
    /// The worst change that another program may have made since the write began.
    overtaken: TableChange,
}

/// Writes the desired nftables table to the kernel, and restores the table when another program
/// changes it.
pub struct TableWriter {
    committer: Result<Committer, NftError>,
    monitor: Result<RulesetMonitor, NftError>,
    sets: KernelSets,
    desired: Table,
    /// Whether all unwritten changes came from [`amend`](Self::amend).
    amended: bool,
    /// The table as last written, or `None` if the kernel's state is unknown.
    installed: Option<Table>,
    /// The number of successful writes.
    writes: u32,
    /// Whether a table has been written, and no other program is known to have changed it since.
    intact: bool,
    applying: Option<PendingWrite>,
    /// The error of the last write, if it failed.
    failure: Option<NftError>,
    backlog: Backlog,
    retry_at: Option<Instant>,
    last_rewrite: Option<Instant>,
    results: mpsc::UnboundedReceiver<Result<Written, NftError>>,
}

impl std::fmt::Debug for TableWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TableWriter").finish_non_exhaustive()
    }
}

impl TableWriter {
    /// Opens the netlink sockets in the thread's network namespace, and starts the thread that
    /// writes. Needs a tokio runtime. If that fails, every write fails with the same error.
    pub fn open(live: LiveSets) -> Self {
        let (done, results) = mpsc::unbounded_channel();
        let socket = NftSocket::open().map_err(NftError::from);
        let port = socket.as_ref().map(NftSocket::port).map_err(Clone::clone);
        // The receiver is gone if the agent has shut down.
        let done = move |result| drop(done.send(result));
        Self {
            sets: KernelSets(socket.clone()),
            monitor: port.and_then(|port| Ok(RulesetMonitor::subscribe(port)?)),
            committer: socket.and_then(|socket| Ok(Committer::spawn(socket, live, done)?)),
            desired: Table::default(),
            amended: false,
            installed: None,
            writes: 0,
            intact: false,
            applying: None,
            failure: None,
            backlog: Backlog::default(),
            retry_at: None,
            last_rewrite: None,
            results,
        }
    }

    /// Returns access to the elements of the kernel's sets.
    pub fn kernel_sets(&self) -> KernelSets {
        self.sets.clone()
    }

    /// Waits for the next event, which the caller passes to [`handle_event`](Self::handle_event).
    /// Cancel-safe.
    pub async fn next(&mut self) -> TableEvent {
        let monitor = self.monitor.as_mut().ok();
        TableEvent(tokio::select! {
            // A busy host's notifications must not starve the result.
            biased;
            Some(result) = self.results.recv() => TableEventKind::Applied(result),
            Some(change) = async { Some(monitor?.next().await) } => TableEventKind::Changed(change),
            else => std::future::pending().await,
        })
    }

    /// Handles an event. Returns how soon the caller should reconcile, or `None` if no
    /// reconciliation is needed. When another program has changed another table, the caller is told
    /// to wait before reconciling, because such changes come in bursts.
    pub fn handle_event(&mut self, event: TableEvent) -> Option<ReconcileUrgency> {
        match event.0 {
            TableEventKind::Changed(TableChange::Untouched) => Some(ReconcileUrgency::Later),
            TableEventKind::Changed(change) => {
                self.on_foreign_change(change);
                Some(ReconcileUrgency::Now)
            }
            TableEventKind::Applied(result) => self.on_write_done(result),
        }
    }

    /// Schedules a rewrite, no sooner than [`RETRY_DELAY`] after the previous one.
    fn on_foreign_change(&mut self, change: TableChange) {
        // Lost notifications are no evidence of a change.
        self.intact &= change == TableChange::Unknown;
        if let Some(applying) = &mut self.applying {
            applying.overtaken = applying.overtaken.max(change);
        }
        if self.installed.take().is_none() {
            return;
        }
        match change {
            TableChange::Removed => info!("the nftables table was removed by another program"),
            TableChange::Changed => info!("the nftables table was changed by another program"),
            _ => info!("nftables notifications were lost, so the table may have changed"),
        }
        self.retry_at = self.last_rewrite.map(|at| at + RETRY_DELAY);
        self.backlog.set_pending(true, Instant::now());
    }

    /// Sets the desired nftables table, and starts writing it to the kernel if a write is due.
    pub fn set_desired(&mut self, table: Table, now: Instant) {
        self.desired = table;
        self.amended = false;
        self.write(now);
    }

    /// Edits the desired nftables table in place. Use this method only for edits that the caller
    /// does not need to reconcile after they are written. Edits made while a write is in progress
    /// are batched into the next write.
    pub fn amend(&mut self, change: impl FnOnce(&mut Table), now: Instant) {
        self.amended |= self.is_in_sync();
        change(&mut self.desired);
        self.write(now);
    }

    /// Starts writing the desired table. Does nothing if the kernel's table is up to date, if a
    /// write is in progress, or if the delay before a retry has not elapsed.
    pub fn write(&mut self, now: Instant) {
        let same = self.installed.as_ref() == Some(&self.desired);
        let pending = !same || self.applying.is_some();
        self.backlog.set_pending(pending, now);
        if same || self.applying.is_some() || self.retry_at.is_some_and(|at| now < at) {
            return;
        }
        self.retry_at = None;
        let committer = self.committer.as_ref().map_err(Clone::clone);
        match committer.and_then(|it| it.start(self.installed.clone(), self.desired.clone())) {
            Ok(()) => {
                self.applying = Some(PendingWrite {
                    table: self.desired.clone(),
                    amendments_only: self.amended,
                    overtaken: TableChange::Untouched,
                });
            }
            Err(error) => self.on_failure(error),
        }
    }

    fn on_write_done(&mut self, result: Result<Written, NftError>) -> Option<ReconcileUrgency> {
        let applying = self.applying.take()?;
        // The caller must reconcile when an overdue backlog clears, to update the status.
        let alone = applying.amendments_only
            && self.amended
            && result == Ok(Written::InPlace)
            && applying.overtaken == TableChange::Untouched
            && !self.backlog.is_overdue();
        match result {
            Ok(written) => {
                self.backlog.written();
                self.failure = None;
                self.installed = Some(applying.table);
                self.writes = self.writes.wrapping_add(1);
                if written == Written::Rewritten {
                    info!("wrote the nftables table");
                    self.last_rewrite = Some(Instant::now());
                    self.intact = true;
                }
                // The other program's transaction may have come after this write.
                if applying.overtaken != TableChange::Untouched {
                    self.on_foreign_change(applying.overtaken);
                }
            }
            Err(error) => self.on_failure(error),
        }
        if alone {
            self.write(Instant::now());
        }
        (!alone).then_some(ReconcileUrgency::Now)
    }

    fn on_failure(&mut self, error: NftError) {
        self.installed = None;
        self.failure = Some(error);
        self.retry_at = Some(Instant::now() + RETRY_DELAY);
    }

    /// Returns `true` if some version of the table is installed, even an outdated one, or if
    /// writing the table has failed.
    pub fn is_installed_or_failed(&self) -> bool {
        self.failure.is_some() || self.installed.is_some()
    }

    /// Returns whether the most recently written rules are still in force in the kernel, even if
    /// the desired table has changed since they were written.
    pub const fn is_intact(&self) -> bool {
        self.intact
    }

    /// Returns whether the last attempt to write the table failed.
    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Returns `true` if no write is in progress, and either the desired table is installed or the
    /// last write has failed.
    pub fn is_settled(&self) -> bool {
        self.is_in_sync() || (self.applying.is_none() && self.failure.is_some())
    }

    /// Returns whether the desired table is installed and no write is in progress.
    pub fn is_in_sync(&self) -> bool {
        self.applying.is_none() && self.installed.as_ref() == Some(&self.desired)
    }

    /// Returns the table as it was last written, or `None` if the kernel's table might differ from
    /// what was written.
    pub const fn installed(&self) -> Option<&Table> {
        self.installed.as_ref()
    }

    /// Returns the number of successful writes, which wraps around.
    pub const fn writes(&self) -> u32 {
        self.writes
    }

    /// Returns why the table cannot be written.
    pub const fn write_error(&self) -> Option<&NftError> {
        self.failure.as_ref()
    }

    /// Returns why other programs' changes to the table cannot be monitored.
    pub fn read_error(&self) -> Option<&NftError> {
        self.monitor.as_ref().err()
    }

    /// Returns whether the desired table, or an update to it, has been waiting too long to be
    /// written to the kernel.
    pub fn check_overdue(&mut self, now: Instant) -> bool {
        self.backlog.check(self.installed.is_some(), now)
    }

    /// Returns the earliest time at which a write must be retried, or a pending write becomes
    /// overdue.
    pub fn next_due(&self) -> Option<Instant> {
        let backlog = self.backlog.next_due(self.installed.is_some());
        self.retry_at().into_iter().chain(backlog).min()
    }

    /// Returns the time at which a postponed write can start, or `None` if none is postponed.
    pub fn retry_at(&self) -> Option<Instant> {
        self.retry_at.filter(|_| self.applying.is_none())
    }

    /// Removes the table.
    ///
    /// # Errors
    ///
    /// If the kernel refuses.
    pub async fn remove(mut self) -> Result<(), String> {
        // A write in progress would recreate the table, so wait for it.
        if self.applying.is_some() {
            let _ = tokio::time::timeout(WRITE_WAIT_TIMEOUT, self.results.recv()).await;
        }
        let removed = query::delete_table().await;
        removed.map_err(|error| error.to_string())
    }
}

/// The urgency with which the caller should reconcile after a table event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconcileUrgency {
    /// Reconcile immediately.
    Now,
    /// Reconcile after a short delay, because more events are likely to follow.
    Later,
}
