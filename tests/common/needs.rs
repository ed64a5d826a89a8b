//! Skips a test whose requirements are not met. Other crates' tests include this file.
//!
//! libtest cannot skip at run time, so a skipped test prints a marker and unwinds. `tests/runner.py`
//! and `scripts/libtest.sh` recognise the marker. Without them the test fails: it never passes.
#![allow(
    clippy::print_stdout,
    reason = "libtest captures only the print macros"
)]
#![allow(dead_code, reason = "each crate uses a part")]

use std::process::Command;
use std::{env, fs, panic};

/// Skips the test unless the requirement `is_met`. The reason reads "needs `requirement`".
pub(crate) fn that(is_met: bool, requirement: &str) {
    if !is_met {
        println!("\nSKIPPED: needs {requirement}");
        panic::resume_unwind(Box::new("skipped"));
    }
}

/// Skips the test unless it can configure namespaces and load eBPF programs.
/// `scripts/privileged.sh` checks the same capabilities.
pub(crate) fn root() {
    const NET_ADMIN_AND_SYS_ADMIN: u64 = (1 << 12) | (1 << 21);
    let status = fs::read_to_string("/proc/self/status").expect("procfs");
    let effective = status.lines().find_map(|it| it.strip_prefix("CapEff:"));
    let effective = u64::from_str_radix(effective.expect("CapEff").trim(), 16).expect("a mask");
    let is_capable = effective & NET_ADMIN_AND_SYS_ADMIN == NET_ADMIN_AND_SYS_ADMIN;
    let uid_map = fs::read_to_string("/proc/self/uid_map");
    let in_user_namespace = uid_map.is_ok_and(|it| !it.contains("4294967295"));
    that(is_capable && !in_user_namespace, "root");
    programs("ip nft");
}

/// Skips the test unless all of the space-separated programs are installed. `./dev test` then
/// installs those that `scripts/setup.sh` lists, and runs the test again.
pub(crate) fn programs(names: &str) {
    let path = env::var_os("PATH").expect("PATH");
    let exists = |name: &str| env::split_paths(&path).any(|it| it.join(name).exists());
    let missing: Vec<_> = names.split(' ').filter(|name| !exists(name)).collect();
    let requirement = format!("programs: {}", missing.join(" "));
    that(missing.is_empty(), &requirement);
}

/// Returns a command for a program, or skips the test if the program is not installed.
pub(crate) fn command(program: &str) -> Command {
    programs(program);
    Command::new(program)
}
