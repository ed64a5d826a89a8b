//! Tests that isolated pods stay isolated while the nftables table is missing
//! (`router/bpf/policy/interlock.h`).

use std::thread::sleep;
use std::time::Duration;

use viaduct_api::drops::DropVerdict;

use crate::common::{
    Namespace, PYTHON, Receivers, Sender, TestAttachMode, Topology, kernel_version, run_ok, script,
    vtep_mac, wait_for,
};

/// Creates three pods and a host outside the cluster.
fn shop_with_external_host(mode: TestAttachMode) -> (Topology<3>, Namespace) {
    let shop = Topology::shop(mode, "");
    let outside = shop.outside.clone();
    outside.run("ip route add 10.244.1.0/24 via 192.0.2.1");
    (shop, outside)
}

/// Asserts that a deny-all policy blocks traffic to and from `db` while the nftables rules are
/// flushed.
fn assert_isolated_without_table(mode: TestAttachMode) {
    let (mut shop, outside) = shop_with_external_host(mode);
    shop.isolate_db("", "policyTypes: [Ingress, Egress]");
    let [web, db, far] = &shop.pods;
    let (host, agent) = (&shop.nodes[0].namespace, &mut shop.agents[0]);
    let others = [&web.namespace, &far.namespace, &outside];
    let receivers = Receivers::new(others.into_iter().chain([&db.namespace]));
    let _to_db = others.map(|it| Sender::paced(it, &[db.v4(), db.v6()]));
    let targets = [web.v4(), web.v6(), far.v4(), far.v6(), "192.0.2.50".into()];
    let _from_db = Sender::paced(&db.namespace, &targets);
    for direction in ["ingress", "egress"] {
        wait_for("the senders to start", || {
            let mut rows = agent.drops().drops.into_iter();
            rows.any(|it| {
                it.verdict == DropVerdict::Policy && it.reason == direction && it.packets > 0
            })
        });
    }
    let assert_isolated = |fault: &str, when: &str| {
        host.run(fault);
        sleep(Duration::from_secs(1));
        assert_eq!(receivers.reached(), 0, "{fault}, {when}");
    };
    let has_table = || host.run("nft list tables").contains("viaduct");

    assert_isolated("nft flush ruleset", "with an agent");
    wait_for("the table", has_table);
    agent.signal("-STOP");
    assert_isolated("nft flush table inet viaduct", "while the agent hangs");
    agent.signal("-CONT");
    let (_, drops) = agent.command("drops");
    assert!(drops.contains("no-policy-rules"), "{drops}");
    agent.kill();
    assert_isolated("nft flush ruleset", "after the agent's death");
    wait_for("other pods", || web.namespace.ping(&far.v4(), 1, 56) == 1);
    agent.start();
    agent.stop();
    assert_isolated("nft flush ruleset", "after a successor's stop");
    agent.start();
    assert_eq!(receivers.reached(), 0, "during a start");

    shop.bed.remove_manifest("policy.yaml");
    // Three pods over both families, and the host outside over IPv4.
    wait_for("all streams to arrive", || receivers.reached() == 7);
}

#[test]
fn pod_stays_isolated_with_the_fast_path() {
    assert_isolated_without_table(TestAttachMode::FastPath);
}

#[test]
fn pod_stays_isolated_without_the_fast_path() {
    assert_isolated_without_table(TestAttachMode::Tc);
}

#[test]
fn pod_stays_isolated_in_af_xdp_mode() {
    assert_isolated_without_table(TestAttachMode::AfXdp);
}

#[test]
fn pod_cannot_reach_its_node_without_the_table() {
    for mode in [TestAttachMode::FastPath, TestAttachMode::Tc] {
        let mut shop = Topology::shop(mode, "");
        shop.isolate_db("", "policyTypes: [Egress]");
        let ([web, db, _], host) = (&shop.pods, &shop.nodes[0].namespace);
        // A successor replaces the netfilter program, which outlives it.
        shop.agents[0].kill();
        shop.agents[0].start();
        shop.agents[0].kill();
        host.run("nft flush ruleset");
        let targets = ["192.0.2.1", "fd00:99::1"];
        let targets = &targets[..if kernel_version() >= [6, 6] { 2 } else { 1 }];
        let receivers = Receivers::new([host]);
        let _from_db = Sender::paced(&db.namespace, targets);
        let multicast = (targets.len() > 1).then(|| Sender::paced(&db.namespace, &["224.0.0.1"]));
        sleep(Duration::from_secs(1));
        assert_eq!(receivers.reached(), 0, "{mode:?}");
        drop(multicast);
        let _from_web = Sender::paced(&web.namespace, targets);
        wait_for("another pod", || receivers.reached() == targets.len());
        // The host needs the pod's advertisement.
        host.run("ip -6 neighbour flush dev veth-db");
        let receivers = Receivers::new([&db.namespace]);
        let _from_host = Sender::paced(host, &[db.v6()]);
        wait_for("the host's datagram", || receivers.reached() == 1);
    }
}

#[test]
fn audited_pod_stays_reachable() {
    let mut shop = Topology::shop(TestAttachMode::FastPath, "");
    shop.isolate_db("viaduct/audit: 'true'", "policyTypes: [Ingress, Egress]");
    shop.agents[0].kill();
    shop.nodes[0].namespace.run("nft flush ruleset");
    let [web, db, _] = &shop.pods;
    wait_for("a reply", || web.namespace.ping(&db.v4(), 1, 56) == 1);
}

/// Checks that allowed packets pass the interlock filter, which keeps pods isolated while the
/// nftables table is missing. That filter is attached at tc egress of the pod's host veth. The
/// kernel delivers packets through tc egress, and so does the fast path if the pod has its own XDP
/// program.
#[test]
fn allowed_packets_pass_the_interlock() {
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let [web, db, far] = &shop.pods;
    let mut program = db
        .namespace
        .spawn(&format!("{PYTHON} {} eth0 pass", script("xdp.py")));
    assert_eq!(program.line(), "ready");
    // Hardened hosts set this sysctl.
    let host = &shop.nodes[0].namespace;
    host.run("sysctl -qw net.ipv6.conf.veth-db.drop_unicast_in_l2_multicast=1");
    shop.isolate_db("", "ingress: [{}]");
    let agent = &shop.agents[0];
    wait_for("its program", || {
        agent.log().contains("its own XDP program")
    });
    wait_for("IPv6", || far.namespace.ping(&db.v6(), 1, 56) == 1);
    let forwarded = || agent.status().fast_path_packets;
    let before = forwarded();
    let streams = [
        web.tcp_stream(db, &db.v4(), 9001),
        far.tcp_stream(db, &db.v6(), 9002),
    ];
    wait_for("the streams to be offloaded", || forwarded() > before + 200);
    for stream in &streams {
        stream.await_progress();
    }
    let (_, drops) = agent.command("drops");
    assert!(!drops.contains("no-policy-rules"), "{drops}");
}

/// A script that sends a datagram from 10.244.2.2 to 10.244.1.2:9000, inside VXLAN to the node's
/// overlay address. Its argument is the inner destination MAC.
const TUNNEL: &str = "import socket, sys
inner = '08000000 00000100' + sys.argv[1].replace(':', '') + '020000000102 0800'
inner += '4500001d 00000000 401161e5 0af40202 0af40102' + '23282328 00090000 78'
socket.socket(type=socket.SOCK_DGRAM).sendto(bytes.fromhex(inner), ('10.244.1.0', 8472))
";

#[test]
fn vxlan_does_not_bypass_the_interlock() {
    for mode in [TestAttachMode::FastPath, TestAttachMode::Tc] {
        let shop = Topology::shop(mode, "");
        shop.isolate_db("", "policyTypes: [Egress]");
        let [web, db, _] = &shop.pods;
        let (host, agent) = (&shop.nodes[0].namespace, &shop.agents[0]);
        let receivers = Receivers::new([&web.namespace]);
        let arrives = |from: &Namespace| {
            run_ok(from.command(PYTHON).args(["-c", TUNNEL, &vtep_mac(1)]));
            sleep(Duration::from_millis(500));
            receivers.reached() != 0
        };
        agent.signal("-STOP");
        host.run("nft flush ruleset");
        assert!(!arrives(&db.namespace), "{mode:?}");
        wait_for("the same packet from the host", || {
            host.run("nft flush ruleset");
            arrives(host)
        });
        agent.signal("-CONT");
    }
}

/// If a pod's interface has an `ingress` qdisc, the kernel would attach the agent's egress filter
/// to the ingress side. The agent must log a warning and leave the pod reachable.
#[test]
fn ingress_qdisc_is_reported_and_blocks_no_pod() {
    let mut shop = Topology::shop(TestAttachMode::FastPath, "");
    let host = &shop.nodes[0].namespace;
    shop.agents[0].stop();
    host.run("tc qdisc delete dev veth-db clsact");
    host.run("tc qdisc add dev veth-db ingress");
    shop.agents[0].start();
    shop.isolate_db("", "ingress: [{}]");
    wait_for("a warning", || {
        let reports = [shop.agents[0].log(), shop.agents[0].problems_text()];
        (reports.iter()).all(|it| it.contains("it has an ingress qdisc"))
    });
    let [web, db, _] = &shop.pods;
    wait_for("a reply", || web.namespace.ping(&db.v4(), 1, 56) == 1);
}
