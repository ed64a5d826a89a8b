//! Checks this process's capabilities, system calls, resource limits and available memory.

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};
use viaduct_api::finding::Finding;
use viaduct_router::{RouterOptions, denied_system_calls};

use crate::process::capabilities::{self, IPC_LOCK, NET_ADMIN, NET_RAW, SYS_ADMIN};
use crate::process::memory;

/// The capabilities that the agent needs, each with its name and its purpose.
const NEEDED: [(u32, &str, &str); 3] = [
    (
        NET_ADMIN,
        "CAP_NET_ADMIN",
        "to attach XDP, and to create devices and routes",
    ),
    (NET_RAW, "CAP_NET_RAW", "to open AF_XDP sockets"),
    (
        SYS_ADMIN,
        "CAP_SYS_ADMIN",
        "to load eBPF programs, and to create the network namespace for the workers' veths",
    ),
];

/// Reports missing capabilities, and hard resource limits that are too low.
pub(crate) fn findings(options: &RouterOptions, pods: usize) -> Vec<Finding> {
    let mut findings = Vec::new();
    if capabilities::are_namespaced() {
        findings.push(Finding::error(
            "this process is in a user namespace, whose capabilities cannot load eBPF programs: \
             run as the host's root, not in a rootless container or with `hostUsers: false`",
        ));
    }
    let has = capabilities::effective();
    for (bit, name, why) in NEEDED {
        if has & (1 << bit) == 0 {
            findings.push(Finding::error(format!(
                "{name} is missing: it is needed {why}; run as root, or grant it"
            )));
        }
    }
    if has & (1 << IPC_LOCK) == 0
        && let Ok((_, hard)) = getrlimit(Resource::RLIMIT_MEMLOCK)
    {
        findings.extend(check_memlock_limit(options, hard));
    }
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        findings.extend(check_nofile_limit(options, pods, hard));
    }
    findings
}

/// Reports the system calls that fail although the process has its capabilities.
pub(crate) fn check_system_calls() -> Vec<Finding> {
    let denied = denied_system_calls().into_iter();
    let findings = denied.map(|(name, error)| {
        Finding::error(format!(
            "the system call {name} fails: {error}; check the seccomp profile, the AppArmor or \
             SELinux policy, and the kernel's configuration"
        ))
    });
    findings.collect()
}

fn check_memlock_limit(options: &RouterOptions, hard: u64) -> Option<Finding> {
    let wanted = options.frame_bytes().saturating_mul(options.workers as u64);
    (hard != RLIM_INFINITY && hard < wanted).then(|| {
        Finding::error(format!(
            "{} of packet buffers exceed the locked memory limit (RLIMIT_MEMLOCK, {}): raise the \
             hard limit (LimitMEMLOCK= of the unit, ulimit -Hl), grant CAP_IPC_LOCK, or reduce \
             workers.count",
            megabytes(wanted),
            megabytes(hard)
        ))
    })
}

/// Checks that the hard `RLIMIT_NOFILE` limit, `hard`, is high enough. Each worker needs several
/// file descriptors, and each pod needs at least one socket. Further descriptors are needed for
/// netlink, clients and the scan of the host's firewall.
fn check_nofile_limit(options: &RouterOptions, pods: usize, hard: u64) -> Option<Finding> {
    let per_pod = if options.af_xdp { 4 } else { 2 };
    let wanted = 64 + 8 * options.workers as u64 + per_pod * pods as u64;
    (hard < wanted).then(|| {
        Finding::warning(format!(
            "this process may open {hard} files (RLIMIT_NOFILE); {pods} pods and {} workers need \
             about {wanted}: raise the hard limit (LimitNOFILE= of the unit, ulimit -Hn), or pods \
             will use the kernel fallback",
            options.workers
        ))
    })
}

/// Checks that the host and the cgroup have enough free memory for the datapath.
pub(crate) fn check_memory(options: &RouterOptions, pods: usize) -> Option<Finding> {
    too_little_memory(options, pods, memory::available()?)
}

fn too_little_memory(options: &RouterOptions, pods: usize, available: u64) -> Option<Finding> {
    let wanted = options.memory(pods);
    let text = format!(
        "{} workers with room for {} pods need {} of memory, and {} are available: reduce workers.count or \
         workers.max_pods, or ebpf.max_flows",
        options.workers,
        options.max_pods,
        megabytes(wanted),
        megabytes(available)
    );
    if wanted > available {
        Some(Finding::error(text))
    } else if wanted > available / 2 {
        Some(Finding::warning(text))
    } else {
        None
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn options(workers: usize, max_pods: usize) -> RouterOptions {
        RouterOptions {
            underlay: viaduct_router::AttachHook::Xdp,
            fast_path: true,
            not_xdp: None,
            af_xdp: true,
            lacks_fallback: false,
            memif_budget: None,
            clsact: false,
            flows: true,
            native_routing: false,
            fast_node_ports: false,
            locks_all_pods: false,
            workers,
            cpus: None,
            adaptive: true,
            batch_delay: Duration::ZERO,
            max_pods,
            flow_cache: 4096,
            max_flows: viaduct_router::MIN_DEFAULT_FLOWS,
            heartbeat_timeout: Duration::from_secs(1),
            xdp_mode: None,
            zero_copy: false,
            nic: viaduct_router::NicProperties::default(),
            max_queues: None,
            fail_closed: false,
            pins: "/none".into(),
        }
    }

    #[test]
    fn insufficient_memory_and_limits_are_reported() {
        let many = options(48, 1024);
        let finding = too_little_memory(&many, 10, 1 << 30).expect("refused");
        assert!(
            finding.is_error() && finding.cause.contains("workers.max_pods"),
            "{finding:?}"
        );
        let much = too_little_memory(&many, 10, 2 << 30).expect("a warning");
        assert!(!much.is_error(), "{much:?}");
        assert_eq!(too_little_memory(&options(1, 16), 10, 4 << 30), None);
        assert!(check_memlock_limit(&options(1, 16), 8 << 20).is_some());
        assert_eq!(check_memlock_limit(&options(1, 16), RLIM_INFINITY), None);
        assert!(check_nofile_limit(&options(1, 110), 110, 64).is_some_and(|it| !it.is_error()));
        assert_eq!(check_nofile_limit(&options(1, 110), 110, 1024), None);
    }
}
