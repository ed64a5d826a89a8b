//! `viaduct cleanup` removes only what the named node left in the current network namespace.

use std::fs;
use std::path::Path;
use std::process::Output;

use crate::common::{AgentSetup, Namespace, NodePair, Testbed, vtep_mac, wait_for};

/// Dumps all kernel state that a cleanup might change.
fn kernel_state(at: &Namespace) -> String {
    [
        "ip link show",
        "ip address show",
        "ip route show",
        "ip -6 route show",
        "ip neighbour show nud permanent",
        "nft -s list ruleset",
        "sysctl net.ipv4.conf.eth0.forwarding net.ipv4.conf.veth-web.forwarding \
         net.ipv4.conf.veth-web.proxy_arp net.ipv6.conf.veth-web.accept_ra",
    ]
    .iter()
    .map(|words| at.run(words))
    // `ip` also lists the externally learned neighbours, whose state changes with time.
    .map(|text| {
        let states = ["STALE", "DELAY", "PROBE"].iter();
        states.fold(text, |text, state| text.replace(state, "REACHABLE"))
    })
    .collect()
}

/// Lists the entries of the testbed's directory and of its bpffs directory.
fn files(bed: &Testbed) -> Vec<String> {
    let of = |directory: &Path| -> Vec<String> {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path().display().to_string())
            .collect()
    };
    let mut all = of(bed.directory.path());
    all.extend(of(&bed.pins()));
    all.sort();
    all
}

fn cleanup(at: &Namespace, bed: &Testbed, node: &str, directory: &Path) -> Output {
    let mut command = at.command(env!("CARGO_BIN_EXE_viaduct"));
    command
        .args(["cleanup", "--node", node, "--directory"])
        .arg(directory)
        .arg("--bpffs")
        .arg(bed.pins());
    command.output().expect("viaduct runs")
}

/// Asserts that a cleanup fails with `message`, and changes nothing on either node.
fn assert_rejected(pair: &NodePair, at: &Namespace, node: &str, directory: &Path, message: &str) {
    let [a, b] = &pair.nodes;
    let before = [kernel_state(&a.namespace), kernel_state(&b.namespace)];
    let there = files(&pair.bed);
    let output = cleanup(at, &pair.bed, node, directory);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains(message), "{message}: {stderr}");
    assert!(output.stdout.is_empty(), "nothing was done");
    assert_eq!(kernel_state(&a.namespace), before[0], "{node}");
    assert_eq!(kernel_state(&b.namespace), before[1], "{node}");
    assert_eq!(files(&pair.bed), there, "{node}");
}

#[test]
fn wrong_node_name_or_namespace_changes_nothing() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let here = pair.bed.directory.path().to_owned();
    let elsewhere = pair.bed.namespace("elsewhere");
    let [a, b] = [0, 1].map(|n: usize| pair.nodes[n].namespace.clone());
    let [name, other] = [0, 1].map(|n: usize| pair.agents[n].name.clone());
    // An agent still updates its nftables table after it starts. A reload waits for that.
    for agent in &pair.agents {
        agent.reload(|text| text);
    }

    assert_rejected(&pair, &a, &name, &here, "is running");
    let empty = tempfile::tempdir().expect("a directory");
    assert_rejected(&pair, &a, &name, empty.path(), "is running");

    // Kill one agent and stop the other. Both leave the kernel fallback in place.
    pair.agents[0].kill();
    pair.agents[1].stop();
    // The kernel removes an agent's upcall veths some time after the agent exits.
    for host in [&a, &b] {
        wait_for("the upcall veths to go", || {
            !host.run("ip link show").contains("viaduct-t")
        });
    }
    assert_rejected(
        &pair,
        &a,
        "typo",
        &here,
        &format!("belongs to node {name},"),
    );
    assert_rejected(
        &pair,
        &elsewhere,
        "typo",
        &here,
        "found no state of node typo",
    );
    assert_rejected(
        &pair,
        &b,
        &name,
        &here,
        &format!("belongs to node {other},"),
    );
    assert_rejected(&pair, &elsewhere, &name, &here, "another network namespace");
    let [web, far] = &pair.pods;
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3, "by the kernel");

    // Without the runtime directory, the tags on kernel objects identify their owner.
    let missing = empty.path().join("missing");
    let output = cleanup(&a, &pair.bed, &name, &missing);
    assert!(output.status.success(), "{output:?}");
    assert!(!missing.exists(), "a cleanup creates no directory");
    assert_eq!(a.run("ip route show proto 118"), "");
    assert_eq!(a.run("nft list tables"), "");
    assert_eq!(a.run("ip -j link show type vxlan").trim(), "[]");
    let output = cleanup(&b, &pair.bed, &other, &here);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(b.run("ip route show proto 118"), "");
    let forwarding = b.run("sysctl -n net.ipv4.conf.veth-web.forwarding");
    assert_eq!(forwarding.trim(), "0", "restored");
}

#[test]
fn sysctls_from_earlier_boot_are_not_restored() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let web = bed.pod(&node, "web", 2);
    let mut agent = bed.agent(&node, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    agent.kill();
    let file = bed
        .directory
        .path()
        .join(format!("{}.settings", agent.name));
    let text = fs::read_to_string(&file).expect("the saved sysctls");
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot");
    assert!(text.contains(boot.trim()), "{text}");
    fs::write(&file, text.replace(boot.trim(), "another")).expect("written");
    agent.cleanup();
    assert!(!file.exists());
    let forwarding = node
        .namespace
        .run("sysctl -n net.ipv4.conf.veth-web.forwarding");
    assert_eq!(forwarding.trim(), "1", "this boot's sysctls are left alone");
}
