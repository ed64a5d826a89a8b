//! Checks the encryption of packets to other nodes' NodePorts and hostPorts.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use serde_json::json;

use super::rig::{
    Wire, await_drops, await_pings, fast_path, gossiping_pair, static_pair, status, table,
};
use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    AgentSetup, Container, Namespace, Runtime, TestAgent, Testbed, TopologyBuilder, wait_for,
};

const PEER: [&str; 2] = ["192.0.2.2", "fd00:99::2"];

/// Adds a container with the hostPort 8080 and no Pod object.
fn add_container(bed: &mut Testbed, agent: &TestAgent) -> Namespace {
    add_container_with(bed, agent, [])
}

/// Like [`add_container`], with further TCP hostPorts.
fn add_container_with(
    bed: &mut Testbed,
    agent: &TestAgent,
    more: impl IntoIterator<Item = u16>,
) -> Namespace {
    let container = bed.namespace("container");
    let mapping = |port: u16, it| json!({ "hostPort": port, "containerPort": 80, "protocol": it });
    let mut mappings = vec![mapping(8080, "tcp"), mapping(8080, "udp")];
    mappings.extend(more.into_iter().map(|port| mapping(port, "tcp")));
    let config = json!({ "runtimeConfig": { "portMappings": mappings } });
    Runtime::new(agent)
        .with(config)
        .add(&Container::new(&container));
    container
}

/// Waits until `client` reaches a port of node 2 without plaintext.
fn await_encryption(wire: &Wire, client: &Namespace, port: u16) {
    wait_for(&format!("encrypted exchanges with port {port}"), || {
        wire.take_plaintext();
        let replies = |to: &&str| [Tcp, Udp].iter().all(|it| client.gets_reply(*it, to, port));
        PEER.iter().all(replies) && wire.take_plaintext().is_empty()
    });
}

#[test]
fn a_host_reaches_a_node_port_from_an_unlisted_address() {
    let mut hosts = TopologyBuilder::new();
    hosts.encrypted = true;
    let setup = AgentSetup {
        more: "services = true",
        ..fast_path()
    };
    let mut cluster = hosts.start([(2, "web")], &setup);
    let [host, peer] = cluster.nodes.each_ref().map(|it| it.namespace.clone());
    let (web, wire) = (&cluster.pods[0], Wire::new(&cluster.nodes[..1]));
    let _servers = [
        web.namespace.serve("web", &[80]),
        peer.serve("host", &[6443]),
    ];
    let ports = "[{name: t, port: 80%}, {name: u, protocol: UDP, port: 80%}]";
    let slices = cluster
        .bed
        .slices("web", &ports.replace('%', ""), &[web.backend()]);
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
         spec: {{type: NodePort, clusterIPs: [10.96.0.9, 'fd00:96::9'], ports: {}}}\n{slices}",
        ports.replace('%', ", nodePort: 30080")
    );
    cluster.bed.manifest("web.yaml", &service);
    host.ip(&[
        "address add 192.0.2.101/24 dev eth0",
        "address add fd00:99::101/64 dev eth0 nodad",
    ]);
    host.ip(&[
        "route add 192.0.2.2 dev eth0 src 192.0.2.101",
        "route add fd00:99::2 dev eth0 src fd00:99::101",
    ]);
    await_encryption(&wire, &host, 30080);

    // Other traffic between the hosts keeps its source, even a reply to the NodePort's number.
    assert!(host.gets_reply(Udp, PEER[0], 6443));
    assert!(wire.take_plaintext().concat().contains("192.0.2.101"));
    let bind =
        |at: &Namespace, address: &str| at.enter(|| UdpSocket::bind(address)).expect("a socket");
    let (server, client) = (
        bind(&host, "192.0.2.101:53"),
        bind(&peer, "192.0.2.2:30080"),
    );
    let assert_arrives = |from: &UdpSocket, to: &UdpSocket| {
        (to.set_read_timeout(Some(Duration::from_secs(10)))).expect("a timeout");
        from.send_to(&[1], to.local_addr().expect("bound"))
            .expect("sent");
        let (_, source) = to.recv_from(&mut [0]).expect("a datagram");
        assert_eq!(Some(source), from.local_addr().ok());
    };
    assert_arrives(&client, &server);
    assert_arrives(&server, &client);

    // An untracked request gets no SNAT, as when the nftables table is missing.
    host.run("nft add table ip t ; add chain ip t out { type filter hook output priority raw ; notrack ; }");
    wire.take_plaintext();
    let rejected = status(&cluster.agents[1]).drops["wrong-source"];
    server.send_to(&[1], "192.0.2.2:30080").expect("sent");
    await_drops(&cluster.agents[1], "wrong-source", rejected + 1);
    wire.assert_only_wireguard();

    // This interface cannot encrypt.
    cluster.agents[0].kill();
    host.ip(&[
        "link add eth1 up type veth peer name eth2",
        "route replace 192.0.2.2 dev eth1",
    ]);
    let is_sent = |port: u16| server.send_to(&[1], (PEER[0], port)).is_ok();
    assert!(is_sent(6443) && !is_sent(30080));
}

#[test]
fn a_host_port_without_a_pod_is_advertised_by_gossip() {
    let allowed = "allowed_addresses = ['192.0.2.0/24', 'fd00:99::/64']\n";
    let (mut pair, wire) = gossiping_pair(|bed| allowed.to_owned() + &table(bed, ""));
    let _server = add_container(&mut pair.bed, &pair.agents[1]).serve("web", &[80]);
    let host = pair.nodes[0].namespace.clone();
    await_encryption(&wire, &host, 8080);
    assert!(!pair.agents[1].problems_text().contains("hostPorts"));

    let socket = host
        .enter(|| UdpSocket::bind("0.0.0.0:0"))
        .expect("a socket");
    for index in [1, 0] {
        pair.agents[index].stop();
        pair.agents[index].start();
        socket.send_to(&[], (PEER[0], 8080)).expect("sent");
    }
    await_pings(&pair);
    wire.assert_only_wireguard();
}

#[test]
fn a_host_port_is_advertised_to_the_nodes_of_manifests() {
    let mut hosts = TopologyBuilder::<2>::new();
    hosts.encrypted = true;
    let mut cluster = hosts.start([(1, "app")], &fast_path());
    let wire = Wire::new(&cluster.nodes);
    let _server = add_container(&mut cluster.bed, &cluster.agents[1]).serve("web", &[80]);
    await_encryption(&wire, &cluster.nodes[0].namespace, 8080);
}

#[test]
fn a_host_port_is_advertised_to_static_peers_through_the_tunnel() {
    let setup = AgentSetup {
        kernel_fallback: "masquerade = true",
        ..fast_path()
    };
    let (mut pair, wire) = static_pair(&setup);
    let _server = add_container(&mut pair.bed, &pair.agents[1]).serve("web", &[80]);
    let host = pair.nodes[0].namespace.clone();
    await_encryption(&wire, &host, 8080);
    assert!(!pair.agents[1].problems_text().contains("hostPorts"));

    // A masqueraded pod has its node's address, but its withdrawals do not leave the node.
    let socket = |at: &Namespace| at.enter(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    let withdrawal = [&b"vhp1"[..], &[0; 640]].concat();
    let pod = socket(&pair.pods[1].namespace);
    let before = wire.wireguard()[1];
    for _ in 0..200 {
        pod.send_to(&withdrawal, "192.0.2.1:7960").expect("sent");
    }
    await_pings(&pair);
    assert!(wire.wireguard()[1] - before < 50 * 644);

    // The sender remembers the port across a restart, while no notice can reach it.
    pair.agents[1].stop();
    pair.agents[0].stop();
    pair.agents[0].start();
    socket(&host).send_to(&[], (PEER[0], 8080)).expect("sent");
    pair.agents[1].start();
    await_pings(&pair);
    wire.assert_only_wireguard();
}

#[test]
fn a_host_port_beyond_the_advertisement_is_closed_until_it_is_listed() {
    let (mut pair, wire) = static_pair(&fast_path());
    // These ports fill the advertisement's 128 ranges.
    let lower = (2000..).step_by(2).take(128);
    let _server = add_container_with(&mut pair.bed, &pair.agents[1], lower).serve("web", &[80]);
    let is_reported = || pair.agents[1].problems_text().contains(": [8080]");
    wait_for("the problem", is_reported);
    for (transport, to) in [Tcp, Udp].into_iter().zip(PEER) {
        let dropped = status(&pair.agents[1]).drops["not-encrypted"];
        assert!(!pair.nodes[0].namespace.gets_reply(transport, to, 8080));
        await_drops(&pair.agents[1], "not-encrypted", dropped + 1);
    }
    for agent in &pair.agents {
        agent.reload(|it| it.replace("[encryption]", "[encryption]\nhost_ports = [8080]"));
    }
    await_encryption(&wire, &pair.nodes[0].namespace, 8080);
    wait_for("the problem to end", || !is_reported());
}

#[test]
fn a_host_port_in_the_annotation_is_encrypted_over_a_second_nic() {
    let mut hosts = TopologyBuilder::new();
    hosts.encrypted = true;
    let [host, peer] = hosts.nodes.each_ref().map(|it| it.namespace.clone());
    host.run(&format!(
        "ip link add eth1 type veth peer name eth1 netns {}",
        peer.name
    ));
    for (index, node) in [&host, &peer].into_iter().enumerate() {
        let address = format!("198.51.100.{}", index + 1);
        node.ip(&[
            "link set eth1 up",
            &format!("address add {address}/24 dev eth1"),
        ]);
        node.run("sysctl -qw net.ipv4.ip_forward=1");
        hosts.internal_ips[index].push(address);
    }
    let setup = AgentSetup {
        kernel_fallback: "masquerade = true",
        ..fast_path()
    };
    let mut cluster = hosts.start([(1, "app")], &setup);
    let wire = Wire::new(&cluster.nodes);
    let _server = add_container(&mut cluster.bed, &cluster.agents[1]).serve("web", &[80]);
    let nodes = fs::read_to_string(cluster.bed.manifests().join("nodes.yaml")).expect("the Nodes");
    let field = r#"\"host_ports\":[\"udp-8079-8080\"],\"vni\""#;
    cluster
        .bed
        .manifest("nodes.yaml", &nodes.replace(r#"\"vni\""#, field));
    // Only ARP crosses the second link.
    for node in [&host, &peer] {
        node.run(
            "nft add table netdev t ; add chain netdev t in \
             { type filter hook ingress device eth1 priority 0 ; meta protocol ip drop ; }",
        );
    }
    for client in [&host, &cluster.pods[0].namespace] {
        wait_for("a reply", || client.gets_reply(Udp, "198.51.100.2", 8080));
    }
    // Only the annotation has this port.
    let server = peer.enter(|| UdpSocket::bind("0.0.0.0:8079"));
    let server = server.expect("a socket");
    server.set_nonblocking(true).expect("set");
    let client = host.enter(|| UdpSocket::bind("0.0.0.0:0"));
    let client = client.expect("a socket");
    wait_for("a datagram", || {
        client.send_to(&[1], "198.51.100.2:8079").is_ok() && server.recv(&mut [0]).is_ok()
    });
    wire.assert_only_wireguard();
}
