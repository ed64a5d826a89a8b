//! Checks that overlay networks with overlapping addresses stay isolated on every datapath.

use std::net::UdpSocket;
use std::time::Duration;

use viaduct_api::routes::RouteState;

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Namespace, Node, PayloadListener, Pod, TestAgent, TestAttachMode,
    Testbed, assert_ordered_burst, vtep_mac, wait_for,
};

/// Two nodes with two pods each. One pod is in the default network and the other is in the network
/// `red`. Both pods on a node have the same addresses.
///
/// The first node also has `single`, whose addresses exist only in the default network.
struct TwoNetworkRig {
    agents: [TestAgent; 2],
    nodes: [Node; 2],
    default: [Pod; 2],
    red: [Pod; 2],
    single: Pod,
    bed: Testbed,
}

/// Returns the configuration of the network `red` for node `n`.
fn red_network_config(n: u8) -> String {
    let other = 3 - n;
    let mac = |n: u8| format!("02:00:00:00:02:{n:02x}");
    format!(
        "[[networks]]\nname = \"red\"\nvni = 2\nvtep_mac = \"{}\"\n\
         pod_prefixes = [\"10.244.{n}.0/24\", \"fd00:10:244:{n}::/64\"]\n\
         cluster_prefixes = [\"10.244.0.0/16\", \"fd00:10:244::/48\"]\n\
         [[pods]]\nnetwork = \"red\"\ninterface = \"veth-red\"\n\
         addresses = [\"10.244.{n}.2\", \"fd00:10:244:{n}::2\"]\n\
         [[routes]]\nnetwork = \"red\"\nvtep = \"192.0.2.{other}\"\nvtep_mac = \"{}\"\n\
         prefixes = [\"10.244.{other}.0/24\", \"fd00:10:244:{other}::/64\"]\n",
        mac(n),
        mac(other),
    )
}

impl TwoNetworkRig {
    fn new() -> Self {
        Self::with_workers(AgentSetup::default().workers)
    }

    fn with_workers(workers: &str) -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let [a, b] = &nodes;
        let default = [bed.pod(a, "web", 2), bed.pod(b, "web", 2)];
        let red_pods = [bed.pod(a, "red", 2), bed.pod(b, "red", 2)];
        let single = bed.pod(a, "single", 3);
        let start = |node: &Node, pods: &[&Pod], peer: u8| {
            let more = red_network_config(node.n);
            let setup = AgentSetup {
                more: &more,
                workers,
                ..AgentSetup::default()
            };
            bed.agent_with(node, pods, &[(peer, &vtep_mac(peer))], &setup)
        };
        let agents = [
            start(a, &[&default[0], &single], 2),
            start(b, &[&default[1]], 1),
        ];
        for agent in &agents {
            wait_for("the routes of both networks", || {
                let routes = agent.routes().routes;
                routes.iter().all(|it| it.state == RouteState::Resolved)
            });
        }
        Self {
            agents,
            nodes,
            default,
            red: red_pods,
            single,
            bed,
        }
    }

    /// Sends a word from each pod on the first node to the pod of the same network on the second
    /// node. The pods have the same addresses in both networks. The function waits until at least
    /// `expected` words have arrived in total, and returns the words that each destination pod
    /// received.
    fn send_and_collect(&self, expected: usize) -> [Vec<String>; 2] {
        let (to4, to6) = (self.default[1].v4(), self.default[1].v6());
        let listen = |pod: &Pod| pod.namespace.listen_udp(&[&to4, &to6]);
        let listeners = [listen(&self.default[1]), listen(&self.red[1])];
        for (pod, name) in [(&self.default[0], "default"), (&self.red[0], "red")] {
            for (from, to) in [(pod.v4(), &to4), (pod.v6(), &to6)] {
                pod.namespace.forge(&format!("say {from} {to} {name}"));
            }
        }
        let mut received = [Vec::new(), Vec::new()];
        let mut collect = || {
            for (words, listener) in received.iter_mut().zip(&listeners) {
                words.extend(listener.take());
            }
            received.iter().map(Vec::len).sum::<usize>()
        };
        wait_for(&format!("{expected} words"), || collect() >= expected);
        // Wait for any extra packet that arrives late.
        std::thread::sleep(std::time::Duration::from_millis(500));
        collect();
        received
    }
}

#[test]
fn networks_with_overlapping_addresses_are_isolated() {
    let mut site = TwoNetworkRig::new();
    assert_eq!(
        site.send_and_collect(4),
        [vec!["default"; 2], vec!["red"; 2]],
        "running"
    );
    for [near, far] in [&site.default, &site.red] {
        for address in [far.v4(), far.v6()] {
            assert_eq!(near.namespace.ping(&address, 3, 1000), 3, "{address}");
            near.tcp(far, &address, 200_000);
        }
    }
    let agent = &site.agents[0];
    assert!(agent.traffic("veth-red").rx_packets > 100, "by the worker");

    // `red` cannot reach addresses of the default network, the host or the underlay.
    let red = &site.red[0].namespace;
    for target in [
        site.single.v4(),
        site.single.v6(),
        "10.244.1.0".into(),
        "fd00:10:244:1::".into(),
        "192.0.2.1".into(),
        "fd00:99::1".into(),
        "192.0.2.2".into(),
    ] {
        assert_eq!(red.ping(&target, 2, 56), 0, "{target}");
    }
    assert!(agent.dropped("no-route") >= 4, "a miss is a drop");
    let verdicts = agent.status().ebpf;
    assert!(verdicts.no_kernel_fallback >= 6, "{verdicts:?}");
    let host = &site.nodes[0].namespace;
    for pod in [&site.red[0].v4(), &site.red[0].v6()] {
        // From the host, this address refers to the default network's pod.
        let before = agent.traffic("veth-red").tx_packets;
        assert_eq!(host.ping(pod, 2, 56), 2);
        assert_eq!(agent.traffic("veth-red").tx_packets, before);
    }

    // The fast path keeps forwarding without the agent. If it is off, the kernel forwards only the
    // default network.
    let has_fast_path = TestAttachMode::from_env().has_fast_path();
    let red = if has_fast_path {
        vec!["red"; 2]
    } else {
        vec![]
    };
    for (what, end) in [
        ("killed", TestAgent::kill as fn(&mut TestAgent)),
        ("stopped", TestAgent::stop),
    ] {
        end(&mut site.agents[0]);
        wait_for("forwarding without the agent", || {
            let [from, to] = &site.default;
            from.namespace.ping(&to.v4(), 1, 56) == 1
        });
        // Wait until the last heartbeat is stale.
        std::thread::sleep(std::time::Duration::from_millis(600));
        let received = site.send_and_collect(2 + red.len());
        assert_eq!(received, [vec!["default"; 2], red.clone()], "{what}");
        // Check the reverse direction.
        let back = site.red[1].namespace.ping(&site.red[0].v4(), 2, 56);
        assert_eq!(back, if has_fast_path { 2 } else { 0 }, "{what}");
        site.agents[0].start();
        assert_eq!(
            site.send_and_collect(4),
            [vec!["default"; 2], vec!["red"; 2]]
        );
    }
}

/// Checks that NDP packets cannot leave a pod's network. The kernel would forward an NDP packet
/// that has an off-link destination like any other packet, including its payload. The test sends
/// such packets to every address of the default network and the underlay.
#[test]
fn ndp_cannot_escape_a_network() {
    let mut site = TwoNetworkRig::new();
    let beyond = site.bed.node(9, 1).namespace;
    let [a, b] = [&site.nodes[0].namespace, &site.nodes[1].namespace];
    for host in [a, b] {
        host.run("sysctl -qw net.ipv6.conf.all.forwarding=1");
    }
    let namespaces = [
        &site.single.namespace,
        &site.default[0].namespace,
        &site.default[1].namespace,
        a,
        b,
        &beyond,
    ];
    let listeners = namespaces.map(Namespace::listen_icmpv6);
    let far = site.default[1].v6();
    let targets = [
        site.single.v6(),
        far.clone(),
        "fd00:10:244:1::".to_owned(),
        "fd00:99::1".to_owned(),
        "fd00:99::2".to_owned(),
        "fd00:99::9".to_owned(),
    ];
    let assert_no_leak = |site: &TwoNetworkRig, state: &str| {
        // Send from a `red` pod with its own address, and from a default-network pod with a spoofed
        // one. Neither packet may arrive anywhere.
        let host = &site.nodes[0].namespace;
        for (pod, from) in [
            (&site.red[0], site.red[0].v6()),
            (&site.single, far.clone()),
        ] {
            let (own, to) = (pod.namespace.mac("eth0"), host.mac(&pod.interface));
            let list = targets.join(" ");
            pod.namespace
                .forge(&format!("probe eth0 {own} {to} {from} leak {list}"));
        }
        // Send a valid packet to each target as a barrier. Any leaked packet arrives before it.
        let single = &site.single.namespace;
        let (own, to) = (single.mac("eth0"), host.mac(&site.single.interface));
        let (from, list) = (site.single.v6(), targets[1..].join(" "));
        let mut received = Vec::new();
        let mut arrived = [false; 4];
        wait_for("a valid packet to arrive everywhere", || {
            // Resend on each attempt, in case a packet was lost.
            single.forge(&format!("probe eth0 {own} {to} {from} leaktold {list}"));
            for (listener, arrived) in listeners[2..].iter().zip(&mut arrived) {
                let words = listener.take();
                *arrived |= words.iter().any(|word| word == "leaktold-200-64-none");
                received.extend(words);
            }
            arrived == [true; 4]
        });
        received.extend(listeners[..2].iter().flat_map(PayloadListener::take));
        received.retain(|word| !word.starts_with("leaktold"));
        assert!(received.is_empty(), "{state}: {received:?}");
    };
    assert_no_leak(&site, "running");
    site.agents[0].kill();
    assert_no_leak(&site, "killed");
    site.agents[0].start();
    site.agents[0].stop();
    assert_no_leak(&site, "stopped");
    // On-link neighbour discovery still works for the `red` pod.
    let red = &site.red[0].namespace;
    red.run("ip -6 neighbour flush dev eth0");
    red.ping("fe80::1%eth0", 1, 56);
    let neighbours = red.run("ip -6 neighbour show dev eth0");
    assert!(neighbours.contains("lladdr"), "{neighbours}");
}

#[test]
fn fragments_keep_their_order_in_an_additional_network() {
    let rig = TwoNetworkRig::with_workers(LONG_HEARTBEAT);
    let [client, server] = &rig.red;
    for address in [server.v4(), server.v6()] {
        client.namespace.await_ping(&address);
        for (port, agent) in (5000..).zip(&rig.agents) {
            let bind = |pod: &Pod| {
                pod.namespace
                    .enter(|| UdpSocket::bind(("::", port)))
                    .unwrap()
            };
            let (from, to) = (bind(client), bind(server));
            to.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            from.connect((&*address, port)).unwrap();
            assert_ordered_burst(&format!("to {address}, {port}"), agent, &from, &to, 3000);
        }
    }
}
