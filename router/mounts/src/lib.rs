//! Finds mounts of kernel filesystems, and reads and writes network sysctls. Both also work inside
//! a container. [`find_mounts`] parses the mount table, and the [`sysctl`] module uses that
//! function. [`lease`] detects the writers of a file, and [`state_files`] tracks failed writes.

use std::path::Path;

pub mod lease;
pub mod state_files;
pub mod sysctl;

/// Returns the root and the mount point of each mount of type `fs_type`, in mount order.
/// `mountinfo` is the content of `/proc/self/mountinfo` (proc_pid_mountinfo(5)).
pub fn find_mounts<'a>(mountinfo: &'a str, fs_type: &str) -> Vec<(&'a str, &'a Path)> {
    let lines = mountinfo.lines().filter_map(|line| {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut words = mount.split(' ').skip(3);
        let (root, mount_point) = (words.next()?, words.next()?);
        (filesystem.split(' ').next() == Some(fs_type)).then_some((root, Path::new(mount_point)))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_mounts_by_filesystem_type() {
        let text = "30 25 0:26 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                    98 88 0:39 / /nowhere/own rw,relatime shared:44 - cgroup2 cgroup2 rw\n\
                    99 88 0:39 /../../.. /nowhere/host rw,relatime - cgroup2 cgroup2 rw\nnone\n";
        let found = [
            ("/", Path::new("/nowhere/own")),
            ("/../../..", Path::new("/nowhere/host")),
        ];
        assert_eq!(find_mounts(text, "cgroup2"), found);
        assert_eq!(find_mounts(text, "proc"), []);
    }
}
