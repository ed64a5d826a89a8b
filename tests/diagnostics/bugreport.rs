//! Checks what the `viaduct bugreport` archive includes and redacts.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::common::{AgentSetup, CLUSTER, Testbed, run_ok};

/// A TCP Fast Open key, which is a secret, in the format that sysctl prints.
const FAST_OPEN: &str = "1badf00d-2badf00d-3badf00d-4badf00d";
const STABLE: &str = "fd00:5ec:2e7::77";

#[test]
fn archive_has_diagnostics_and_no_secrets() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    let setup = AgentSetup {
        more: &bed.gossip(2, CLUSTER),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&pod], &[], &setup);
    // Plant secrets: the gossip key in the configuration, and two keys in sysctls.
    let key = CLUSTER.1.repeat(32);
    let text = fs::read_to_string(&agent.file).expect("its configuration");
    fs::write(&agent.file, format!("{text}# the key is {key}\n")).expect("written");
    let host = &node.namespace;
    host.run(&format!("sysctl -qw net.ipv4.tcp_fastopen_key={FAST_OPEN}"));
    host.run(&format!(
        "sysctl -qw net.ipv6.conf.lo.stable_secret={STABLE}"
    ));
    // Mock journalctl, since the real journal belongs to the host.
    let bin = bed.directory.path().join("bin");
    fs::create_dir(&bin).expect("a directory");
    let journal = bin.join("journalctl");
    fs::write(&journal, "#!/bin/sh\necho the journal of \"$@\"\n").expect("a script");
    fs::set_permissions(&journal, fs::Permissions::from_mode(0o755)).expect("a program");
    let file = bed.directory.path().join("report.tar.gz");
    let file = file.to_str().expect("a path");
    let path = std::env::var("PATH").expect("a PATH");
    let mut command = host.command(env!("CARGO_BIN_EXE_viaduct"));
    command.args(["bugreport", "--output", file, "--node", &agent.name]);
    command.arg("--directory").arg(&agent.directory);
    let output = run_ok(command.env("PATH", format!("{}:{path}", bin.display())));
    assert!(output.contains(file), "{output}");
    let tar = |options: &[&str]| run_ok(Command::new("tar").args(["-xzOf", file]).args(options));
    let status = tar(&["--wildcards", "*/router/status.json"]);
    assert!(status.contains(&agent.name), "{status}");
    let configuration = tar(&["--wildcards", "*/router/configuration.toml"]);
    assert!(
        configuration.contains("[gossip]") && configuration.contains("the key is (removed)"),
        "{configuration}"
    );
    assert!(tar(&["--wildcards", "*/host/proc/net/dev"]).contains("lo:"));
    assert!(tar(&["--wildcards", "*/router/flows.json"]).contains("\"poll_number\""));
    let metrics = tar(&["--wildcards", "*/router/metrics.txt"]);
    assert!(
        metrics.lines().any(|it| it.starts_with("viaduct_ready ")),
        "{metrics}"
    );
    let journal = tar(&["--wildcards", "*/host/commands/journalctl*"]);
    assert!(
        journal.starts_with("the journal of --unit viaduct "),
        "{journal}"
    );
    let sysctls = tar(&["--wildcards", "*/host/commands/sysctl*"]);
    for name in ["ipv4.tcp_fastopen_key", "ipv6.conf.lo.stable_secret"] {
        let line = format!("net.{name} = (removed)\n");
        assert!(sysctls.contains(&line), "{name}: {sysctls}");
    }
    let all = tar(&[]);
    assert!(all.len() > 10_000);
    for secret in [&key, FAST_OPEN, STABLE] {
        assert!(!all.contains(secret), "{secret}");
    }
    // The report is best effort, so it is still written when the agent is down.
    let mut agent = agent;
    agent.stop();
    let (succeeded, output) = agent.command(&format!("bugreport -o json --output {file}"));
    assert!(succeeded, "{output}");
    let output: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!(output["file"], file);
    assert!(tar(&["--wildcards", "*/router/status.json"]).contains("no agent is running"));
}
