//! Reads this process's capabilities. Their numbers are in `include/uapi/linux/capability.h`.

use std::os::unix::fs::MetadataExt;

pub(crate) const NET_ADMIN: u32 = 12;
pub(crate) const NET_RAW: u32 = 13;
pub(crate) const IPC_LOCK: u32 = 14;
pub(crate) const SYS_ADMIN: u32 = 21;

/// Returns the bit mask of the effective capabilities. If it cannot be read, assumes all, because a
/// system call will report a missing one.
pub(crate) fn effective() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    parse(&status).unwrap_or(u64::MAX)
}

/// Returns whether the capabilities apply only inside a user namespace, as in a rootless container.
pub(crate) fn are_namespaced() -> bool {
    /// The fixed inode number of the initial user namespace.
    const PROC_USER_INIT_INO: u64 = 0xEFFF_FFFD;
    std::fs::metadata("/proc/self/ns/user").is_ok_and(|it| it.ino() != PROC_USER_INIT_INO)
}

fn parse(status: &str) -> Option<u64> {
    let mask = status.lines().find_map(|it| it.strip_prefix("CapEff:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

#[test]
fn parses_the_effective_capabilities() {
    assert_eq!(parse("Name:\tx\nCapEff:\t0000000000003000\n"), Some(0x3000));
    assert_eq!(parse("Name:\tx\n"), None);
}
