//! Tests underlay interfaces other than veth. In tc mode, any Ethernet interface works.

use crate::common::{AgentSetup, Node, NodePair, Testbed, vtep_mac, wait_for};

/// Renames the node's `eth0` to `lower`, and runs the command `make` to create a new `eth0` with
/// the same addresses.
fn replace_eth0(node: &Node, make: &str) {
    let (host, n) = (&node.namespace, node.n);
    host.run("ip link set eth0 down");
    host.run("ip address flush dev eth0");
    host.run("ip link set eth0 name lower");
    host.run(make);
    host.run("ip link set lower up");
    host.run("ip link set eth0 up");
    host.run(&format!("ip address add 192.0.2.{n}/24 dev eth0"));
    host.run(&format!("ip address add fd00:99::{n}/64 dev eth0 nodad"));
}

fn bridge(node: &Node) {
    replace_eth0(node, "ip link add eth0 type bridge forward_delay 0");
    node.namespace.run("ip link set lower master eth0");
}

fn macvlan(node: &Node) {
    replace_eth0(node, "ip link add eth0 link lower type macvlan mode bridge");
}

#[test]
fn bridge_and_macvlan_work_as_underlay() {
    for (kind, prepare) in [("bridge", bridge as fn(&Node)), ("macvlan", macvlan)] {
        let pair = NodePair::with_queues(&AgentSetup::default(), 1, 1, prepare);
        let [web, far] = &pair.pods;
        let kernel = pair.kernel_packets();
        for (from, to) in [(web, far), (far, web)] {
            for address in [to.v4(), to.v6()] {
                assert_eq!(
                    from.namespace.ping(&address, 3, 1000),
                    3,
                    "{kind}, {address}"
                );
                from.tcp(to, &address, 500_000);
            }
        }
        for agent in &pair.agents {
            assert!(agent.traffic("veth-web").rx_packets > 350, "{kind}");
            agent.assert_balanced();
        }
        assert_eq!(
            pair.kernel_packets(),
            kernel,
            "{kind}: the kernel forwarded nothing"
        );
    }
}

/// Checks that the agent rejects an underlay interface that has no Ethernet header, and that the
/// error names the kind of interface. WireGuard, PPP and TUN interfaces are examples.
#[test]
fn non_ethernet_underlay_is_rejected_with_its_kind() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (web, app) = (bed.pod(&node, "web", 2), bed.pod(&node, "app", 3));
    replace_eth0(&node, "ip tuntap add mode tun name eth0");
    let agent = bed.agent(&node, &[&web, &app], &[(2, &vtep_mac(2))], "count = 1");
    let problem = || agent.status().underlay.problem;
    let reason = problem().expect("a problem");
    assert!(reason.contains("tun interfaces have no MAC"), "{reason}");
    let link_details = |name: &str| node.namespace.run(&format!("ip -d link show {name}"));
    assert!(!link_details("eth0").contains("xdp"));
    assert_eq!(web.namespace.ping(&app.v4(), 3, 56), 3, "on the node");
    // The agent uses an Ethernet interface that replaces it.
    node.namespace.run("ip link delete eth0");
    node.namespace.run("ip link set lower down");
    node.namespace.run("ip link set lower name eth0");
    node.namespace.run("ip link set eth0 up");
    node.namespace.run("ip address add 192.0.2.1/24 dev eth0");
    wait_for("the underlay", || problem().is_none());
}
