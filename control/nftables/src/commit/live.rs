//! Sets whose elements any thread can commit, without waiting for the table's other changes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::error::NftError;
use crate::model::{Element, TABLE, Table, diff};
use crate::netlink::Batch;
use crate::netlink::socket::NftSocket;

/// The elements of some sets that the desired table declares as empty. They take effect with the
/// first rewrite of a table that has those sets, and survive later ones. Clones share their state.
#[derive(Clone, Default)]
pub struct LiveSets(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The desired sets, and their version.
    desired: Mutex<(Table, u64)>,
    /// The kernel's sets, and the writer's socket, whose transactions the monitor ignores. The lock
    /// is held during a transaction. `None` until the writer has created the sets.
    installed: Mutex<Option<(Table, NftSocket)>>,
    installed_version: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LiveSets {
    /// Replaces the desired sets, whose declarations must stay the same. `version` is above 0, and
    /// grows with each change.
    pub fn set_desired(&self, sets: Table, version: u64) {
        *lock(&self.0.desired) = (sets, version);
    }

    /// Returns whether the named set has `element`, or is about to get it.
    pub fn contains(&self, set: &str, element: &Element) -> bool {
        lock(&self.0.desired).0.contains(set, element)
    }

    /// Returns the version that the kernel has, or 0 until the writer has created the sets.
    pub fn installed_version(&self) -> u64 {
        self.0.installed_version.load(Ordering::Acquire)
    }

    /// Commits the pending changes, if the writer has created the sets. Blocks.
    ///
    /// # Errors
    ///
    /// If the kernel refuses, as when the table has been removed. The changes stay pending.
    pub fn commit(&self) -> Result<(), NftError> {
        let mut installed = lock(&self.0.installed);
        let Some((installed, socket)) = &mut *installed else {
            return Ok(());
        };
        let (desired, version) = lock(&self.0.desired).clone();
        for changes in diff::update(installed, &desired).unwrap_or_default() {
            socket.commit(Batch::new(TABLE, &changes)?)?;
        }
        *installed = desired;
        self.0.installed_version.store(version, Ordering::Release);
        Ok(())
    }

    /// Calls `rewrite` with `table` and these sets, and holds back all commits meanwhile.
    pub(super) fn include_in(
        &self,
        socket: &NftSocket,
        table: &Table,
        rewrite: impl FnOnce(&Table) -> Result<(), NftError>,
    ) -> Result<(), NftError> {
        let mut installed = lock(&self.0.installed);
        let (desired, version) = lock(&self.0.desired).clone();
        if desired.sets.is_empty() || !desired.sets.keys().all(|it| table.sets.contains_key(it)) {
            *installed = None;
            return rewrite(table);
        }
        let mut whole = table.clone();
        whole.merge(&desired);
        rewrite(&whole)?;
        *installed = Some((desired, socket.clone()));
        self.0.installed_version.store(version, Ordering::Release);
        Ok(())
    }
}

impl std::fmt::Debug for LiveSets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LiveSets").finish_non_exhaustive()
    }
}
