//! Samples the workers' load, and reports the workers that do not get enough CPU time.

use std::time::{Duration, Instant};

use viaduct_router::max_queue_wait;

use super::ReportView;
use crate::datapath::counter_history::{CounterSample, WorkerSample};
use crate::problem::{NodeProblem, Subject};
use crate::process::{cpu_limit, procfs};

/// The recent packets below which a worker's delays do not matter.
const MIN_PACKETS: u64 = 100;
/// The default period of a CPU limit.
const LIMIT_PERIOD: Duration = Duration::from_millis(100);

/// Returns a sample with only the counters of the workers and the CPU limit.
pub(super) fn sample(view: &ReportView<'_>) -> CounterSample {
    let threads = procfs::worker_stats();
    let totals = view.router.lock().workers.totals();
    let work = totals.iter().enumerate().map(|(index, totals)| {
        let thread = threads.get(&index);
        WorkerSample {
            cpu: thread.map(|it| it.stat.cpu).unwrap_or_default(),
            cpu_wait: thread.map(|it| it.cpu_wait).unwrap_or_default(),
            time_slices: thread.map_or(0, |it| it.time_slices),
            iterations: totals.turns,
            packets: totals.rx_packets,
            stalls: totals.stalls,
        }
    });
    CounterSample {
        work: work.collect(),
        throttled_periods: cpu_limit::throttled_periods(),
        ..CounterSample::default()
    }
}

/// Returns a problem for each worker that has recently stalled, or delayed its packets for lack of
/// CPU time. The node stays ready, because the fast path forwards what a worker cannot.
pub(super) fn problems(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let Some(max_wait) = max_queue_wait() else {
        return Vec::new();
    };
    let totals = view.router.lock().workers.totals();
    let Some((window, recent)) = view.recent.delta(Instant::now(), sample(view)) else {
        return Vec::new();
    };
    let workers = recent.work.iter().zip(totals).enumerate();
    let problems = workers.filter_map(|(index, (work, totals))| {
        let load = RecentLoad {
            work: *work,
            throttled_periods: recent.throttled_periods,
            is_held_down: totals.is_held_down,
        };
        let (text, fix) = load.describe(max_wait)?;
        let text = format!("worker {index} {text} in the last {} s", window.as_secs());
        let problem = NodeProblem::minor(Subject::Worker, text, Some(fix));
        Some(problem.with_key(format!("worker {index} is starved")))
    });
    problems.collect()
}

/// The growth of one worker's counters.
struct RecentLoad {
    work: WorkerSample,
    throttled_periods: u64,
    is_held_down: bool,
}

impl RecentLoad {
    /// Returns the effect with its causes, and the fix. With a `max_wait` of 50 ms, a worker that
    /// has not stalled is reported from 10 throttled periods, or a mean wait of 2 ms.
    fn describe(&self, max_wait: Duration) -> Option<(String, String)> {
        let count = |it: u64| u32::try_from(it).unwrap_or(u32::MAX);
        let (work, periods) = (&self.work, self.throttled_periods);
        let is_throttled = LIMIT_PERIOD * count(periods) >= 20 * max_wait;
        let is_waiting = work.cpu_wait / count(work.time_slices).max(1) >= max_wait / 25;
        let effect = if self.is_held_down || work.stalls > 0 {
            "has stalled, so the fast path took over its flows"
        } else if work.packets >= MIN_PACKETS && (is_throttled || is_waiting) {
            "delays its packets"
        } else {
            return None;
        };
        let (mut causes, mut fixes) = (Vec::new(), Vec::new());
        if periods > 0 {
            causes.push(format!("a CPU limit throttled the agent {periods} times"));
            fixes.push("remove the agent's CPU limit");
        }
        if work.cpu_wait >= max_wait {
            let seconds = work.cpu_wait.as_secs_f64();
            causes.push(format!("it waited {seconds:.2} s for a CPU"));
            fixes.push("give the worker a CPU of its own (workers.cpus)");
        }
        if causes.is_empty() {
            causes.push("it was stopped or blocked".to_owned());
            fixes.push("check the node for swapping and for pauses of its virtual machine");
        }
        let causes = causes.join(", and ");
        Some((format!("{effect}: {causes}"), fixes.join("; ")))
    }
}
