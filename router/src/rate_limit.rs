//! Per-pod bandwidth limits, shared by all workers.
#![deny(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use viaduct_fib::{PortId, RateLimit};

use crate::tick::Tick;

/// The maximum number of compare-and-swap attempts on a contended rate-limit bucket. If all
/// attempts fail, the packet is admitted.
const MAX_CAS_ATTEMPTS: usize = 8;

/// The bytes that a frame may have beyond the MTU: the Ethernet header and two priority tags.
const LINK_HEADERS_LEN: u64 = 14 + 8;

/// A leaky bucket, stored as the time at which it will have drained. This is the "theoretical
/// arrival time" of the generic cell rate algorithm (ITU-T I.371).
#[derive(Debug, Default)]
struct LeakyBucket(AtomicU64);

impl LeakyBucket {
    /// Returns whether a frame of `bytes` conforms to `rate`, and charges the bucket if so. A frame
    /// larger than the burst size is admitted only when the bucket is empty.
    #[inline]
    fn admit(&self, rate: &RateLimit, bytes: usize, now: Tick) -> bool {
        let time = rate.transmit_nanos(u64::try_from(bytes).unwrap_or(u64::MAX).saturating_mul(8));
        let mut full_until = self.0.load(Ordering::Relaxed);
        for _ in 0..MAX_CAS_ATTEMPTS {
            let after = full_until.max(now.0).saturating_add(time);
            if after.saturating_sub(now.0) > rate.burst_nanos().max(time) {
                return false;
            }
            match self.0.compare_exchange_weak(
                full_until,
                after,
                Ordering::Relaxed,
                Ordering::Relaxed,
            ) {
                Ok(_) => return true,
                Err(seen) => full_until = seen,
            }
        }
        true
    }
}

/// The direction of traffic, relative to the pod.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PodDirection {
    FromPod,
    ToPod,
}

/// An interface's two rate-limit buckets, one for each direction. The pair occupies its own cache
/// line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct PortBuckets {
    from_pod: LeakyBucket,
    to_pod: LeakyBucket,
}

/// A handle to the leaky buckets that enforce the bandwidth limits of all interfaces. A handle
/// created with `Default` enforces no limits.
#[derive(Clone, Debug, Default)]
pub(crate) struct BandwidthLimiter(Option<LimiterState>);

#[derive(Clone, Debug)]
struct LimiterState {
    buckets: Arc<[PortBuckets]>,
    /// Whether the bandwidth limits are suspended. Each worker has its own flag. All clones of the
    /// limiter within one worker share that flag.
    suspended: Arc<AtomicBool>,
}

impl BandwidthLimiter {
    pub(crate) fn new(ports: usize) -> Self {
        Self(Some(LimiterState {
            buckets: (0..ports).map(|_| PortBuckets::default()).collect(),
            suspended: Arc::default(),
        }))
    }

    /// Returns a limiter for another worker thread. The new limiter shares this limiter's
    /// rate-limit buckets, but can be suspended independently.
    pub(crate) fn for_worker(&self) -> Self {
        let limits = self.0.as_ref();
        Self(limits.map(|limits| LimiterState {
            buckets: Arc::clone(&limits.buckets),
            suspended: Arc::default(),
        }))
    }

    /// Suspends or resumes all bandwidth limits on this worker. The limits are suspended so that an
    /// interface's queued packets can be drained before the interface is removed.
    pub(crate) fn set_suspended(&self, suspended: bool) {
        if let Some(limits) = &self.0 {
            limits.suspended.store(suspended, Ordering::Relaxed);
        }
    }

    fn is_suspended(&self) -> bool {
        let limits = self.0.as_ref();
        limits.is_some_and(|limits| limits.suspended.load(Ordering::Relaxed))
    }

    /// Returns whether the largest frame for `mtu` would be admitted now. Charges nothing.
    #[inline]
    pub(crate) fn would_admit(
        &self,
        port: PortId,
        direction: PodDirection,
        rate: &RateLimit,
        mtu: u16,
        now: Tick,
    ) -> bool {
        let Some(bucket) = self.bucket(port, direction) else {
            return true;
        };
        if self.is_suspended() {
            return true;
        }
        let bytes = u64::from(mtu).saturating_add(LINK_HEADERS_LEN);
        let time = rate.transmit_nanos(bytes.saturating_mul(8));
        let before = bucket.0.load(Ordering::Relaxed).saturating_sub(now.0);
        before.saturating_add(time) <= rate.burst_nanos().max(time)
    }

    fn bucket(&self, port: PortId, direction: PodDirection) -> Option<&LeakyBucket> {
        let buckets = self.0.as_ref()?.buckets.get(usize::from(port.0))?;
        Some(match direction {
            PodDirection::FromPod => &buckets.from_pod,
            PodDirection::ToPod => &buckets.to_pod,
        })
    }

    /// Returns whether the rate limit of `port` admits a frame of `bytes` bytes now. If the frame
    /// is within the limit, it is charged to the port's bucket.
    #[inline]
    pub(crate) fn admit(
        &self,
        port: PortId,
        direction: PodDirection,
        rate: Option<&RateLimit>,
        bytes: usize,
        now: Tick,
    ) -> bool {
        let bucket = self.bucket(port, direction);
        match (rate, bucket) {
            // While limits are suspended, excess packets pass without being charged.
            (Some(rate), Some(bucket)) => bucket.admit(rate, bytes, now) || self.is_suspended(),
            _ => true,
        }
    }
}

#[cfg(test)]
#[allow(clippy::arithmetic_side_effects, reason = "a test may fail")]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Offers `bucket` a frame of `bytes` bytes every `gap` nanoseconds for one simulated second.
    /// Returns the number of frames that the bucket admitted.
    fn count_admitted(bucket: &LeakyBucket, rate: &RateLimit, bytes: usize, gap: u64) -> u64 {
        let times = (0..1000 * MS).step_by(usize::try_from(gap).unwrap_or(1));
        let admitted = times.filter(|&at| bucket.admit(rate, bytes, Tick(5000 * MS + at)));
        u64::try_from(admitted.count()).unwrap_or(0)
    }

    #[test]
    fn excess_traffic_is_limited_to_rate_plus_burst() {
        // 8 Mbit/s is 1,000 frames of 1,000 bytes per second. An 80,000-bit burst adds 10.
        let rate = RateLimit::new(8_000_000, 80_000);
        assert_eq!(
            count_admitted(&LeakyBucket::default(), &rate, 1000, 100_000),
            1010 - 1
        );
        // Conforming traffic passes in full.
        assert_eq!(
            count_admitted(&LeakyBucket::default(), &rate, 1000, MS),
            1000
        );
    }

    #[test]
    fn idle_time_earns_at_most_one_burst() {
        let rate = RateLimit::new(8_000_000, 80_000);
        let bucket = LeakyBucket::default();
        assert!(bucket.admit(&rate, 1000, Tick(MS)));
        let at_once = (0..100).filter(|_| bucket.admit(&rate, 1000, Tick(900_000 * MS)));
        assert_eq!(at_once.count(), 10);
    }

    #[test]
    fn frame_larger_than_burst_needs_an_empty_bucket() {
        let rate = RateLimit::new(1000, 1);
        let bucket = LeakyBucket::default();
        assert!(bucket.admit(&rate, 1500, Tick(0)));
        assert!(!bucket.admit(&rate, 1500, Tick(11_000 * MS)));
        assert!(bucket.admit(&rate, 1500, Tick(12_000 * MS)));
    }

    #[test]
    fn suspending_limits_affects_only_one_worker() {
        let rate = RateLimit::new(1000, 1);
        let worker = BandwidthLimiter::new(2);
        let (part, other) = (worker.clone(), worker.for_worker());
        for limiter in [&worker, &part, &other] {
            limiter.admit(PortId(1), PodDirection::FromPod, Some(&rate), 1500, Tick(0));
        }
        let passes = |limiter: &BandwidthLimiter| {
            let admitted =
                limiter.admit(PortId(1), PodDirection::FromPod, Some(&rate), 1500, Tick(0));
            let ready = limiter.would_admit(PortId(1), PodDirection::FromPod, &rate, 1500, Tick(0));
            (admitted, ready)
        };
        worker.set_suspended(true);
        assert_eq!(passes(&part), (true, true));
        assert_eq!(passes(&other), (false, false));
        worker.set_suspended(false);
        assert_eq!(passes(&part), (false, false));
    }

    #[test]
    fn workers_share_a_bucket() {
        let rate = RateLimit::new(8_000_000, 800_000);
        let limiter = BandwidthLimiter::new(2);
        let count = move |limiter: &BandwidthLimiter| {
            (0..1000)
                .filter(|_| {
                    limiter.admit(PortId(1), PodDirection::ToPod, Some(&rate), 1000, Tick(0))
                })
                .count()
        };
        let (one, two) = (limiter.clone(), limiter.clone());
        let other = std::thread::spawn(move || count(&one));
        let sum = count(&two) + other.join().unwrap_or(0);
        assert!((100..110).contains(&sum), "{sum} of 100");
        assert!(
            limiter.admit(PortId(1), PodDirection::FromPod, Some(&rate), 1000, Tick(0)),
            "the other direction"
        );
        assert!(
            limiter.admit(PortId(1), PodDirection::ToPod, None, 1000, Tick(0)),
            "without a rate"
        );
    }
}
