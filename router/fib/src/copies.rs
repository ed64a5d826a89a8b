//! The two copies of the FIB that the `left-right` crate maintains, and the operations that keep
//! them in sync.

use std::sync::{Arc, Mutex};

use left_right::{Absorb, WriteHandle};

use crate::{Fib, FibUpdate};

/// The two copies of the FIB that the left-right concurrency scheme keeps. Readers share ownership
/// of the copies, so the FIB outlives its `FibPublisher`. If the control plane stops, packets are
/// therefore still forwarded by the last published routes.
///
/// `FibPublisher`: crate::FibPublisher
pub(crate) type FibCopies = Arc<Mutex<WriteHandle<Fib, FibOperation>>>;

/// An entry in the operation log of the `left_right` crate. Each entry is applied to both copies of
/// the FIB, one after the other.
pub(crate) enum FibOperation {
    /// Applies an update to the FIB's entries.
    Update(FibUpdate),
    /// Sets the FIB's epoch, which is the version number that readers see after publication.
    Epoch(u64),
}

impl Absorb<FibOperation> for Fib {
    fn absorb_first(&mut self, operation: &mut FibOperation, _: &Self) {
        match operation {
            FibOperation::Update(update) => self.apply(update),
            FibOperation::Epoch(epoch) => self.epoch = *epoch,
        }
    }

    fn sync_with(&mut self, first: &Self) {
        self.clone_from(first);
    }
}
