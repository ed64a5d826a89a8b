//! Runs a command to its end.

use std::process::{Command, Stdio};

use super::{PLUGINS, needs};

/// Skips the test if `program` is a system program that is not installed.
pub(super) fn need_installed(program: &str) {
    // `scripts/setup.sh` knows each of these two packages by one of its programs.
    if program.starts_with(PLUGINS) {
        needs::programs(&format!("{PLUGINS}/loopback"));
    } else if program.starts_with("iptables") || program.starts_with("ip6tables") {
        needs::programs("iptables");
    }
    if !program.contains('/') {
        needs::programs(program);
    }
}

/// Runs a command and returns its stdout. Panics with its output if it fails.
pub fn run_ok(command: &mut Command) -> String {
    need_installed(&command.get_program().to_string_lossy());
    let output = command
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|e| panic!("{command:?}: {e}"));
    assert!(
        output.status.success(),
        "{command:?}: {}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
    text(&output.stdout)
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
