//! Sizes the host's conntrack table by the number of CPUs, with kube-proxy's default values.
//!
//! All network namespaces share the table, and only the initial namespace may resize it.

use std::fs;
use std::sync::LazyLock;

use viaduct_mounts::sysctl;

const MAX_SYSCTL: &str = "netfilter/nf_conntrack_max";
const BUCKETS_SYSCTL: &str = "netfilter/nf_conntrack_buckets";
/// A sysctl that exists only in the initial network namespace.
const INITIAL_NETNS_SYSCTL: &str = "core/netdev_max_backlog";

const ENTRIES_PER_CPU: usize = 32_768;
const MIN_ENTRIES: usize = 131_072;
const MAX_ENTRIES: usize = 1_048_576;
const ENTRIES_PER_BUCKET: usize = 4;

/// The number of online CPUs on the host. `available_parallelism` is not used, because it counts
/// only the CPUs that are available to the agent's container.
static HOST_CPUS: LazyLock<usize> =
    LazyLock::new(|| count_cpus(&fs::read_to_string("/proc/stat").unwrap_or_default()));

/// Returns the sysctls that set the size of the conntrack table, each paired with its minimum
/// value. The list is empty if the agent runs outside the initial network namespace, for example on
/// a node that is itself a container.
pub(crate) fn minimums() -> Vec<(&'static str, usize)> {
    // The file mode alone is not enough: early 5.10 kernels let every namespace write the limit.
    let is_writable =
        |name| fs::metadata(sysctl::path(name)).is_ok_and(|it| !it.permissions().readonly());
    if is_writable(INITIAL_NETNS_SYSCTL) && is_writable(MAX_SYSCTL) {
        minimums_for(*HOST_CPUS).into()
    } else {
        Vec::new()
    }
}

/// Returns the size of the conntrack table, or `None` if it is unlimited or conntrack is not loaded.
pub(crate) fn current() -> Option<u32> {
    let size = sysctl::read(MAX_SYSCTL).ok()?.trim().parse().ok();
    size.filter(|size| *size > 0)
}

/// Returns the number of conntrack entries, or `None` if conntrack is not loaded.
pub(crate) fn used() -> Option<u32> {
    let count = sysctl::read("netfilter/nf_conntrack_count").ok()?;
    count.trim().parse().ok()
}

/// Returns the timeout of a TCP state in seconds, or `None` if conntrack is not loaded.
pub(crate) fn tcp_timeout(state: &str) -> Option<u32> {
    let seconds = sysctl::read(&format!("netfilter/nf_conntrack_tcp_timeout_{state}")).ok()?;
    seconds.trim().parse().ok()
}

/// Returns the number of hash buckets, or `None` if conntrack is not loaded.
pub(crate) fn buckets() -> Option<u32> {
    sysctl::read(BUCKETS_SYSCTL).ok()?.trim().parse().ok()
}

fn minimums_for(cpus: usize) -> [(&'static str, usize); 2] {
    let entries = (cpus * ENTRIES_PER_CPU).clamp(MIN_ENTRIES, MAX_ENTRIES);
    [
        (MAX_SYSCTL, entries),
        (BUCKETS_SYSCTL, entries / ENTRIES_PER_BUCKET),
    ]
}

/// Counts the per-CPU lines in the text of `/proc/stat`.
fn count_cpus(stat: &str) -> usize {
    let suffixes = stat.lines().filter_map(|line| line.strip_prefix("cpu"));
    suffixes.filter(|it| !it.starts_with(' ')).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_grows_with_the_cpus_within_bounds() {
        let sizes = |cpus| minimums_for(cpus).map(|(_, value)| value);
        assert_eq!(sizes(0), [131_072, 32_768]);
        assert_eq!(sizes(12), [393_216, 98_304]);
        assert_eq!(sizes(256), [1_048_576, 262_144]);
        assert_eq!(count_cpus("cpu  3 4\ncpu0 1 2\ncpu7 2 2\nintr 9\n"), 2);
    }
}
