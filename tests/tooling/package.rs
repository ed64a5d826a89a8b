//! Tests the Debian package, its systemd unit, and the agent's `sd_notify` messages.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::common::{
    AgentSetup, SystemdMachine, Testbed, ingress, needs, plugin, run_ok, wait_for,
};

const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");
const REPO_ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Builds a Debian package of the binaries under test in `directory`, and returns its path.
pub(crate) fn build_package(directory: &Path) -> PathBuf {
    ingress();
    let programs = plugin().parent().expect("a directory");
    let mut build = Command::new(format!("{REPO_ROOT}/deploy/debian/build.sh"));
    // The package is never downloaded, so compression is unnecessary.
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let output = run_ok(build.args([programs, directory]));
    PathBuf::from(output.trim())
}

#[test]
fn sd_notify_reports_readiness_and_liveness() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let path = bed.directory.path().join("notify");
    let notify_socket = UnixDatagram::bind(&path).expect("a socket");
    notify_socket
        .set_read_timeout(Some(Duration::from_secs(30)))
        .expect("a socket");
    let environment = [
        ("NOTIFY_SOCKET", path.to_str().expect("text")),
        ("WATCHDOG_USEC", "1000000"),
    ];
    let setup = AgentSetup {
        workers: "count = 1",
        environment: &environment,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[], &[], &setup);
    let next = || {
        let mut message = [0; 1000];
        let length = notify_socket.recv(&mut message).expect("a message");
        String::from_utf8_lossy(&message[..length])
            .trim_end()
            .to_owned()
    };
    let await_message = |what: &str, is: &dyn Fn(&str) -> bool| wait_for(what, || is(&next()));
    assert_eq!(next(), "READY=1");
    await_message("a watchdog ping", &|it| it == "STATUS=ready\nWATCHDOG=1");
    let stuck = agent.stall_thread("worker-0");
    await_message("the watchdog pings to stop", &|it| {
        it.starts_with("STATUS=not ready: worker 0 has not responded") && !it.contains("WATCHDOG=1")
    });
    drop(stuck);
    await_message("the watchdog pings to resume", &|it| {
        it.contains("WATCHDOG=1")
    });
    agent.stop();
    await_message("the stop notification", &|it| it == "STOPPING=1");
}

#[test]
fn journald_gets_lines_with_priorities() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("log");
    let run = |format: &[&str], journal: &str| {
        let log = fs::File::create(&file).expect("a file");
        let mut command = Command::new(VIADUCT);
        command
            .args(["run", "--config", "/no/such/file"])
            .args(format);
        command.env("JOURNAL_STREAM", journal).stderr(log);
        assert_eq!(command.status().expect("viaduct runs").code(), Some(1));
        fs::read_to_string(&file).expect("a file")
    };
    let plain = run(&[], "1:1");
    let error = plain
        .strip_prefix("viaduct: ")
        .expect("a plain text message");
    let it = fs::metadata(&file).expect("a file");
    let own = format!("{}:{}", it.dev(), it.ino());
    for output in [run(&[], &own), run(&["--log", "journald"], "")] {
        assert!(
            output.starts_with("<3>") && output.ends_with(error),
            "{output}"
        );
    }
    assert_eq!(run(&["--log", "text"], &own), plain);
}

#[test]
fn shell_completions_and_man_pages_are_valid() {
    let directory = tempfile::tempdir().expect("a directory");
    let output_of = |words: &[&str]| run_ok(Command::new(VIADUCT).args(words));
    let file = directory.path().join("completions");
    fs::write(&file, output_of(&["completions", "bash"])).expect("written");
    let script = "source \"$0\"; COMP_WORDS=(viaduct policy c); COMP_CWORD=2; _viaduct viaduct c policy; echo \"${COMPREPLY[@]}\"";
    let found = run_ok(
        Command::new("bash")
            .args(["--norc", "-c", script])
            .arg(&file),
    );
    assert_eq!(found.trim(), "check");
    for (shell, begin) in [("zsh", "#compdef viaduct\n"), ("fish", "")] {
        let text = output_of(&["completions", shell]);
        assert!(
            text.starts_with(begin) && text.contains("uninstall-cni"),
            "{text}"
        );
    }
    output_of(&["manual", directory.path().to_str().expect("text")]);
    for (page, word) in [
        ("viaduct.1", "viaduct\\-status(1)"),
        ("viaduct-policy-check.1", "NetworkPolicy"),
    ] {
        let page = directory.path().join(page);
        let text = fs::read_to_string(&page).expect("a page");
        assert!(text.contains(word), "{text}");
        let mut groff = needs::command("groff");
        groff.args(["-man", "-Tutf8", "-ww", "-z"]).arg(&page);
        let output = groff.output().expect("groff runs");
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{output:?}"
        );
    }
}

/// A shell script that lists all host state that the agent could leave behind.
const LIST_HOST_STATE: &str = "ip -o link | cut -d: -f2; ip route; ip -6 route; ip rule; ip neighbour show nud permanent; nft list ruleset; \
    sysctl -a 2>/dev/null | grep -E 'forward|rp_filter|arp|proxy|accept_ra|disable_ipv6|conntrack_tcp'; find /sys/fs/bpf /run/viaduct \
    /var/lib/viaduct /etc/viaduct /etc/systemd /etc/cni /opt/cni /usr/bin/viaduct* 2>/dev/null; true";

#[test]
#[ignore = "it takes longer than most: ./dev test package"]
fn package_installs_upgrades_and_purges_cleanly() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let file = build_package(bed.directory.path());
    let machine = SystemdMachine::start(&bed, node);
    let traces = || -> BTreeSet<String> {
        let found = machine.run(LIST_HOST_STATE);
        found.lines().map(str::to_owned).collect()
    };
    let before = traces();
    machine.copy(&file, "/root/viaduct.deb");
    machine.run("dpkg --install /root/viaduct.deb");
    assert_eq!(
        machine.unit_property("ActiveState"),
        "inactive",
        "it has no configuration"
    );
    assert_eq!(machine.unit_property("UnitFileState"), "enabled");
    let output = machine.run("systemd-analyze verify viaduct.service 2>&1");
    assert!(!output.contains("viaduct"), "{output}");
    machine.run("systemd-analyze security --threshold=50 viaduct.service");
    let config = "[node]\nname = 'host'\n[underlay]\ninterface = 'eth0'\n[workers]\nmax_pods = 16\n[[networks]]\nname = 'default'\nvni = 1\n\
        pod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n";
    machine.run(&format!(
        "printf '%s' \"{config}\" >/etc/viaduct/viaduct.toml; systemctl start viaduct"
    ));
    assert_eq!(machine.unit_property("ActiveState"), "active");
    assert!(machine.run("viaduct status").starts_with("ready\n"));
    wait_for("the status", || {
        machine.unit_property("StatusText") == "ready"
    });
    let log = machine.run("journalctl --unit viaduct --output json");
    let lines = log
        .lines()
        .map(|it| serde_json::from_str::<Value>(it).expect("JSON"));
    let ready = lines.filter(|it| {
        it["MESSAGE"]
            .as_str()
            .is_some_and(|it| it.ends_with("ready node=\"host\""))
    });
    assert_eq!(
        ready.map(|it| it["PRIORITY"].clone()).collect::<Vec<_>>(),
        ["6"],
        "{log}"
    );
    machine.run("systemctl reload viaduct");
    wait_for("the configuration to be read again", || {
        machine
            .run("journalctl --unit viaduct")
            .contains("reloaded the configuration")
    });

    let first = machine.unit_property("MainPID");
    // An invalid configuration leaves the running agent alone.
    machine.run("sed -i.good s/max_pods/max_ports/ /etc/viaduct/viaduct.toml");
    let refusal = machine.run("! dpkg --install /root/viaduct.deb 2>&1");
    assert!(refusal.contains("did you mean `max_pods`?"), "{refusal}");
    assert_eq!(machine.unit_property("MainPID"), first);
    machine.run("mv /etc/viaduct/viaduct.toml.good /etc/viaduct/viaduct.toml");
    machine.run("dpkg --configure viaduct");
    assert_ne!(
        machine.unit_property("MainPID"),
        first,
        "the new program runs"
    );
    assert_eq!(machine.unit_property("ActiveState"), "active");
    assert!(
        machine
            .run("journalctl --unit viaduct")
            .contains("taking over the previous agent's eBPF programs")
    );

    // The systemd watchdog restarts a hung agent.
    machine.run("mkdir /run/systemd/system/viaduct.service.d; printf '[Service]\\nWatchdogSec=5\\n' >/run/systemd/system/viaduct.service.d/x.conf");
    machine.run("systemctl daemon-reload; systemctl restart viaduct");
    let hangs = machine.unit_property("MainPID");
    machine.run(&format!("kill -STOP {hangs}"));
    wait_for("another agent", || {
        machine.unit_property("ActiveState") == "active"
            && machine.unit_property("MainPID") != hangs
    });

    machine.run("dpkg --remove viaduct");
    assert!(machine.succeeds("test -e /etc/viaduct/viaduct.toml"));
    machine.run("dpkg --purge viaduct");
    let after = traces();
    let other: Vec<_> = after.symmetric_difference(&before).collect();
    assert!(other.is_empty(), "{other:?}");
}
