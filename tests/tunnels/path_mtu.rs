//! Tests the path MTU to another node, as limited by the interface, the route and ICMP errors. Also
//! tests that tunnel packets follow the host's policy routing rules.

use viaduct_api::routes::{MtuSource, Route, RouteState};

use crate::common::{
    self, AgentSetup, LONG_HEARTBEAT, Namespace, Node, Pod, TestAgent, Testbed, vtep_mac, wait_for,
};

/// Two nodes on separate subnets, with an underlay router between them.
struct RoutedUnderlay {
    agents: [TestAgent; 2],
    nodes: [Node; 2],
    pods: [Pod; 2],
    gateway: Namespace,
    /// Whether the underlay uses IPv6.
    v6: bool,
    /// Whether the kernel fallback is enabled. If it is disabled, the pods' IPv6 gateway does not
    /// respond.
    kernel_fallback: bool,
    _bed: Testbed,
}

impl RoutedUnderlay {
    fn new(v6: bool, setup: &AgentSetup<'_>) -> Self {
        Self::with_prepare(v6, setup, |_, _| {})
    }

    /// Builds the topology. Calls `prepare` with the testbed and the first node before the agents
    /// start.
    fn with_prepare(
        v6: bool,
        setup: &AgentSetup<'_>,
        prepare: impl FnOnce(&mut Testbed, &Node),
    ) -> Self {
        let mut bed = Testbed::new();
        let (a, b) = (bed.node(1, 1), bed.node(2, 1));
        let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "far", 2));
        let gateway = bed.namespace("gateway");
        gateway.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
        let port = &b.switch_port;
        let into = format!("ip link set {port} nomaster netns {}", gateway.name);
        b.switch.run(&into);
        gateway.run(&format!("ip link set {port} name right"));
        let left = format!(
            "ip link add left type veth peer name gw netns {}",
            a.switch.name
        );
        gateway.run(&left);
        a.switch.run("ip link set gw master br0 up");
        for (side, v4, v6) in [
            ("left", "192.0.2.254/24", "fd00:99::fe/64"),
            ("right", "198.51.100.254/24", "fd00:98::fe/64"),
        ] {
            gateway.run(&format!("ip link set {side} up"));
            gateway.run(&format!("ip address add {v4} dev {side}"));
            gateway.run(&format!("ip address add {v6} dev {side} nodad"));
        }
        b.namespace.run("ip address flush dev eth0 scope global");
        for address in ["198.51.100.2/24", "fd00:98::2/64 nodad"] {
            let add = format!("ip address add dev eth0 {address}");
            b.namespace.run(&add);
        }
        for (node, family, by) in [
            (&a, "-4", "192.0.2.254"),
            (&a, "-6", "fd00:99::fe"),
            (&b, "-4", "198.51.100.254"),
            (&b, "-6", "fd00:98::fe"),
        ] {
            let add = format!("ip {family} route add default via {by}");
            node.namespace.run(&add);
        }
        prepare(&mut bed, &a);
        let vteps: [(u8, &str); 2] = if v6 {
            [(1, "fd00:99::1"), (2, "fd00:98::2")]
        } else {
            [(1, "192.0.2.1"), (2, "198.51.100.2")]
        };
        let setup = AgentSetup {
            vteps: &vteps,
            workers: LONG_HEARTBEAT,
            ..*setup
        };
        let agents = [
            bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], &setup),
            bed.agent_with(&b, &[&far], &[(1, &vtep_mac(1))], &setup),
        ];
        let site = Self {
            agents,
            nodes: [a, b],
            pods: [web, far],
            gateway,
            v6,
            kernel_fallback: setup.kernel_fallback.is_empty(),
            _bed: bed,
        };
        for agent in &site.agents {
            agent.await_first_route();
        }
        site
    }

    /// Sets the MTU on both ends of the link between the gateway and the second node.
    fn set_far_link_mtu(&self, mtu: u16) {
        let [_, b] = &self.nodes;
        self.gateway.run(&format!("ip link set right mtu {mtu}"));
        b.namespace.run(&format!("ip link set eth0 mtu {mtu}"));
    }

    /// Returns whether the first node's route to the second node has this MTU, and reports `source`
    /// as the origin of that MTU.
    fn has_mtu(&self, mtu: u16, source: MtuSource) -> bool {
        let overhead = if self.v6 { 70 } else { 50 };
        let route = first_route(&self.agents[0]);
        route.mtu == Some(mtu)
            && route.mtu_source == Some(source)
            && route.pod_mtu == Some(mtu - overhead)
    }

    fn wait_for_mtu(&self, mtu: u16, source: MtuSource) {
        wait_for(&format!("MTU {mtu} from {source:?}"), || {
            self.has_mtu(mtu, source)
        });
    }

    /// Pings from the first node's pod with packets too large for a link of `mtu`, until the node
    /// learns that path MTU.
    fn discover_path_mtu(&self, mtu: u16) {
        let [web, far] = &self.pods;
        wait_for("the path MTU to be discovered", || {
            web.namespace.ping(&far.v4(), 1, 1372);
            self.has_mtu(mtu, MtuSource::Path)
        });
    }

    /// Asserts that the workers forward packets of all sizes in both directions, and fragment only
    /// those without DF.
    fn assert_all_sizes_pass(&self, mtu: u16) {
        let [web, far] = &self.pods;
        let room = u32::from(mtu) - if self.v6 { 70 } else { 50 };
        let before = self.agents[0].traffic("underlay").tx_packets;
        let strict: &[&str] = &["-M", "do"];
        let ping = |options: &[&str], size| web.namespace.ping_with(options, &far.v4(), 3, size);
        assert_eq!(ping(strict, room - 28), 3, "fits the MTU");
        assert_eq!(ping(strict, room - 27), 0, "too large, with DF");
        assert_eq!(ping(&["-M", "dont"], room - 27), 3, "too large, without DF");
        assert_eq!(ping(&["-M", "dont"], 1400), 3, "too large, without DF");
        web.tcp(far, &far.v4(), 300_000);
        far.tcp(web, &web.v4(), 300_000);
        if self.kernel_fallback {
            // An IPv6 sender gets Packet Too Big, and then fragments.
            wait_for("large IPv6 packets", || {
                web.namespace.ping(&far.v6(), 1, 1350) == 1
            });
            web.tcp(far, &far.v6(), 300_000);
        }
        let sent = self.agents[0].traffic("underlay").tx_packets - before;
        assert!(sent > 200, "by the workers: {sent}");
        for agent in &self.agents {
            agent.assert_balanced();
        }
    }
}

/// Returns the first route that the agent reports, or an empty route if there is none.
fn first_route(agent: &TestAgent) -> Route {
    agent.routes().routes.into_iter().next().unwrap_or_default()
}

fn check_path_mtu_discovery(v6: bool, setup: &AgentSetup<'_>) {
    let mut site = RoutedUnderlay::new(v6, setup);
    site.wait_for_mtu(1500, MtuSource::Interface);
    // An established flow must lose its cached state when the MTU changes.
    let [web, far] = &site.pods;
    let stream = web.tcp_stream(far, &far.v4(), 5003);
    site.set_far_link_mtu(1400);
    stream.await_progress();
    site.discover_path_mtu(1400);
    stream.await_progress();
    drop(stream);
    // The second node has to fragment its replies.
    wait_for("the second node's MTU", || {
        first_route(&site.agents[1]).mtu == Some(1400)
    });
    site.assert_all_sizes_pass(1400);

    // The path MTU that the kernel learned applies to the kernel fallback, and survives an agent
    // restart.
    if site.kernel_fallback {
        site.agents[0].stop();
        let [web, far] = &site.pods;
        web.tcp(far, &far.v4(), 100_000);
        assert_eq!(
            web.namespace.ping_with(&["-M", "dont"], &far.v4(), 3, 1400),
            3
        );
        site.agents[0].start();
        site.wait_for_mtu(1400, MtuSource::Path);
        site.assert_all_sizes_pass(1400);
    }
}

#[test]
fn path_mtu_is_discovered_over_ipv4() {
    check_path_mtu_discovery(false, &AgentSetup::default());
}

#[test]
fn path_mtu_is_discovered_over_ipv6() {
    check_path_mtu_discovery(true, &AgentSetup::default());
}

/// Checks that the path MTU is discovered when the kernel fallback is disabled. In that case there
/// is no VXLAN device, so the kernel does not learn the path MTU by itself.
#[test]
fn path_mtu_is_discovered_without_kernel_fallback() {
    for v6 in [false, true] {
        let setup = AgentSetup {
            kernel_fallback: "enabled = false",
            ..AgentSetup::default()
        };
        check_path_mtu_discovery(v6, &setup);
    }
}

#[test]
fn a_path_mtu_expires() {
    for v6 in [false, true] {
        let site = RoutedUnderlay::new(v6, &AgentSetup::default());
        let node = &site.nodes[0].namespace;
        node.run("sysctl -qw net.ipv4.route.mtu_expires=7 net.ipv6.route.mtu_expires=7");
        site.set_far_link_mtu(1400);
        site.discover_path_mtu(1400);
        site.set_far_link_mtu(1500);
        site.wait_for_mtu(1500, MtuSource::Interface);
        let [web, far] = &site.pods;
        assert_eq!(web.namespace.ping(&far.v4(), 3, 1372), 3);
    }
}

#[test]
fn route_mtu_and_interface_mtu_both_apply() {
    for v6 in [false, true] {
        let site = RoutedUnderlay::new(v6, &AgentSetup::default());
        let node = &site.nodes[0].namespace;
        let (family, by) = if v6 {
            ("-6", "fd00:98::/64 via fd00:99::fe")
        } else {
            ("-4", "198.51.100.0/24 via 192.0.2.254")
        };
        let set = |mtu: &str| node.run(&format!("ip {family} route replace {by} {mtu}"));
        set("mtu 1400");
        site.wait_for_mtu(1400, MtuSource::Route);
        let [web, far] = &site.pods;
        assert_eq!(
            web.namespace.ping_with(&["-M", "dont"], &far.v4(), 3, 1400),
            3
        );
        set("mtu lock 1350");
        site.wait_for_mtu(1350, MtuSource::Route);
        site.assert_all_sizes_pass(1350);
        set("");
        site.wait_for_mtu(1500, MtuSource::Interface);
        node.run("ip link set eth0 mtu 1420");
        site.wait_for_mtu(1420, MtuSource::Interface);
    }
}

#[test]
fn mtu_below_the_ipv6_minimum_is_reported() {
    let site = RoutedUnderlay::new(false, &AgentSetup::default());
    let node = &site.nodes[0].namespace;
    node.run("ip route replace 198.51.100.0/24 via 192.0.2.254 mtu 1300");
    site.wait_for_mtu(1300, MtuSource::Route);
    for route in site.agents[0].routes().routes {
        let warning = route.warning.as_deref().unwrap_or_default();
        let is_ipv6 = route.prefix.contains(':');
        assert_eq!(
            warning.contains("1250") && warning.contains("1280"),
            is_ipv6,
            "{route:?}"
        );
    }
    let [web, far] = &site.pods;
    let ping = |size| {
        let whole = &["-M", "dont"];
        web.namespace.ping_with(whole, &far.v4(), 3, size)
    };
    assert_eq!(ping(1400), 3, "IPv4 is fragmented");
}

/// Checks that encapsulated packets obey policy routing. The node's default route uses a management
/// network, but an `ip rule` selects a separate routing table for the tunnel's source address.
#[test]
fn outer_packets_follow_policy_routing_rules() {
    for v6 in [false, true] {
        let site = RoutedUnderlay::with_prepare(v6, &AgentSetup::default(), |bed, a| {
            let office = bed.namespace("office");
            let node = &a.namespace;
            let peer = format!(
                "ip link add eth1 type veth peer name e0 netns {}",
                office.name
            );
            node.run(&peer);
            office.run("ip link set e0 up");
            node.run("ip link set eth1 up");
            for (family, address, rule, by, office) in [
                (
                    "-4",
                    "203.0.113.1/24",
                    "192.0.2.1",
                    "192.0.2.254",
                    "203.0.113.254",
                ),
                (
                    "-6",
                    "fd00:97::1/64 nodad",
                    "fd00:99::1",
                    "fd00:99::fe",
                    "fd00:97::fe",
                ),
            ] {
                node.run(&format!("ip {family} address add dev eth1 {address}"));
                node.run(&format!("ip {family} route replace default via {office}"));
                node.run(&format!("ip {family} route add default via {by} table 100"));
                node.run(&format!(
                    "ip {family} rule add from {rule} lookup 100 pref 1000"
                ));
            }
        });
        let [web, far] = &site.pods;
        assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
        let node = &site.nodes[0].namespace;
        let family = if v6 { "-6" } else { "-4" };
        node.run(&format!("ip {family} rule delete pref 1000"));
        wait_for("the route through the other interface", || {
            let route = first_route(&site.agents[0]);
            let reason = route.reason.unwrap_or_default();
            reason.contains("another interface (eth1)")
        });
        let table = "lookup 100 pref 1000 ipproto udp dport 8472";
        node.run(&format!("ip {family} rule add {table}"));
        wait_for("the rule to be followed", || {
            first_route(&site.agents[0]).state == RouteState::Resolved
        });
        assert_eq!(web.namespace.ping(&far.v6(), 3, 56), 3);
    }
}

/// Sends an ICMP error about an oversized packet from `sender`. `args` are passed to `too_big.py`.
fn send_too_big(sender: &Namespace, args: &str) {
    sender.run(&format!(
        "{} {} {args}",
        common::PYTHON,
        common::script("too_big.py")
    ));
}

/// Checks that a pod on node 1 cannot lower the path MTU that node 2 uses for node 1. The pod sends
/// node 2 an ICMP error that quotes the pod's address. Masquerading would rewrite that address to
/// node 1's address, so the error would appear to be about traffic between the nodes.
#[test]
fn a_masqueraded_pod_does_not_lower_another_nodes_mtu() {
    let setup = AgentSetup {
        kernel_fallback: "masquerade = true",
        ..AgentSetup::default()
    };
    let site = RoutedUnderlay::new(false, &setup);
    let (web, other) = (&site.pods[0], "198.51.100.2");
    let ping = || web.namespace.ping_with(&["-e", "0"], other, 1, 56) == 1;
    wait_for("a tracked connection", ping);
    let error = format!("{other} 1300 {} {other} echo-reply", web.v4());
    send_too_big(&web.namespace, &error);
    wait_for("a packet behind the error", ping);
    let route = site.nodes[1].namespace.run("ip route get 192.0.2.1");
    assert!(!route.contains("mtu"), "{route}");
}

#[test]
fn icmp_errors_in_other_host_tunnels_are_accepted() {
    let site = RoutedUnderlay::new(false, &AgentSetup::default());
    let host = &site.nodes[0].namespace;
    for (at, own, other) in [(host, 1, 254), (&site.gateway, 254, 1)] {
        at.run(&format!(
            "ip link add vpn up type vxlan id 9 dstport 4789 remote 192.0.2.{other}"
        ));
        at.run(&format!("ip address add 203.0.113.{own}/24 dev vpn"));
    }
    wait_for("the host to learn an MTU", || {
        let error = "203.0.113.1 1300 203.0.113.9 203.0.113.1 echo-reply";
        send_too_big(&site.gateway, error);
        host.run("ip route get 203.0.113.9").contains("mtu 1300")
    });
}

/// ICMP errors that quote packets which the node never sent are ignored.
#[test]
fn spoofed_icmp_errors_are_ignored() {
    let site = RoutedUnderlay::new(false, &AgentSetup::default());
    let before = site.nodes[0].namespace.run("ip route get 198.51.100.2");
    assert!(!before.contains("mtu"), "{before}");
    // Errors from the underlay that quote another VTEP or source address.
    for ends in ["198.51.100.9 192.0.2.1", "198.51.100.2 192.0.2.9"] {
        send_too_big(&site.gateway, &format!("192.0.2.1 1300 {ends} 8472 1"));
    }
    let ends = "198.51.100.2 192.0.2.1";
    // Errors from local and remote pods, sent to each of the node's addresses. The agent and the
    // kernel both ignore them, whatever they quote.
    let [web, far] = &site.pods;
    for pod in [web, far] {
        for to in ["192.0.2.1", "10.244.1.0"] {
            for quoted in ["8472 1", "4789 1", "echo-reply"] {
                send_too_big(&pod.namespace, &format!("{to} 1300 {ends} {quoted}"));
            }
        }
    }
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
    site.wait_for_mtu(1500, MtuSource::Interface);
    let route = site.nodes[0].namespace.run("ip route get 198.51.100.2");
    assert!(!route.contains("mtu"), "{route}");
    // Errors that quote another VNI or port. Linux 7.3 accepts these, unlike 6.18, and the agent
    // follows its kernel.
    for tunnel in ["8472 9", "4789 1"] {
        send_too_big(&site.gateway, &format!("192.0.2.1 1400 {ends} {tunnel}"));
    }
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
    let route = site.nodes[0].namespace.run("ip route get 198.51.100.2");
    if !route.contains("mtu") {
        site.wait_for_mtu(1500, MtuSource::Interface);
    }
    // A valid error from the underlay router is accepted.
    send_too_big(&site.gateway, &format!("192.0.2.1 1300 {ends} 8472 1"));
    site.wait_for_mtu(1300, MtuSource::Path);
}
