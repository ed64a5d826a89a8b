//! Tests of what Viaduct adds to a host, and of what it leaves alone: bpffs, the `loopback` plugin
//! and chained CNI plugins.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::{
    Container, PLUGINS, Process, Runtime, TestAgent, Testbed, one_agent, plugin, run_ok,
};

const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");

#[test]
fn bpffs_mounted_in_a_container_keeps_pins_for_the_host() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    agent.stop();
    agent.cleanup();
    // A mount namespace like a kind node's: a shared /sys without bpffs. `volume` is the bind mount
    // that a runtime makes for a hostPath volume.
    let volume = bed.directory.path().join("volume");
    fs::create_dir(&volume).expect("a directory");
    let script = "while umount /sys/fs/bpf 2>/dev/null; do :; done; mount --make-shared /sys && \
                  mount --bind /sys/fs/bpf \"$0\" && echo ready && exec sleep 600";
    let mut host = node.namespace.command("unshare");
    host.args(["--mount", "--propagation=private", "sh", "-c", script])
        .arg(&volume);
    let mut host = Process::start(host);
    assert_eq!(host.line(), "ready");
    let container = |propagation: &str, arguments: &str| {
        let script = format!(
            "mount --make-rprivate /sys && mount --rbind {} /sys/fs/bpf && \
             {propagation} && exec {VIADUCT} {arguments} 2>&1",
            volume.display()
        );
        let mut command = node.namespace.command("nsenter");
        command.arg(format!("--mount=/proc/{}/ns/mnt", host.id()));
        command.args([
            "unshare",
            "--mount",
            "--propagation=unchanged",
            "sh",
            "-c",
            &script,
        ]);
        Process::start(command)
    };
    let (private, bidirectional) = ("mount --make-rprivate /sys/fs/bpf", "true");
    let run = format!("run --config {}", agent.file().display());

    for (propagation, arguments, succeeds, expected) in [
        (private, &run[..], false, "is not in a BPF filesystem"),
        (private, "mount-bpffs", false, "Bidirectional"),
        (bidirectional, "mount-bpffs", true, "mounted bpffs"),
        (bidirectional, "mount-bpffs", true, "already mounted"),
    ] {
        let (output, status) = container(propagation, arguments).finish();
        assert!(
            status.success() == succeeds && output.contains(expected),
            "{arguments}: {output}"
        );
    }
    let mounts = fs::read_to_string(format!("/proc/{}/mounts", host.id())).expect("mounts");
    let own: Vec<_> = mounts
        .lines()
        .filter(|it| it.contains(" /sys/fs/bpf bpf "))
        .collect();
    assert!(
        matches!(own[..], [one] if one.contains("mode=700")),
        "{mounts}"
    );

    for inherits in [false, true] {
        let mut agent = container(private, &run);
        let mut log = String::new();
        while !log.ends_with("\nready") {
            log = format!("{log}\n{}", agent.line());
            assert!(!agent.has_exited(), "{log}");
        }
        assert_eq!(log.contains("taking over the previous"), inherits, "{log}");
    }
}

fn directory_flags(directory: &Path) -> String {
    format!(
        "--bin-dir {0}/bin --conf-dir {0}/net.d",
        directory.display()
    )
}

fn install(agent: &TestAgent) {
    let flags = directory_flags(&agent.directory);
    agent.assert_command(&format!(
        "install-cni {flags} --plugin {}",
        plugin().display()
    ));
}

fn uninstall(agent: &TestAgent) {
    let flags = directory_flags(&agent.directory);
    run_ok(
        Command::new(VIADUCT)
            .arg("uninstall-cni")
            .args(flags.split(' ')),
    );
}

#[test]
fn loopback_is_provided_but_never_replaced() {
    let mut bed = Testbed::new();
    let (_node, mut agent) = one_agent(&mut bed);
    let loopback = agent.directory.join("bin/loopback");
    install(&agent);
    agent.stop();

    // The configuration that containerd uses, and the newest that the reference plugin supports.
    for (name, version) in [("old", "0.3.1"), ("new", "1.0.0")] {
        let inside = bed.namespace(name);
        let mut container = Container::new(&inside);
        container.interface = "lo".to_owned();
        let mut runtime = Runtime::new(&agent);
        runtime.config =
            json!({ "cniVersion": version, "name": "cni-loopback", "type": "loopback" });
        let call = |plugin: &Path, verb| Runtime::finish(runtime.start(plugin, verb, &container));
        let expected = call(&Path::new(PLUGINS).join("loopback"), "ADD").ok();
        inside.run("ip link set lo down");
        assert!(!call(&loopback, "CHECK").success);
        let mut result = call(&loopback, "ADD").ok();
        // The reference plugin omits this field, which CNI versions before 1.0.0 require.
        for ip in result["ips"].as_array_mut().expect("addresses") {
            let family = ip.as_object_mut().and_then(|it| it.remove("version"));
            assert_eq!(family.is_some(), version == "0.3.1");
        }
        assert_eq!(result, expected);
        assert_eq!(inside.ping("127.0.0.1", 1, 56), 1);
        assert_eq!(call(&loopback, "CHECK").success, version == "1.0.0");
        call(&loopback, "DEL").ok();
    }

    // The next CNI may rely on it.
    let other = agent.directory.join("net.d/10-other.conflist");
    fs::write(&other, "{}").expect("written");
    uninstall(&agent);
    assert!(loopback.exists());
    fs::remove_file(other).expect("removed");
    uninstall(&agent);
    assert!(!loopback.exists());

    fs::write(&loopback, "the host's own").expect("written");
    agent.start();
    install(&agent);
    uninstall(&agent);
    assert_eq!(fs::read(&loopback).expect("it remains"), b"the host's own");
}

#[test]
fn chained_plugins_survive_a_reinstall() {
    let mut bed = Testbed::new();
    let (_node, agent) = one_agent(&mut bed);
    let file = agent.directory.join("net.d/05-viaduct.conflist");
    let reinstall = |text: &str| -> Value {
        fs::write(&file, text).expect("written");
        install(&agent);
        serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON")
    };
    fs::create_dir(agent.directory.join("net.d")).expect("a directory");
    let plain = reinstall("{ damaged");
    let chain = |own: &Value| {
        let plugins =
            json!([{ "type": "first" }, own, { "type": "istio-cni", "log_level": "info" }]);
        json!({ "cniVersion": "0.4.0", "name": "viaduct", "plugins": plugins })
    };
    let outdated = chain(&json!({ "type": "viaduct-cni", "node": "gone" }));
    assert_eq!(
        reinstall(&outdated.to_string()),
        chain(&plain["plugins"][0])
    );
}
