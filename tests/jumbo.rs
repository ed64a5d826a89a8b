//! Tests of jumbo frames. The fast path forwards offloaded traffic, and the kernel forwards packets
//! that are too large for a worker.

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Namespace, Node, NodePair, TestAttachMode, wait_for,
};

/// The underlay's MTU. `POD_MTU` is this value minus the overhead of VXLAN over IPv4.
const UNDERLAY_MTU: u32 = 9000;
const POD_MTU: u32 = 8950;

fn set_jumbo_mtu(node: &Node) {
    node.namespace
        .run(&format!("ip link set eth0 mtu {UNDERLAY_MTU}"));
    for name in [node.switch_port.as_str(), "br0"] {
        node.switch
            .run(&format!("ip link set {name} mtu {UNDERLAY_MTU}"));
    }
}

fn jumbo_pair(hooks: TestAttachMode) -> NodePair {
    let setup = AgentSetup {
        hooks: Some(hooks),
        workers: LONG_HEARTBEAT,
        ..AgentSetup::default()
    };
    let pair = NodePair::with_queues(&setup, 1, 1, set_jumbo_mtu);
    for (node, pod) in pair.nodes.iter().zip(&pair.pods) {
        let host = &pod.interface;
        node.namespace
            .run(&format!("ip link set {host} mtu {POD_MTU}"));
        pod.namespace
            .run(&format!("ip link set eth0 mtu {POD_MTU}"));
    }
    for agent in &pair.agents {
        // `pod_mtu` follows the underlay alone. Only the log shows the MTU of a pod's interface.
        wait_for("the agent to see the new MTU", || {
            agent.log().contains("the pod's interface changed")
        });
        wait_for("the pods' MTU", || {
            let status = agent.status();
            status.underlay.problem.is_none() && status.pod_mtu.map(u32::from) == Some(POD_MTU)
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

/// Checks that the kernel forwards jumbo packets when the eBPF fast path is disabled. The workers
/// still forward small packets.
#[test]
fn kernel_forwards_jumbo_packets_without_fast_path() {
    let pair = jumbo_pair(TestAttachMode::Tc);
    let [web, far] = &pair.pods;
    for address in [far.v4(), far.v6()] {
        let (worker, kernel) = (pair.pod_rx_packets(), pair.kernel_packets());
        assert!(
            ping_unfragmented(&web.namespace, &address, 1000),
            "{address}"
        );
        assert!(
            pair.pod_rx_packets() >= worker + 2 && pair.kernel_packets() == kernel,
            "{address}"
        );
        let worker = pair.pod_rx_packets();
        assert!(
            ping_unfragmented(&web.namespace, &address, 8000),
            "{address}"
        );
        assert!(pair.kernel_packets() >= kernel + 2, "{address}");
        assert_eq!(pair.pod_rx_packets(), worker, "{address}");
        web.tcp(far, &address, 2_000_000);
    }
}

/// Checks the sizes around the largest frame that a worker accepts. Encapsulation makes the
/// worker's output larger than that frame.
#[test]
fn no_size_is_lost_between_workers_and_kernel() {
    let pair = jumbo_pair(TestAttachMode::Tc);
    let [web, far] = &pair.pods;
    for address in [far.v4(), far.v6()] {
        let (worker, kernel) = (pair.pod_rx_packets(), pair.kernel_packets());
        for size in 1540..1640 {
            web.namespace
                .run(&format!("ping -q -c 1 -W 10 -M do -s {size} {address}"));
        }
        assert!(pair.pod_rx_packets() > worker && pair.kernel_packets() > kernel);
    }
}
