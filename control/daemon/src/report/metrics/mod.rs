//! Builds the agent's Prometheus metrics.

mod cluster;
mod encryption;
mod memif;
mod tables;
mod traffic;

use viaduct_kubernetes::ApiCounters;
use viaduct_reconciler::DropCounters;
use viaduct_router::WorkerLiveness;

use super::ReportView;
use super::objects::object_problems;
use super::problems::problems;
use crate::cni::prefix_usage;
use crate::exposition::{Metrics, MonotonicCounters};
use crate::problem::Subject;
use crate::process::cpu_limit;
use crate::process::procfs::{NetDevCounters, ProcessUsage};

/// The data that is needed to build the metrics, in addition to the data in a [`ReportView`].
pub(crate) struct MetricsInputs<'a> {
    /// The counters of packets that nftables rules dropped.
    pub(crate) rule_drops: &'a DropCounters,
    /// The API server request statistics, or `None` if no API server is used.
    pub(crate) contact: Option<&'a ApiCounters>,
    pub(crate) process: &'a ProcessUsage,
    /// The traffic counters of the kernel's VXLAN devices.
    pub(crate) devices: &'a [(&'a str, NetDevCounters)],
}

/// Collects all metrics. `counters` holds the state that keeps counters monotonic between scrapes.
pub(crate) fn metrics(
    view: &ReportView<'_>,
    inputs: &MetricsInputs<'_>,
    counters: &mut MonotonicCounters,
) -> Metrics {
    counters.begin_scrape();
    let mut all = Metrics::default();
    node(&mut all, view);
    let sums = traffic::TrafficSums::from_view(view);
    traffic::interfaces(&mut all, view, &sums, inputs.devices, counters);
    traffic::drops(&mut all, view, &sums, inputs.rule_drops, counters);
    if view.config().metrics.as_ref().is_some_and(|it| it.per_pod) {
        traffic::pods(&mut all, view, counters);
    }
    memif::interfaces(&mut all, view, counters);
    workers(&mut all, view, inputs.process);
    tables::usage(&mut all, &super::tables::tables(view));
    cluster::routes(&mut all, view);
    cluster::kubernetes(&mut all, view, inputs.contact);
    cluster::services(&mut all, view);
    for feature in &view.features {
        feature.metrics(view.config(), &mut all);
    }
    if let Some(status) = &view.encryption {
        encryption::encryption(&mut all, status);
    }
    process(&mut all, inputs.process);
    all
}

fn node(all: &mut Metrics, view: &ReportView<'_>) {
    let config = view.config();
    let version = env!("CARGO_PKG_VERSION");
    all.gauge(
        "viaduct_build_info",
        "The agent's version and node name; always 1.",
    )
    .set([("node", &config.node.name), ("version", version)], 1u64);
    let problems = problems(view);
    let ready = !problems.iter().any(|it| it.not_ready);
    all.gauge("viaduct_ready", "Whether the agent is ready.")
        .set([], ready);
    let family = all.gauge(
        "viaduct_problems",
        "Problems that viaduct status shows, by subject.",
    );
    for subject in Subject::ALL {
        let count = problems.iter().filter(|it| it.subject == *subject).count();
        family.set([("subject", subject.name())], count);
    }
    all.gauge(
        "viaduct_object_problems",
        "Rejected or ignored parts of Kubernetes objects.",
    )
    .set([], object_problems(view).len());
    all.gauge(
        "viaduct_underlay_up",
        "Whether the underlay interface can be used.",
    )
    .set([], view.agent.underlay_problem.is_none());
    let family = all.gauge(
        "viaduct_free_addresses",
        "Unallocated pod addresses, by prefix of this node.",
    );
    for (index, network) in config.networks.iter().enumerate() {
        for space in prefix_usage(view.state, index) {
            let prefix = space.prefix.to_string();
            family.set(
                [("network", &network.name), ("prefix", &prefix)],
                space.free,
            );
        }
    }
}

fn workers(all: &mut Metrics, view: &ReportView<'_>, process: &ProcessUsage) {
    let router = view.router.lock();
    let (totals, health) = (router.workers.totals(), router.workers.health());
    drop(router);
    let names: Vec<String> = (0..totals.len()).map(|it| it.to_string()).collect();
    let family = all.gauge(
        "viaduct_worker_up",
        "Whether the worker is responding; if not, the kernel forwards its packets.",
    );
    for (name, it) in names.iter().zip(&health) {
        family.set([("worker", name)], it.state == WorkerLiveness::Alive);
    }
    let family = all.gauge(
        "viaduct_worker_heartbeat_age_seconds",
        "Time since the worker's last heartbeat.",
    );
    for (name, it) in names.iter().zip(&health) {
        if let Some(age) = it.heartbeat_age {
            family.set([("worker", name)], age.as_secs_f64());
        }
    }
    let family = all.counter(
        "viaduct_worker_cpu_seconds",
        "CPU time of the worker's thread.",
    );
    for (worker, thread) in &process.workers {
        let time = thread.stat.cpu.as_secs_f64();
        family.set([("worker", &worker.to_string())], time);
    }
    let family = all.counter(
        "viaduct_worker_cpu_wait_seconds",
        "Time for which the worker's thread was runnable, but waited for a CPU.",
    );
    for (worker, thread) in &process.workers {
        let time = thread.cpu_wait.as_secs_f64();
        family.set([("worker", &worker.to_string())], time);
    }
    all.counter(
        "viaduct_cpu_throttled_periods",
        "Periods in which a cgroup's CPU limit throttled the agent.",
    )
    .set([], cpu_limit::throttled_periods());
    let counters: [(_, _, fn(&_) -> u64); 7] = [
        (
            "viaduct_worker_turns",
            "Iterations of the worker's polling loop; received packets divided by this is the \
             mean batch size.",
            |it: &viaduct_router::WorkerTotals| it.turns,
        ),
        (
            "viaduct_worker_sleeps",
            "Times that the worker slept because it was idle.",
            |it| it.waits,
        ),
        (
            "viaduct_worker_received_packets",
            "Packets that the worker has received.",
            |it| it.rx_packets,
        ),
        (
            "viaduct_worker_uncached_packets",
            "Packets that missed the worker's flow cache.",
            |it| it.staged,
        ),
        (
            "viaduct_worker_short_fills",
            "Times that a fill ring was not fully refilled because no frames were free.",
            |it| it.short_fills,
        ),
        (
            "viaduct_worker_stalls",
            "Times that the worker left packets waiting for 50 ms, so that its flows moved to the \
             fast path.",
            |it| it.stalls,
        ),
        (
            "viaduct_worker_overflows",
            "Times that a queue of the worker was full, so that its flows moved to the fast path.",
            |it| it.overflows,
        ),
    ];
    for (name, help, count) in counters {
        let family = all.counter(name, help);
        for (worker, totals) in names.iter().zip(&totals) {
            family.set([("worker", worker)], count(totals));
        }
    }
    let frames = all.gauge("viaduct_worker_frames", "Frames that the worker owns.");
    for (worker, totals) in names.iter().zip(&totals) {
        frames.set([("worker", worker)], totals.frames);
    }
    let free = all.gauge(
        "viaduct_worker_free_frames",
        "Frames of the worker that are in no ring.",
    );
    for (worker, totals) in names.iter().zip(&totals) {
        free.set([("worker", worker)], totals.free_frames);
    }
}

/// Adds the standard `process_*` metrics, which generic dashboards expect.
fn process(all: &mut Metrics, process: &ProcessUsage) {
    if let Some(stat) = process.stat {
        all.counter(
            "process_cpu_seconds",
            "User and system CPU time of the process.",
        )
        .set([], stat.cpu.as_secs_f64());
        let gauges = [
            ("process_threads", "Threads of the process.", stat.threads),
            (
                "process_virtual_memory_bytes",
                "Size of the process's address space.",
                stat.virtual_memory,
            ),
            (
                "process_resident_memory_bytes",
                "Resident memory size of the process.",
                stat.resident_memory,
            ),
        ];
        for (name, help, value) in gauges {
            all.gauge(name, help).set([], value);
        }
    }
    if let Some(began) = process.start_time {
        all.gauge(
            "process_start_time_seconds",
            "Start time of the process, in Unix time.",
        )
        .set([], began);
    }
    let files = [
        (
            "process_open_fds",
            "File descriptors that are open.",
            process.open_files,
        ),
        (
            "process_max_fds",
            "Maximum number of open file descriptors.",
            process.max_files,
        ),
    ];
    for (name, help, value) in files {
        if let Some(value) = value {
            all.gauge(name, help).set([], value);
        }
    }
}
