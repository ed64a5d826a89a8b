//! The throttling of this process by a cgroup's CPU limit (Documentation/scheduler/sched-bwc.rst).

use std::fs;
use std::path::Path;

/// Returns the number of periods in which a limit has throttled this process's cgroup v1 or v2.
/// The limit may be that of an ancestor, such as the pod.
pub(crate) fn throttled_periods() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let hierarchies = groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let mount = match controllers {
            "" => "/sys/fs/cgroup",
            _ if controllers.split(',').any(|name| name == "cpu") => "/sys/fs/cgroup/cpu",
            _ => return None,
        };
        Some((mount, Path::new(path)))
    });
    // In a container the path can be the host's, with the container's cgroup mounted at the root.
    let files = hierarchies.flat_map(|(mount, path)| {
        let groups = path.ancestors();
        groups.map(move |it| format!("{mount}{}/cpu.stat", it.display()))
    });
    let counts = files.filter_map(|file| {
        let text = fs::read_to_string(file).ok()?;
        let mut lines = text.lines();
        let count = lines.find_map(|it| it.strip_prefix("nr_throttled "))?;
        count.parse::<u64>().ok()
    });
    counts.sum()
}
