//! Tests of gossip on a difficult underlay: a port in use, no address, a small path MTU, and policy
//! routing.

use std::fs;

use viaduct_api::peers::PeerState;

use crate::common::{AgentSetup, CLUSTER, Testbed, wait_for};
use crate::gossip::gossip_diagnostics::problems;

#[test]
fn port_in_use_is_reported_and_retried() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let web = bed.pod(&nodes[0], "web", 2);
    let first = bed.gossiping_agent(&nodes[0], &[&web], 2);
    let words = "socat -u UDP4-RECV:7950,bind=192.0.2.2 OPEN:/dev/null";
    let other = nodes[1].namespace.spawn(words);
    let ports = || nodes[1].namespace.run("ss -Hlun sport = 7950");
    wait_for("the port to be taken", || !ports().is_empty());
    let far = bed.pod(&nodes[1], "web", 2);
    let second = bed.gossiping_agent(&nodes[1], &[&far], 1);
    let reported = problems(&second);
    assert!(
        reported.contains("UDP port 7950 of 192.0.2.2"),
        "{reported}"
    );
    assert!(reported.contains("stop that program"), "{reported}");
    let status = second.status();
    let mut texts = status.problems.iter().map(|it| &it.text);
    assert!(
        texts.any(|it| it.contains("UDP port 7950 of 192.0.2.2")),
        "{status:?}"
    );
    wait_for("the peer to be unresponsive", || {
        problems(&first).contains("peer 192.0.2.2:7950 has not responded")
    });
    drop(other);
    first.await_routes(&[2]);
    second.await_routes(&[1]);
    for agent in [&first, &second] {
        wait_for("the problems to clear", || {
            agent.peers().problems.is_empty()
        });
    }
    // Gossip binds only the underlay address, so other programs can use the port on other
    // addresses.
    let bound = ports();
    assert!(
        bound.contains("192.0.2.2:7950") && !bound.contains("0.0.0.0:7950"),
        "{bound}"
    );
}

#[test]
fn node_joins_once_it_has_an_address() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pods = [0, 1].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let first = bed.gossiping_agent(&nodes[0], &[&pods[0]], 1);
    nodes[1].namespace.run("ip address flush dev eth0");
    let second = bed.gossiping_agent(&nodes[1], &[&pods[1]], 1);
    let reported = problems(&second);
    assert!(
        reported.contains("is waiting for an underlay address"),
        "{reported}"
    );
    nodes[1]
        .namespace
        .run("ip address add 192.0.2.2/24 dev eth0");
    nodes[1].namespace.run("ip link set eth0 up");
    first.await_routes(&[2]);
    second.await_routes(&[1]);
    // A node's routes can arrive before it counts as a live member.
    wait_for("the peer to be live", || {
        first.peer_state(&second.name) == "answers"
    });
    // The peer also follows the node to a new address.
    nodes[1]
        .namespace
        .run("ip address delete 192.0.2.2/24 dev eth0");
    nodes[1]
        .namespace
        .run("ip address add 192.0.2.22/24 dev eth0");
    wait_for("the new address", || {
        let peers = first.peers().peers;
        let peer = peers.iter().find(|peer| peer.node == second.name);
        peer.is_some_and(|it| {
            it.address.as_deref() == Some("192.0.2.22:7950") && it.state == PeerState::Alive
        })
    });
}

/// Asserts that all routes arrive over a path that silently drops packets larger than `bytes`, like
/// an MTU black hole.
fn assert_converges_with_path_mtu(bytes: u32, v6: bool) {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let switch = &nodes[0].switch;
    let nft = |words: &str| {
        let mut nft = switch.command("nft");
        assert!(
            nft.arg(words).status().expect("nft runs").success(),
            "{words}"
        );
    };
    nft("add table bridge small");
    nft("add chain bridge small path { type filter hook forward priority 0; }");
    nft(&format!(
        "add rule bridge small path meta length gt {bytes} counter drop"
    ));
    let mut agents = Vec::new();
    for node in &nodes {
        if v6 {
            node.namespace.run("ip address flush dev eth0 scope global");
            let address = format!("ip address add fd00:99::{}/64 dev eth0 nodad", node.n);
            node.namespace.run(&address);
        }
        let table = bed.gossip(1, CLUSTER);
        let table = if v6 {
            table.replace("192.0.2.1:", "[fd00:99::1]:")
        } else {
            table
        };
        let setup = AgentSetup {
            more: &table,
            ..AgentSetup::default()
        };
        let mut agent = bed.agent_with(node, &[], &[], &setup);
        agent.kill();
        let file = agent.file().to_owned();
        let text = fs::read_to_string(&file).expect("its configuration");
        let prefix = |p: u32| {
            let group = 0x1000 * u32::from(node.n) + p;
            format!("\"fd00:10:244:{group:x}::/64\", ")
        };
        let more = (0..120).map(prefix).collect::<Vec<_>>().concat();
        let text = text.replace("pod_prefixes = [", &format!("pod_prefixes = [{more}"));
        fs::write(&file, text).expect("written");
        agent.start();
        agents.push(agent);
    }
    for agent in &agents {
        wait_for("all routes", || agent.routes().routes.len() == 2 * 122);
        // Routes can arrive through a third node before their owner counts as a live member.
        wait_for("the problems to clear", || problems(agent).is_empty());
    }
}

#[test]
fn converges_with_path_mtu_1300() {
    assert_converges_with_path_mtu(1300, false);
}

#[test]
fn converges_with_path_mtu_1240() {
    assert_converges_with_path_mtu(1240, false);
}

#[test]
fn converges_with_path_mtu_600() {
    assert_converges_with_path_mtu(600, false);
}

#[test]
fn converges_with_ipv6_path_mtu_1280() {
    assert_converges_with_path_mtu(1280, true);
}

/// Checks that gossip is sent from the node's underlay address. The test installs policy routing
/// rules under which only packets from that address reach the other nodes.
#[test]
fn gossip_is_sent_from_underlay_address() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let a = &nodes[0].namespace;
    for words in [
        "ip link add wrong type bridge",
        "ip address add 203.0.113.1/24 dev wrong",
        "ip link set wrong up",
        "ip route add 192.0.2.0/24 dev eth0 table 100",
        "ip rule add from 192.0.2.1 lookup 100 pref 1000",
        "ip route delete 192.0.2.0/24 dev eth0",
        "ip route add 192.0.2.0/24 dev wrong src 203.0.113.1",
    ] {
        a.run(words);
    }
    let first = bed.gossiping_agent(&nodes[0], &[], 2);
    let second = bed.gossiping_agent(&nodes[1], &[], 2);
    for (by, of) in [(&first, &second), (&second, &first)] {
        wait_for("the other to respond", || {
            by.peer_state(&of.name) == "answers"
        });
    }
}
