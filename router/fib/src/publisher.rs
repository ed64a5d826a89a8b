//! The write side of the FIB, used by the control plane.

use std::fmt;
use std::mem;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::copies::{FibCopies, FibOperation};
use crate::reader::FibReaderFactory;
use crate::{Fib, FibUpdate, FibUpdateError};

/// How long [`FibPublisher::publish`] waits for a reader to release its snapshot of the FIB. A
/// worker holds a snapshot for only microseconds per batch of packets. The timeout is much longer,
/// to allow for a worker that has been preempted.
const READER_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the publisher sleeps between checks of whether readers still hold an old snapshot.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The single writer of the FIB.
///
/// [`apply`](Self::apply) stages updates, and [`publish`](Self::publish) makes them visible
/// atomically. The publisher validates updates against a third, private copy that includes the
/// staged ones.
///
/// An update takes amortized constant time, because a hash table occasionally grows. Only the
/// publisher's thread pays for that growth, and it also frees all removed entries.
///
/// Readers keep the last published table after the publisher is dropped.
pub struct FibPublisher {
    tables: FibCopies,
    /// The writer's copy of the FIB, with all staged (not yet published) updates applied.
    next: Fib,
    /// The updates that have been applied to the table `next`, but have not yet been added to the
    /// operation log from which the readers' copies of the FIB are updated.
    staged: Vec<FibUpdate>,
    /// The epoch (version number) of the last published table, which is the table that new
    /// snapshots see.
    published: u64,
    /// The epoch (version number) of the oldest snapshot that a reader might still hold.
    quiesced: u64,
}

/// The error for a publication that timed out because a reader still holds an old snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot publish forwarding table {epoch}: a worker has used a table older than {published} \
     for more than {} ms; the changes are kept, publish again, and restart the agent if this \
     persists",
    READER_TIMEOUT.as_millis()
)]
pub struct ReaderStuck {
    /// The epoch (version number) of the FIB that could not be published.
    pub epoch: u64,
    /// The epoch (version number) of the FIB that readers still see.
    pub published: u64,
}

impl FibPublisher {
    /// Creates an empty FIB at epoch 0, and returns its publisher and a factory for readers.
    pub fn new() -> (Self, FibReaderFactory) {
        let (mut write, read) = left_right::new::<Fib, FibOperation>();
        // The first two publications copy the whole table, so do them while it is empty.
        write.publish();
        write.publish();
        let tables = Arc::new(Mutex::new(write));
        let factory = FibReaderFactory::new(read.factory(), Arc::clone(&tables));
        let publisher = Self {
            tables,
            next: Fib::default(),
            staged: Vec::new(),
            published: 0,
            quiesced: 0,
        };
        (publisher, factory)
    }

    /// Stages an update. Readers see it after the next [`publish`](Self::publish).
    ///
    /// # Errors
    ///
    /// Fails if the update conflicts with the table or with staged updates. It then has no effect,
    /// and earlier updates stay staged.
    pub fn apply(&mut self, update: FibUpdate) -> Result<(), FibUpdateError> {
        self.next.check(&update)?;
        self.next.apply(&update);
        self.staged.push(update);
        Ok(())
    }

    /// Stages several updates in order. If any update is rejected, none of them is staged.
    ///
    /// # Errors
    ///
    /// Fails if an update conflicts with the table, with staged updates or with an earlier one in
    /// `updates`. None of them then has an effect.
    pub fn apply_all(
        &mut self,
        updates: impl IntoIterator<Item = FibUpdate>,
    ) -> Result<(), FibUpdateError> {
        let mut undo = Vec::new();
        let before = self.staged.len();
        for update in updates {
            let inverse = self.next.inverse(&update);
            match self.apply(update) {
                Ok(()) => undo.push(inverse),
                Err(error) => {
                    for inverse in undo.iter().rev() {
                        self.next.apply(inverse);
                    }
                    self.staged.truncate(before);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Makes all staged updates visible to readers atomically, and returns the FIB's new epoch
    /// (version number). If nothing is staged, returns the current epoch.
    ///
    /// This never blocks a reader. It may sleep until all readers have released the snapshots that
    /// predate the last publication, which they usually have.
    ///
    /// # Errors
    ///
    /// Fails if a reader holds such a snapshot for 100 ms. The updates stay staged, and the next
    /// call retries.
    pub fn publish(&mut self) -> Result<u64, ReaderStuck> {
        self.flush_staged();
        let start = Instant::now();
        while self.published < self.next.epoch {
            if self.try_swap() {
                break;
            }
            if start.elapsed() >= READER_TIMEOUT {
                return Err(ReaderStuck {
                    epoch: self.next.epoch,
                    published: self.published,
                });
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(self.published)
    }

    /// Returns whether all readers have released all snapshots older than `epoch`. Resources that
    /// only those snapshots refer to can then be freed or reused. This method never blocks, so
    /// callers should poll until it returns `true`.
    ///
    /// It also frees removed entries, and completes a publication that timed out. It does not
    /// publish updates staged since then.
    pub fn quiesced(&mut self, epoch: u64) -> bool {
        if self.quiesced < epoch && self.published >= epoch {
            self.try_swap();
        }
        self.quiesced >= epoch
    }

    /// Returns the FIB with all staged updates applied. The returned table still has the epoch that
    /// the last call to [`publish`](Self::publish) assigned.
    pub fn fib(&self) -> &Fib {
        &self.next
    }

    /// Moves the staged updates to the operation log from which the readers' copies of the FIB are
    /// updated, and increments the FIB's epoch (version number). If an earlier epoch is still
    /// waiting to be published, the updates become part of that epoch instead.
    fn flush_staged(&mut self) {
        if self.staged.is_empty() {
            return;
        }
        let staged = mem::take(&mut self.staged);
        let mut operations: Vec<_> = staged.into_iter().map(FibOperation::Update).collect();
        if self.next.epoch == self.published {
            self.next.epoch += 1;
            operations.push(FibOperation::Epoch(self.next.epoch));
        }
        // Only the publisher takes this lock, so it is never contended or poisoned.
        let mut write = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        write.extend(operations);
    }

    /// Updates the standby copy of the FIB and switches readers to that copy. Returns `false` if a
    /// reader has been using the standby copy since before the previous switch.
    fn try_swap(&mut self) -> bool {
        let mut write = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        if !write.try_publish() {
            return false;
        }
        // Any remaining readers hold the other copy, which has the previously published epoch.
        self.quiesced = self.published;
        self.published = self.next.epoch;
        true
    }
}

impl fmt::Debug for FibPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher")
            .field("published", &self.published)
            .field("quiesced", &self.quiesced)
            .field("staged", &self.staged.len())
            .finish_non_exhaustive()
    }
}
