//! Tests of the tc programs: counters show which datapath forwards a packet, and the programs
//! outlive the agent.

use serde_json::Value;
use viaduct_api::interfaces::Hook;

use crate::common::{
    self, AgentSetup, LONG_HEARTBEAT, Namespace, NodePair, PYTHON, Pod, TestAgent, TestAttachMode,
    Testbed, kernel_version, needs, script, vtep_mac, wait_for,
};

fn fast_path_setup() -> AgentSetup<'static> {
    AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    }
}

/// Returns the packets received on a port, as `[fast path, workers]`.
fn rx_by_datapath(agent: &TestAgent, name: &str) -> [u64; 2] {
    let interface = agent.interface(name);
    [
        interface.fast_path.forwarded.rx_packets,
        interface.workers.rx_packets,
    ]
}

/// Returns a sorted list of interface names on the first node. The list has the upcall veths, which
/// pass packets to the workers, and the interfaces that have a persistent tc program.
fn attached_interfaces(pair: &NodePair) -> Vec<String> {
    let node = &pair.nodes[0];
    let links = node.namespace.run("ip -j link show");
    let links: Value = serde_json::from_str(&links).expect("JSON");
    let links = links.as_array().expect("links");
    let pins = pair.bed.pins().join(&pair.agents[0].name);
    let filters = node.clsact_attachments();
    let mut names: Vec<String> = links
        .iter()
        .filter_map(|link| {
            let name = link["ifname"].as_str()?.to_owned();
            let pinned = pins.join(format!("link-tc-{}", link["ifindex"])).exists();
            let attached = pinned || filters.iter().any(|(interface, _)| *interface == name);
            (attached || name.starts_with("viaduct-t")).then_some(name)
        })
        .collect();
    names.sort();
    names
}

/// Sends one ping and returns its stdout and stderr, whether or not it gets a reply.
fn ping_output(namespace: &Namespace, options: &[&str], to: &str) -> String {
    let mut ping = namespace.command("ping");
    ping.args(["-c", "1", "-W", "5"]).args(options).arg(to);
    let output = ping.output().expect("ping");
    let all = [output.stdout, output.stderr].concat();
    String::from_utf8_lossy(&all).into_owned()
}

#[test]
fn fast_path_bypasses_workers_and_keeps_pod_offloads() {
    let pair = NodePair::new(&fast_path_setup());
    offloaded_packets_bypass_workers(&pair);
    a_pod_keeps_its_offloads(&pair);
}

#[test]
fn offloaded_packets_bypass_workers_with_xdp_underlay() {
    offloaded_packets_bypass_workers(&NodePair::new(&AgentSetup {
        underlay: "hook = 'xdp'",
        ..fast_path_setup()
    }));
}

fn offloaded_packets_bypass_workers(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let [near, other] = &pair.agents;
    let by_kernel = pair.kernel_packets();
    for address in [far.v4(), far.v6()] {
        assert_eq!(web.namespace.ping(&address, 5, 1000), 5, "{address}");
        // TCP produces both small packets and GSO packets.
        web.tcp(far, &address, 2_000_000);
        far.tcp(
            web,
            &if address.contains(':') {
                web.v6()
            } else {
                web.v4()
            },
            2_000_000,
        );
    }
    for agent in [near, other] {
        for port in ["veth-web", "underlay"] {
            let [fast_path, workers] = rx_by_datapath(agent, port);
            // 2 MB in each direction and address family, in packets of 1,450 bytes.
            assert!(fast_path > 2_500, "{port}: {fast_path} by the fast path");
            assert_eq!(workers, 0, "{port}");
        }
        assert_eq!(agent.interface("veth-web").drops, 0);
    }
    assert_eq!(
        pair.kernel_packets(),
        by_kernel,
        "the kernel fallback is unused"
    );
}

/// Since Linux 7.3, the underlay's tc program decapsulates GRO packets itself.
#[test]
fn gro_packets_bypass_the_vxlan_device() {
    needs::that(
        kernel_version() >= [7, 3],
        "Linux 7.3 to decapsulate GRO packets",
    );
    let pair = NodePair::new(&fast_path_setup());
    offloaded_packets_bypass_workers(&pair);
    let [web, far] = &pair.pods;
    let host = &pair.nodes[1].namespace;
    let received = || {
        [
            host.device_bytes("eth0")[1],
            host.device_packets("eth0")[1],
            host.device_packets("viaduct.1")[1],
        ]
    };
    for address in [far.v4(), far.v6()] {
        let before = received();
        web.tcp(far, &address, 2_000_000);
        let after = received();
        let [bytes, packets, by_device] = [0, 1, 2].map(|n| after[n] - before[n]);
        // Only GRO packets exceed the MTU.
        assert!(bytes > 1514 * packets, "{bytes} bytes, {packets} packets");
        assert!(by_device < 5, "{address}: {by_device} of {packets} packets");
    }
}

#[test]
fn exception_packets_go_to_workers() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..fast_path_setup()
    });
    let [web, far] = &pair.pods;
    let agent = &pair.agents[0];
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
    let [fast_path, workers] = rx_by_datapath(agent, "veth-web");
    // The TTL expires at this node, which sends an ICMP error.
    let trace = ping_output(&web.namespace, &["-t", "1"], &far.v4());
    assert!(trace.contains("Time to live exceeded"), "{trace}");
    assert_eq!(rx_by_datapath(agent, "veth-web"), [fast_path, workers + 1]);
    // No node has a route for this address.
    assert_eq!(web.namespace.ping("10.244.77.2", 1, 56), 0);
    wait_for("the worker to count the packet", || {
        rx_by_datapath(agent, "veth-web")[1] >= workers + 2
    });
    // A packet that is too large for the tunnel gets an ICMP error with the MTU.
    pair.nodes[0].namespace.run("ip link set veth-web mtu 1500");
    web.namespace.run("ip link set eth0 mtu 1500");
    let long = ping_output(&web.namespace, &["-M", "do", "-s", "1460"], &far.v4());
    assert!(long.contains("mtu") && long.contains("1450"), "{long}");
    agent.assert_balanced();
}

#[test]
fn workers_forward_everything_without_fast_path() {
    let pair = NodePair::new(&AgentSetup {
        attach_mode: Some(TestAttachMode::Tc),
        workers: LONG_HEARTBEAT,
        ..AgentSetup::default()
    });
    let [web, far] = &pair.pods;
    for address in [far.v4(), far.v6()] {
        assert_eq!(web.namespace.ping(&address, 3, 1000), 3, "{address}");
        web.tcp(far, &address, 500_000);
    }
    for agent in &pair.agents {
        let [pod, underlay] = ["veth-web", "underlay"].map(|port| rx_by_datapath(agent, port));
        assert_eq!([pod[0], underlay[0]], [0, 0], "by the fast path");
        // 1 MB in packets of 1,450 bytes one way; how many acknowledgements come back varies.
        let workers = pod[1] + underlay[1];
        assert!(workers > 700, "{workers}");
        agent.assert_balanced();
    }
}

/// A pod's `attach` key overrides the attach mode for that pod only, and takes effect on reload.
#[test]
fn pod_attach_mode_switches_on_reload() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..fast_path_setup()
    });
    let [web, far] = &pair.pods;
    let agent = &pair.agents[0];
    let hook = || {
        let mut interfaces = agent.interfaces().interfaces.into_iter();
        let interface = interfaces.find(|interface| interface.name == "veth-web")?;
        interface.device.map(|device| device.hook)
    };
    assert_eq!(hook(), Some(Hook::Tc));
    let own = "interface = \"veth-web\"";
    let with = format!("{own}\nattach = \"xsk\"");
    agent.reload(|file| file.replace(own, &with));
    wait_for("sockets at the pod", || hook() == Some(Hook::Xdp));
    let before = rx_by_datapath(agent, "veth-web");
    for address in [far.v4(), far.v6()] {
        wait_for(&address, || web.namespace.ping(&address, 1, 56) == 1);
        assert_eq!(web.udp(far, &address, &[64; 50]).answered, 50);
    }
    // The fast path forwards the first packet of each flow.
    let [_, workers] = rx_by_datapath(agent, "veth-web");
    assert!(workers >= before[1] + 2 * 49, "{workers}");
    agent.reload(|file| file.replace(&with, own));
    wait_for("a tc program at the pod", || hook() == Some(Hook::Tc));
    wait_for("its packets", || web.namespace.ping(&far.v4(), 1, 56) == 1);
    let before = rx_by_datapath(agent, "veth-web");
    web.tcp(far, &far.v4(), 500_000);
    assert!(
        rx_by_datapath(agent, "veth-web")[0] > before[0] + 300,
        "by the fast path"
    );
    agent.assert_balanced();
}

/// The tc programs normally redirect packets straight into a pod, which bypasses native XDP on the
/// pod's veth. They must not take this shortcut if the pod has its own XDP program.
#[test]
fn xdp_program_inside_pod_sees_its_packets() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, app, far) = (
        bed.pod(&a, "web", 2),
        bed.pod(&a, "app", 3),
        bed.pod(&b, "far", 2),
    );
    let agent = bed.agent_with(&a, &[&web, &app], &[(2, &vtep_mac(2))], &fast_path_setup());
    let other = bed.agent_with(&b, &[&far], &[(1, &vtep_mac(1))], &fast_path_setup());
    let reaches = |from: &Pod| from.namespace.ping(&web.v4(), 1, 56) == 1;
    wait_for("the pods", || reaches(&app) && reaches(&far));
    let program = web
        .namespace
        .spawn(&format!("{PYTHON} {} eth0", script("xdp.py")));
    let mut program = program;
    assert_eq!(program.line(), "ready");
    // The agent notices the program when it next inspects the pod's interface. A link event on the
    // host end triggers that.
    a.namespace.run("ip link set veth-web alias looked-at");
    wait_for("the program to get what it drops", || {
        !reaches(&app) && !reaches(&far)
    });
    // The program also sees packets from workers, here the ICMP error for an expired TTL.
    let expired = ping_output(&web.namespace, &["-t", "1"], &far.v4());
    assert!(expired.contains("0 received"), "{expired}");
    drop(program);
    a.namespace
        .run("ip link set veth-web alias looked-at-again");
    wait_for("packets", || reaches(&app) && reaches(&far));
    let before = agent.status().fast_path_packets;
    assert_eq!(app.namespace.ping(&web.v4(), 3, 56), 3);
    assert!(
        agent.status().fast_path_packets >= before + 6,
        "by the fast path"
    );
    drop(other);
}

#[test]
fn programs_outlive_agent_and_are_adopted() {
    let mut pair = NodePair::new(&fast_path_setup());
    let streams = pair.streams();
    let all = ["eth0", "veth-web", "viaduct-t0", "viaduct.1"];
    assert_eq!(attached_interfaces(&pair), all);
    pair.agents[0].kill();
    pair.await_agentless_forwarding(&streams);
    // The upcall veth disappears with the process.
    wait_for("the upcall veth to disappear", || {
        attached_interfaces(&pair) == ["eth0", "veth-web", "viaduct.1"]
    });
    pair.agents[0].start();
    assert_eq!(attached_interfaces(&pair).len(), 4);
    pair.await_agent_forwarding(&streams);
    let [fast_path, workers] = rx_by_datapath(&pair.agents[0], "veth-web");
    assert!(
        fast_path > 20,
        "{fast_path} by the fast path, {workers} by workers"
    );
    pair.agents[0].stop();
    assert_eq!(
        attached_interfaces(&pair),
        ["eth0", "veth-web", "viaduct.1"]
    );
    pair.await_agentless_forwarding(&streams);
    pair.agents[0].start();
    pair.agents[0].kill();
    assert!(pair.agents[0].cleanup().contains("5 eBPF programs removed"));
    wait_for("the links to detach", || {
        attached_interfaces(&pair).is_empty()
    });
}

fn a_pod_keeps_its_offloads(pair: &NodePair) {
    let offloads = |namespace: &Namespace| namespace.run("ethtool -k eth0");
    let mut fresh = common::Testbed::new();
    let node = fresh.node(3, 1);
    let never_attached = fresh.pod(&node, "other", 2);
    assert_eq!(
        offloads(&pair.pods[0].namespace),
        offloads(&never_attached.namespace)
    );
}

#[test]
fn withdrawn_route_leaves_fast_path() {
    let pair = NodePair::new(&fast_path_setup());
    let [web, far] = &pair.pods;
    let stream = web.udp_stream(far, &far.v4(), 5005, 10_000);
    stream.await_progress();
    let out = || pair.agents[0].traffic("underlay").tx_packets;
    assert!(out() > 200);
    let own = &pair.agents[0];
    let withdrawn = std::cell::RefCell::new(String::new());
    own.reload(|text| {
        let (rest, all) = text.split_once("[[routes]]").expect("a route");
        withdrawn.replace(format!("[[routes]]{all}"));
        rest.to_owned()
    });
    // Workers publish their counters with a delay. If the stream were still forwarded, the count
    // would never stop growing.
    let mut after = out();
    wait_for("the last packets to be counted", || {
        let before = std::mem::replace(&mut after, out());
        after == before
    });
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert_eq!(out(), after, "no packet after the change is acknowledged");
    own.reload(|text| text + &withdrawn.take());
    stream.await_progress();
    wait_for("packets on the restored route", || out() > after);
}

#[test]
fn fail_closed_drops_offloaded_traffic() {
    let mut pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        kernel_fallback: "on_exit = \"fail-closed\"",
        ..fast_path_setup()
    });
    let passes = |pair: &NodePair| {
        let [web, far] = &pair.pods;
        [
            web.namespace.ping(&far.v4(), 3, 56),
            far.namespace.ping(&web.v6(), 3, 56),
        ]
    };
    assert_eq!(passes(&pair), [3, 3]);
    pair.agents[0].kill();
    assert_eq!(passes(&pair), [0, 0]);
    pair.agents[0].start();
    assert_eq!(passes(&pair), [3, 3]);
    pair.agents[0].stop();
    assert_eq!(passes(&pair), [0, 0]);
    pair.agents[0].cleanup();
}
