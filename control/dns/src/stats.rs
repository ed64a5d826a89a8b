//! Statistics of the responses that the server sends: their codes and their latency.

use std::time::Duration;

use hickory_proto::op::ResponseCode;

/// The counter labels for DNS response codes. The first six are for codes 0 to 5, and the last one
/// is for all other codes.
const CODE_LABELS: [&str; 7] = [
    "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED", "other",
];
/// The upper bounds of the latency buckets, in microseconds.
const BOUNDS: [u64; 10] = [
    250, 1_000, 2_500, 10_000, 25_000, 100_000, 250_000, 1_000_000, 2_500_000, 5_000_000,
];

/// The response codes and latencies of a DNS server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseStats {
    codes: [u64; CODE_LABELS.len()],
    /// The latency of responses that needed no upstream query, including cache hits.
    pub local: LatencyHistogram,
    /// The latency of responses that waited for an upstream server.
    pub upstream: LatencyHistogram,
}

/// A histogram of the time from reading a query to having its response ready.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatencyHistogram {
    counts: [u64; BOUNDS.len() + 1],
    /// The sum of all latencies.
    pub sum: Duration,
}

impl ResponseStats {
    /// Returns the number of responses by code, such as `NXDOMAIN`. Rare codes count as `other`.
    pub fn codes(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CODE_LABELS.into_iter().zip(self.codes)
    }

    /// Counts a response and records its latency. `waited` is `true` if the query had to wait for
    /// an upstream server.
    pub(crate) fn record(&mut self, code: ResponseCode, latency: Duration, waited: bool) {
        self.codes[usize::from(u16::from(code)).min(CODE_LABELS.len() - 1)] += 1;
        let histogram = if waited {
            &mut self.upstream
        } else {
            &mut self.local
        };
        let bucket = BOUNDS.partition_point(|it| Duration::from_micros(*it) < latency);
        histogram.counts[bucket] += 1;
        histogram.sum += latency;
    }
}

impl LatencyHistogram {
    /// Returns the upper bound in seconds and the count of each histogram bucket. The counts are
    /// not cumulative. The last bucket's upper bound is infinite.
    #[must_use]
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = BOUNDS.map(|it| Duration::from_micros(it).as_secs_f64());
        let bounds = bounds.into_iter().chain([f64::INFINITY]);
        bounds.zip(self.counts).collect()
    }
}
