//! Tests of gossip: nodes start with one seed peer and discover the others.

use std::fs;
use std::time::Duration;

use viaduct_api::keys::Keys;

use crate::common::{
    AgentSetup, CLUSTER, Namespace, Node, PYTHON, Pod, TestAgent, Testbed, decode, wait_for,
    write_key,
};

/// Pings in both directions over IPv4 and IPv6, and asserts that the agent's datapath forwarded the
/// packets.
fn assert_forwarded_both_ways(one: &Pod, other: &Pod, agent: &TestAgent) {
    let before = agent.traffic(&one.interface).rx_packets;
    for (from, to) in [(one, other), (other, one)] {
        for address in [to.v4(), to.v6()] {
            wait_for(&address, || from.namespace.ping(&address, 1, 56) == 1);
            assert_eq!(from.namespace.ping(&address, 5, 56), 5, "{address}");
        }
    }
    let forwarded = agent.traffic(&one.interface).rx_packets - before;
    assert!(forwarded >= 20, "by the workers: {forwarded}");
}

/// Pings from `one` to `other` over IPv4 and IPv6, and asserts that the agent's datapath forwarded
/// the packets.
fn assert_forwarded_one_way(one: &Pod, other: &Pod, agent: &TestAgent) {
    let before = agent.traffic(&one.interface).rx_packets;
    for address in [other.v4(), other.v6()] {
        wait_for(&address, || one.namespace.ping(&address, 1, 56) == 1);
        assert_eq!(one.namespace.ping(&address, 5, 56), 5, "{address}");
    }
    let forwarded = agent.traffic(&one.interface).rx_packets - before;
    assert!(forwarded >= 10, "by the workers: {forwarded}");
}

/// Waits until the agents forward pod-to-pod traffic between two nodes, and the kernel fallback is
/// ready to take over that traffic.
fn await_both_datapaths(node: &Node, pod: &Pod, remote: &Pod) {
    for address in [remote.v4(), remote.v6()] {
        pod.namespace.await_ping(&address);
    }
    node.namespace.await_ping(&remote.v4());
}

#[test]
fn eight_nodes_converge_from_one_seed() {
    let mut bed = Testbed::new();
    let nodes: Vec<_> = (1..=8).map(|n| bed.node(n, 1)).collect();
    let pods: Vec<_> = nodes.iter().map(|node| bed.pod(node, "web", 2)).collect();
    let mut agents: Vec<_> = (nodes.iter().zip(&pods).take(7))
        .map(|(node, pod)| bed.gossiping_agent(node, &[pod], 1))
        .collect();
    let others = |of: u8, last: u8| (1..=last).filter(|n| *n != of).collect::<Vec<_>>();
    for (n, agent) in (1..).zip(&agents) {
        agent.await_routes(&others(n, 7));
    }
    assert_forwarded_both_ways(&pods[0], &pods[6], &agents[0]);
    // A route forwards before the nftables table is written, but gets its source only afterwards.
    wait_for("the routes' sources", || {
        let routes = agents[0].routes().routes;
        routes.iter().all(|route| route.source.is_some())
    });
    // `routes` shows the source of a route and the node that advertised it.
    let (ok, output) = agents[0].command(&format!("routes {}", pods[6].v4()));
    let gossip = output.lines().filter(|line| {
        line.contains("10.244.7.0/24") && line.contains("gossip") && line.contains(&agents[6].name)
    });
    assert!(
        ok && gossip.count() == 1 && !output.contains("10.244.2.0"),
        "{output}"
    );
    let (ok, output) = agents[0].command(&format!("routes {}", pods[0].v4()));
    assert!(ok && output.contains("belongs to this node"), "{output}");
    let (ok, output) = agents[0].command("routes nowhere");
    assert!(
        !ok && output.contains("neither a prefix nor an address"),
        "{output}"
    );
    assert_forwarded_both_ways(&pods[3], &pods[4], &agents[3]);
    // A node joins late, through a different seed.
    agents.push(bed.gossiping_agent(&nodes[7], &[&pods[7]], 5));
    for (n, agent) in (1..).zip(&agents) {
        agent.await_routes(&others(n, 8));
    }
    assert_forwarded_both_ways(&pods[7], &pods[1], &agents[7]);
    let result = agents[7].command("leave");
    assert!(result.0, "{}", result.1);
    for (n, agent) in (1..=7).zip(&agents) {
        agent.await_routes(&others(n, 7));
        assert_eq!(agent.peer_state(&agents[7].name), "gone");
    }
}

#[test]
fn dead_or_partitioned_node_keeps_its_routes() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let pods = [0, 1, 2].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let mut agents = [0, 1, 2].map(|n: usize| bed.gossiping_agent(&nodes[n], &[&pods[n]], 1));
    agents[0].await_routes(&[2, 3]);
    agents[1].await_routes(&[1, 3]);
    let name = agents[1].name.clone();
    wait_for("the second to respond", || {
        agents[0].peer_state(&name) == "answers"
    });
    await_both_datapaths(&nodes[0], &pods[0], &pods[1]);
    agents[1].kill();
    wait_for("the second to be unresponsive", || {
        agents[0].peer_state(&name) == "silent"
    });
    agents[0].await_routes(&[2, 3]);
    assert_eq!(
        pods[0].namespace.ping(&pods[1].v4(), 5, 56),
        5,
        "by the kernel"
    );
    agents[1].start();
    wait_for("the second to respond again", || {
        agents[0].peer_state(&name) == "answers"
    });
    agents[1].await_routes(&[1, 3]);
    assert_forwarded_both_ways(&pods[1], &pods[0], &agents[1]);
    // Block only gossip, as a firewall on the path might.
    let rule = "nft add table inet cut; add chain inet cut in { type filter hook input priority 0; }; add rule inet cut in udp dport 7950 drop";
    nodes[2].namespace.run("nft add table inet cut");
    for part in rule.split("; add").skip(1) {
        let words = format!("add{part}");
        let mut nft = nodes[2].namespace.command("nft");
        assert!(nft.arg(words).status().expect("nft runs").success());
    }
    let name = agents[2].name.clone();
    wait_for("the third to be unresponsive", || {
        agents[0].peer_state(&name) == "silent"
    });
    assert_forwarded_both_ways(&pods[0], &pods[2], &agents[0]);
    nodes[2].namespace.run("nft delete table inet cut");
    wait_for("the third to respond again", || {
        agents[0].peer_state(&name) == "answers"
    });
    for agent in &agents {
        agent.assert_balanced();
    }
    // `forget` removes a node that will not return.
    let forget = format!("forget {name}");
    let (ok, output) = agents[0].command(&forget);
    assert!(!ok && output.contains("it is still reachable"), "{output}");
    agents[2].kill();
    wait_for("the third to be unresponsive", || {
        agents[..2]
            .iter()
            .all(|agent| agent.peer_state(&name) == "silent")
    });
    assert!(agents[0].command(&forget).0);
    agents[0].await_routes(&[2]);
    agents[1].await_routes(&[1]);
    assert_eq!(agents[1].peer_state(&name), "forgotten");
    // The node returns without its key file, so it has a new key.
    let state = bed.directory.path().join("state");
    std::fs::remove_file(state.join(format!("{name}.key"))).expect("removed");
    agents[2].start();
    agents[1].await_routes(&[1, 3]);
    let (ok, output) = agents[0].command("forget nobody");
    assert!(!ok && output.contains("no node of this name"), "{output}");
}

/// Replays every UDP payload of a capture twice: unchanged, and with one bit flipped.
fn replay(from: &Namespace, capture: &str, to: &str) {
    let program = format!(
        "import socket\n\
         data = open('{capture}', 'rb').read()[24:]\n\
         s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n\
         while data:\n\
         \x20   length = int.from_bytes(data[8:12], 'little')\n\
         \x20   payload, data = data[16 + 42:16 + length], data[16 + length:]\n\
         \x20   s.sendto(payload, ('{to}', 7950))\n\
         \x20   bad = bytearray(payload)\n\
         \x20   bad[-1] ^= 1\n\
         \x20   s.sendto(bad, ('{to}', 7950))\n"
    );
    let mut python = from.command(PYTHON);
    let ran = python.args(["-c", &program]).status().expect("python runs");
    assert!(ran.success());
}

/// Returns the IDs of a node's cluster keys, the active one first.
fn keys(agent: &TestAgent) -> Vec<String> {
    let (ok, output) = agent.command("key list -o json");
    assert!(ok, "{output}");
    let Keys { keys } = decode(&output);
    assert!(keys[0].used);
    keys.into_iter().map(|key| key.id).collect()
}

#[test]
fn cluster_key_rotates_without_loss() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let pods = [0, 1, 2].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let mut agents = [0, 1, 2].map(|n: usize| bed.gossiping_agent(&nodes[n], &[&pods[n]], 1));
    for (agent, others) in agents.iter().zip([[2, 3], [1, 3], [1, 2]]) {
        agent.await_routes(&others);
    }
    let stream = pods[0].tcp_stream(&pods[1], &pods[1].v4(), 5001);
    let file = bed.directory.path().join("new.key");
    write_key(&file, &"3c".repeat(32));
    let run_on_all = |agents: &[TestAgent; 3], args: &str| {
        for agent in agents {
            let (ok, output) = agent.command(args);
            assert!(ok, "{args}: {output}");
            // Let the nodes gossip between two steps.
            std::thread::sleep(Duration::from_secs(2));
            stream.await_progress();
        }
    };
    let old = keys(&agents[0]).remove(0);
    run_on_all(&agents, &format!("key add {}", file.display()));
    let new = keys(&agents[0]).remove(1);
    run_on_all(&agents, &format!("key use {new}"));
    let refusals = [
        (format!("key remove {new}"), "is in use"),
        ("key use 12345678".to_owned(), "no key 12345678"),
        ("key use x".to_owned(), "is not a key ID"),
        ("key add /dev/null".to_owned(), "64 hexadecimal digits"),
    ];
    for (words, why) in refusals {
        let (ok, output) = agents[0].command(&words);
        assert!(!ok && output.contains(why), "{words}: {output}");
    }
    assert_eq!(keys(&agents[0]), [&new[..], &old]);
    run_on_all(&agents, &format!("key remove {old}"));
    for agent in &agents {
        assert_eq!(keys(agent), [&new[..]]);
        let rejected = agent.peers().rejected_datagrams;
        assert!(rejected.is_empty(), "{}: {rejected:?}", agent.name);
        assert!(
            !agent.log().contains("a node is unreachable"),
            "{}",
            agent.name
        );
    }
    // The new key is also persisted in the key file.
    agents[2].kill();
    agents[2].start();
    agents[2].await_routes(&[1, 2]);
    assert_eq!(keys(&agents[2]), [&new[..]]);
}

#[test]
fn foreign_replayed_and_altered_datagrams_are_rejected() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3, 4].map(|n| bed.node(n, 1));
    let outsider = bed.node(9, 1).namespace;
    let capture = bed.directory.path().join("gossip.pcap");
    let mut tcpdump = nodes[1].namespace.spawn(&format!(
        "tcpdump -U --immediate-mode -Q in -c 20 -i eth0 -w {} udp dst port 7950",
        capture.display()
    ));
    wait_for("the capture to begin", || capture.exists());
    let first = bed.gossiping_agent(&nodes[0], &[], 1);
    let second = bed.gossiping_agent(&nodes[1], &[], 1);
    second.await_routes(&[1]);
    let wrong = |cluster| AgentSetup {
        more: cluster,
        ..AgentSetup::default()
    };
    let key = bed.gossip(1, ("test", "2e"));
    let name = bed.gossip(1, ("other", CLUSTER.1));
    let third = bed.agent_with(&nodes[2], &[], &[], &wrong(&key));
    let fourth = bed.agent_with(&nodes[3], &[], &[], &wrong(&name));
    let rejected = |agent: &TestAgent, reason: &str| {
        let counts = agent.peers().rejected_datagrams;
        counts.get(reason).copied().unwrap_or(0)
    };
    wait_for("both to be rejected", || {
        rejected(&first, "unknown-key") >= 4
    });
    tcpdump.wait_exit("twenty datagrams to be captured");
    replay(&outsider, &capture.display().to_string(), "192.0.2.2");
    wait_for("the replayed datagrams to be rejected", || {
        rejected(&second, "replayed") == 20 && rejected(&second, "forged") == 20
    });
    for agent in [&third, &fourth] {
        assert_eq!(agent.resolved_prefixes(), [""; 0]);
    }
    for agent in [&first, &second] {
        assert_eq!(agent.peers().peers.len(), 2);
    }
    let warned = second
        .log()
        .matches("a gossip datagram was dropped")
        .count();
    assert!(warned <= 2, "once for each source, and minute: {warned}");
}

#[test]
fn node_advertises_its_changed_address() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let pods = [0, 1, 2].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let agents = [0, 1, 2].map(|n: usize| bed.gossiping_agent(&nodes[n], &[&pods[n]], 1));
    for (agent, others) in agents.iter().zip([[2, 3], [1, 3], [1, 2]]) {
        agent.await_routes(&others);
    }
    let stream = pods[0].tcp_stream(&pods[1], &pods[1].v4(), 5001);
    nodes[1]
        .namespace
        .run("ip address delete 192.0.2.2/24 dev eth0");
    nodes[1]
        .namespace
        .run("ip address add 192.0.2.22/24 dev eth0");
    for index in [0, 2] {
        wait_for("the new address", || {
            let routes = agents[index].routes().routes;
            let is_used = |address: &str| {
                routes.iter().any(|route| {
                    let mut next_hops = route.next_hops.iter().flatten();
                    route.vtep == address || next_hops.any(|hop| hop.address == address)
                })
            };
            is_used("192.0.2.22") && !is_used("192.0.2.2")
        });
        wait_for("the second to respond there", || {
            agents[index].peer_state(&agents[1].name) == "answers"
        });
        // The moved node resolves its next hops again, which the other nodes' state does not show.
        pods[index].namespace.await_ping(&pods[1].v6());
        assert_eq!(pods[index].namespace.ping(&pods[1].v6(), 5, 56), 5);
        assert_eq!(pods[1].namespace.ping(&pods[index].v4(), 5, 56), 5);
    }
    stream.await_progress();
}

/// Checks that the routes to a node are kept while that node's underlay link is down, as when a
/// cable is pulled.
#[test]
fn routes_to_node_with_link_down_are_kept() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3, 4].map(|n| bed.node(n, 1));
    let pods = [0, 1, 2, 3].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let agents = [0, 1, 2, 3].map(|n: usize| bed.gossiping_agent(&nodes[n], &[&pods[n]], 1));
    let others = [[2, 3, 4], [1, 3, 4], [1, 2, 4], [1, 2, 3]];
    for (agent, others) in agents.iter().zip(&others) {
        agent.await_routes(others);
    }
    for node in &nodes[2..] {
        let port = &node.switch_port;
        node.switch.run(&format!("ip link set {port} down"));
    }
    for (index, lost) in [(0, 2), (1, 3), (2, 0), (3, 2)] {
        wait_for("them to be unresponsive", || {
            agents[index].peer_state(&agents[lost].name) == "silent"
        });
    }
    // The routes stay, whether or not ARP for the unreachable nodes has failed yet.
    assert_eq!(agents[0].status().routes, 6);
    assert_eq!(pods[0].namespace.ping(&pods[1].v4(), 5, 56), 5);
    for node in &nodes[2..] {
        let port = &node.switch_port;
        node.switch.run(&format!("ip link set {port} up"));
    }
    for (agent, peers) in agents.iter().zip(&others) {
        for other in agents.iter().filter(|other| other.name != agent.name) {
            wait_for("them to be back", || {
                agent.peer_state(&other.name) == "answers"
            });
        }
        agent.await_routes(peers);
    }
    wait_for("packets to go through", || {
        pods[0].namespace.ping(&pods[2].v4(), 1, 56) == 1
    });
    // Both of these nodes resolve their next hops again.
    pods[3].namespace.await_ping(&pods[2].v6());
    assert_eq!(pods[3].namespace.ping(&pods[2].v6(), 5, 56), 5);
}

/// Persisted records restore the routes at startup, even if no peer responds.
#[test]
fn persisted_records_restore_routes_after_restart() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pods = [0, 1].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let [mut first, mut second] =
        [0, 1].map(|n: usize| bed.gossiping_agent(&nodes[n], &[&pods[n]], 1));
    first.await_routes(&[2]);
    second.await_routes(&[1]);
    let file = bed
        .directory
        .path()
        .join("state")
        .join(format!("{}.records", first.name));
    let name = second.name.clone();
    let is_persisted = |text: &str| {
        let found = fs::read(&file).unwrap_or_default();
        found
            .windows(text.len())
            .any(|bytes| bytes == text.as_bytes())
    };
    wait_for("its record to be persisted", || is_persisted(&name));
    await_both_datapaths(&nodes[0], &pods[0], &pods[1]);
    second.kill();
    first.kill();
    first.start();
    first.await_routes(&[2]);
    assert_eq!(first.peer_state(&name), "silent");
    assert_forwarded_one_way(&pods[0], &pods[1], &first);

    // With a corrupt file the peer is unknown, but the kernel's routes to it stay.
    first.kill();
    let bytes = fs::read(&file).expect("the records");
    fs::write(&file, &bytes[..bytes.len() - 1]).expect("written");
    first.start();
    wait_for("the damage to be logged", || {
        first
            .log()
            .contains("ignoring the cache of other nodes' records: it is damaged")
    });
    assert_eq!(first.peer_state(&name), "");
    first.await_routes(&[2]);
    assert_forwarded_one_way(&pods[0], &pods[1], &first);
    let adopted = |agent: &TestAgent| {
        let problems = agent.status().problems;
        problems
            .iter()
            .any(|it| it.text.contains("adopted from the kernel"))
    };
    assert!(adopted(&first));
    let (deleted, output) = first.command("route del fd00:10:244:2::/64");
    assert!(deleted, "{output}");
    assert_eq!(first.resolved_prefixes(), ["10.244.2.0/24"]);
    second.start();
    wait_for("gossip to replace the routes", || !adopted(&first));
    first.await_routes(&[2]);

    // The persisted records do not bring back a forgotten node.
    wait_for("its record to be persisted again", || is_persisted(&name));
    second.kill();
    wait_for("the second to be unresponsive", || {
        first.peer_state(&name) == "silent"
    });
    let before = fs::read(&file).expect("the records");
    let (ok, output) = first.command(&format!("forget {name}"));
    assert!(ok, "{output}");
    wait_for("that to be persisted", || {
        fs::read(&file).is_ok_and(|bytes| bytes != before)
    });
    first.kill();
    first.start();
    assert_eq!(first.peer_state(&name), "forgotten");
    assert_eq!(first.resolved_prefixes(), [""; 0]);
}
