//! The memory that the host and the cgroup give this process.

use std::fs;

use viaduct_router::MIN_DEFAULT_FLOWS;

/// Returns the number of bytes that this process can still allocate.
pub(crate) fn available() -> Option<u64> {
    let info = fs::read_to_string("/proc/meminfo").ok()?;
    let available = parse_meminfo(&info, "MemAvailable:")?;
    Some(cgroup_memory().map_or(available, |it| it.0.min(available)))
}

/// Returns the default of `ebpf.max_flows`. The table counts against the agent's memory limit.
pub(crate) fn default_max_flows() -> u32 {
    let info = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = parse_meminfo(&info, "MemTotal:").unwrap_or(0);
    flows_for(cgroup_memory().map_or(total, |it| it.1.min(total)))
}

/// Returns one entry per 128 KiB. The steps of 8 GiB keep small changes from resizing the table.
fn flows_for(memory: u64) -> u32 {
    let steps = u32::try_from((memory >> 32).div_ceil(2)).unwrap_or(u32::MAX);
    MIN_DEFAULT_FLOWS.max(steps.min(8) << 16)
}

/// Returns the bytes left under this process's cgroup v1 or v2 memory limit, and that limit.
fn cgroup_memory() -> Option<(u64, u64)> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let number =
        |path: String| -> Option<u64> { fs::read_to_string(path).ok()?.trim().parse().ok() };
    let left = groups.lines().filter_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        let (folder, most, used) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max", "memory.current"),
            _ if controllers.split(',').any(|name| name == "memory") => (
                "/sys/fs/cgroup/memory",
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
            ),
            _ => return None,
        };
        // In a container the path is the host's, and the container's cgroup is mounted at the root.
        let at = |path: &str| {
            let most = number(format!("{folder}{path}/{most}"))?;
            let used = number(format!("{folder}{path}/{used}"))?;
            Some((most.saturating_sub(used), most))
        };
        at(path).or_else(|| at(""))
    });
    left.min()
}

/// Parses one line from the text of `/proc/meminfo`, in bytes.
fn parse_meminfo(info: &str, label: &str) -> Option<u64> {
    let line = info.lines().find_map(|line| line.strip_prefix(label))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kilobytes.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flow_table_follows_the_memory_within_bounds() {
        let sizes = [0, 16, 23, 31, 64, 2048].map(|gib| flows_for(gib << 30) >> 10);
        assert_eq!(sizes, [128, 128, 192, 256, 512, 512]);
    }

    #[test]
    fn parses_available_memory() {
        assert_eq!(
            parse_meminfo("MemFree: 1 kB\nMemAvailable:    2048 kB\n", "MemAvailable:"),
            Some(2 << 20)
        );
        assert_eq!(parse_meminfo("MemAvailable: x kB\n", "MemAvailable:"), None);
    }
}
