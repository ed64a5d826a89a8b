//! A watchdog process that removes a test's resources, even if the test is killed.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use super::BPFFS;

/// The watchdog process, with the write end of its stdin pipe. That descriptor is CLOEXEC, so the
/// pipe closes when the test process exits for any reason.
static WATCHDOG: OnceLock<Child> = OnceLock::new();

/// Returns the name prefix of all resources that this process creates.
pub(super) fn prefix() -> String {
    prefix_of(std::process::id())
}

pub fn prefix_of(pid: u32) -> String {
    format!("vdt{pid}-")
}

/// Marks a command so that the watchdog kills the command's process and its descendants when the
/// test process exits.
pub(super) fn mark(command: &mut Command) {
    command.env("VIADUCT_TEST_RUN", prefix());
}

/// Builds the command that starts the watchdog. The watchdog runs in its own session, so it does
/// not receive signals sent to the test's process group.
fn watchdog(prefix: &str) -> Command {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/common/watchdog.sh");
    let mut command = Command::new("setsid");
    command
        .args(["sh", script, prefix])
        .arg(std::env::temp_dir())
        .current_dir("/")
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command
}

/// Starts the watchdog that cleans up after this test process, unless the watchdog is already
/// running. Before starting it, this function removes the resources of earlier tests that died
/// together with their watchdogs.
pub(super) fn start() {
    WATCHDOG.get_or_init(|| {
        for pid in stale_pids() {
            let _ = watchdog(&prefix_of(pid)).stdin(Stdio::null()).status();
        }
        let mut command = watchdog(&prefix());
        command.stdin(Stdio::piped()).spawn().expect("setsid runs")
    });
}

/// Returns the PIDs of dead test processes that left network namespaces or bpffs pins behind.
fn stale_pids() -> BTreeSet<u32> {
    let directories = ["/run/netns", BPFFS];
    let entries = directories
        .iter()
        .flat_map(fs::read_dir)
        .flatten()
        .flatten();
    entries
        .filter_map(|e| {
            let name = e.file_name().into_string().ok()?;
            let pid = name.strip_prefix("vdt")?.split_once('-')?.0.parse().ok()?;
            (!Path::new("/proc").join(format!("{pid}")).exists()).then_some(pid)
        })
        .collect()
}
