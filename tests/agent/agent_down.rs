//! Without an agent, the fast path keeps forwarding, using the kernel's neighbour table.

use std::thread::sleep;
use std::time::Duration;

use crate::common::{self, AgentSetup, Namespace, NodePair, TestAgent, TestAttachMode, wait_for};

/// A delay slightly longer than the heartbeat timeout, after which the eBPF programs treat the
/// agent as gone.
const STALE: Duration = Duration::from_millis(700);

fn fast_path_setup() -> AgentSetup<'static> {
    AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    }
}

/// A method of terminating an agent.
type Terminate = fn(&mut TestAgent);

const TERMINATIONS: [(&str, Terminate); 2] = [("stop", TestAgent::stop), ("kill", TestAgent::kill)];

/// Sends three pings per IP family from the first node's pod. Returns three counts: the replies,
/// the packets sent by the fast path, and the packets sent by the kernel's VXLAN device.
fn ping_counts(pair: &NodePair) -> (u32, u64, u64) {
    let [web, far] = &pair.pods;
    let (fast_path, kernel) = (pair.fast_path_packets(), pair.kernel_packets());
    let replies = [far.v4(), far.v6()].map(|to| web.namespace.ping(&to, 3, 1000));
    let replies: u32 = replies.iter().sum();
    (
        replies,
        pair.fast_path_packets() - fast_path,
        pair.kernel_packets() - kernel,
    )
}

#[test]
fn fast_path_follows_peer_mac_change() {
    change_peer_mac(&fast_path_setup());
}

/// Checks that the fast path keeps working over an IPv6 underlay after the peer's MAC changes. The
/// test configures a zero outer UDP checksum, because only the kernel's VXLAN device can compute
/// that checksum and the fast path cannot.
#[test]
fn fast_path_follows_peer_mac_change_over_ipv6() {
    change_peer_mac(&AgentSetup {
        over_v6: &[1, 2],
        network: "udp_checksum6 = \"zero\"",
        ..fast_path_setup()
    });
}

fn change_peer_mac(setup: &AgentSetup<'_>) {
    for (what, end) in TERMINATIONS {
        let mut pair = NodePair::new(setup);
        assert_eq!(ping_counts(&pair), (6, 6, 0));
        end(&mut pair.agents[0]);
        sleep(STALE);
        let [near, other] = [&pair.nodes[0].namespace, &pair.nodes[1].namespace];
        other.run("ip link set eth0 address 02:00:5e:00:53:77");
        near.run("ip neighbour flush dev eth0");
        other.run("ip neighbour flush dev eth0");
        wait_for("traffic to reach the new MAC", || {
            pair.pods[0].namespace.ping(&pair.pods[1].v4(), 1, 56) == 1
        });
        assert_eq!(ping_counts(&pair), (6, 6, 0), "after a {what}");
    }
}

/// Checks that the fast path obeys the kernel's route to the remote VTEP, including the MTU. The
/// fast path must not send a packet that this route would not allow.
#[test]
fn fast_path_obeys_kernel_route_and_mtu() {
    let mut pair = NodePair::new(&fast_path_setup());
    pair.agents[0].stop();
    sleep(STALE);
    let host = &pair.nodes[0].namespace;
    host.run("ip route add unreachable 192.0.2.2/32");
    let (replies, fast_path, kernel) = ping_counts(&pair);
    assert_eq!((replies, fast_path, kernel), (0, 0, 0));
    host.run("ip route delete unreachable 192.0.2.2/32");
    assert_eq!(ping_counts(&pair), (6, 6, 0), "as before");
    // Lower the path MTU.
    host.run("ip route add 192.0.2.2/32 dev eth0 mtu lock 900");
    let (replies, fast_path, kernel) = ping_counts(&pair);
    assert_eq!((replies, fast_path), (6, 0), "too large for the fast path");
    assert!(kernel >= 6, "the kernel fragments: {kernel}");
}

/// Returns the output of ping, whether or not it gets a reply.
fn ping_output(namespace: &Namespace, to: &str) -> String {
    let mut ping = namespace.command("ping");
    let output = ping.args(["-c", "2", "-W", "2", to]).output();
    String::from_utf8_lossy(&output.expect("ping").stdout).into_owned()
}

#[test]
fn deleted_pod_is_unreachable() {
    let mut bed = common::Testbed::new();
    let node = bed.node(1, 1);
    let (web, app) = (bed.pod(&node, "web", 2), bed.pod(&node, "app", 3));
    let mut agent = bed.agent_with(&node, &[&web, &app], &[], &fast_path_setup());
    assert_eq!(web.namespace.ping(&app.v4(), 3, 56), 3);
    agent.stop();
    sleep(STALE);
    assert_eq!(web.namespace.ping(&app.v4(), 3, 56), 3);
    node.namespace.run("ip link delete veth-app");
    for address in [app.v4(), app.v6()] {
        let output = ping_output(&web.namespace, &address);
        assert!(
            output.contains("nreachable") || output.contains("No route"),
            "{output}"
        );
    }
}

/// Checks that the fast path loses no packets when the agent is stopped or killed and then
/// restarted, under TCP and bidirectional UDP traffic. `./dev bench failover` runs more restarts
/// than this test.
#[test]
fn restarts_lose_no_fast_path_packets() {
    let mut pair = NodePair::new(&fast_path_setup());
    let [web, far] = &pair.pods;
    let datagrams = [
        web.udp_stream(far, &far.v4(), 5005, 5_000),
        far.udp_stream(web, &web.v6(), 5006, 5_000),
    ];
    let connections = pair.streams();
    let sender = web.namespace.clone();
    let retransmits = || sender.protocol_count("TcpExt", "TCPFastRetrans");
    let before = retransmits();
    let go_on = || {
        for stream in datagrams.iter().chain(&connections) {
            stream.await_progress();
        }
    };
    let rounds = crate::common::rounds(1, 3);
    for _ in 0..rounds {
        for (what, end) in TERMINATIONS {
            go_on();
            end(&mut pair.agents[0]);
            go_on();
            sleep(STALE);
            go_on();
            pair.agents[0].start();
            go_on();
            // A reordered datagram counts as lost until it arrives.
            wait_for(&format!("all datagrams, after a {what}"), || {
                datagrams.iter().all(|stream| stream.lost() == 0)
            });
        }
    }
    // Some retransmits occur without any restart, even on the kernel fallback: a sender that
    // migrates between CPUs reorders its own packets.
    let retransmits = retransmits() - before;
    assert!(
        retransmits < 15 + 5 * rounds,
        "{retransmits} segments were retransmitted"
    );
}
