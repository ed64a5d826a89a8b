//! Keeps the kernel's table equal to the desired one without blocking the caller. Writes and drift
//! checks run in their own tasks, and their results come back as events.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::{debug, info, warn};

use crate::backlog::Backlog;
use crate::batch::BatchSocket;
use crate::drift_check::{DriftScheduler, DriftScope};
use crate::listing::Listing;
use crate::monitor::{RulesetChange, RulesetMonitor};
use crate::nft::{Nft, NftError};
use crate::table::{self, Table};
use crate::transaction::Transaction;

/// The minimum delay before the whole table is written again. The delay applies after a write has
/// failed, or after the kernel's table was found to differ from what was written.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long startup and shutdown wait for a pending write of the nftables table.
pub const WRITE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// An event for [`TableWriter`] to handle: a finished write, a finished listing, or an nftables
/// notification.
pub struct TableEvent(TableEventKind);

impl TableEvent {
    /// Returns whether the kernel reported a transaction, on any table and by any program.
    pub const fn is_transaction(&self) -> bool {
        matches!(self.0, TableEventKind::Changed(_))
    }
}

enum TableEventKind {
    Changed(RulesetChange),
    Applied(Result<(), NftError>),
    /// The result of listing Viaduct's nftables table for a drift check. The listing includes set
    /// elements only if the check covers them.
    Listed(Result<Option<String>, NftError>),
}

/// A write of the table that is in progress.
struct PendingWrite {
    table: Table,
    full_rewrite: bool,
    /// Whether the write might change the table's chains or set declarations.
    reshaped: bool,
    /// Whether the write contains only in-place edits of the table that were made with the `amend`
    /// method. The caller does not need to reconcile after such a write.
    amendments_only: bool,
    task: JoinHandle<()>,
}

/// Writes the desired nftables table to the kernel, and restores the table when another program
/// changes it.
pub struct TableWriter {
    nft: Nft,
    /// The netlink socket that writes changes to set elements directly, without running `nft`.
    batch_socket: Option<BatchSocket>,
    monitor: Option<RulesetMonitor>,
    desired: Table,
    /// Whether all unwritten changes came from [`amend`](Self::amend).
    amended: bool,
    /// The table as last written, or `None` if the kernel's state is unknown.
    installed: Option<Table>,
    /// The `nft` listing of the table, without set elements. Drift checks compare later listings
    /// with this one to detect changes in the kernel's table.
    shape: Option<String>,
    /// Whether another program has changed the table since the last full write began.
    touched: bool,
    /// The time at which the kernel's table was last known to be complete, or `None` if another
    /// program has changed the table since that time.
    intact_at: Option<Instant>,
    applying: Option<Box<PendingWrite>>,
    /// The error of the last full write, if it failed.
    failure: Option<NftError>,
    backlog: Backlog,
    retry_at: Option<Instant>,
    /// The time of the last successful full write.
    last_full_write: Option<Instant>,
    drift: DriftScheduler,
    /// The error from the last check of the kernel's table for drift, if that check could not list
    /// the table.
    list_failure: Option<NftError>,
    writes: u64,
    done: (
        mpsc::UnboundedSender<TableEvent>,
        mpsc::UnboundedReceiver<TableEvent>,
    ),
}

impl std::fmt::Debug for TableWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TableWriter").finish_non_exhaustive()
    }
}

impl Drop for TableWriter {
    /// Cancels the write in progress, which could otherwise take effect after the caller has
    /// cleaned up.
    fn drop(&mut self) {
        if let Some(applying) = &self.applying {
            applying.task.abort();
        }
    }
}

impl TableWriter {
    /// Opens the netlink sockets in the thread's network namespace. Needs a tokio runtime.
    pub fn open() -> Self {
        Self {
            nft: Nft::default(),
            batch_socket: BatchSocket::open().ok(),
            monitor: RulesetMonitor::subscribe().ok(),
            desired: Table::default(),
            amended: false,
            installed: None,
            shape: None,
            touched: false,
            intact_at: None,
            applying: None,
            failure: None,
            backlog: Backlog::default(),
            retry_at: None,
            last_full_write: None,
            drift: DriftScheduler::default(),
            list_failure: None,
            writes: 0,
            done: mpsc::unbounded_channel(),
        }
    }

    /// Waits for the next event, which the caller passes to [`handle_event`](Self::handle_event).
    /// Cancel-safe.
    pub async fn next(&mut self) -> TableEvent {
        let changes = &mut self.monitor;
        tokio::select! {
            // Handle a change notification before any listing that already reflects the change.
            biased;
            change = async {
                match changes {
                    Some(changes) => changes.next().await,
                    None => std::future::pending().await,
                }
            } => TableEvent(TableEventKind::Changed(change)),
            Some(event) = self.done.1.recv() => event,
        }
    }

    /// Handles an event. Returns how soon the caller should reconcile, or `None` if no
    /// reconciliation is needed. When another program has changed the ruleset, the caller is
    /// usually told to wait before reconciling, because such changes come in bursts.
    pub fn handle_event(&mut self, event: TableEvent) -> Option<ReconcileUrgency> {
        match event.0 {
            TableEventKind::Changed(change) => return self.note_change(change),
            TableEventKind::Applied(result) => return self.on_write_done(result),
            TableEventKind::Listed(result) => self.on_listing_done(result),
        }
        Some(ReconcileUrgency::Now)
    }

    fn note_change(&mut self, change: RulesetChange) -> Option<ReconcileUrgency> {
        let batches = self.batch_socket.as_ref().map(BatchSocket::port);
        if change
            .port_id
            .is_some_and(|by| batches == Some(by) || self.nft.is_ours(by))
        {
            return None;
        }
        if change.ours {
            self.drift.request_full();
            self.touched = true;
        }
        // Lost events are no evidence of a change.
        if change.removed || (change.ours && change.port_id.is_some()) {
            self.intact_at = None;
        }
        if change.removed && self.installed.is_some() {
            // Policies are not enforced without the table, so rewrite it without a drift check.
            info!("the nftables table was removed by somebody else");
            self.rewrite();
            return Some(ReconcileUrgency::Now);
        }
        Some(ReconcileUrgency::Later)
    }

    /// Requests a periodic drift check, in case notifications were lost.
    pub fn request_drift_check(&mut self) {
        self.drift.request_periodic(Instant::now());
    }

    /// Sets the desired nftables table. Then starts writing it to the kernel, or starts checking
    /// the kernel's table for drift, if either is due.
    pub fn set_desired(&mut self, table: Table, now: Instant) {
        self.desired = table;
        self.amended = false;
        self.write(now);
        self.start_drift_check(now);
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
        let base = self.installed.as_ref();
        let base = base.filter(|there| self.desired.same_shape(there));
        let whole = base.is_none();
        let reshaped = base.is_none_or(|there| !self.desired.same_outline(there));
        let transactions = Transaction::plan(&self.desired, base, self.batch_socket.as_ref());
        let task = self.spawn(|nft| async move {
            TableEventKind::Applied(Transaction::commit_all(transactions, &nft).await)
        });
        self.writes += 1;
        self.touched &= !whole;
        self.applying = Some(Box::new(PendingWrite {
            table: self.desired.clone(),
            full_rewrite: whole,
            reshaped,
            amendments_only: self.amended && !reshaped,
            task,
        }));
    }

    fn start_drift_check(&mut self, now: Instant) {
        let Some(installed) = self.installed.as_ref().filter(|_| self.applying.is_none()) else {
            return;
        };
        match self.drift.begin(installed, self.writes, now) {
            None => {}
            Some(DriftScope::Outline) => {
                self.spawn(|nft| async move { TableEventKind::Listed(nft.list_outline().await) });
            }
            Some(DriftScope::All) => {
                self.spawn(|nft| async move { TableEventKind::Listed(nft.list_table().await) });
            }
        }
    }

    fn spawn<F>(&self, work: impl FnOnce(Nft) -> F) -> JoinHandle<()>
    where
        F: Future<Output = TableEventKind> + Send + 'static,
    {
        let done = self.done.0.clone();
        let work = work(self.nft.clone());
        tokio::spawn(async move {
            // The receiver is gone if the agent has shut down.
            let _ = done.send(TableEvent(work.await));
        })
    }

    fn on_write_done(&mut self, result: Result<(), NftError>) -> Option<ReconcileUrgency> {
        let applying = self.applying.take()?;
        // The caller must reconcile when an overdue backlog clears, to update the status.
        let alone = applying.amendments_only
            && self.amended
            && result.is_ok()
            && !self.backlog.is_overdue();
        match result {
            Ok(()) => {
                self.backlog.written();
                self.failure = None;
                self.retry_at = None;
                if applying.full_rewrite {
                    info!("wrote the nftables table");
                    self.last_full_write = Some(Instant::now());
                    self.intact_at = self.last_full_write;
                    let elements = applying.table.element_count();
                    self.drift.note_full_write(elements, Instant::now());
                }
                if applying.reshaped {
                    self.shape = None;
                    self.drift.request_outline();
                }
                self.installed = Some(applying.table);
            }
            // Another program may have deleted the table or an element. Fall back to a full write.
            Err(error) if !applying.full_rewrite => {
                debug!(%error, "incremental nftables update failed; rewriting the table");
                self.installed = None;
            }
            Err(error) => {
                self.installed = None;
                self.failure = Some(error);
                self.retry_at = Some(Instant::now() + RETRY_DELAY);
            }
        }
        if alone {
            self.write(Instant::now());
        }
        (!alone).then_some(ReconcileUrgency::Now)
    }

    fn on_listing_done(&mut self, result: Result<Option<String>, NftError>) {
        let Some(begun) = self.drift.end(Instant::now()) else {
            return;
        };
        let listing = match result {
            Ok(listing) => listing.unwrap_or_default(),
            Err(error) => {
                if self.list_failure.as_ref() != Some(&error) {
                    warn!(%error, "cannot check the nftables table for changes");
                }
                self.list_failure = Some(error);
                self.drift.fail(begun.scope, Instant::now());
                if !self.is_intact() {
                    // Another program has changed the table, and may have emptied it.
                    self.rewrite();
                }
                return;
            }
        };
        self.list_failure = None;
        let listing = Listing::parse(&listing);
        let Some(installed) = &self.installed else {
            return;
        };
        // If a write overlapped the listing, the listing may show an intermediate state.
        let is_current = begun.writes == self.writes && self.applying.is_none();
        if self.shape.is_none() && !is_current {
            self.drift.retry(begun.scope);
            return;
        }
        if self.shape.is_none() && self.touched {
            // Another program changed the table before a baseline was recorded.
            self.rewrite();
            return;
        }
        let shape = self.shape.get_or_insert_with(|| listing.shape.clone());
        let before = begun.table.as_ref();
        let other = if *shape == listing.shape {
            before.and_then(|before| installed.first_drifted_set(&listing, before))
        } else {
            Some("chains")
        };
        match other {
            None => {
                self.drift.note_match(begun.scope);
                if begun.scope == DriftScope::All {
                    self.intact_at = Some(Instant::now());
                }
            }
            Some(what) if is_current || self.drift.note_racy_mismatch(begun.scope) => {
                info!(what, "the nftables table was changed by somebody else");
                self.rewrite();
            }
            Some(_) => {}
        }
    }

    /// Schedules a write of the whole table. The write starts no sooner than `RETRY_DELAY` after
    /// the previous write of the whole table.
    fn rewrite(&mut self) {
        self.installed = None;
        self.retry_at = self.last_full_write.map(|at| at + RETRY_DELAY);
        self.backlog.set_pending(true, Instant::now());
    }

    /// Returns `true` if some version of the table is installed, even an outdated one, or if
    /// writing the table has failed.
    pub fn is_installed_or_failed(&self) -> bool {
        self.failure.is_some() || self.installed.is_some()
    }

    /// Returns whether the most recently written rules are still in force in the kernel, even if
    /// the desired table has changed since they were written.
    pub const fn is_intact(&self) -> bool {
        self.intact_at.is_some()
    }

    /// Returns whether the last attempt to write the full table failed.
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

    /// Returns why the table cannot be written.
    pub const fn write_error(&self) -> Option<&NftError> {
        self.failure.as_ref()
    }

    /// Returns why the last drift check could not list the table.
    pub const fn read_error(&self) -> Option<&NftError> {
        self.list_failure.as_ref()
    }

    /// Returns whether the desired table, or an update to it, has been waiting too long to be
    /// written to the kernel.
    pub fn check_overdue(&mut self, now: Instant) -> bool {
        self.backlog.check(self.installed.is_some(), now)
    }

    /// Returns the earliest time at which a write must be retried, a drift check is due, or a
    /// pending write becomes overdue.
    pub fn next_due(&self) -> Option<Instant> {
        let compares = self.installed.is_some() && self.applying.is_none();
        let compare = self.drift.next_due().filter(|_| compares);
        let backlog = self.backlog.next_due(self.installed.is_some());
        let all = [self.retry_at, compare, backlog];
        all.into_iter().flatten().min()
    }

    /// Removes the table.
    ///
    /// # Errors
    ///
    /// If `nft` fails.
    pub async fn remove(mut self) -> Result<(), String> {
        // A write in progress would recreate the table, so wait for it.
        if let Some(applying) = self.applying.take() {
            let _ = tokio::time::timeout(WRITE_WAIT_TIMEOUT, applying.task).await;
        }
        let removed = self.nft.apply(&table::delete_table_script()).await;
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
