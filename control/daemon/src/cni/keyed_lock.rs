//! Serializes the CNI operations on each attachment, because a DEL can arrive while the ADD for the
//! same attachment is still in progress.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::OwnedMutexGuard;
use viaduct_cni::protocol::AttachmentId;

type AttachmentMutex = Arc<tokio::sync::Mutex<()>>;

/// A set of async mutexes, one for each CNI attachment.
#[derive(Clone, Default)]
pub(super) struct KeyedLock(Arc<Mutex<HashMap<AttachmentId, AttachmentMutex>>>);

impl KeyedLock {
    /// Waits for the lock of the attachment `id` and returns its guard.
    pub(super) async fn lock(&self, id: &AttachmentId) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(all.entry(id.clone()).or_default())
        };
        mutex.lock_owned().await
    }
}
