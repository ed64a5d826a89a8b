//! The results of a run, and their text and JSON formats.

use std::fmt::Write as _;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::programs::bucket_midpoint;

/// Packet counters over an interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrafficCounts {
    /// Packets submitted to the sending interfaces.
    pub sent: u64,
    /// Bytes sent, excluding the Ethernet FCS.
    pub sent_bytes: u64,
    /// Packets counted by the receivers.
    pub received: u64,
    /// Bytes received, excluding the Ethernet FCS.
    pub received_bytes: u64,
    /// Packets that arrived after a later packet of the same flow.
    pub reordered: u64,
    /// Packets that look like generated traffic but belong to another generator.
    pub foreign: u64,
    /// The length of the interval that these counters cover, in seconds.
    pub seconds: f64,
}

impl TrafficCounts {
    /// Returns how much each counter has increased since the earlier reading `before`. `time` is
    /// the time between the two readings.
    pub(crate) fn since(&self, before: &Self, time: Duration) -> Self {
        Self {
            sent: self.sent - before.sent,
            sent_bytes: self.sent_bytes - before.sent_bytes,
            received: self.received - before.received,
            received_bytes: self.received_bytes - before.received_bytes,
            reordered: self.reordered - before.reordered,
            foreign: self.foreign - before.foreign,
            seconds: time.as_secs_f64(),
        }
    }

    /// Returns the number of packets that were sent but not received.
    pub fn lost(&self) -> u64 {
        self.sent.saturating_sub(self.received)
    }

    fn rate(&self, count: u64) -> f64 {
        if self.seconds > 0.0 {
            #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
            let count = count as f64;
            count / self.seconds
        } else {
            0.0
        }
    }

    /// Returns the send rate in packets per second.
    pub fn sent_rate(&self) -> f64 {
        self.rate(self.sent)
    }

    /// Returns the receive rate in packets per second.
    pub fn received_rate(&self) -> f64 {
        self.rate(self.received)
    }
}

impl std::fmt::Display for TrafficCounts {
    /// Formats the send and receive rates on one line.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "sent {:.0}/s, received {:.0}/s",
            self.sent_rate(),
            self.received_rate()
        )
    }
}

/// One-way latency statistics, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
#[allow(missing_docs, reason = "percentiles")]
pub struct LatencyStats {
    pub min: f64,
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

/// The results of one run.
#[derive(Clone, Debug)]
pub struct PktgenReport {
    /// The requested rate in packets per second. `None` means full speed.
    pub target_rate: Option<u64>,
    /// The run's packet counters.
    pub counts: TrafficCounts,
    /// Whether received packets were counted on at least one interface.
    pub has_receiver: bool,
    /// The latency statistics. `None` if no packet arrived.
    pub latency: Option<LatencyStats>,
    /// Whether a signal ended the run early.
    pub interrupted: bool,
}

impl PktgenReport {
    pub(crate) fn new(
        target_rate: Option<u64>,
        counts: TrafficCounts,
        has_receiver: bool,
        latencies: &[u64],
        interrupted: bool,
    ) -> Self {
        Self {
            target_rate,
            counts,
            has_receiver,
            latency: latency(latencies),
            interrupted,
        }
    }

    /// Returns the fraction of sent packets that were lost, from 0 to 1.
    pub fn loss(&self) -> f64 {
        if self.counts.sent == 0 {
            return 0.0;
        }
        #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
        let ratio = self.counts.lost() as f64 / self.counts.sent as f64;
        ratio
    }

    /// Returns whether the send rate stayed below 98% of the requested rate.
    pub fn fell_short(&self) -> bool {
        #[expect(clippy::cast_precision_loss, reason = "rates far below 2^52")]
        let short = |wanted: u64| self.counts.sent_rate() < wanted as f64 * 0.98;
        self.target_rate.is_some_and(short)
    }

    /// Formats the results as JSON. Values that were not measured are `null`.
    pub fn to_json(&self) -> Value {
        let c = &self.counts;
        let received = |value: Value| {
            if self.has_receiver {
                value
            } else {
                Value::Null
            }
        };
        json!({
            "target_per_s": self.target_rate,
            "seconds": c.seconds,
            "sent": c.sent,
            "sent_bytes": c.sent_bytes,
            "sent_per_s": c.sent_rate(),
            "received": received(c.received.into()),
            "received_bytes": received(c.received_bytes.into()),
            "received_per_s": received(c.received_rate().into()),
            "lost": received(c.lost().into()),
            "reordered": received(c.reordered.into()),
            "foreign": received(c.foreign.into()),
            "latency_us": self.latency.map(|l| json!({
                "min": l.min, "mean": l.mean, "p50": l.p50, "p90": l.p90, "p99": l.p99, "p999": l.p999, "max": l.max,
            })),
            "interrupted": self.interrupted,
        })
    }

    /// Formats the results as human-readable text.
    pub fn to_text(&self) -> String {
        let c = &self.counts;
        let mut text = format!(
            "sent       {:>12} packets in {:.2} s, {:.0}/s, {:.3} Gbit/s\n",
            c.sent,
            c.seconds,
            c.sent_rate(),
            c.rate(c.sent_bytes) * 8e-9
        );
        if self.fell_short() {
            let wanted = self.target_rate.unwrap_or_default();
            let _ = writeln!(
                text,
                "the rate of {wanted}/s was not reached: the generator, or an interface, is the limit"
            );
        }
        if self.has_receiver {
            let _ = writeln!(
                text,
                "received   {:>12} packets, {:.0}/s, {:.3} Gbit/s",
                c.received,
                c.received_rate(),
                c.rate(c.received_bytes) * 8e-9
            );
            let _ = writeln!(
                text,
                "lost       {:>12} packets, {:.4} %",
                c.lost(),
                self.loss() * 100.0
            );
            let _ = writeln!(text, "reordered  {:>12} packets", c.reordered);
        } else {
            text.push_str("received packets were not counted: name an interface with --receive\n");
        }
        if let Some(l) = self.latency {
            let _ = writeln!(
                text,
                "latency    min {:.1}  mean {:.1}  p50 {:.1}  p90 {:.1}  p99 {:.1}  p99.9 {:.1}  max {:.1} us",
                l.min, l.mean, l.p50, l.p90, l.p99, l.p999, l.max
            );
        }
        if self.interrupted {
            text.push_str("ended by a signal\n");
        }
        text
    }
}

fn latency(counts: &[u64]) -> Option<LatencyStats> {
    // Three significant digits exceed the precision of the eBPF histogram's buckets.
    let mut histogram = Histogram::<u64>::new(3).ok()?;
    for (bucket, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
        histogram
            .record_n(bucket_midpoint(bucket).max(1), *count)
            .ok()?;
    }
    #[expect(
        clippy::cast_precision_loss,
        reason = "an hour of nanoseconds is below 2^52"
    )]
    let us = |ns: u64| ns as f64 / 1000.0;
    (!histogram.is_empty()).then(|| LatencyStats {
        min: us(histogram.min()),
        mean: histogram.mean() / 1000.0,
        p50: us(histogram.value_at_quantile(0.5)),
        p90: us(histogram.value_at_quantile(0.9)),
        p99: us(histogram.value_at_quantile(0.99)),
        p999: us(histogram.value_at_quantile(0.999)),
        max: us(histogram.max()),
    })
}
