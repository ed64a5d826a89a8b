//! The error type for datapath setup and control operations.

use std::fs;
use std::io;

/// A failed datapath operation and its cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{context}: {cause}")]
pub struct RouterError {
    context: String,
    cause: String,
}

impl RouterError {
    pub(crate) fn new(context: impl Into<String>, cause: impl Into<String>) -> Self {
        Self {
            context: context.into(),
            cause: cause.into(),
        }
    }
}

/// Formats a system call error, and names the resource limit or missing capability that caused the
/// error. `umem_bytes` is the amount of memory that the call tried to lock.
pub(crate) fn describe_os_error(error: &io::Error, umem_bytes: u64) -> String {
    let locked = || match soft_limit("Max locked memory") {
        Some(limit) => format!("RLIMIT_MEMLOCK is {limit} bytes"),
        None => "RLIMIT_MEMLOCK".to_owned(),
    };
    let megabytes = umem_bytes.div_ceil(1 << 20);
    match error.raw_os_error() {
        // `xdp_umem_account_pages` of Linux `net/xdp/xdp_umem.c`.
        Some(libc::ENOBUFS) if umem_bytes > 0 => format!(
            "{error}: its {megabytes} MB of frames are more memory than this user may lock ({}); raise it \
             (LimitMEMLOCK= of the unit, ulimit -l), grant CAP_IPC_LOCK, or reduce workers.max_pods",
            locked()
        ),
        Some(libc::ENOMEM) if umem_bytes > 0 => format!(
            "{error}: not enough memory for its {megabytes} MB of frames; add memory, or reduce \
             workers.count or workers.max_pods"
        ),
        Some(libc::EMFILE) => format!(
            "{error}: RLIMIT_NOFILE is {}; raise it (LimitNOFILE= of the unit, ulimit -n)",
            soft_limit("Max open files").unwrap_or_default()
        ),
        Some(libc::ENFILE) => {
            format!("{error}: the system-wide limit on open files is reached (fs.file-max)")
        }
        Some(libc::EPERM | libc::EACCES) => {
            format!("{error}: CAP_NET_RAW, CAP_NET_ADMIN and CAP_BPF (or CAP_SYS_ADMIN) are needed")
        }
        _ => error.to_string(),
    }
}

/// Returns this process's current soft limit of the given name, from `/proc/self/limits` (proc(5)).
pub(crate) fn soft_limit(name: &str) -> Option<String> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let rest = limits.lines().find_map(|line| line.strip_prefix(name))?;
    Some(rest.split_whitespace().next()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_exceeded_limit() {
        let of = |number, frames| describe_os_error(&io::Error::from_raw_os_error(number), frames);
        let message = of(libc::ENOBUFS, 53 << 20);
        assert!(
            message.contains("53 MB") && message.contains("RLIMIT_MEMLOCK is "),
            "{message}"
        );
        assert!(of(libc::ENOMEM, 1).contains("1 MB"));
        let message = of(libc::EMFILE, 0);
        assert!(
            message.contains("RLIMIT_NOFILE is ") && !message.contains("is ;"),
            "{message}"
        );
        assert!(of(libc::EPERM, 0).contains("CAP_BPF"));
        // A queue's ring locks no UMEM frames, so the error must not blame the memlock limit.
        assert!(!of(libc::ENOBUFS, 0).contains("MEMLOCK"));
    }
}
