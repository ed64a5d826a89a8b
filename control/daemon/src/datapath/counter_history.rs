//! Keeps a minute of packet counter samples, from which reports compute recent rates.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use viaduct_api::datapaths::DatapathPackets;

/// The interval between samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of samples retained, which covers one minute.
const MAX_SAMPLES: usize = 7;

/// A sample of the datapath's cumulative packet counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CounterSample {
    /// The packets of each datapath.
    pub(crate) datapaths: DatapathPackets,
    /// Dropped packets, by reason.
    pub(crate) drops: BTreeMap<String, u64>,
    /// The counters of each worker.
    pub(crate) work: Vec<WorkerSample>,
    /// The periods in which a CPU limit has throttled the agent.
    pub(crate) throttled_periods: u64,
}

/// The cumulative counters of one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkerSample {
    /// CPU time used.
    pub(crate) cpu: Duration,
    /// Iterations of the polling loop over all of the worker's queues.
    pub(crate) iterations: u64,
    /// Packets received.
    pub(crate) packets: u64,
    /// The time spent waiting for a CPU, and the number of those waits.
    pub(crate) cpu_wait: Duration,
    pub(crate) time_slices: u64,
    /// The number of times that its flows moved to the fast path, because it did not run.
    pub(crate) stalls: u64,
}

impl WorkerSample {
    fn since(self, before: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(before.cpu),
            iterations: self.iterations.saturating_sub(before.iterations),
            packets: self.packets.saturating_sub(before.packets),
            cpu_wait: self.cpu_wait.saturating_sub(before.cpu_wait),
            time_slices: self.time_slices.saturating_sub(before.time_slices),
            stalls: self.stalls.saturating_sub(before.stalls),
        }
    }
}

impl CounterSample {
    /// Returns the increase since an earlier sample. Saturates at zero, because counters may have
    /// been reset.
    fn since(mut self, before: &Self) -> Self {
        self.datapaths = self.datapaths.since(before.datapaths);
        for (reason, packets) in &mut self.drops {
            *packets = packets.saturating_sub(before.drops.get(reason).copied().unwrap_or(0));
        }
        self.drops.retain(|_, packets| *packets > 0);
        self.throttled_periods = (self.throttled_periods).saturating_sub(before.throttled_periods);
        for (work, before) in self.work.iter_mut().zip(&before.work) {
            *work = work.since(*before);
        }
        self
    }
}

/// The counter samples of the last minute.
#[derive(Debug, Default)]
pub(crate) struct CounterHistory(Mutex<VecDeque<(Instant, CounterSample)>>);

impl CounterHistory {
    /// Records a sample, and evicts the oldest one if the history is full.
    pub(crate) fn record(&self, now: Instant, counts: CounterSample) {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if kept.len() == MAX_SAMPLES {
            kept.pop_front();
        }
        kept.push_back((now, counts));
    }

    /// Compares the current counters, `counts`, with the oldest stored sample. Returns the age of
    /// that sample and the increase in the counters, or `None` if no sample is at least one second
    /// old yet.
    pub(crate) fn delta(
        &self,
        now: Instant,
        counts: CounterSample,
    ) -> Option<(Duration, CounterSample)> {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (then, before) = kept.front()?;
        let time = now.saturating_duration_since(*then);
        (time >= Duration::from_secs(1)).then(|| (time, counts.since(before)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_compared_with_those_of_a_minute_ago() {
        let (recent, begin) = (CounterHistory::default(), Instant::now());
        let counts = |n: u64| CounterSample {
            datapaths: DatapathPackets {
                fast_path: n * 100,
                ..DatapathPackets::default()
            },
            drops: [("spoofed".to_owned(), n), ("closed".to_owned(), 3)].into(),
            ..CounterSample::default()
        };
        assert_eq!(recent.delta(begin, counts(1)), None);
        for n in 0..10u32 {
            recent.record(begin + SAMPLE_INTERVAL * n, counts(n.into()));
        }
        let (time, since) = recent
            .delta(begin + SAMPLE_INTERVAL * 9 + SAMPLE_INTERVAL / 2, counts(9))
            .expect("some are kept");
        assert_eq!((time.as_secs(), since.datapaths.fast_path), (65, 600));
        assert_eq!(since.drops, [("spoofed".to_owned(), 6)].into());
    }
}
