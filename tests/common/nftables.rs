//! Faults for an agent's nftables table, and stand-ins for the `nft` program.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;

use super::{Namespace, PYTHON, Process, TestAgent, Testbed, run_ok, script, wait_for};

/// The name of the agent's thread that writes the table. Writes hang while
/// [`TestAgent::stall_thread`] suspends it.
pub const WRITER_THREAD: &str = "nftables";

/// Returns how often the agent has written its whole table since it started.
pub fn rewrites(agent: &TestAgent) -> usize {
    agent.log().matches("wrote the nftables table").count()
}

/// Replaces the table `inet viaduct` with an empty one that only the returned process may change.
/// An agent's writes fail with `EPERM` until the process is dropped, which removes the table.
pub fn lock_table(host: &Namespace) -> Process {
    let mut nft = host.command("nft");
    nft.arg("--interactive");
    let mut owner = Process::start_with_input(nft);
    // One line is one transaction.
    owner.write(
        "add table inet viaduct; delete table inet viaduct; \
         add table inet viaduct { flags owner; }\n",
    );
    wait_for("the table to have an owner", || {
        host.run("nft list ruleset").contains("flags owner")
    });
    owner
}

/// Calls `start`, which must let the process `pid` go on to run an agent, and waits until that
/// agent's writer thread is suspended before its first write. Dropping the returned process resumes
/// the thread.
pub fn hold_first_write(pid: u32, start: impl FnOnce()) -> Process {
    let mut command = Command::new("timeout");
    command.args(["120", PYTHON]).arg(script("hold_thread.py"));
    command.arg(pid.to_string()).arg(WRITER_THREAD);
    let mut hold = Process::start(command);
    assert_eq!(hold.line(), "ready");
    start();
    assert_eq!(hold.line(), "held");
    hold
}

/// Returns a `PATH` in which `nft` is a script that runs the shell commands `commands`.
pub fn path_with_fake_nft(bed: &Testbed, commands: &str) -> String {
    let directory = program_directory(bed);
    let nft = directory.join("nft");
    fs::write(&nft, format!("#!/bin/sh\n{commands}\n")).expect("a script");
    fs::set_permissions(&nft, fs::Permissions::from_mode(0o755)).expect("its mode");
    let rest = std::env::var("PATH").expect("a PATH");
    format!("{}:{rest}", directory.display())
}

/// Returns a `PATH` with no program but `nsenter`, which [`Namespace::command`] needs.
pub fn path_without_nft(bed: &Testbed) -> String {
    let directory = program_directory(bed);
    let nsenter = run_ok(Command::new("sh").args(["-c", "command -v nsenter"]));
    symlink(nsenter.trim(), directory.join("nsenter")).expect("a link");
    directory.display().to_string()
}

fn program_directory(bed: &Testbed) -> PathBuf {
    let directory = bed.directory.path().join("bin");
    fs::create_dir(&directory).expect("a directory");
    directory
}
