//! The limits at which XDP stops steering to a worker (`router/bpf/workers/backpressure.h`).

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::shared_array::SharedValue;

/// The size of `struct queue_credit`, and the byte offsets of its fields.
pub(super) const CREDIT_BYTES: usize = 64;
const USED_OFFSET: usize = 0;
const LIMIT_OFFSET: usize = 4;

/// Returns how long a packet may wait for a worker that does not run. `None` means that XDP steers
/// to every live worker, even if its queue is full.
///
/// Tests and benchmarks of the workers set `VIADUCT_MAX_QUEUE_WAIT_MS`, where 0 selects `None`.
pub fn max_queue_wait() -> Option<Duration> {
    let millis = std::env::var("VIADUCT_MAX_QUEUE_WAIT_MS").ok();
    let millis = millis.and_then(|it| it.parse::<u16>().ok()).unwrap_or(50);
    (millis > 0).then(|| Duration::from_millis(millis.into()))
}

/// The number of frames that XDP may still send to one AF_XDP socket.
#[derive(Debug)]
pub(crate) struct QueueCredit(pub(super) SharedValue<CREDIT_BYTES>);

impl QueueCredit {
    /// Replaces the credit. It is relative to XDP's own count, so a packet that the kernel has
    /// dropped costs no credit beyond this call.
    #[inline]
    pub(crate) fn renew(&self, frames: impl FnOnce() -> u32) {
        let used = self.0.u32::<USED_OFFSET>().load(Ordering::Acquire);
        let limit = used.wrapping_add(frames());
        self.0.u32::<LIMIT_OFFSET>().store(limit, Ordering::Release);
    }
}

#[test]
fn a_credit_matches_the_btf() {
    let fields = [
        ("used", USED_OFFSET),
        ("limit", LIMIT_OFFSET),
        ("closed_until_ns", 8),
        ("pad", 16),
    ];
    crate::layout::assert_layout("queue_credit", CREDIT_BYTES, &fields);
}
