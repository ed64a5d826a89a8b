//! `viaduct mount-bpffs`: mounts the BPF filesystem on hosts that lack it.
//!
//! Pins last only as long as their filesystem. A mount in the agent's own container would detach
//! the eBPF programs at every restart, so an init container mounts it for the host instead.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};

/// The mount point that the kernel provides for bpffs.
pub const MOUNT_POINT: &str = "/sys/fs/bpf";

/// Mounts bpffs at [`MOUNT_POINT`], with systemd's options. Returns `false` if it is already
/// mounted.
///
/// # Errors
/// If the mount fails, or would be invisible to the host.
pub fn ensure_mounted() -> anyhow::Result<bool> {
    let found = statfs(MOUNT_POINT).with_context(|| format!("cannot access {MOUNT_POINT}"))?;
    if found.filesystem_type() == BPF_FS_MAGIC {
        return Ok(false);
    }
    let table = fs::read_to_string("/proc/self/mountinfo").context("cannot list the mounts")?;
    ensure!(
        !is_unshared_volume(&table),
        "a mount at {MOUNT_POINT} would not propagate to the host, and would end with this \
         container: set `mountPropagation: Bidirectional` on the volume"
    );
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let target = Path::new(MOUNT_POINT);
    mount(Some("bpf"), target, Some("bpf"), flags, Some("mode=700")).with_context(|| {
        format!("cannot mount bpffs at {MOUNT_POINT} (this needs root, or a privileged container)")
    })?;
    Ok(true)
}

/// Returns an explanation and the remedy if this process runs under `ip netns exec`. That command
/// mounts a private sysfs, and gives the namespace's name as its source.
pub fn netns_exec_advice() -> Option<String> {
    let table = fs::read_to_string("/proc/self/mountinfo").ok()?;
    let sys = (table.lines()).rfind(|it| it.split(' ').nth(4) == Some("/sys"))?;
    let name = sys.split_once(" - sysfs ")?.1.split(' ').next()?;
    let netns = format!("/run/netns/{name}");
    Path::new(&netns).is_file().then(|| {
        format!(
            "`ip netns exec` hides the host's {MOUNT_POINT}, and a mount made under it ends with \
             the command; use `nsenter --net={netns} viaduct ...` instead"
        )
    })
}

/// Returns whether [`MOUNT_POINT`] is a bind mount that does not propagate mounts to its source.
/// `mountinfo` has the format of proc_pid_mountinfo(5).
fn is_unshared_volume(mountinfo: &str) -> bool {
    let mut mounts = mountinfo.lines().filter_map(|it| it.split(" - ").next());
    let top = mounts.rfind(|it| it.split(' ').nth(4) == Some(MOUNT_POINT));
    top.is_some_and(|it| !it.contains(" shared:") || it.contains(" master:"))
}
