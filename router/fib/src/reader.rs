//! The read side of the FIB, used by the workers.

#![cfg_attr(
    not(test),
    deny(
        clippy::indexing_slicing,
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::arithmetic_side_effects
    )
)]

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use left_right::{ReadGuard, ReadHandle, ReadHandleFactory};

use crate::Fib;
use crate::copies::FibCopies;

/// Creates a [`FibReader`] for each worker.
#[derive(Clone)]
pub struct FibReaderFactory {
    handles: ReadHandleFactory<Fib>,
    tables: FibCopies,
}

/// One worker's read handle to the FIB. It is `Send`, but not `Sync`.
///
/// The FIB is freed when the last publisher, factory or reader is dropped. To keep that off the
/// workers, hold the publisher or the factory until they have exited.
pub struct FibReader {
    // Must be dropped before the tables, whose destructor waits for readers.
    handle: ReadHandle<Fib>,
    _tables: FibCopies,
}

/// An immutable view of one published version of the FIB.
///
/// Take one per batch, and drop it after the batch. While it is held, the publisher can publish
/// once more and must then wait. Never hold it while waiting for work, or while taking the next
/// snapshot.
pub struct FibSnapshot<'a>(ReadGuard<'a, Fib>);

impl FibReaderFactory {
    pub(crate) fn new(handles: ReadHandleFactory<Fib>, tables: FibCopies) -> Self {
        Self { handles, tables }
    }

    /// Creates a reader. This allocates and takes a lock, so call it only at startup.
    pub fn reader(&self) -> FibReader {
        FibReader {
            handle: self.handles.handle(),
            _tables: Arc::clone(&self.tables),
        }
    }
}

impl FibReader {
    /// Returns a snapshot of the last published FIB. The call costs two atomic operations on the
    /// worker's own cache line, and never waits, allocates or frees memory.
    #[inline]
    #[expect(
        clippy::expect_used,
        reason = "the tables end with their last owner, and this reader is one"
    )]
    pub fn load(&self) -> FibSnapshot<'_> {
        FibSnapshot(self.handle.enter().expect("a reader owns its tables"))
    }
}

impl Deref for FibSnapshot<'_> {
    type Target = Fib;

    #[inline]
    fn deref(&self) -> &Fib {
        &self.0
    }
}

impl fmt::Debug for FibReaderFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReaderFactory").finish_non_exhaustive()
    }
}

impl fmt::Debug for FibReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

impl fmt::Debug for FibSnapshot<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("epoch", &self.epoch())
            .finish_non_exhaustive()
    }
}
