//! `viaduct check` reports every problem that the agent would hit at startup, and changes nothing.

use std::fs;
use std::path::Path;
use std::process::Output;

use nix::libc::{AF_XDP, CLONE_NEWNET, SYS_bpf, SYS_socket, SYS_unshare};
use serde_json::Value;

use crate::common::{
    CLUSTER, LONG_HEARTBEAT, Namespace, Node, PYTHON, Testbed, script, vtep_mac, wait_for,
    write_key,
};

/// Returns a configuration for node `name` that uses the testbed's directories. `more` is appended
/// after the `[[pods]]` entry.
fn config(bed: &Testbed, name: &str, more: &str) -> String {
    format!(
        "[node]\nname = \"{name}\"\n[underlay]\ninterface = \"eth0\"\n\
         [runtime]\ndirectory = \"{}\"\nbpffs = \"{}\"\n\
         [[networks]]\nname = \"default\"\nvni = 1\nvtep_mac = \"{}\"\npod_prefixes = [\"10.244.1.0/24\"]\n\
         cluster_prefixes = [\"10.244.0.0/16\"]\n[[pods]]\ninterface = \"veth-web\"\naddresses = [\"10.244.1.2\"]\n{more}\n",
        bed.directory.path().join("run").display(),
        bed.pins().display(),
        vtep_mac(1),
    )
}

/// Runs `viaduct COMMAND --config` with the configuration `text`. `wrapper` is a command prefix
/// that launches the program.
fn viaduct(
    bed: &Testbed,
    namespace: &Namespace,
    wrapper: &str,
    command: &str,
    text: &str,
) -> Output {
    let file = bed.directory.path().join("checked.toml");
    fs::write(&file, text).expect("the configuration is written");
    let mut words = (wrapper.split_whitespace()).chain(["timeout", "20", "./viaduct"]);
    let mut process = namespace.command(words.next().expect("a program"));
    // In a user namespace, root cannot traverse another user's private home directory.
    let binary = Path::new(env!("CARGO_BIN_EXE_viaduct"));
    process.current_dir(binary.parent().expect("a directory"));
    process.args(words).args(command.split(' '));
    process.arg("--config").arg(&file);
    process.output().expect("viaduct runs")
}

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), output.stderr.as_slice()].concat())
        .into_owned()
}

/// Runs `viaduct check` and returns its output. Asserts that the command fails if and only if
/// `fails` is true, and that it creates no files.
fn run_check(
    bed: &Testbed,
    namespace: &Namespace,
    wrapper: &str,
    text: &str,
    fails: bool,
) -> String {
    let output = viaduct(bed, namespace, wrapper, "check", text);
    let report = combined_output(&output);
    assert_eq!(output.status.code(), Some(i32::from(fails)), "{report}");
    assert!(!bed.directory.path().join("run").exists(), "touched");
    assert!(!bed.pins().exists(), "touched");
    report
}

/// Asserts that both `check` and `run` fail with output that contains all of `words`.
fn assert_both_fail(
    bed: &Testbed,
    namespace: &Namespace,
    wrapper: &str,
    text: &str,
    words: &[&str],
) {
    let from_check = run_check(bed, namespace, wrapper, text, true);
    let output = viaduct(bed, namespace, wrapper, "run", text);
    assert_eq!(
        output.status.code(),
        Some(1),
        "{}",
        combined_output(&output)
    );
    for report in [from_check, combined_output(&output)] {
        for word in words {
            assert!(report.contains(word), "{word}: {report}");
        }
    }
    let _ = fs::remove_dir(bed.directory.path().join("run"));
}

fn node(bed: &mut Testbed) -> Node {
    let node = bed.node(1, 1);
    let _ = bed.pod(&node, "web", 2);
    node
}

#[test]
fn healthy_host_passes() {
    let mut bed = Testbed::new();
    let a = node(&mut bed);
    let report = run_check(&bed, &a.namespace, "env", &config(&bed, "good", ""), false);
    assert!(report.contains("good; underlay eth0 192.0.2.1"), "{report}");
    assert!(!report.contains("warning"), "{report}");
}

#[test]
fn findings_are_available_as_json() {
    let mut bed = Testbed::new();
    let a = node(&mut bed);
    a.namespace.run("ip link set veth-web down");
    let text = config(&bed, "json", "");
    for (text, fails) in [
        (text.clone(), false),
        (
            text.replace("[runtime]", "[workers]\ncpus = [1000]\n[runtime]"),
            true,
        ),
    ] {
        let output = viaduct(&bed, &a.namespace, "env", "check -o json", &text);
        assert_eq!(output.status.code(), Some(i32::from(fails)));
        let found: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(found["ok"], !fails, "{found}");
        let findings = found["findings"].as_array().expect("findings");
        assert_eq!(findings.len(), 1 + usize::from(fails), "{found}");
        assert_eq!(
            findings[0]["severity"],
            if fails { "error" } else { "warning" }
        );
        let last = findings.last().expect("one")["text"]
            .as_str()
            .expect("a text");
        assert!(
            last.contains("its interface is down; bring it up (ip link set veth-web up)"),
            "{last}"
        );
    }
}

#[test]
fn all_problems_are_reported_at_once() {
    let mut bed = Testbed::new();
    let a = node(&mut bed);
    a.namespace.run("ip link set veth-web down");
    let socat = a
        .namespace
        .spawn("socat -u UDP4-RECV:17946,bind=0.0.0.0 OPEN:/dev/null");
    wait_for("the port to be taken", || {
        !a.namespace.run("ss -Hlun sport = 17946").is_empty()
    });
    let gossip = bed
        .gossip(1, CLUSTER)
        .replace("[gossip]", "[gossip]\nport = 17946");
    let more = format!(
        "[[pods]]\ninterface = \"veth-gone\"\naddresses = [\"10.244.1.3\"]\n\
         [[routes]]\nprefixes = [\"10.244.2.0/24\"]\nvtep = \"192.0.2.1\"\nvtep_mac = \"{}\"\n{gossip}\
         [metrics]\nlisten = [\"192.0.2.77\"]",
        vtep_mac(2)
    );
    let text = config(&bed, "bad", &more);
    let report = run_check(&bed, &a.namespace, "env", &text, false);
    for word in [
        "pod veth-web on veth-web: its interface is down",
        "pod veth-gone on veth-gone: its interface does not exist",
        "192.0.2.1 is this host's own address",
        "UDP port 17946 is in use",
        "cannot serve metrics at 192.0.2.77:7951: Cannot assign requested address",
        "the agent would start; warnings above: 5",
    ] {
        assert!(report.contains(word), "{word}: {report}");
    }
    drop(socat);
    // Errors come before warnings.
    let key = text
        .lines()
        .find_map(|line| line.strip_prefix("key_file = "))
        .expect("a key");
    write_key(Path::new(key.trim_matches('"')), "abc");
    let text = text.replace("[runtime]", "[workers]\ncpus = [1000]\n[runtime]");
    let report = run_check(&bed, &a.namespace, "env", &text, true);
    let lines: Vec<&str> = report.lines().collect();
    assert!(
        lines[0].contains("error: cannot pin a worker to CPU 1000"),
        "{report}"
    );
    assert!(
        lines[1].contains("error: ") && lines[1].contains("64 hexadecimal digits"),
        "{report}"
    );
    assert!(
        report.contains("warning: ") && report.contains("errors above: 2"),
        "{report}"
    );
}

#[test]
fn conflicting_devices_and_addresses_are_reported() {
    let mut bed = Testbed::new();
    let a = node(&mut bed);
    let text = config(&bed, "beside", "");
    a.namespace.run("ip link add viaduct.1 type bridge");
    assert_both_fail(
        &bed,
        &a.namespace,
        "env",
        &text,
        &["another interface has this name", "kernel_fallback.device"],
    );
    a.namespace.run("ip link delete viaduct.1");
    let flannel = "ip link add flannel.1 type vxlan id 1 dstport 8472 local 192.0.2.1 dev eth0";
    a.namespace.run(flannel);
    assert_both_fail(
        &bed,
        &a.namespace,
        "env",
        &text,
        &["flannel.1", "MAC learning is on", "vtep_mac"],
    );
    a.namespace.run("ip link delete flannel.1");
    // The IPv6 device has its own MAC.
    a.namespace.run(
        "ip link add flannel-v6.1 address 02:00:00:00:06:01 mtu 1430 type vxlan id 1 dstport 8472 \
         local fd00:99::1 dev eth0 nolearning",
    );
    let route = format!(
        "{text}[[routes]]\nprefixes = [\"10.244.2.0/24\"]\nvtep = \"fd00:99::2\"\nvtep_mac = \"{}\"\n",
        vtep_mac(2)
    );
    let wrong = ["flannel-v6.1", "02:00:00:00:06:01", "set vtep_mac6 to it"];
    assert_both_fail(&bed, &a.namespace, "env", &route, &wrong);
    let own = "vni = 1\nvtep_mac6 = \"02:00:00:00:06:01\"";
    let fixed = route.replace("vni = 1", own);
    let report = run_check(&bed, &a.namespace, "env", &fixed, false);
    assert!(!report.contains("flannel-v6.1"), "{report}");
    a.namespace.run("ip link delete flannel-v6.1");
    let text = text.replace("10.244.1.2", "10.244.1.1");
    let report = run_check(&bed, &a.namespace, "env", &text, false);
    assert!(
        report.contains("pod veth-web has the gateway address 10.244.1.1"),
        "{report}"
    );
}

#[test]
fn missing_privileges_are_reported() {
    let mut bed = Testbed::new();
    let a = node(&mut bed);
    let text = config(&bed, "bound", "");
    for (dropped, name) in [
        ("-net_admin", "CAP_NET_ADMIN"),
        ("-net_raw", "CAP_NET_RAW"),
        ("-sys_admin", "CAP_SYS_ADMIN"),
    ] {
        let wrapper = format!("setpriv --bounding-set {dropped} --inh-caps {dropped}");
        assert_both_fail(&bed, &a.namespace, &wrapper, &text, &[name, "is missing"]);
    }
    let wrapper = "prlimit --memlock=8388608 setpriv --bounding-set -ipc_lock --inh-caps -ipc_lock";
    assert_both_fail(
        &bed,
        &a.namespace,
        wrapper,
        &text,
        &["RLIMIT_MEMLOCK, 8 MB", "CAP_IPC_LOCK"],
    );
    let directory = bed.directory.path().display().to_string();
    let elsewhere = text.replace(&bed.pins().display().to_string(), &directory);
    assert_both_fail(
        &bed,
        &a.namespace,
        "env",
        &elsewhere,
        &["is not in a BPF filesystem", "mount -t bpf"],
    );
}

#[test]
fn system_calls_that_seccomp_denies_are_named() {
    let mut bed = Testbed::new();
    let a = node(&mut bed).namespace;
    let text = config(&bed, "filtered", "");
    for (number, argument, message) in [
        (SYS_bpf, 0, "bpf fails"),
        (SYS_socket, AF_XDP, "socket(AF_XDP) fails"),
        (SYS_unshare, CLONE_NEWNET, "unshare fails"),
    ] {
        let wrapper = format!("{PYTHON} {} {number} {argument}", script("seccomp.py"));
        assert_both_fail(&bed, &a, &wrapper, &text, &[message, "seccomp"]);
    }
}

#[test]
fn user_namespace_and_ip_netns_exec_are_named() {
    let mut bed = Testbed::new();
    let a = node(&mut bed).namespace;
    let text = config(&bed, "nested", "");
    assert_both_fail(&bed, &a, "unshare -Ur", &text, &["in a user namespace"]);
    let wrapper = format!("ip netns exec {}", a.name);
    let remedy = format!("nsenter --net=/run/netns/{}", a.name);
    assert_both_fail(&bed, &a, &wrapper, &text, &[&remedy]);
    run_check(&bed, &a, &remedy, &text, false);
    let mut mount = a.command("env");
    mount.args(wrapper.split(' '));
    mount.args([env!("CARGO_BIN_EXE_viaduct"), "mount-bpffs"]);
    let report = combined_output(&mount.output().expect("viaduct runs"));
    assert!(report.contains(&remedy), "{report}");
}

/// `viaduct check` prints a separate message for each mount or program that is missing from the
/// agent's container.
#[test]
fn missing_container_mounts_are_reported() {
    let mut bed = Testbed::new();
    let a = node(&mut bed);
    let text = config(&bed, "inside", "");
    let without = |name: &str, mounts: &str| {
        let script = bed.directory.path().join(name);
        fs::write(&script, format!("set -e\n{mounts}\nexec \"$@\"\n")).expect("written");
        format!("unshare --mount sh {}", script.display())
    };
    let settings = without(
        "settings",
        "mount --bind /proc/sys /proc/sys\nmount -o remount,ro,bind /proc/sys",
    );
    assert_both_fail(
        &bed,
        &a.namespace,
        &settings,
        &text,
        &[
            "cannot change network sysctls",
            "read-only",
            "mount the host's /proc/sys/net at any other path",
        ],
    );
    let tun = without("tun", "mount -t tmpfs none /dev/net");
    assert_both_fail(
        &bed,
        &a.namespace,
        &tun,
        &text,
        &["cannot open /dev/net/tun", "modprobe tun"],
    );
    let bpffs = without(
        "bpffs",
        "umount /sys/fs/bpf || mount -t tmpfs none /sys/fs/bpf",
    );
    assert_both_fail(
        &bed,
        &a.namespace,
        &bpffs,
        &text,
        &["is not in a BPF filesystem", "mount -t bpf"],
    );
    let nft = without("nft", "mount --bind /dev/null \"$(command -v nft)\"");
    let report = run_check(&bed, &a.namespace, &nft, &text, false);
    let warning = "nft is not in PATH: the host's firewall rules cannot be checked";
    assert!(report.contains(warning), "{report}");
}

/// Checks that `viaduct check` reports sysctls and firewall rules that block forwarding through the
/// kernel.
#[test]
fn blocking_sysctls_and_firewall_rules_are_reported() {
    let mut bed = Testbed::new();
    let a = node(&mut bed);
    let text = config(&bed, "walled", "").replace(
        "[\"10.244.1.0/24\"]",
        "[\"10.244.1.0/24\", \"fd00:10:244:1::/64\"]",
    );
    let text = text.replace(
        "[\"10.244.0.0/16\"]",
        "[\"10.244.0.0/16\", \"fd00:10:244::/48\"]",
    );
    let assert_reported = |fault: &str, repair: &str, words: &[&str]| {
        a.namespace.run(fault);
        let report = run_check(&bed, &a.namespace, "env", &text, false);
        for word in words {
            assert!(report.contains(word), "{fault}: {word}: {report}");
        }
        a.namespace.run(repair);
    };
    let set = |value: &str| format!("sysctl -qw net.ipv4.conf.all.arp_ignore={value}");
    assert_reported(&set("8"), &set("0"), &["arp_ignore is 8"]);
    let set = |value: &str| format!("sysctl -qw net.ipv6.conf.all.disable_ipv6={value}");
    assert_reported(&set("1"), &set("0"), &["IPv6 is disabled"]);
    a.namespace.run("nft add table inet fw");
    assert_reported(
        "nft add chain inet fw input { type filter hook input priority 0 ; policy drop ; }",
        "nft delete table inet fw",
        &["firewall chain inet fw input drops other nodes' tunnel packets (UDP port 8472 on eth0)"],
    );
    let report = run_check(&bed, &a.namespace, "env", &text, false);
    assert!(report.contains(": good; "), "{report}");
}

#[test]
fn soft_rlimits_are_raised_to_hard_limits() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let agent = bed.agent(&a, &[&web], &[], "count = 1");
    let limits = fs::read_to_string(format!("/proc/{}/limits", agent.pid())).expect("its limits");
    for name in ["Max locked memory", "Max open files"] {
        let limit = limits
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .expect("a limit");
        let values: Vec<&str> = limit.split_whitespace().take(2).collect();
        assert_eq!(values[0], values[1], "{name}");
    }
}

#[test]
fn second_agent_in_namespace_is_rejected() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let mut owner = bed.agent(&a, &[&web], &[], LONG_HEARTBEAT);
    let text = config(&bed, "second", "");
    let run = bed.directory.path().join("run");
    for command in ["check", "run"] {
        let output = viaduct(&bed, &a.namespace, "env", command, &text);
        let report = combined_output(&output);
        assert_eq!(output.status.code(), Some(1), "{report}");
        let named = format!(
            "node {}'s agent is running in this network namespace",
            owner.name
        );
        assert!(report.contains(&named), "{report}");
        assert!(!run.join("second.sock").exists() && !run.join("second.lock").exists());
    }
    assert!(owner.status().ready);
    // With the running agent's own configuration, `check` reports no conflict.
    let own = a
        .namespace
        .command(env!("CARGO_BIN_EXE_viaduct"))
        .args(["check", "--config"])
        .arg(owner.file())
        .output();
    let own = own.expect("viaduct runs");
    assert!(own.status.success(), "{}", combined_output(&own));
    owner.kill();
    let second = viaduct(&bed, &a.namespace, "timeout -s TERM 2", "run", &text);
    assert!(
        !combined_output(&second).contains("is running in"),
        "{}",
        combined_output(&second)
    );
}
