//! Tests `viaduct doctor` on a healthy node, and with broken paths to its peer.

use std::time::{Duration, Instant};

use viaduct_api::doctor::{Diagnosis, LostPackets, PathState, TunnelProbe};

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, NodePair, TestAgent, TestAttachMode, clsact, decode, run_ok,
    wait_for,
};

fn doctor(agent: &TestAgent) -> (bool, Diagnosis) {
    let (healthy, output) = agent.command("doctor -o json");
    (healthy, decode(&output))
}

/// Returns the reported state of each path to the other node.
fn states(report: &Diagnosis) -> Vec<PathState> {
    report.paths.iter().map(|path| path.state).collect()
}

/// Returns the results of the tunnel probe for the first path in a `doctor` report, or `None` if
/// that path was not probed.
fn first_probe(report: &Diagnosis) -> Option<TunnelProbe> {
    report.paths.first()?.tunnel
}

/// Reruns `doctor` until its report satisfies `accept`. Retries are needed on a busy machine, where
/// `doctor` counts a late probe reply as lost.
fn await_report(agent: &TestAgent, what: &str, accept: impl Fn(&Diagnosis) -> bool) -> Diagnosis {
    let until = Instant::now() + Duration::from_secs(90);
    loop {
        let (_, report) = doctor(agent);
        if accept(&report) {
            return report;
        }
        assert!(Instant::now() < until, "not {what}: {report:?}");
    }
}

#[test]
fn path_faults_are_distinguished() {
    let pair = NodePair::new(&AgentSetup::default());
    let [a, _] = &pair.agents;
    let other = &pair.nodes[1].namespace;
    let report = await_report(a, "healthy", |it| it.healthy);
    assert_eq!(
        states(&report),
        [PathState::Ok, PathState::Ok],
        "{report:?}"
    );
    let probe = first_probe(&report).expect("a tunnel probe");
    assert_eq!(probe.bytes, Some(1450));
    assert!(probe.clock_ahead_ms.is_some(), "{report:?}");
    // Check which datapaths forward pod traffic on this node.
    let mode = TestAttachMode::from_env();
    let notes = report.notes.join("\n");
    assert!(
        notes.contains("the underlay eth0 has the driver veth and 1 receive queue"),
        "{notes}"
    );
    let copies = if mode == TestAttachMode::AfXdp {
        "in copy mode, because"
    } else {
        "its eBPF program runs at tc"
    };
    assert!(notes.contains(copies), "{notes}");
    let by_fast_path = mode.has_fast_path();
    for path in &report.paths {
        let probe = path.tunnel.expect("a tunnel probe");
        assert_eq!(probe.fast_path == Some(true), by_fast_path, "{report:?}");
        assert_eq!(probe.workers, Some(true), "{report:?}");
    }
    if mode == TestAttachMode::FastPath && !clsact() {
        let host = &pair.nodes[0].namespace;
        host.run("tc qdisc add dev eth0 clsact");
        let mut filter = host.command("tc");
        filter.args("filter add dev eth0 ingress bpf bytecode".split(' '));
        run_ok(filter.arg("1,6 0 0 0,"));
        let notes = doctor(a).1.notes.join("\n");
        assert!(notes.contains("tc filter of the kind bpf"), "{notes}");
    }
    wait_for("the text report", || {
        a.command("doctor").1.starts_with("healthy: node ")
    });

    other.run("nft add table inet broken");
    other.run("nft add chain inet broken in { type filter hook prerouting priority -500 ; }");
    let breaks = |rule: &str, expected: [PathState; 2]| {
        other.run("nft flush chain inet broken in");
        other.run(&format!("nft add rule inet broken in {rule}"));
        await_report(a, &format!("{expected:?}"), |it| {
            states(it) == expected && !it.healthy
        })
    };
    breaks(
        "udp dport 8472 meta length > 1400 drop",
        [PathState::MtuTooSmall; 2],
    );
    // The tunnel overhead is 50 bytes.
    await_report(a, "1350 bytes", |it| {
        first_probe(it).is_some_and(|probe| probe.bytes == Some(1350))
    });
    // A narrow link that sends no ICMP drops only the packets that it may not fragment.
    let rule = "udp dport 8472 ip frag-off & 0x4000 != 0 meta length > 1420 drop";
    breaks(rule, [PathState::MtuTooSmall; 2]);
    await_report(a, "1370 bytes", |it| {
        first_probe(it).is_some_and(|probe| probe.bytes == Some(1370))
    });
    // Drop only the kernel's SYN, which has TCP options and an offloaded checksum. The doctor's own
    // SYN has no options.
    breaks(
        "tcp flags syn tcp option maxseg exists drop",
        [PathState::BadChecksumOffload; 2],
    );
    if mode == TestAttachMode::FastPath {
        // Match the pod's address as the inner source.
        let rule = "udp dport 8472 @th,336,32 0x0af40102 drop";
        let report = breaks(rule, [PathState::DatapathFailed, PathState::Ok]);
        let probe = first_probe(&report).expect("a tunnel probe");
        assert_eq!(probe.fast_path, Some(false));
        assert_eq!(probe.workers, Some(false));
    }
    breaks("udp dport 8472 drop", [PathState::TunnelBlocked; 2]);
    let lost = |it: &Diagnosis| first_probe(it)?.lost;
    await_report(a, "lost requests", |it| {
        lost(it) == Some(LostPackets::Requests)
    });
    let (_, text) = a.command("doctor");
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        text.contains("allow UDP port 8472 from this node to that one"),
        "{text}"
    );
    other.run("nft flush chain inet broken in");
    other.run("nft add chain inet broken out { type filter hook output priority 0 ; }");
    other.run("nft add rule inet broken out udp dport 8472 drop");
    await_report(a, "lost replies", |it| {
        states(it) == [PathState::TunnelBlocked; 2] && lost(it) == Some(LostPackets::Replies)
    });
    other.run("nft delete chain inet broken out");
    breaks("drop", [PathState::Unreachable; 2]);
    other.run("nft delete table inet broken");
    wait_for("both paths to be healthy again", || doctor(a).0);
}

#[test]
fn af_xdp_mode_is_probed_and_its_programs_are_not_foreign() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    });
    let [agent, _] = &pair.agents;
    let sent = || agent.interface("underlay").workers.tx_packets;
    // In the second run, XDP knows the probes' flows.
    for _ in 0..2 {
        let before = sent();
        let report = await_report(agent, "healthy", |it| it.healthy);
        assert_eq!(report.paths.len(), 2, "{report:?}");
        for path in &report.paths {
            let probe = path.tunnel.expect("a tunnel probe");
            assert_eq!([probe.fast_path, probe.workers], [Some(true); 2]);
        }
        assert!(sent() >= before + 2);
        let notes = report.notes.join("\n");
        assert!(!notes.contains("other programs"), "{notes}");
    }
    let mut check = agent.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    let output = check.args(["check", "--config"]).arg(agent.file()).output();
    let output = output.expect("viaduct runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    assert!(!text.contains("another XDP program"), "{text}");

    let other = &pair.nodes[1].namespace;
    other.run("nft add table inet broken");
    other.run("nft add chain inet broken in { type filter hook prerouting priority -500 ; }");
    // Match the pod's address as the inner source.
    other.run("nft add rule inet broken in udp dport 8472 @th,336,32 0x0af40102 drop");
    await_report(agent, "a failed datapath", |it| {
        states(it) == [PathState::DatapathFailed, PathState::Ok]
    });
}

/// If no agent is running, `doctor` uses the configuration file to find the peers to probe and the
/// requirements that the host must meet.
#[test]
fn doctor_works_without_running_agent() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let [a, _] = &mut pair.agents;
    a.stop();
    let host = &pair.nodes[0].namespace;
    let examine = || {
        let mut command = host.command(env!("CARGO_BIN_EXE_viaduct"));
        command
            .args(["doctor", "-o", "json", "--config"])
            .arg(a.file());
        let output = command.output().expect("viaduct runs");
        let report: Diagnosis = decode(&String::from_utf8_lossy(&output.stdout));
        (output.status.success(), report)
    };
    let left = |report: &Diagnosis| {
        let mut notes = report.notes.iter();
        notes.any(|note| note.contains("viaduct cleanup --node"))
    };
    let (healthy, report) = examine();
    assert!(healthy && left(&report), "{report:?}");
    // State left by an agent with another node name conflicts with this one.
    let name = a.name.clone();
    a.edit_config(&format!("name = \"{name}\""), "name = \"other\"");
    let (healthy, report) = examine();
    let problems = format!("{:?}", report.problems);
    assert!(
        !healthy && problems.contains(&format!("viaduct cleanup --node {name}")),
        "{report:?}"
    );
    a.edit_config("name = \"other\"", &format!("name = \"{name}\""));
    a.cleanup();
    let (healthy, report) = examine();
    assert!(healthy && !left(&report), "{report:?}");
    assert_eq!(states(&report), [PathState::Ok]);
    assert_eq!(report.ready, None);
    host.run("sysctl -qw net.ipv4.conf.all.arp_ignore=8");
    pair.nodes[1].namespace.run("ip link set eth0 down");
    let (healthy, report) = examine();
    assert!(
        !healthy && states(&report) == [PathState::Unreachable],
        "{report:?}"
    );
    let problems = format!("{:?}", report.problems);
    assert!(
        problems.contains("net.ipv4.conf.all.arp_ignore"),
        "{problems}"
    );
}
