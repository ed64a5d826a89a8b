//! Checks that the next hops to other nodes follow the kernel's routes and neighbour table.

use std::net::Ipv4Addr;

use viaduct_api::routes::{NextHop, Route};

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Namespace, Node, Pod, TestAgent, Testbed, Vxlan, rounds, vtep_mac,
    wait_for,
};

fn first_route(agent: &TestAgent) -> Option<Route> {
    agent.routes().routes.into_iter().next()
}

/// Returns the next hops of the agent's first route. An unresolved route has none.
fn next_hops(agent: &TestAgent) -> Vec<NextHop> {
    first_route(agent)
        .and_then(|route| route.next_hops)
        .unwrap_or_default()
}

#[test]
fn next_hop_resolves_when_node_appears() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let ra = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], LONG_HEARTBEAT);
    assert_eq!(web.namespace.ping("10.244.2.2", 3, 56), 0);
    wait_for("the drops", || ra.dropped("next-hop-unresolved") >= 3);
    assert_eq!(ra.dropped("next-hop-unresolved"), 3, "dropped, not queued");

    let b = bed.node(2, 1);
    let far = bed.pod(&b, "web", 2);
    let rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    ra.await_first_route();
    rb.await_routes(&[1]);
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
}

#[test]
fn a_flushed_neighbour_is_used_until_its_resolution_fails() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    let host = &a.namespace;
    // The peer sends no ARP requests, from which its MAC could be learned.
    let mac = host.mac("eth0");
    (b.namespace).run(&format!(
        "ip neighbour replace 192.0.2.1 lladdr {mac} dev eth0"
    ));
    b.configure_kernel_peer(&far, &[1], Vxlan::default());
    let agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], LONG_HEARTBEAT);
    agent.await_first_route();
    web.namespace.await_ping(&far.v4());

    (b.namespace).run("sysctl -qw net.ipv4.conf.eth0.arp_ignore=8");
    host.run("sysctl -qw net.ipv4.neigh.eth0.mcast_solicit=600");
    host.run("ip neighbour flush dev eth0");
    wait_for("the flush", || next_hops(&agent).is_empty());
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);

    host.run("sysctl -qw net.ipv4.neigh.eth0.mcast_solicit=1");
    wait_for("the failure", || web.namespace.ping(&far.v4(), 1, 56) == 0);
}

/// `gc_thresh3` allows 1,024 ordinary neighbour entries by default, for the whole machine.
#[test]
fn thousands_of_on_link_nodes_need_no_larger_neighbour_table() {
    let nodes = rounds(1_200, 5_000);
    let mut bed = Testbed::new();
    let (node, others) = (bed.node(1, 1), bed.node(2, 1).namespace);
    let host = &node.namespace;
    others.run("ip route add local 10.128.0.0/16 dev lo");
    host.run("ip route add 10.128.0.0/16 dev eth0");
    let routes = (0..nodes).map(|n| {
        let prefix = Ipv4Addr::from_bits(0x0af4_0800 + 8 * n);
        let vtep = Ipv4Addr::from_bits(0x0a80_0001 + n);
        format!("[[routes]]\nprefixes = ['{prefix}/29']\nvtep = '{vtep}'\nnode = 'n{n}'\n")
    });
    let setup = AgentSetup {
        workers: LONG_HEARTBEAT,
        more: &routes.collect::<String>(),
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[], &[], &setup);
    wait_for("every route", || {
        agent.resolved_prefixes().len() == nodes as usize
    });
    let entries = || host.run("ip neighbour show to 10.128.0.0/16");
    let counted = entries()
        .lines()
        .filter(|it| !it.contains("extern_learn"))
        .count();
    assert_eq!(counted, 0);
    assert_eq!(host.ping("192.0.2.2", 1, 56), 1, "another neighbour");
    agent.stop();
    agent.cleanup();
    assert_eq!(entries(), "");
}

#[test]
fn traffic_follows_underlay_mac_change() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    let ra = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    ra.await_routes(&[2]);
    rb.await_routes(&[1]);
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);

    // Simulate a replaced NIC: a new MAC, announced by gratuitous ARP.
    let mac = "02:00:00:00:0b:0b";
    b.namespace
        .run("sysctl -qw net.ipv4.conf.eth0.arp_notify=1");
    b.namespace.run("ip link set eth0 down");
    b.namespace.run(&format!("ip link set eth0 address {mac}"));
    b.namespace.run("ip link set eth0 up");
    wait_for("the new address to be known", || {
        next_hops(&ra).first().is_some_and(|hop| hop.mac == mac)
    });
    rb.await_routes(&[1]);
    let before = rb.traffic("underlay").tx_packets;
    // A reply through the kernel fallback does not show that the agent has the underlay again.
    wait_for("pings to pass again", || {
        web.namespace.ping(&far.v4(), 1, 56) == 1 && rb.traffic("underlay").tx_packets > before
    });
    assert_eq!(far.namespace.ping(&web.v6(), 3, 56), 3);
    assert!(
        rb.traffic("underlay").tx_packets > before + 3,
        "by the workers"
    );
    let frames = a.namespace.run("ip -j neighbour show 192.0.2.2 dev eth0");
    assert!(frames.contains(mac), "{frames}");
}

/// Two nodes in different underlay subnets, joined by two gateways.
struct EcmpRig {
    agents: [TestAgent; 2],
    nodes: [Node; 2],
    pods: [Pod; 2],
    gateways: [Namespace; 2],
    v6: bool,
    _bed: Testbed,
}

impl EcmpRig {
    fn new(v6: bool) -> Self {
        let mut bed = Testbed::new();
        let (a, b) = (bed.node(1, 1), bed.node(2, 1));
        let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "far", 2));
        let right = bed.namespace("right");
        right.run("ip link add br0 type bridge");
        right.run("ip link set br0 up");
        let (left, port) = (&b.switch, &b.switch_port);
        left.run(&format!("ip link set {port} nomaster netns {}", right.name));
        right.run(&format!("ip link set {port} master br0 up"));
        b.namespace.run("ip address flush dev eth0 scope global");
        b.namespace.run("ip address add 198.51.100.2/24 dev eth0");
        b.namespace
            .run("ip address add fd00:98::2/64 dev eth0 nodad");
        let gateways = [1, 2].map(|n: u8| {
            let gateway = bed.namespace(&format!("gateway{n}"));
            gateway.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
            for (side, switch, v4, v6) in [
                ("left", left, "192.0.2", "fd00:99"),
                ("right", &right, "198.51.100", "fd00:98"),
            ] {
                let peer = format!("gw{n}{side}");
                gateway.run(&format!(
                    "ip link add {side} type veth peer name {peer} netns {}",
                    switch.name
                ));
                switch.run(&format!("ip link set {peer} master br0 up"));
                gateway.run(&format!("ip link set {side} up"));
                gateway.run(&format!("ip address add {v4}.25{n}/24 dev {side}"));
                gateway.run(&format!("ip address add {v6}::25{n}/64 dev {side} nodad"));
            }
            gateway
        });
        let vteps = if v6 {
            [(1, "fd00:99::1"), (2, "fd00:98::2")]
        } else {
            [(1, "192.0.2.1"), (2, "198.51.100.2")]
        };
        let setup = AgentSetup {
            vteps: &vteps,
            workers: LONG_HEARTBEAT,
            ..AgentSetup::default()
        };
        replace_route(&a, v6, &[(1, 1)]);
        for (family, by) in [("", "198.51.100.251"), ("-6 ", "fd00:98::251")] {
            b.namespace
                .run(&format!("ip {family}route add default via {by}"));
        }
        let agents = [
            bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], &setup),
            bed.agent_with(&b, &[&far], &[(1, &vtep_mac(1))], &setup),
        ];
        Self {
            agents,
            nodes: [a, b],
            pods: [web, far],
            gateways,
            v6,
            _bed: bed,
        }
    }

    fn set_gateways(&self, gateways: &[(u8, u8)]) {
        replace_route(&self.nodes[0], self.v6, gateways);
    }

    /// Returns the next hops and weights that the first node's agent reports.
    fn next_hops(&self) -> Vec<(String, u16)> {
        let hops = next_hops(&self.agents[0]).into_iter();
        hops.map(|hop| (hop.address, hop.weight)).collect()
    }

    fn await_next_hops(&self, wanted: &[(u8, u16)]) {
        let wanted: Vec<(String, u16)> = wanted
            .iter()
            .map(|&(n, weight)| (gateway(self.v6, n), weight))
            .collect();
        wait_for(&format!("{wanted:?}"), || self.next_hops() == wanted);
    }

    /// Sends 256 flows of 4 datagrams each from the first node, and returns the number of packets
    /// that each gateway received.
    fn packets_per_gateway(&self) -> [u64; 2] {
        let [web, far] = &self.pods;
        let counts = || {
            self.gateways.each_ref().map(|gateway| {
                let out = gateway.run("ip -j -s link show left");
                let all: serde_json::Value = serde_json::from_str(&out).expect("JSON");
                let packets = &all[0]["stats64"]["rx"]["packets"];
                packets.as_u64().expect("a count")
            })
        };
        let before = counts();
        let worker = self.agents[0].traffic("underlay").tx_packets;
        let arrived = web.udp_flows(far, &far.v6(), 256, 4);
        assert_eq!((256, 0), (arrived.flows, arrived.bad));
        let sent = self.agents[0].traffic("underlay").tx_packets - worker;
        assert!(sent >= 1024, "by the worker");
        let after = counts();
        [after[0] - before[0], after[1] - before[1]]
    }
}

fn gateway(v6: bool, n: u8) -> String {
    let net = if v6 { "fd00:99::25" } else { "192.0.2.25" };
    format!("{net}{n}")
}

/// Replaces the route to the second node's subnet. Each entry of `gateways` is a gateway's number
/// and weight.
fn replace_route(node: &Node, v6: bool, gateways: &[(u8, u8)]) {
    let (family, net) = if v6 {
        ("-6", "fd00:98::/64")
    } else {
        ("-4", "198.51.100.0/24")
    };
    let hops: Vec<String> = gateways
        .iter()
        .map(|&(n, weight)| format!("nexthop via {} weight {weight}", gateway(v6, n)))
        .collect();
    node.namespace.run(&format!(
        "ip {family} route replace {net} {}",
        hops.join(" ")
    ));
}

/// Checks single and ECMP next hops while routes and neighbours change under traffic.
fn check_gateway_changes(v6: bool) {
    let site = EcmpRig::new(v6);
    let [web, far] = &site.pods;
    site.await_next_hops(&[(1, 1)]);
    let stream = web.tcp_stream(far, &far.v4(), 5003);
    let [first, second] = site.packets_per_gateway();
    assert!(first > 1024 && second < 100, "{first}, {second}");

    // Switch to the other gateway.
    site.set_gateways(&[(2, 1)]);
    site.await_next_hops(&[(2, 1)]);
    let [first, second] = site.packets_per_gateway();
    assert!(second > 1024 && first < 100, "{first}, {second}");
    stream.await_progress();

    // Use both gateways, with weights. The stream is one flow, so it takes one path.
    site.set_gateways(&[(1, 1), (2, 1)]);
    site.await_next_hops(&[(1, 1), (2, 1)]);
    stream.await_progress();
    drop(stream);
    let [first, second] = site.packets_per_gateway();
    let share = |part: u64, whole: u64| part * 100 / whole;
    assert!(
        (35..65).contains(&share(first, first + second)),
        "{first}, {second}"
    );
    site.set_gateways(&[(1, 1), (2, 7)]);
    site.await_next_hops(&[(1, 1), (2, 7)]);
    let [first, second] = site.packets_per_gateway();
    assert!(
        (3..25).contains(&share(first, first + second)),
        "{first}, {second}"
    );

    // When one gateway fails, the other takes all traffic until it recovers.
    let streams = [5004, 5005, 5006].map(|port| web.tcp_stream(far, &far.v4(), port));
    site.gateways[1].run("ip link set left down");
    let failed = gateway(v6, 2);
    site.nodes[0].namespace.run(&format!(
        "ip neighbour replace {failed} dev eth0 nud failed"
    ));
    site.await_next_hops(&[(1, 1)]);
    for stream in &streams {
        stream.await_progress();
    }
    site.gateways[1].run("ip link set left up");
    if v6 {
        let back = "ip address replace fd00:99::252/64 dev left nodad";
        site.gateways[1].run(back);
    }
    site.await_next_hops(&[(1, 1), (2, 7)]);
    for stream in &streams {
        stream.await_progress();
    }
    // Without a kernel route, the agent reports that and uses no other next hop.
    site.nodes[0].namespace.run(if v6 {
        "ip -6 route delete fd00:98::/64"
    } else {
        "ip route delete 198.51.100.0/24"
    });
    wait_for("no route", || {
        let reason = first_route(&site.agents[0]).and_then(|route| route.reason);
        reason.as_deref() == Some("no route")
    });
}

#[test]
fn gateways_over_ipv4() {
    check_gateway_changes(false);
}

#[test]
fn gateways_over_ipv6() {
    check_gateway_changes(true);
}
