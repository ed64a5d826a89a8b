//! Tests of jumbo frames. The fast path forwards them whole, and workers use multi-buffer AF_XDP.

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Namespace, Node, NodePair, Process, TestAttachMode, wait_for,
};

/// The underlay's MTU. `POD_MTU` is this value minus the overhead of VXLAN over IPv4.
const UNDERLAY_MTU: u32 = 9000;
const POD_MTU: u32 = 8950;

fn set_underlay_mtu(node: &Node, mtu: u32) {
    node.namespace.run(&format!("ip link set eth0 mtu {mtu}"));
    for name in [node.switch_port.as_str(), "br0"] {
        node.switch.run(&format!("ip link set {name} mtu {mtu}"));
    }
}

fn jumbo_pair(attach_mode: TestAttachMode) -> NodePair {
    pair_with(attach_mode, UNDERLAY_MTU, 1)
}

/// Builds a pair with this underlay MTU. Each pod has a queue for each of the `workers`, and the
/// underlay has one queue.
fn pair_with(attach_mode: TestAttachMode, mtu: u32, workers: u8) -> NodePair {
    pair_with_fallback(attach_mode, mtu, workers, "")
}

fn pair_with_fallback(
    attach_mode: TestAttachMode,
    mtu: u32,
    workers: u8,
    kernel_fallback: &str,
) -> NodePair {
    let setup = AgentSetup {
        kernel_fallback,
        attach_mode: Some(attach_mode),
        workers: &format!("count = {workers}\n{LONG_HEARTBEAT}"),
        ..AgentSetup::default()
    };
    let pair = NodePair::with_queues(&setup, 1, workers, |node| set_underlay_mtu(node, mtu));
    let pod_mtu = mtu - (UNDERLAY_MTU - POD_MTU);
    for (node, pod) in pair.nodes.iter().zip(&pair.pods) {
        let host = &pod.interface;
        node.namespace
            .run(&format!("ip link set {host} mtu {pod_mtu}"));
        pod.namespace
            .run(&format!("ip link set eth0 mtu {pod_mtu}"));
    }
    for agent in &pair.agents {
        // `pod_mtu` follows the underlay alone. Only the log shows the MTU of a pod's interface.
        wait_for("the agent to see the new MTU", || {
            agent.log().contains("the pod's interface changed")
        });
        wait_for("the pods' MTU", || {
            let status = agent.status();
            status.underlay.problem.is_none() && status.pod_mtu.map(u32::from) == Some(pod_mtu)
        });
    }
    pair
}

/// Returns whether two pings with `size` bytes of payload both succeed without fragmentation.
fn ping_unfragmented(from: &Namespace, to: &str, size: u32) -> bool {
    from.ping_with(&["-M", "do"], to, 2, size) == 2
}

#[test]
fn fast_path_forwards_jumbo_packets() {
    let pair = jumbo_pair(TestAttachMode::FastPath);
    let [web, far] = &pair.pods;
    let kernel = pair.kernel_packets();
    for (address, headers) in [(far.v4(), 28), (far.v6(), 48)] {
        let before = pair.fast_path_packets();
        assert!(
            ping_unfragmented(&web.namespace, &address, POD_MTU - headers),
            "{address}"
        );
        assert_eq!(pair.fast_path_packets(), before + 2, "{address}");
        web.tcp(far, &address, 2_000_000);
        let packets = pair.fast_path_packets() - before;
        assert!(
            (220..1000).contains(&packets),
            "{packets} of up to 8,950 bytes"
        );
    }
    assert_eq!(
        pair.kernel_packets(),
        kernel,
        "the kernel fallback is unused"
    );
    // One more byte causes an ICMP error with the MTU.
    web.namespace.run("ip link set eth0 mtu 9000");
    let long = (POD_MTU - 28 + 1).to_string();
    let mut ping = web.namespace.command("ping");
    let output = ping
        .args(["-c", "1", "-W", "2", "-M", "do", "-s", &long, &far.v4()])
        .output();
    let output = String::from_utf8_lossy(&output.expect("ping").stdout).into_owned();
    assert!(
        output.contains("mtu") && output.contains("8950"),
        "{output}"
    );
}

/// Checks that the workers forward packets of all sizes intact, and drop none. They get all but
/// `first_packets` of a flow.
fn assert_workers_forward_all_sizes(pair: &NodePair, first_packets: u64) {
    let [web, far] = &pair.pods;
    web.namespace.await_ping(&far.v4());
    web.namespace.await_ping(&far.v6());
    assert!(ping_unfragmented(&web.namespace, &far.v4(), POD_MTU - 28));
    // A socket receives 1,664 bytes per descriptor, and sends 2,048. The ranges cover the sizes at
    // which a packet gets one more, with and without encapsulation.
    let boundaries = [1664, 2048, 3328, 4096, 8192].map(|limit| limit - 115..limit - 40);
    let mut sizes: Vec<usize> = boundaries.into_iter().flatten().collect();
    sizes.push(POD_MTU as usize - 48);
    let kernel = pair.kernel_packets();
    for address in [far.v4(), far.v6()] {
        let before = pair.agents[0].status().workers;
        let echo = web.udp(far, &address, &sizes);
        assert_eq!((echo.answered, echo.lost), (sizes.len() as u64, 0));
        let after = pair.agents[0].status().workers;
        let received = after.iter().zip(before);
        let received: u64 = received.map(|(a, b)| a.rx_packets - b.rx_packets).sum();
        assert!(received + first_packets >= 2 * echo.answered, "{received}");
        web.tcp(far, &address, 2_000_000);
    }
    assert_eq!(pair.kernel_packets(), kernel);
}

#[test]
fn workers_forward_jumbo_packets_in_af_xdp_mode() {
    // The second worker has no underlay queue, so it sends through its upcall veth. The fast path
    // forwards a flow's first packet in each direction.
    assert_workers_forward_all_sizes(&pair_with(TestAttachMode::AfXdp, UNDERLAY_MTU, 2), 2);
}

#[test]
fn workers_forward_jumbo_packets_over_the_upcall_veth() {
    assert_workers_forward_all_sizes(&jumbo_pair(TestAttachMode::Tc), 0);
}

#[test]
fn a_worker_fragments_a_jumbo_packet_into_jumbo_fragments() {
    let pair = jumbo_pair(TestAttachMode::AfXdp);
    let [web, far] = &pair.pods;
    pair.nodes[0].namespace.run("ip link set eth0 mtu 4000");
    wait_for("the smaller MTU", || {
        pair.agents[0].status().pod_mtu == Some(3950)
    });
    let mut listener = far
        .namespace
        .spawn("socat -T 60 -b 9000 -u UDP4-RECV:5005 -");
    let kernel = pair.kernel_packets();
    let text = "0123456789".repeat(850);
    let mut sender = web.namespace.command("socat");
    sender.args(["-b", "9000", "-u", "-"]);
    sender.arg(format!("UDP4:{}:5005,ip-mtu-discover=0", far.v4()));
    wait_for("the listener", || {
        !far.namespace.run("ss -Hlun sport = 5005").is_empty()
    });
    let mut sender = Process::start_with_input(sender);
    sender.write(&format!("{text}\n"));
    assert_eq!(listener.line(), text);
    assert_eq!(pair.kernel_packets(), kernel);
}

/// Checks that a limit delays the workers' jumbo packets in both directions, and loses none.
#[test]
fn bandwidth_limits_apply_to_jumbo_packets() {
    let pair = pair_with_fallback(TestAttachMode::FastPath, UNDERLAY_MTU, 1, "enabled = false");
    let [web, far] = &pair.pods;
    web.add_host_routes(&pair.nodes[0]);
    far.add_host_routes(&pair.nodes[1]);
    let interface = "interface = \"veth-web\"";
    // The limit applies to the requests. Queued replies would fill the kernel's small ICMP socket.
    for (key, from, to) in [("egress_rate", web, far), ("ingress_rate", far, web)] {
        let limit = format!("{interface}\n{key} = 800000");
        pair.agents[0].reload(|text| text.replace(interface, &limit));
        far.namespace.await_ping(&web.v4());
        // These 14 packets fit in the queue. They need 1.1 seconds, less the burst.
        let start = std::time::Instant::now();
        let at_once = ["-M", "do", "-S", "400000"];
        let replies = from.namespace.ping_with(&at_once, &to.v4(), 14, 8000);
        assert_eq!(replies, 14, "{key}");
        assert!(start.elapsed().as_millis() > 800, "{key}");
        pair.agents[0].reload(|text| text.replace(&limit, interface));
    }
}

/// Checks the sizes around the largest frame that a worker accepts from a tc program.
#[test]
fn no_size_is_lost_between_workers_and_kernel() {
    let pair = pair_with(TestAttachMode::Tc, 12_000, 1);
    let [web, far] = &pair.pods;
    let sizes: Vec<usize> = (9730..9830).collect();
    for address in [far.v4(), far.v6()] {
        web.namespace.await_ping(&address);
        let (worker, kernel) = (pair.pod_rx_packets(), pair.kernel_packets());
        assert_eq!(web.udp(far, &address, &sizes).lost, 0);
        assert!(pair.pod_rx_packets() > worker && pair.kernel_packets() > kernel);
    }
}
