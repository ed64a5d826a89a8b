//! Tests underlay changes under traffic: link state, address, MTU, queues, and recreation of the
//! interface.

use std::net::IpAddr;

use crate::common::{self, AgentSetup, LONG_HEARTBEAT, NodePair, TestAttachMode, wait_for};

/// Returns the `ip` output for the first node's VXLAN device.
fn vxlan(pair: &NodePair) -> String {
    let host = &pair.nodes[0].namespace;
    host.interface(&["-d", "-o"], "viaduct.1")
}

/// Waits for the first node's routes to the remote pods, which the agent adds after it recreates
/// the VXLAN device.
fn await_kernel_routes(pair: &NodePair) {
    let host = &pair.nodes[0].namespace;
    wait_for("the routes by the VXLAN device", || {
        host.run("ip -4 route show proto 118")
            .contains("10.244.2.0/24")
            && host
                .run("ip -6 route show proto 118")
                .contains("fd00:10:244:2::/64")
    });
}

#[test]
fn traffic_survives_link_flaps() {
    let pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    let [a, _] = &pair.nodes;
    for _ in 0..3 {
        a.switch.run(&format!("ip link set {} down", a.switch_port));
        wait_for("the loss of carrier", || {
            a.namespace
                .run("ip -o link show dev eth0")
                .contains("NO-CARRIER")
        });
        a.switch.run(&format!("ip link set {} up", a.switch_port));
        pair.await_agent_forwarding(&streams);
    }
    a.namespace.run("ip link set eth0 down");
    wait_for("the underlay to be down", || {
        pair.agents[0].status().underlay.problem.as_deref() == Some("it is down")
    });
    assert!(!pair.agents[0].status().ready);
    a.namespace.run("ip link set eth0 up");
    pair.await_agent_forwarding(&streams);
    wait_for("readiness", || pair.agents[0].status().ready);
}

#[test]
fn next_hops_are_resolved_when_the_carrier_returns() {
    let pair = NodePair::new(&AgentSetup::default());
    let [a, b] = &pair.nodes;
    // Only the agent can start a request: the kernel repeats none, and the peer sends none.
    a.namespace
        .run("sysctl -qw net.ipv4.neigh.eth0.retrans_time_ms=600000");
    b.namespace
        .run("ip neighbour replace 192.0.2.1 lladdr 2:0:0:0:0:1 dev eth0");
    let await_entry = |text| {
        wait_for(text, || {
            a.namespace
                .run("ip neighbour show 192.0.2.2")
                .contains(text)
        });
    };
    a.switch.run(&format!("ip link set {} down", a.switch_port));
    await_entry("INCOMPLETE");
    a.switch.run(&format!("ip link set {} up", a.switch_port));
    await_entry("extern_learn REACHABLE");
}

#[test]
fn traffic_survives_an_address_change() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    let host = pair.nodes[0].namespace.clone();
    host.run("sysctl -qw net.ipv4.conf.eth0.promote_secondaries=1");
    host.run("ip address add 192.0.2.101/24 dev eth0");
    pair.await_agent_forwarding(&streams);
    assert!(vxlan(&pair).contains("local 192.0.2.1 "), "kept");
    host.run("ip address delete 192.0.2.1/24 dev eth0");
    // Give the other node the new address.
    pair.agents[1].reload(|text| text.replace("\"192.0.2.1\"", "\"192.0.2.101\""));
    pair.await_agent_forwarding(&streams);
    wait_for("the new address", || {
        let addresses = pair.agents[0].status().underlay.addresses;
        addresses.first() == Some(&IpAddr::from([192, 0, 2, 101]))
    });
    wait_for("the VXLAN device's new address", || {
        vxlan(&pair).contains("local 192.0.2.101 ")
    });
    await_kernel_routes(&pair);
    pair.agents[0].kill();
    pair.await_agentless_forwarding(&streams);
}

/// If the configured underlay address is missing, the agent waits for it and never uses another
/// address instead.
#[test]
fn a_fixed_address_is_waited_for() {
    let setup = AgentSetup {
        underlay: "address = \"192.0.2.1\"",
        ..AgentSetup::default()
    };
    let mut bed = common::Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let agent = bed.agent_with(&a, &[&web], &[(2, &common::vtep_mac(2))], &setup);
    a.namespace.run("ip address add 192.0.2.101/32 dev eth0");
    a.namespace.run("ip address delete 192.0.2.1/24 dev eth0");
    let problem = || {
        let route = agent.routes().routes.into_iter().next();
        route.and_then(|it| it.reason).unwrap_or_default()
    };
    wait_for("the reason", || {
        problem().contains("no address in that IP family")
    });
    a.namespace.run("ip address add 192.0.2.1/24 dev eth0");
    wait_for("the problem to clear", || !problem().contains("no address"));
}

#[test]
fn traffic_survives_mtu_changes() {
    let pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    let [web, far] = &pair.pods;
    let set_mtu = |mtu: u32| {
        for node in &pair.nodes {
            node.namespace.run(&format!("ip link set eth0 mtu {mtu}"));
        }
    };
    for (mtu, overlay) in [(1400, 1350), (1350, 1300)] {
        set_mtu(mtu);
        wait_for("the kernel's device to follow", || {
            vxlan(&pair).contains(&format!("mtu {overlay} "))
        });
        pair.await_agent_forwarding(&streams);
        // Senders learn the path MTU, and then send packets that fit.
        for address in [far.v4(), far.v6()] {
            wait_for("both pods to learn the path MTU", || {
                web.namespace.ping(&address, 1, 1390) == 1
            });
            assert_eq!(web.namespace.ping(&address, 3, 1390), 3, "{address}");
            // IPv4 pings that the pod fragments lack DF, so only the stream elicits the ICMP error.
            wait_for(&format!("path MTU {overlay} to {address}"), || {
                let route = web.namespace.run(&format!("ip route get {address}"));
                route.contains(&format!("mtu {overlay} "))
            });
        }
    }
    set_mtu(1500);
    wait_for("the kernel's device to follow", || {
        vxlan(&pair).contains("mtu 1450 ")
    });
    web.namespace.run("ip route flush cache");
    pair.await_agent_forwarding(&streams);
    wait_for("1,450 bytes to go through whole", || {
        // The pod learns the old path MTU again until the datapath has the new one.
        web.namespace.run("ip route flush cache");
        let mut ping = web.namespace.command("ping");
        ping.args(["-q", "-c1", "-W1", "-Mdo", "-s1422", &far.v4()]);
        ping.output().expect("ping runs").status.success()
    });
    // No mode limits the MTU to a worker's buffers.
    set_mtu(9300);
    pair.await_agent_forwarding(&streams);
    set_mtu(1500);
    pair.await_agent_forwarding(&streams);
}

#[test]
fn traffic_survives_interface_recreation() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    pair.nodes[0].namespace.run("ip link delete eth0");
    wait_for("the underlay to be gone", || {
        let problem = pair.agents[0].status().underlay.problem;
        problem.is_some_and(|p| p.contains("no such interface"))
    });
    pair.nodes[0].plug();
    wait_for("the kernel's device to be back", || {
        let host = &pair.nodes[0].namespace;
        host.run("ip -o link show type vxlan").contains("viaduct.1")
    });
    pair.await_agent_forwarding(&streams);
    await_kernel_routes(&pair);
    pair.agents[0].kill();
    pair.await_agentless_forwarding(&streams);
    pair.agents[0].start();
    pair.await_agent_forwarding(&streams);
}

#[test]
fn added_queues_get_workers() {
    let setup = AgentSetup {
        workers: &format!("count = 2\n{LONG_HEARTBEAT}"),
        attach_mode: Some(TestAttachMode::AfXdp),
        underlay: "xdp = 'native'",
        ..AgentSetup::default()
    };
    let pair = NodePair::with_queues(&setup, 4, 4, |node| {
        node.switch
            .run(&format!("ethtool -L {} rx 2 tx 2", node.switch_port));
        node.namespace.run("ethtool -L eth0 rx 2 tx 2");
    });
    let [web, far] = &pair.pods;
    let [a, _] = &pair.nodes;
    let queues = || pair.agents[0].status().underlay.device.map(|it| it.queues);
    assert_eq!(queues(), Some(2));
    let streams = pair.streams();
    let host = &a.namespace;
    host.run("ethtool -L eth0 rx 4 tx 4");
    a.switch
        .run(&format!("ethtool -L {} rx 4 tx 4", a.switch_port));
    wait_for("all queues to be owned", || queues() == Some(4));
    pair.await_agent_forwarding(&streams);
    let before: u64 = (2..4).map(|q| a.redirected("eth0", q)).sum();
    let arrived = far.udp_flows(web, &web.v4(), 64, 10);
    assert!(arrived.received > 600, "{} of 640", arrived.received);
    let after: u64 = (2..4).map(|q| a.redirected("eth0", q)).sum();
    assert!(after > before, "by new queues");
    // The kernel refuses to remove a queue that a worker's AF_XDP socket is bound to.
    let fewer = host
        .command("ethtool")
        .args(["-L", "eth0", "rx", "1", "tx", "1"])
        .output();
    assert!(!fewer.expect("ethtool runs").status.success());
    pair.await_agent_forwarding(&streams);
    for agent in &pair.agents {
        agent.assert_no_frame_leaks();
    }
}
