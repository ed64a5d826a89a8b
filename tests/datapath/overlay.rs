//! Basic overlay tests: pods exchange traffic within and between nodes, through real agents and
//! kernels.

use viaduct_api::interfaces::InterfaceState;

use crate::common::{
    self, AgentSetup, LONG_HEARTBEAT, TestAgent, TestAttachMode, Testbed, vtep_mac, wait_for,
};

fn peers(others: &[u8]) -> Vec<(u8, String)> {
    others.iter().map(|&n| (n, vtep_mac(n))).collect()
}

fn borrowed(peers: &[(u8, String)]) -> Vec<(u8, &str)> {
    peers.iter().map(|(n, mac)| (*n, mac.as_str())).collect()
}

fn two_nodes(workers: &str, queues: u8) {
    let workers = &format!("{workers}\n{LONG_HEARTBEAT}");
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, queues), bed.node(2, queues));
    let (web, dns, far) = (
        bed.pod(&a, "web", 2),
        bed.pod(&a, "dns", 3),
        bed.pod(&b, "web", 2),
    );
    let ra = bed.agent(&a, &[&web, &dns], &borrowed(&peers(&[2])), workers);
    let rb = bed.agent(&b, &[&far], &borrowed(&peers(&[1])), workers);
    ra.await_routes(&[2]);
    rb.await_routes(&[1]);

    for (address, header) in [(far.v4(), 20), (far.v6(), 40)] {
        let before = ra.traffic("veth-web").rx_packets;
        for size in [1, 100, 1450 - header - 8] {
            assert_eq!(
                web.namespace.ping(&address, 5, size),
                5,
                "{address} with {size} bytes"
            );
        }
        assert!(
            ra.traffic("veth-web").rx_packets - before >= 15,
            "the worker forwarded them"
        );
        web.tcp(&far, &address, 3_000_000);
    }
    far.tcp(&web, &web.v4(), 1_000_000);
    far.tcp(&web, &web.v6(), 1_000_000);
    assert_eq!(web.namespace.ping(&dns.v4(), 5, 56), 5, "pods of one node");
    assert_eq!(web.namespace.ping(&dns.v6(), 5, 56), 5, "pods of one node");
    web.tcp(&dns, &dns.v4(), 1_000_000);
    assert!(ra.traffic("veth-dns").tx_packets >= 10, "by the workers");
    assert_eq!(ra.interface("underlay").drops, 0);
    ra.assert_balanced();
    rb.assert_balanced();
}

#[test]
fn pods_reach_pods_with_one_worker() {
    two_nodes("count = 1", 1);
}

#[test]
fn pods_reach_pods_with_two_workers() {
    two_nodes("count = 2", 2);
}

/// Checks that the last of many idle pods can receive packets. The earlier pods' ports keep their
/// UMEM frames while idle, but the last port must still get its share of frames.
#[test]
fn the_last_of_many_idle_pods_receives() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let pods: Vec<_> = (2..=15).map(|n| bed.pod(&a, &format!("p{n}"), n)).collect();
    let all: Vec<_> = pods.iter().collect();
    let agent = bed.agent(&a, &all, &[], LONG_HEARTBEAT);
    let (first, last) = (&pods[0], &pods[13]);
    assert_eq!(last.namespace.ping(&first.v4(), 20, 56), 20);
    last.tcp(first, &first.v4(), 1_000_000);
    for interface in agent.interfaces().interfaces {
        assert_eq!(
            interface.sockets.map(|it| it.fill_ring_empty),
            Some(0),
            "{interface:?}"
        );
    }
    assert!(agent.traffic("veth-p15").rx_packets > 100, "by the worker");
}

/// The node answers ping and accepts TCP on the SSH port in every state of the agent.
#[test]
fn node_stays_reachable_and_cleanup_restores_it() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let web = bed.pod(&a, "web", 2);
    let xdp = |ns: &common::Namespace| ns.run("ip -d link show").matches("prog/xdp").count();
    let reachable = |when: &str| {
        assert_eq!(b.namespace.ping("192.0.2.1", 3, 56), 3, "ping, {when}");
        let listen = ["60", "socat", "-u", "TCP4-LISTEN:22,reuseaddr", "STDOUT"];
        let server = a
            .namespace
            .command("timeout")
            .args(listen)
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("socat");
        wait_for("TCP to the node", || {
            let client = ["-c", "echo hello | timeout 20 socat - TCP4:192.0.2.1:22"];
            b.namespace
                .command("sh")
                .args(client)
                .output()
                .is_ok_and(|o| o.status.success())
        });
        assert_eq!(
            server.wait_with_output().expect("socat").stdout,
            b"hello\n",
            "TCP, {when}"
        );
    };
    let before = a.namespace.run("ethtool -k eth0");
    let setup = AgentSetup {
        attach_mode: Some(TestAttachMode::AfXdp),
        underlay: "xdp = 'native'",
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&a, &[&web], &borrowed(&peers(&[2])), &setup);
    assert_eq!(
        xdp(&a.namespace),
        2,
        "XDP on the underlay and on the pod's veth"
    );
    reachable("running");
    agent.signal("-STOP");
    reachable("stopped with SIGSTOP");
    agent.signal("-CONT");
    agent.kill();
    wait_for("only the native link to stay pinned", || {
        xdp(&a.namespace) == 1
    });
    reachable("after SIGKILL");
    // A new agent takes over, and stops cleanly.
    agent.start();
    reachable("with a successor");
    agent.stop();
    wait_for("the same after a clean stop", || xdp(&a.namespace) == 1);
    reachable("after a clean stop");
    // `cleanup` removes what a stopped or killed agent left behind.
    for end in [TestAgent::stop, TestAgent::kill] {
        agent.start();
        end(&mut agent);
        assert!(agent.cleanup().contains("6 eBPF programs removed"));
        wait_for("the links to detach", || xdp(&a.namespace) == 0);
        let now = a.namespace.run("ethtool -k eth0");
        assert_eq!(now, before, "the interface is as before");
    }
}

#[test]
fn restarted_pod_is_reattached_without_leaking_frames() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let (web, dns) = (bed.pod(&a, "web", 2), bed.pod(&a, "dns", 3));
    let agent = bed.agent(&a, &[&web, &dns], &[], "count = 1");
    assert_eq!(dns.namespace.ping(&web.v4(), 3, 56), 3);
    let no_frame_leaked = || {
        let worker = &agent.status().workers[0];
        worker.free_frames + worker.ring_frames == worker.frames
    };
    wait_for("all frames to be accounted for", no_frame_leaked);
    for round in 0..5 {
        a.namespace.run("ip link delete veth-web");
        wait_for("the port to go down", || {
            agent.interface("veth-web").state == InterfaceState::Down
        });
        web.plug(&a);
        wait_for("the port to come back", || {
            agent.interface("veth-web").state == InterfaceState::Up
        });
        for address in [web.v4(), web.v6()] {
            // The pod may query its gateway before that is up, and retries a second later.
            wait_for("the pod", || dns.namespace.ping(&address, 1, 56) == 1);
            assert_eq!(dns.namespace.ping(&address, 3, 56), 3, "round {round}");
        }
        wait_for("all frames to be accounted for", no_frame_leaked);
    }
    agent.assert_balanced();
}

#[test]
fn pod_cannot_spoof_source_address() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let (web, dns) = (bed.pod(&a, "web", 2), bed.pod(&a, "dns", 3));
    let agent = bed.agent(&a, &[&web, &dns], &[], LONG_HEARTBEAT);
    web.namespace.run("ip address add 10.244.1.99/32 dev eth0");
    let ping = [
        "-c",
        "3",
        "-i",
        "0.02",
        "-W",
        "1",
        "-I",
        "10.244.1.99",
        "10.244.1.3",
    ];
    let output = web
        .namespace
        .command("ping")
        .args(ping)
        .output()
        .expect("ping runs");
    assert!(!output.status.success(), "the spoofed pings got replies");
    wait_for("the drops", || agent.dropped("spoofed-source") > 0);
    let drops = agent.drops().drops;
    assert_eq!(drops[0].reason, "spoofed-source", "{drops:?}");
    agent.assert_balanced();
}

#[test]
fn an_idle_agent_sleeps() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let agent = bed.agent(&a, &[], &[], "count = 1");
    let iterations = || agent.status().workers[0].iterations;
    let (before, ticks) = (iterations(), agent.cpu_ticks());
    std::thread::sleep(std::time::Duration::from_secs(3));
    // Busy polling would make millions of iterations. The heartbeat needs a few dozen.
    let made = iterations() - before;
    assert!(made < 20_000, "{made} iterations in three idle seconds");
    // Three seconds are 300 ticks. The target is 6 (2% of a core), and busy polling would use all
    // of them.
    let used = agent.cpu_ticks() - ticks;
    println!("{used} ticks of CPU time in 300");
    assert!(used < 60, "{used} ticks of CPU time in 300");
}
