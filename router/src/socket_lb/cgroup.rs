//! Finds the root of the cgroup2 hierarchy, which contains every process on the machine.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use crate::error::RouterError;
use crate::sys::mount_detached;
use viaduct_mounts::find_mounts;

/// Opens the root cgroup. If no suitable cgroup2 mount exists, creates a detached mount. That mount
/// lasts only while the returned file is open, so it needs no cleanup.
///
/// A host that is itself a container sees only part of the hierarchy. The highest visible cgroup is
/// then used, provided that it is above this process's own.
pub(super) fn open_root() -> Result<File, RouterError> {
    let doing = "cannot find the root of the cgroup hierarchy";
    let read = |path: &str| {
        let text = fs::read_to_string(path);
        text.map_err(|e| RouterError::new(doing, format!("{path}: {e}")))
    };
    let (mounts, own) = (read("/proc/self/mountinfo")?, read("/proc/self/cgroup")?);
    let own = own.lines().find_map(|line| line.strip_prefix("0::"));
    let own = own.unwrap_or("/");
    if let Some(mount_point) = highest_mount(&mounts, own) {
        return File::open(mount_point).map_err(|e| RouterError::new(doing, e.to_string()));
    }
    let mount = mount_detached(c"cgroup2")
        .map_err(|e| RouterError::new(doing, with_mount_hint(&e.to_string())))?;
    let root = PathBuf::from(format!("/proc/self/fd/{}", mount.as_raw_fd()));
    if own == "/" && !is_root(&root) {
        let why = "this process sees only its own cgroup and its descendants";
        return Err(RouterError::new(doing, with_mount_hint(why)));
    }
    File::open(root).map_err(|e| RouterError::new(doing, e.to_string()))
}

fn with_mount_hint(why: &str) -> String {
    format!(
        "{why}; mount the host's /sys/fs/cgroup into this container (a volume of type hostPath), or start it in the \
         host's cgroup namespace"
    )
}

/// Returns the cgroup2 mount point that exposes the highest cgroup in the hierarchy. Considers only
/// mounts of the root cgroup or of an ancestor of `own`, which is this process's cgroup.
fn highest_mount<'a>(mounts: &'a str, own: &str) -> Option<&'a Path> {
    let seen = find_mounts(mounts, "cgroup2").into_iter();
    let above = seen.filter(|(root, place)| is_above(root, own) || is_root(place));
    // A mount from outside this cgroup namespace shows a root such as `/../..`.
    let highest = above.max_by_key(|(root, _)| root.matches("..").count());
    highest.map(|(_, place)| place)
}

fn is_above(root: &str, own: &str) -> bool {
    root.starts_with("/..") || (root == "/" && own != "/")
}

/// Returns whether a directory is the true root cgroup, regardless of mounts and namespaces. Only
/// the root lacks `cgroup.events` (Linux `Documentation/admin-guide/cgroup-v2.rst`).
fn is_root(cgroup: &Path) -> bool {
    cgroup.join("cgroup.procs").exists() && !cgroup.join("cgroup.events").exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_the_highest_cgroup_above_our_own() {
        let mounts = "30 25 0:26 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      98 88 0:39 / /nowhere/own rw,relatime shared:44 - cgroup2 cgroup2 rw\n\
                      99 88 0:39 /../../.. /nowhere/host rw,relatime - cgroup2 cgroup2 rw\n\
                      97 88 0:39 /../.. /nowhere/pods rw,relatime - cgroup2 cgroup2 rw\nnone\n";
        let found =
            |mounts: &str, own| highest_mount(mounts, own).map(|it| it.display().to_string());
        assert_eq!(found(mounts, "/").as_deref(), Some("/nowhere/host"));
        let (first, _) = mounts.split_once("99 ").expect("a line");
        assert_eq!(found(first, "/"), None);
        assert_eq!(found(first, "/pods/1").as_deref(), Some("/nowhere/own"));
    }
}
