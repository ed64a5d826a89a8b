//! Checks that no pod packet leaves or is accepted unencrypted, in any state.

use std::fs;
use std::net::UdpSocket;

use super::rig::{
    Wire, await_drops, await_pings, await_reply, fast_path, pair, pings, restart_with,
    static_agent, static_pair, status, table,
};
use crate::common::{
    AgentSetup, Namespace, NodePair, TestAgent, Testbed, Vxlan, vtep_mac, wait_for,
};

/// The peer is a VXLAN device, as on a node with flannel or with an older Viaduct.
#[test]
fn a_node_without_a_key_is_reached_only_in_optional_mode() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let [near, far] = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    nodes[1].configure_kernel_peer(&far, &[1], Vxlan::default());
    let wire = Wire::new(&nodes[..1]);
    let setup = AgentSetup {
        more: &table(&bed, ""),
        ..fast_path()
    };
    let mut agent = bed.agent_with(&nodes[0], &[&near], &[(2, &vtep_mac(2))], &setup);
    agent.await_first_route();
    for to in [&far.v4(), &far.v6(), "192.0.2.2"] {
        assert!(!pings(&near.namespace, to), "{to}");
    }
    assert!(!pings(&nodes[0].namespace, &far.v4()));
    assert!(!pings(&far.namespace, &near.v4()));
    await_drops(&agent, "no-key", 4);
    await_drops(&agent, "not-encrypted", 1);
    assert_eq!(wire.take_plaintext(), [""; 0]);
    let problems = agent.problems_text();
    assert!(
        problems.contains("pod traffic to them is dropped"),
        "{problems}"
    );
    let explain = format!("explain --from {} --to {}", near.v4(), far.v4());
    let (_, explained) = agent.command(&explain);
    assert!(explained.contains("encryption is required"), "{explained}");

    restart_with(&mut agent, &table(&bed, "mode = 'optional'"));
    await_reply(&near.namespace, &far.v4());
    assert_eq!(wire.take_plaintext().len(), 1);
    wait_for("a count", || status(&agent).packets["plaintext"] > 0);
    let problems = agent.problems_text();
    assert!(problems.contains("is not encrypted"), "{problems}");
}

/// Sends plaintext from node 2's VTEP address to the pod on node 1, in every framing that the
/// kernel accepts. Returns the payloads, which name the framings.
fn spoof(from: &Namespace, node: &Namespace, over_v6: bool) -> Vec<String> {
    let (outer, pods, options) = if over_v6 {
        (
            "fd00:99::2 fd00:99::1",
            "fd00:10:244:2::2 fd00:10:244:1::2",
            "hop-pad",
        )
    } else {
        ("192.0.2.2 192.0.2.1", "10.244.2.2 10.244.1.2", "nothing")
    };
    let inner = format!("{} 1 {pods}", vtep_mac(1));
    let macs = |device| format!("{device} {} {}", from.mac(device), node.mac(device));
    let (underlay, other) = (macs("eth0"), macs("eth1"));
    let commands = [
        format!("varied plain {underlay} {outer} {inner} plain"),
        format!("varied {options} {underlay} {outer} {inner} options"),
        format!("varied priority {underlay} {outer} {inner} tag"),
        format!("varied three {underlay} {outer} {inner} tags"),
        format!("varied plain {other} {outer} {inner} interface"),
        format!("tunnel {outer} {inner} {}", "fragments".repeat(133)),
        format!("frame {underlay} {pods} bare"),
    ];
    let sent = commands.iter().map(|command| {
        from.forge(command);
        command.rsplit(' ').next().expect("a payload").to_owned()
    });
    sent.collect()
}

/// Waits until the agent has attached its programs to a VXLAN device.
fn await_confinement(bed: &Testbed, agent: &TestAgent, device: &str) {
    wait_for(&format!("the programs on {device}"), || {
        let link = agent.namespace.interface(&[], device);
        let index = link.split(':').next().unwrap_or_default();
        let pin = format!("encryption-link-vxlan-ingress-{index}");
        bed.pins().join(&agent.name).join(pin).exists()
    });
}

fn check_spoofing(over_v6: &[u8]) {
    let mut bed = Testbed::new();
    let [node, peer] = [1, 2].map(|n| bed.node(n, 1));
    let pod = bed.pod(&node, "web", 2);
    let (host, from) = (&node.namespace, &peer.namespace);
    host.run(&format!(
        "ip link add eth1 up type veth peer name eth1 netns {}",
        from.name
    ));
    from.run("ip link set eth1 up");
    from.run("ip link set eth0 mtu 1280");
    let setup = AgentSetup {
        more: "mode = 'optional'",
        over_v6,
        ..fast_path()
    };
    let mut agent = static_agent(&bed, &node, &[&pod], &[2], &setup);
    agent.await_first_route();
    let listener = pod.namespace.listen_udp(&[&pod.v4(), &pod.v6()]);
    let spoof = || spoof(from, host, !over_v6.is_empty());
    let broadcast = || {
        let (mac, vtep) = (from.mac("eth1"), vtep_mac(1));
        from.forge(&format!(
            "varied plain eth1 {mac} ff:ff:ff:ff:ff:ff 192.0.2.2 255.255.255.255 \
             {vtep} 1 10.244.2.2 10.244.1.2 broadcast"
        ));
    };
    let assert_nothing_arrives = || {
        spoof();
        broadcast();
        host.forge("say 10.244.1.0 10.244.1.2 end");
        assert_eq!(listener.await_payloads(&["end".to_owned()]), [""; 0]);
    };
    await_confinement(&bed, &agent, "viaduct.1");
    // These packets are valid: they arrive where nothing forbids them.
    agent.kill();
    host.run("nft flush ruleset");
    let mut valid = spoof();
    if over_v6.is_empty() {
        broadcast();
        valid.push("broadcast".to_owned());
    }
    listener.await_payloads(&valid);

    agent.edit_config("optional", "required");
    agent.start();
    assert_nothing_arrives();
    await_drops(&agent, "not-encrypted", 6);
    agent.signal("-STOP");
    host.run("nft flush ruleset");
    assert_nothing_arrives();
    agent.kill();
    assert_nothing_arrives();
}

#[test]
fn spoofed_plaintext_is_dropped_in_every_state() {
    check_spoofing(&[]);
}

#[test]
fn spoofed_plaintext_is_dropped_over_ipv6() {
    check_spoofing(&[2]);
}

#[test]
fn nothing_leaves_in_plaintext_during_faults() {
    let (mut pair, wire) = static_pair(&fast_path());
    let host = pair.nodes[0].namespace.clone();
    let [near, far] = &pair.pods;
    let ping = |from: &Namespace, to: &str| from.spawn(&format!("ping -q -i 0.01 -c 30000 {to}"));
    let mut probes = [
        ping(&near.namespace, &far.v4()),
        ping(&near.namespace, &far.v6()),
        ping(&far.namespace, &near.v4()),
        ping(&near.namespace, "192.0.2.2"),
    ];
    let (pod, remote) = (near.namespace.clone(), [far.v4(), far.v6()]);
    let streams = pair.streams();
    // Each lost ping takes 0.3 s. So the heartbeats expire, and the kernel fallback gets packets.
    let send = || {
        for (from, to) in [(&pod, &remote[0]), (&host, &remote[0]), (&host, &remote[1])] {
            pings(from, to);
        }
    };

    pair.agents[0].signal("-STOP");
    send();
    pair.agents[0].signal("-CONT");
    await_pings(&pair);
    pair.agents[0].kill();
    host.run("nft flush ruleset");
    send();
    // Without the overlay's routes, the host sends to pods by its default route.
    for command in [
        "ip route flush root 10.244.2.0/24",
        "ip route flush 10.244.0.0/16",
        "ip route add default via 192.0.2.2",
        "ip -6 route flush root fd00:10:244:2::/64",
        "ip -6 route flush fd00:10:244::/48",
        "ip -6 route add default via fd00:99::2",
    ] {
        host.run(command);
    }
    send();
    pair.agents[0].start();
    await_pings(&pair);
    pair.agents[0].stop();
    send();
    pair.agents[0].start();
    await_pings(&pair);
    wire.assert_only_wireguard();

    // The agent is stopped meanwhile, so that it sends nothing before the monitor is in place.
    pair.agents[0].signal("-STOP");
    host.run("ip link delete eth0");
    pair.nodes[0].plug();
    wire.watch(&pair.nodes[0]);
    send();
    pair.agents[0].signal("-CONT");
    pair.nodes[1].namespace.run("ip neighbour flush dev eth0");
    await_pings(&pair);
    await_reply(&pod, "192.0.2.2");
    for stream in &streams {
        stream.await_progress();
    }
    assert!(probes.iter_mut().all(|it| !it.has_exited()));
    wire.assert_only_wireguard();
}

/// The second node encrypts the packets that its host sends.
#[test]
fn a_peer_may_use_only_its_own_pod_addresses() {
    let (pair, wire) = static_pair(&fast_path());
    let listener = pair.pods[0].namespace.listen_udp(&[&pair.pods[0].v4()]);
    for (source, word) in [("10.244.3.2", "spoofed"), ("10.244.2.2", "own")] {
        let inner = format!("{} 1 {source} 10.244.1.2", vtep_mac(1));
        (pair.nodes[1].namespace).forge(&format!("tunnel 192.0.2.2 192.0.2.1 {inner} {word}"));
    }
    assert_eq!(listener.await_payloads(&["own".to_owned()]), [""; 0]);
    wait_for("the drop", || pair.agents[0].dropped("unknown-vtep") == 1);
    wire.assert_only_wireguard();
}

/// Another program's filter on the underlay sees decrypted packets before the VXLAN device does.
#[test]
fn an_adopted_vxlan_device_is_confined_and_receives_behind_a_filter() {
    let (pair, _wire) = pair(|bed, node, pod| {
        node.namespace.run(&format!(
            "ip link add flannel.1 address {} mtu 1370 up type vxlan id 1 dev eth0 dstport 8472 \
             local 192.0.2.{} nolearning",
            vtep_mac(node.n),
            node.n
        ));
        static_agent(bed, node, &[pod], &[3 - node.n], &fast_path())
    });
    let host = &pair.nodes[0].namespace;
    await_confinement(&pair.bed, &pair.agents[0], "flannel.1");
    host.run("tc qdisc replace dev eth0 clsact");
    host.run("tc filter add dev eth0 ingress u32 match u32 0 0 classid 1:1");
    await_reply(host, &pair.pods[1].v4());
}

/// The VXLAN device disappears with the old interface. If a decrypted packet were delivered, the
/// kernel would quote it in a plaintext ICMP error.
#[test]
fn nothing_is_delivered_to_a_new_underlay_before_its_egress_is_encrypted() {
    let (pair, wire) = static_pair(&fast_path());
    let (node, agent) = (&pair.nodes[0], &pair.agents[0]);
    let [near, far] = &pair.pods;
    agent.signal("-STOP");
    node.namespace.run("ip link delete eth0");
    node.plug();
    wire.watch(node);
    // A directory in the place of the egress link's pin stops the attachment halfway.
    let link = node.namespace.interface(&[], "eth0");
    let index = link.split(':').next().expect("an ifindex");
    let directory = pair.bed.pins().join(&agent.name);
    let obstacle = directory.join(format!("encryption-link-underlay-{index}-egress"));
    fs::create_dir(&obstacle).expect("a directory");
    agent.signal("-CONT");
    pair.nodes[1].namespace.run("ip neighbour flush dev eth0");
    wait_for("the attachment to fail", || {
        let log = agent.log();
        log.contains("cannot attach the eBPF programs for encryption")
    });

    let ping = format!("ping -q -i 0.01 -c 30000 {}", near.v4());
    let _ping = far.namespace.spawn(&ping);
    let decrypted = || status(agent).packets["decrypted"];
    let before = decrypted();
    wait_for("decrypted packets", || decrypted() >= before + 20);
    wire.assert_only_wireguard();

    fs::remove_dir(obstacle).expect("the directory");
    await_pings(&pair);
    wire.assert_only_wireguard();
}

/// Pings node 2 with fragments, from node 1 and from its pod.
///
/// Node 1 reassembles the pod's packets for masquerading, and then fragments them again. If the
/// underlay needs more headroom than the original fragments have, the kernel builds new ones.
pub(super) fn check_fragments(setup: &AgentSetup<'_>) -> (NodePair, Wire) {
    let (pair, wire) = static_pair(setup);
    let host = &pair.nodes[0].namespace;
    host.run("nft add table inet cni");
    host.run("nft add chain inet cni out { type nat hook postrouting priority 100 ; }");
    host.run("nft add rule inet cni out iifname veth-web oifname eth0 masquerade");
    // A bridge passes the headroom that a VXLAN port needs on to its veth ports and their peers.
    (pair.nodes[0].switch).run("ip link add unused master br0 type vxlan id 9 dstport 4789");
    for (from, to) in [("192.0.2.1", "192.0.2.2"), ("fd00:99::1", "fd00:99::2")] {
        let sent_icmp = |sender: &Namespace| {
            wait_for("a reply", || sender.ping(to, 1, 3000) == 1);
            has_sent(&wire, from, "icmp")
        };
        assert!(!sent_icmp(&pair.pods[0].namespace), "a pod to {to}");
        // The host's own fragments need no session.
        assert!(sent_icmp(host), "the host to {to}");
    }
    (pair, wire)
}

/// Returns whether the wire has seen plaintext of a protocol from `source` since the last call.
fn has_sent(wire: &Wire, source: &str, protocol: &str) -> bool {
    let (plaintext, start) = (wire.take_plaintext(), format!("[\"{source}\""));
    (plaintext.iter()).any(|it| it.starts_with(&start) && it.contains(protocol))
}

/// `./dev test kernel-wireguard` runs this with a standby too.
#[test]
fn fragments_from_a_pod_to_another_node_are_encrypted() {
    let (pair, wire) = check_fragments(&fast_path());
    let bind = |at: &Namespace, port| at.enter(|| UdpSocket::bind(("::", port)).expect("a port"));
    let server = bind(&pair.nodes[1].namespace, 5000);
    server.set_nonblocking(true).expect("a socket");
    // These are WireGuard's ports.
    for port in [7960, 7961] {
        let client = bind(&pair.pods[0].namespace, port);
        wait_for("the datagram", || {
            let _ = client.send_to(&[1; 3000], "[fd00:99::2]:5000");
            server
                .recv_from(&mut [0])
                .is_ok_and(|it| it.1.port() == port)
        });
        assert!(!has_sent(&wire, "fd00:99::1", "udp"), "from port {port}");
    }
}
