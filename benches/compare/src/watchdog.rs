//! Cleans up even if this process is killed. A shell script in a separate session waits for this
//! process to exit, and then removes every resource whose name has this process's prefix.

use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use anyhow::Context;

/// Where BPF objects are pinned.
pub(crate) const BPFFS: &str = "/sys/fs/bpf";
const SCRIPT: &str = include_str!("../../../tests/common/watchdog.sh");

/// The child process that runs the cleanup script. The benchmark process holds a pipe to the
/// script's stdin. That pipe closes when the benchmark exits for any reason, which triggers the
/// cleanup.
static WATCHDOG: OnceLock<Child> = OnceLock::new();

/// Returns the name prefix of all resources that this process creates.
pub(crate) fn prefix() -> String {
    format!("vdc{}-", std::process::id())
}

pub(crate) fn start() -> anyhow::Result<()> {
    if WATCHDOG.get().is_some() {
        return Ok(());
    }
    let child = Command::new("setsid")
        .args(["sh", "-c", SCRIPT, "watchdog", &prefix()])
        .arg(std::env::temp_dir())
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot run setsid, which cleans up after this program")?;
    let _ = WATCHDOG.set(child);
    Ok(())
}
