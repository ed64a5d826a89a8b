//! Reads this process's resource usage and interface counters from procfs (proc(5)).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use rustix::param::{clock_ticks_per_second, page_size};

/// The resource usage of this process. A field is `None` if it could not be read.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ProcessUsage {
    pub(crate) stat: Option<ProcStat>,
    /// The start time, in seconds since the Unix epoch.
    pub(crate) start_time: Option<f64>,
    pub(crate) open_files: Option<u64>,
    pub(crate) max_files: Option<u64>,
    /// The statistics of each worker thread, by worker index.
    pub(crate) workers: BTreeMap<usize, ThreadUsage>,
}

/// A thread's CPU usage and affinity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ThreadUsage {
    pub(crate) stat: ProcStat,
    /// The only CPU on which the thread may run. A change of the cpuset can override its pinning.
    pub(crate) pinned_cpu: Option<usize>,
    /// The time for which the thread was runnable but did not run, and the number of times that it
    /// got a CPU (Documentation/scheduler/sched-stats.rst). Both are zero without `SCHED_INFO`.
    pub(crate) cpu_wait: Duration,
    pub(crate) time_slices: u64,
}

impl ThreadUsage {
    fn read(directory: &Path, stat: ProcStat) -> Self {
        let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap_or_default();
        let status = read("status");
        let mut lines = status.lines();
        let allowed = lines.find_map(|it| it.strip_prefix("Cpus_allowed_list:"));
        let schedstat = read("schedstat");
        let field = |index| schedstat.split_whitespace().nth(index)?.parse::<u64>().ok();
        Self {
            stat,
            cpu_wait: Duration::from_nanos(field(1).unwrap_or(0)),
            time_slices: field(2).unwrap_or(0),
            pinned_cpu: allowed.and_then(|it| it.trim().parse().ok()),
        }
    }
}

/// The parsed fields of a process's or thread's `stat` file in procfs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcStat {
    /// The total user and system CPU time.
    pub(crate) cpu: Duration,
    pub(crate) threads: u64,
    /// The start time, relative to boot.
    start_time: Duration,
    /// The virtual memory size, in bytes.
    pub(crate) virtual_memory: u64,
    /// The resident set size, in bytes.
    pub(crate) resident_memory: u64,
    /// The CPU on which the task last ran.
    pub(crate) last_cpu: u64,
}

impl ProcStat {
    fn parse(text: &str) -> Option<Self> {
        // The command name may contain spaces and parentheses.
        let fields = text.rsplit_once(')')?.1.split_whitespace();
        let fields: Vec<u64> = fields.map(|it| it.parse().unwrap_or(0)).collect();
        // Field numbers are those of proc(5).
        let field = |number: usize| fields.get(number - 3).copied();
        let time = |ticks: u64| {
            let each = clock_ticks_per_second().max(1);
            let rest = Duration::from_secs(ticks % each);
            Duration::from_secs(ticks / each) + rest / u32::try_from(each).unwrap_or(u32::MAX)
        };
        Some(Self {
            cpu: time(field(14)? + field(15)?),
            threads: field(20)?,
            start_time: time(field(22)?),
            virtual_memory: field(23)?,
            resident_memory: field(24)? * page_size() as u64,
            last_cpu: field(39)?,
        })
    }
}

impl ProcessUsage {
    /// Reads the current resource usage from procfs.
    pub(crate) fn read() -> Self {
        let read = |path: &str| fs::read_to_string(path).ok();
        let stat = read("/proc/self/stat").and_then(|it| ProcStat::parse(&it));
        let booted = read("/proc/stat").and_then(|it| parse_boot_time(&it));
        let files = fs::read_dir("/proc/self/fd").ok();
        Self {
            stat,
            start_time: stat
                .zip(booted)
                .map(|(it, booted)| (booted + it.start_time).as_secs_f64()),
            open_files: files.map(|it| it.count() as u64),
            max_files: getrlimit(Resource::RLIMIT_NOFILE).ok().map(|it| it.0),
            workers: worker_stats(),
        }
    }
}

/// Parses the boot time, relative to the Unix epoch, from the text of `/proc/stat`.
fn parse_boot_time(stat: &str) -> Option<Duration> {
    let mut lines = stat.lines();
    let seconds = lines.find_map(|line| line.strip_prefix("btime "))?;
    Some(Duration::from_secs(seconds.trim().parse().ok()?))
}

/// Reads the statistics of each worker thread, by worker index.
pub(crate) fn worker_stats() -> BTreeMap<usize, ThreadUsage> {
    let all = fs::read_dir("/proc/self/task").into_iter().flatten();
    let thread = |entry: fs::DirEntry| {
        let text = fs::read_to_string(entry.path().join("stat")).ok()?;
        let name = text.split_once('(')?.1.rsplit_once(')')?.0;
        let number = name.strip_prefix("worker-")?.parse().ok()?;
        let stat = ProcStat::parse(&text)?;
        Some((number, ThreadUsage::read(&entry.path(), stat)))
    };
    all.flatten().filter_map(thread).collect()
}

/// An interface's RX and TX counters, each as `[packets, bytes]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetDevCounters {
    pub(crate) received: [u64; 2],
    pub(crate) sent: [u64; 2],
}

/// Reads the counters of the named interfaces in this thread's network namespace. Skips missing
/// interfaces.
pub(crate) fn interface_counters<'a>(names: &'a [String]) -> Vec<(&'a str, NetDevCounters)> {
    let text = fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    let of = |name: &'a String| Some((name.as_str(), parse_net_dev(&text, name)?));
    names.iter().filter_map(of).collect()
}

fn parse_net_dev(text: &str, name: &str) -> Option<NetDevCounters> {
    let mut lines = text.lines().filter_map(|line| line.split_once(':'));
    let (_, counts) = lines.find(|(it, _)| it.trim() == name)?;
    let counts: Vec<u64> = counts
        .split_whitespace()
        .filter_map(|it| it.parse().ok())
        .collect();
    Some(NetDevCounters {
        received: [*counts.get(1)?, *counts.first()?],
        sent: [*counts.get(9)?, *counts.get(8)?],
    })
}

/// Sums a column of a file in `/proc/net/stat`. The text has a header line, and one line of
/// hexadecimal counters per CPU (`ct_cpu_seq_show`, `net/netfilter/nf_conntrack_standalone.c`).
pub(crate) fn sum_column(statistics: &str, name: &str) -> Option<u64> {
    let mut lines = statistics.lines();
    let mut names = lines.next()?.split_whitespace();
    let column = names.position(|it| it == name)?;
    let counts = lines.map(|line| {
        let count = line.split_whitespace().nth(column)?;
        u64::from_str_radix(count, 16).ok()
    });
    counts.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_usage_of_this_process() {
        let process = ProcessUsage::read();
        let stat = process.stat.expect("the kernel says it");
        assert!(stat.resident_memory > 0 && stat.virtual_memory >= stat.resident_memory);
        assert!(process.start_time > Some(1.0e9), "{process:?}");
        assert!(process.open_files > Some(2) && process.max_files >= process.open_files);
        assert!(stat.threads > 0);
    }

    #[test]
    fn command_names_may_contain_spaces_and_parentheses() {
        let text = format!("1 (a) b ( c) S 1{}", " 7".repeat(40));
        let stat = ProcStat::parse(&text).expect("it can be read");
        assert_eq!((stat.threads, stat.virtual_memory), (7, 7));
    }

    #[test]
    fn an_interface_is_found_by_its_whole_name() {
        let text = "Inter-|   Receive\n face |bytes    packets\n    lo: 1 2 0 0 0 0 0 0 3 4 0 0 0 0 0 0\n\
                    viaduct.1:5 6 0 0 0 0 0 0 7 8 0 0 0 0 0 0\n";
        let found = parse_net_dev(text, "viaduct.1").expect("it is there");
        assert_eq!((found.received, found.sent), ([6, 5], [8, 7]));
        assert_eq!(parse_net_dev(text, "viaduct"), None);
    }
}
