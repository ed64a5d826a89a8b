//! Checks that no route, `ip rule` or missing DNAT rule lets pod traffic evade encryption.

use std::fs;
use std::net::UdpSocket;

use super::rig::{
    Wire, await_drops, await_reply, fast_path, pair, restart_with, static_agent, static_pair,
    status, table,
};
use crate::common::{
    AgentSetup, Namespace, NodePair, TestAttachMode, TopologyBuilder, Transport,
    address_echo_server, observed_source, wait_for,
};

/// Links the nodes by a second interface, `eth1`. Returns a function that counts the UDP datagrams
/// from node 1 there, except for WireGuard's.
fn second_link(pair: &NodePair) -> impl Fn() -> String + use<> {
    let [host, peer] = pair.nodes.each_ref().map(|it| it.namespace.clone());
    let mac = "02:00:00:00:02:02";
    host.ip(&[
        &format!(
            "link add eth1 up type veth peer name eth1 address {mac} netns {}",
            peer.name
        ),
        &format!("neighbour add 192.0.2.2 lladdr {mac} dev eth1"),
        &format!("neighbour add fd00:99::2 lladdr {mac} dev eth1"),
    ]);
    peer.run("ip link set eth1 up");
    peer.run("nft add table netdev other");
    peer.run("nft add chain netdev other in { type filter hook ingress device eth1 priority 0 ; }");
    peer.run("nft add rule netdev other in udp dport != 7960 counter");
    move || {
        let rules = peer.run("nft list table netdev other");
        let mut words = rules.split_whitespace().skip_while(|it| *it != "packets");
        words.nth(1).expect("a count").to_owned()
    }
}

/// Sends a datagram. The result is ignored, because a local drop makes the call fail.
fn send_datagram(from: &Namespace, to: &str, port: u16) {
    let socket = from.enter(|| UdpSocket::bind("[::]:0").expect("a socket"));
    let _ = socket.send_to(&[], (to, port));
}

#[test]
fn ipv6_vxlan_does_not_follow_a_route_through_another_interface() {
    let setup = AgentSetup {
        over_v6: &[1, 2],
        ..fast_path()
    };
    let (mut pair, _wire) = static_pair(&setup);
    let (host, far) = (pair.nodes[0].namespace.clone(), pair.pods[1].v4());
    let datagrams = second_link(&pair);
    // The host's packets take the kernel fallback.
    await_reply(&host, &far);

    pair.agents[0].kill();
    host.run("nft flush ruleset");
    host.run("ip route add fd00:99::2 dev eth1 table 7");
    for selector in ["fwmark 9", "dport 8472", "sport 1024-65534"] {
        host.run(&format!(
            "ip -6 rule add priority 7 ipproto udp {selector} table 7"
        ));
        let ping = host
            .command("ping")
            .args(["-c1", "-W0.3", "-m9", &far])
            .output();
        assert_eq!(ping.expect("ping runs").status.code(), Some(1));
        assert_eq!(datagrams(), "0", "{selector}");
        host.run("ip -6 rule delete priority 7");
    }
    // This datagram shows that the route works.
    host.run("ip -6 rule add ipproto udp table 7");
    send_datagram(&host, "fd00:99::2", 5000);
    assert_eq!(datagrams(), "1");
}

const SERVICES: &str = "
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  type: LoadBalancer
  clusterIPs: [10.96.0.10, 'fd00:96::10']
  externalIPs: ['2001:db8::7', 198.51.100.2]
  ports: [{protocol: UDP, port: 5000, nodePort: 30500}]
status: {loadBalancer: {ingress: [{ip: 198.51.100.7}, {ip: 198.51.100.8, ipMode: Proxy}]}}
---
apiVersion: v1
kind: Service
metadata: {name: other, namespace: shop, labels: {service.kubernetes.io/service-proxy-name: other}}
spec: {clusterIP: 10.96.0.11, ports: [{protocol: UDP, port: 5000}]}
";
const CLUSTER_IPS: [&str; 3] = ["::ffff:10.96.0.10", "fd00:96::10", "::ffff:10.96.0.11"];
const FRONTENDS: [&str; 2] = ["::ffff:198.51.100.7", "2001:db8::7"];
/// An address of node 2 that is not its VTEP.
const OTHER_NODE_IP: &str = "::ffff:198.51.100.2";
/// Two ports that no Service has, an external server, and a load balancer that is one.
const EXTERNAL: [(&str, u16); 4] = [
    (OTHER_NODE_IP, 30501),
    ("::ffff:198.51.100.7", 5001),
    ("::ffff:203.0.113.1", 5000),
    ("::ffff:198.51.100.8", 5000),
];

/// Builds a pair whose Services are kube-proxy's, and lack its rules. `mode` is the pods' mode.
fn pair_without_dnat(mode: &str) -> (NodePair, Wire) {
    let (mut pair, wire) = pair(|bed, node, pod| {
        let manifests = bed.manifests();
        let setup = AgentSetup {
            more: &format!(
                "[kubernetes]\nmanifests = '{}'\npolicies = false",
                manifests.display()
            ),
            attach_mode: Some(TestAttachMode::Tc),
            ..fast_path()
        };
        static_agent(bed, node, &[pod], &[3 - node.n], &setup)
    });
    let agent = &mut pair.agents[0];
    agent.edit_config("fast_path = false", mode);
    agent.edit_config("\"192.0.2.2\"]", "'192.0.2.2', '198.51.100.2']");
    agent.stop();
    agent.start();
    pair.nodes[0].namespace.ip(&[
        "route add default via 192.0.2.2",
        "route add default via fd00:99::2",
    ]);
    pair.bed.manifest("services.yaml", SERVICES);
    wait_for("the Services", || {
        send_datagram(&pair.pods[0].namespace, CLUSTER_IPS[2], 5000);
        status(&pair.agents[0]).drops["not-encrypted"] > 0
    });
    (pair, wire)
}

#[test]
fn packets_for_a_service_do_not_leave_through_the_underlay_without_dnat() {
    let (pair, wire) = pair_without_dnat("fast_path = false");
    let (agent, pod) = (&pair.agents[0], &pair.pods[0].namespace);
    wire.take_plaintext();
    let before = status(agent).drops["not-encrypted"];
    for to in CLUSTER_IPS.into_iter().chain(FRONTENDS) {
        send_datagram(pod, to, 5000);
    }
    await_drops(agent, "not-encrypted", before + 5);
    assert_eq!(wire.take_plaintext(), [""; 0]);

    // The host may need a load balancer to reach the API server.
    send_datagram(&pair.nodes[0].namespace, FRONTENDS[0], 5000);
    let plaintext = wire.take_plaintext();
    assert!(plaintext.concat().contains("198.51.100.7"), "{plaintext:?}");
}

#[test]
fn nothing_for_other_nodes_leaves_through_another_interface() {
    for mode in ["fast_path = false", "pods = 'xsk'"] {
        let (mut pair, _wire) = pair_without_dnat(mode);
        let host = pair.nodes[0].namespace.clone();
        let pod = pair.pods[0].namespace.clone();
        let datagrams = second_link(&pair);
        host.ip(&[
            "route add 192.0.2.2 dev eth1",
            "route replace default via 192.0.2.2 dev eth1",
            "route add fd00:99::2 dev eth1",
            "route replace default via fd00:99::2 dev eth1",
        ]);
        let send_all = || {
            for to in CLUSTER_IPS.into_iter().chain(["::ffff:10.244.2.2"]) {
                send_datagram(&host, to, 5000);
            }
            for to in CLUSTER_IPS
                .into_iter()
                .chain(FRONTENDS)
                .chain(["::ffff:192.0.2.2"])
            {
                send_datagram(&pod, to, 5000);
            }
            for port in [5000, 30500] {
                send_datagram(&pod, OTHER_NODE_IP, port);
            }
            for (to, port) in EXTERNAL {
                send_datagram(&pod, to, port);
            }
            // The reply follows the datagrams through the pod's queue.
            await_reply(&pod, "10.244.1.0");
        };
        send_all();
        assert_eq!(datagrams(), "4", "{mode}");

        // Without the table, the kernel forwards nothing from a pod that has its programs.
        pair.agents[0].kill();
        host.run("nft flush ruleset");
        host.ip(&[
            "route flush root 10.244.2.0/24",
            "route flush 10.244.0.0/16",
        ]);
        send_all();
        assert_eq!(datagrams(), "4", "{mode}");

        // The pod loses its programs, like one that the agent could not attach.
        host.run("tc qdisc delete dev veth-web clsact");
        let pins = fs::read_dir(pair.bed.pins().join(&pair.agents[0].name)).expect("the pins");
        for pin in pins
            .flatten()
            .filter(|it| it.file_name().to_string_lossy().starts_with("link-"))
        {
            fs::remove_file(pin.path()).expect("a pin");
        }
        wait_for("the programs to be detached", || {
            send_all();
            datagrams() != "4"
        });
        let before: u32 = datagrams().parse().expect("a count");
        send_all();
        assert_eq!(datagrams(), (before + 4).to_string(), "{mode}");
    }
}

#[test]
fn the_confinement_is_restored_and_ends_with_required_mode() {
    let (mut pair, _wire) = static_pair(&fast_path());
    let directory = pair.bed.pins().join(&pair.agents[0].name);
    let links = || {
        let pins = fs::read_dir(&directory).expect("the pins").flatten();
        let pins = pins.filter(|it| it.file_name().to_string_lossy().contains("confinement"));
        pins.map(|it| it.path()).collect::<Vec<_>>()
    };
    let first = links();
    pair.agents[0].stop();
    pair.agents[0].start();
    let second = links();
    assert_eq!(second.len(), 2);
    assert!(
        second.iter().all(|it| !first.contains(it)),
        "{first:?} {second:?}"
    );

    fs::remove_file(&second[0]).expect("a pin");
    wait_for("a new link", || links().len() == 2);
    let optional = table(&pair.bed, "mode = 'optional'");
    restart_with(&mut pair.agents[0], &optional);
    assert!(links().is_empty());
}

#[test]
fn an_encapsulating_route_to_a_node_is_reported_and_refused() {
    let (mut pair, _wire) = static_pair(&fast_path());
    let (agent, host) = (&mut pair.agents[0], &pair.nodes[0].namespace);
    for to in ["203.0.113.0/24", "192.0.2.2"] {
        host.run(&format!(
            "ip route add {to} encap ip id 1 dst 192.0.2.9 dev eth0"
        ));
    }
    let is_reported = |text: &str| text.contains("192.0.2.2/32 (table 254) has an `encap`");
    wait_for("a problem", || is_reported(&agent.command("status").1));
    agent.kill();
    let mut check = host.command(env!("CARGO_BIN_EXE_viaduct"));
    let checked = check.args(["check", "--config"]).arg(&agent.file).output();
    let checked = checked.expect("viaduct runs");
    let printed = String::from_utf8_lossy(&[checked.stdout, checked.stderr].concat()).into_owned();
    assert!(
        !checked.status.success() && is_reported(&printed),
        "{printed}"
    );
    assert!(!printed.contains("203.0.113"), "{printed}");
}

#[test]
fn snat_to_a_secondary_address_does_not_evade_encryption() {
    let (pair, wire) = static_pair(&fast_path());
    let (host, pod) = (&pair.nodes[0].namespace, &pair.pods[0].namespace);
    await_reply(pod, &pair.pods[1].v4());
    host.ip(&[
        "address add 192.0.2.101/24 dev eth0",
        "address add fd00:99::101/128 dev eth0 nodad preferred_lft 0",
    ]);
    host.run(
        "nft add table inet test ; \
         add chain inet test out { type nat hook postrouting priority 50 ; } ; \
         add rule inet test out udp dport 5000 snat ip to 192.0.2.101 ; \
         add rule inet test out udp dport 5000 snat ip6 to fd00:99::101",
    );
    // The peer does not know these addresses, and sees them only after decryption.
    let rejected = || status(&pair.agents[1]).drops["wrong-source"];
    for to in ["::ffff:192.0.2.2", "fd00:99::2"] {
        let before = rejected();
        wait_for(&format!("an encrypted datagram for {to}"), || {
            send_datagram(pod, to, 5000);
            rejected() > before
        });
    }
    wire.assert_only_wireguard();
}

#[test]
fn masqueraded_packets_reach_other_nodes_if_the_kernel_prefers_another_source() {
    let (pair, wire) = pair(|bed, node, pod| {
        let n = node.n;
        // These addresses win the kernel's source selection.
        node.namespace.ip(&[
            &format!("address delete 192.0.2.{n}/24 dev eth0"),
            &format!("address add 192.0.2.10{n}/24 dev eth0"),
            &format!("address add 192.0.2.{n}/24 dev eth0"),
            &format!("address add fd00:99::10{n}/64 dev eth0 nodad"),
            &format!("address change fd00:99::{n}/64 dev eth0 nodad preferred_lft 0"),
        ]);
        let setup = AgentSetup {
            underlay: &format!("address = '192.0.2.{n}'\naddress6 = 'fd00:99::{n}'"),
            kernel_fallback: "masquerade = true",
            ..fast_path()
        };
        static_agent(bed, node, &[pod], &[3 - n], &setup)
    });
    let _server = address_echo_server(&pair.nodes[1].namespace);
    // These rules imitate kube-proxy's, for a Service that maps port 80 to the other host's 8080.
    pair.nodes[0].namespace.run(
        "nft add table inet test ; \
         add chain inet test in { type nat hook prerouting priority dstnat ; } ; \
         add rule inet test in tcp dport 80 meta mark set mark | 0x4000 dnat ip to 192.0.2.2:8080 ; \
         add rule inet test in tcp dport 80 meta mark set mark | 0x4000 dnat ip6 to [fd00:99::2]:8080 ; \
         add chain inet test out { type nat hook postrouting priority 99 ; } ; \
         add rule inet test out meta mark & 0x4000 != 0 masquerade",
    );
    for (to, vtep) in [("192.0.2.2", "192.0.2.1"), ("fd00:99::2", "fd00:99::1")] {
        for port in [8080, 80] {
            let source = observed_source(&pair.pods[0].namespace, to, port);
            assert_eq!(source, vtep, "port {port}");
        }
    }
    // The host's replies are not encrypted.
    let plaintext = wire.take_plaintext();
    let is_reply =
        |it: &String| it.starts_with("[\"192.0.2.2\"") || it.starts_with("[\"fd00:99::2\"");
    assert!(plaintext.iter().all(is_reply), "{plaintext:?}");
}

/// The peer would drop the masqueraded source if it came through the tunnel.
#[test]
fn a_pod_reaches_another_host_over_a_second_nic_with_an_unlisted_address() {
    let mut hosts = TopologyBuilder::new();
    hosts.encrypted = true;
    let [host, peer] = hosts.nodes.each_ref().map(|it| it.namespace.clone());
    host.ip(&[
        &format!(
            "link add eth1 up type veth peer name eth1 netns {}",
            peer.name
        ),
        "address add 198.51.100.101/24 dev eth1",
        "address add 198.51.100.1/24 dev eth1",
    ]);
    host.run("sysctl -qw net.ipv4.ip_forward=1");
    peer.ip(&["link set eth1 up", "address add 198.51.100.2/24 dev eth1"]);
    hosts.internal_ips[0].push("198.51.100.1".into());
    hosts.internal_ips[1].push("198.51.100.2".into());
    let setup = AgentSetup {
        kernel_fallback: "masquerade = true",
        ..fast_path()
    };
    let cluster = hosts.start([(1, "app"), (2, "far")], &setup);
    let [app, far] = &cluster.pods;
    app.namespace.await_ping(&far.v4());
    let _server = peer.serve("host", &[6443]);
    assert!(
        app.namespace
            .gets_reply(Transport::Tcp, "198.51.100.2", 6443)
    );
}
