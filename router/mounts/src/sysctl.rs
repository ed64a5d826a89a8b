//! Network sysctls, named by their path under `/proc/sys/net`, such as `ipv4/ip_forward`. They
//! apply to the calling thread's network namespace.
//!
//! In an unprivileged container `/proc/sys` is read-only, and runtimes allow no mounts there. The
//! host's `/proc/sys/net` can be mounted at any other path instead, and this module finds it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::find_mounts;

const DEFAULT_ROOT: &str = "/proc/sys/net";
/// A sysctl that every kernel has, used to test for write access.
const PROBE_SYSCTL: &str = "ipv4/conf/all/rp_filter";

/// The directory that contains the network sysctls. This is normally `/proc/sys/net`. If that path
/// is read-only and the same directory is also mounted elsewhere, the other path is used.
static ROOT: LazyLock<PathBuf> = LazyLock::new(|| {
    let read_only =
        |folder: &Path| match File::options().write(true).open(folder.join(PROBE_SYSCTL)) {
            Err(error) => error.kind() == ErrorKind::ReadOnlyFilesystem,
            Ok(_) => false,
        };
    let usual = PathBuf::from(DEFAULT_ROOT);
    if !read_only(&usual) {
        return usual;
    }
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut elsewhere = candidate_roots(&mounts).into_iter();
    let writable =
        elsewhere.find(|folder| folder.join(PROBE_SYSCTL).exists() && !read_only(folder));
    writable.unwrap_or(usual)
});

/// Returns every path at which `/proc/sys/net` is visible, according to the mount table.
fn candidate_roots(mounts: &str) -> Vec<PathBuf> {
    let seen = find_mounts(mounts, "proc").into_iter();
    let below = seen.filter_map(|(root, mount_point)| {
        let rest = Path::new("/sys/net").strip_prefix(root).ok()?;
        Some(mount_point.join(rest))
    });
    below.collect()
}

/// Returns the file path of the network sysctl `name`.
pub fn path(name: &str) -> PathBuf {
    ROOT.join(name)
}

/// Reads a network sysctl, and trims white space from the value.
///
/// # Errors
/// Returns the I/O error, for example if the sysctl does not exist.
pub fn read(name: &str) -> io::Result<String> {
    let text = fs::read_to_string(path(name))?;
    Ok(text.trim().to_owned())
}

/// Writes a network sysctl, without costing the host a route.
///
/// When any interface starts to forward IPv6, the kernel deletes the routes that all interfaces
/// have learned from router advertisements (`rt6_purge_dflt_routers`). It spares those with
/// `accept_ra` 2, so the interfaces that can have such routes get that value during the write.
///
/// # Errors
/// Returns the I/O error, with a suggested fix if the filesystem is read-only.
pub fn write(name: &str, value: &str) -> io::Result<()> {
    let purges = name.starts_with("ipv6/conf/") && name.ends_with("/forwarding") && value != "0";
    let spared = if purges { accepting_ra() } else { Vec::new() };
    let set_accept_ra = |value| {
        for file in &spared {
            // The interface may be gone.
            let _ = fs::write(file, value);
        }
    };
    set_accept_ra("2");
    let written = fs::write(path(name), value).map_err(add_mount_hint);
    set_accept_ra("1");
    written
}

/// Returns the `accept_ra` file of each interface that accepts router advertisements only because
/// it does not forward. For such an interface, the values 1 and 2 have the same effect.
fn accepting_ra() -> Vec<PathBuf> {
    let has = |file: &Path, value| fs::read(file).is_ok_and(|it| it.trim_ascii() == value);
    let entries = fs::read_dir(path("ipv6/conf")).into_iter().flatten();
    let interfaces = entries.flatten().map(|it| it.path());
    interfaces
        .filter(|it| !it.ends_with("all") && !it.ends_with("default"))
        .filter(|it| has(&it.join("accept_ra"), b"1") && has(&it.join("forwarding"), b"0"))
        .map(|it| it.join("accept_ra"))
        .collect()
}

/// Checks that the network sysctls are writable.
///
/// # Errors
/// Returns the I/O error, with a suggested fix if the filesystem is read-only.
pub fn check_writable() -> io::Result<()> {
    let opened = File::options().write(true).open(path(PROBE_SYSCTL));
    opened.map(drop).map_err(add_mount_hint)
}

fn add_mount_hint(error: io::Error) -> io::Error {
    if error.kind() != ErrorKind::ReadOnlyFilesystem {
        return error;
    }
    let text = format!(
        "{DEFAULT_ROOT} is read-only: mount the host's {DEFAULT_ROOT} at any other path in this \
         container"
    );
    io::Error::new(error.kind(), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_proc_sys_net_at_any_mount_point() {
        let mounts = "1 0 0:5 / /proc rw - proc proc rw\n\
                      2 1 0:5 /sys /proc/sys ro,nosuid - proc proc rw\n\
                      3 1 0:5 /bus /proc/bus ro,nosuid - proc proc rw\n\
                      4 0 0:6 /sys/net /run/settings rw shared:1 - proc proc rw\n\
                      5 0 0:7 /sys/net /elsewhere rw - ext4 /dev/x rw\n";
        let expected = ["/proc/sys/net", "/proc/sys/net", "/run/settings"];
        assert_eq!(candidate_roots(mounts), expected.map(PathBuf::from));
    }

    #[test]
    fn sysctls_are_read_by_name() {
        assert!(path("ipv4/ip_forward").ends_with("ipv4/ip_forward"));
        assert!(["0", "1"].contains(&read("ipv4/ip_forward").unwrap().as_str()));
        assert_eq!(read("no/such").unwrap_err().kind(), ErrorKind::NotFound);
        let error = add_mount_hint(ErrorKind::ReadOnlyFilesystem.into());
        assert!(error.to_string().contains("mount the host's"), "{error}");
        let other = add_mount_hint(ErrorKind::NotFound.into());
        assert!(!other.to_string().contains("mount"), "{other}");
    }
}
