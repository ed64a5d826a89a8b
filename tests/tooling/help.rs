//! Tests that `./dev` prints its help without preparing the machine.

use std::env;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::common::run_ok;

#[test]
fn help_installs_and_builds_nothing() {
    let stubs = tempfile::tempdir().expect("a directory");
    let calls = stubs.path().join("calls");
    for program in ["apt-get", "cargo", "dpkg-query", "micromamba"] {
        let path = stubs.path().join(program);
        let script = format!("#!/bin/sh\necho {program} >>{}\nexit 1\n", calls.display());
        fs::write(&path, script).expect("a script");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("its mode");
    }
    let inherited = env::var("PATH").expect("a PATH");
    let path = format!("{}:{inherited}", stubs.path().display());
    for command in [
        "cluster up --install helm",
        "cluster e2e",
        "soak",
        "test",
        "bench",
        "bench ingress",
        "bench sizes",
    ] {
        let mut dev = Command::new("./dev");
        let help = run_ok(
            dev.args(command.split(' '))
                .arg("--help")
                .env("PATH", &path),
        );
        assert!(help.starts_with("usage: "), "{command}: {help}");
        let called = fs::read_to_string(&calls).unwrap_or_default();
        assert_eq!(called, "", "{command}");
    }
}
