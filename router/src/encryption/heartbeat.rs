//! The heartbeat of the encryption workers. When it expires, the eBPF programs switch to the
//! kernel's WireGuard device.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::bpf::encryption::DeadlineMap;
use crate::sys;

/// A handle to the heartbeat. Clones share it.
#[derive(Clone, Debug)]
pub struct EncryptionHeartbeat(Arc<Mutex<Deadline>>);

#[derive(Debug)]
struct Deadline {
    /// `None` once the heartbeat has stopped for good.
    map: Option<DeadlineMap>,
    /// In `CLOCK_MONOTONIC` nanoseconds.
    expiry: u64,
}

impl EncryptionHeartbeat {
    /// Creates a heartbeat that has expired.
    pub(super) fn new(map: DeadlineMap) -> Self {
        Self(Arc::new(Mutex::new(Deadline {
            map: Some(map),
            expiry: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Deadline> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the traffic with the workers for the time `valid`. Returns `true` if the heartbeat had
    /// expired, so that the kernel's device may have replaced the workers' sessions.
    pub fn renew(&self, valid: Duration) -> bool {
        let Deadline { map, expiry } = &mut *self.lock();
        let (Some(map), false) = (map, valid.is_zero()) else {
            return false;
        };
        let renewed = sys::now().0 + u64::try_from(valid.as_nanos()).unwrap_or(0);
        map.set(renewed);
        // The clock is read again, because this thread may have stalled before the write.
        std::mem::replace(expiry, renewed) < sys::now().0
    }

    /// Ends the heartbeat at once, and for good.
    pub fn stop(&self) {
        if let Some(mut map) = self.lock().map.take() {
            // Unlike 0, this value differs from that of every earlier takeover.
            map.set(1);
        }
    }
}
