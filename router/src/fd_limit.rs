//! Keeps pod interfaces from using up the process's file descriptors.

use std::fs;

use crate::error::{RouterError, soft_limit};

/// The number of descriptors reserved for control socket clients, eBPF programs and files.
const RESERVED_FDS: usize = 24;

/// Checks that `needed` more file descriptors can be opened while still leaving `RESERVED_FDS`
/// descriptors free.
///
/// # Errors
/// Fails if too few remain. If the limit or the usage cannot be read, the check passes, and the
/// kernel reports any shortage later.
pub(crate) fn check_fd_headroom(context: &str, needed: usize) -> Result<(), RouterError> {
    let max_open = soft_limit("Max open files").and_then(|most| most.parse().ok());
    let (Some(most), Ok(open)) = (max_open, fs::read_dir("/proc/self/fd")) else {
        return Ok(());
    };
    let open = open.count();
    if fits(open, needed, most) {
        return Ok(());
    }
    Err(RouterError::new(
        context,
        format!(
            "{open} of {most} files are open (RLIMIT_NOFILE), and the last {RESERVED_FDS} are \
             reserved; raise the limit (LimitNOFILE= of the unit, ulimit -n)"
        ),
    ))
}

fn fits(open: usize, needed: usize, max_open: usize) -> bool {
    open.saturating_add(needed).saturating_add(RESERVED_FDS) <= max_open
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_descriptors_stay_free() {
        assert!(fits(100, 2, 100 + 2 + RESERVED_FDS));
        assert!(!fits(100, 3, 100 + 2 + RESERVED_FDS));
        assert!(!fits(usize::MAX, 1, 1024));
        check_fd_headroom("cannot test", 1).expect("room");
        let error = check_fd_headroom("cannot test", usize::MAX).expect_err("too many");
        assert!(error.to_string().contains("RLIMIT_NOFILE"), "{error}");
    }
}
