//! Places the workers and their memory on NUMA nodes.

use std::cmp::Reverse;
use std::fs;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

const THIS_THREAD: Pid = Pid::from_raw(0);

/// Parses a list of CPUs in the kernel's format, such as `0-3,8`.
pub(super) fn parse_cpu_list(text: &str) -> Vec<usize> {
    let ranges = text.trim().split(',').filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<usize>().ok()?..=last.parse().ok()?)
    });
    ranges.flatten().collect()
}

/// Chooses one of the `allowed` CPUs for each worker, and prefers those that are `local` to the
/// NIC. It starts with the last, because the first CPUs tend to get the host's own work. Workers
/// share a CPU only if all are taken.
pub(super) fn choose_cpus(allowed: &[usize], local: &[usize], workers: usize) -> Vec<usize> {
    let mut cpus = allowed.to_vec();
    cpus.sort_by_key(|cpu| Reverse((local.contains(cpu), *cpu)));
    cpus.into_iter().cycle().take(workers).collect()
}

/// The CPUs of each NUMA node that has any.
#[derive(Debug)]
pub(super) struct NumaNodes(Vec<Vec<usize>>);

impl NumaNodes {
    pub(super) fn read() -> Self {
        let entries = fs::read_dir("/sys/devices/system/node").into_iter();
        let entries = entries.flatten().flatten();
        let lists = entries.filter_map(|it| fs::read_to_string(it.path().join("cpulist")).ok());
        let nodes = lists.map(|it| parse_cpu_list(&it));
        Self(nodes.filter(|it| !it.is_empty()).collect())
    }

    /// Moves the calling thread to the node of `cpu`, until the result is dropped. The kernel
    /// allocates a thread's new pages on its current node, and never migrates those of a UMEM.
    ///
    /// Returns `None` on a machine with one node, or if the thread may not run on that node.
    pub(super) fn visit(&self, cpu: usize) -> Option<NodeVisit> {
        let node = self.0.iter().find(|it| it.contains(&cpu));
        let node = node.filter(|_| self.0.len() > 1)?;
        let before = sched_getaffinity(THIS_THREAD).ok()?;
        let mut during = CpuSet::new();
        for cpu in node.iter().filter(|it| before.is_set(**it) == Ok(true)) {
            during.set(*cpu).ok()?;
        }
        sched_setaffinity(THIS_THREAD, &during).ok()?;
        Some(NodeVisit { before })
    }
}

/// Restores its thread's CPU affinity when it is dropped.
pub(super) struct NodeVisit {
    before: CpuSet,
}

impl Drop for NodeVisit {
    fn drop(&mut self) {
        // This fails only if the cpuset has lost all of these CPUs, which resets the affinity.
        let _ = sched_setaffinity(THIS_THREAD, &self.before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_get_the_last_allowed_cpus_of_the_nics_node() {
        for (machine, allowed, local, expected) in [
            ("one node", "0-7", "0-7\n", &[7, 6][..]),
            ("a virtual NIC", "0-7", "", &[7, 6]),
            ("the NIC on node 0", "0-15", "0-7\n", &[7, 6]),
            ("the NIC on node 1", "0-15", "8-15", &[15, 14]),
            ("hyperthreads", "0-15", "0-3,8-11", &[11, 10, 9, 8, 3]),
            ("interleaved nodes", "0-7", "0,2,4,6", &[6, 4, 2]),
            ("a cpuset across nodes", "6-9", "0-7", &[7, 6, 9]),
            ("a cpuset on the other node", "8-11", "0-7", &[11, 10]),
            ("more workers than CPUs", "0-1", "0", &[0, 1, 0]),
        ] {
            let [allowed, local] = [allowed, local].map(parse_cpu_list);
            let chosen = choose_cpus(&allowed, &local, expected.len());
            assert_eq!(chosen, expected, "{machine}");
        }
    }

    #[test]
    fn a_visit_confines_the_thread_until_it_ends() {
        let affinity = || {
            let cpus = core_affinity::get_core_ids().unwrap();
            cpus.iter().map(|it| it.id).collect::<Vec<_>>()
        };
        let allowed = affinity();
        let (first, absent) = (allowed[0], CpuSet::count() - 1);
        assert!(NumaNodes(vec![vec![first]]).visit(first).is_none());
        let nodes = NumaNodes(vec![vec![absent], vec![first]]);
        assert!(nodes.visit(absent).is_none());
        let visit = nodes.visit(first);
        assert_eq!(affinity(), [first]);
        drop(visit);
        assert_eq!(affinity(), allowed);
    }
}
