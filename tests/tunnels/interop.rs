//! Interoperability with other VXLAN implementations: the kernel's VXLAN device and Open vSwitch.

use crate::common::{
    LONG_HEARTBEAT, Node, OpenVswitch, Pod, TestAgent, TestAttachMode, Testbed, Vxlan,
    captured_lengths, vtep_mac, wait_for,
};

/// The size of one TCP transfer.
const STREAM_BYTES: usize = 500_000;

/// Checks ping, TCP and UDP between two pods, in both directions and over IPv4 and IPv6.
fn exchange_traffic(one: &Pod, other: &Pod) {
    for (from, to) in [(one, other), (other, one)] {
        for address in [to.v4(), to.v6()] {
            // The first packet may be lost during neighbour resolution.
            wait_for(&address, || from.namespace.ping(&address, 1, 56) == 1);
            for size in [1, 1000, 1400] {
                let replies = from.namespace.ping(&address, 3, size);
                assert_eq!(replies, 3, "{address}, {size} bytes");
            }
            from.tcp(to, &address, STREAM_BYTES);
            let replies = from.udp(to, &address, &[1, 64, 700, 1400]);
            assert_eq!(replies.answered, 4, "{address}: {replies:?}");
        }
    }
}

/// Runs `work` and asserts that the agent's datapath, not the kernel fallback, forwarded its
/// packets.
fn assert_forwarded_by_agent(agent: &TestAgent, node: &Node, pod: &Pod, work: impl FnOnce()) {
    let bytes = || {
        let traffic = agent.traffic(&pod.interface);
        [traffic.rx_bytes, traffic.tx_bytes]
    };
    let (before, kernel) = (bytes(), node.namespace.device_packets("viaduct.1"));
    work();
    for (before, after) in before.iter().zip(&bytes()) {
        assert!(after - before > 2 * STREAM_BYTES as u64, "{before} {after}");
    }
    agent.assert_no_worker_drops();
    // The fast path leaves packets with a UDP checksum to the kernel's VXLAN device for
    // decapsulation, and before Linux 7.3 also GRO packets.
    if TestAttachMode::from_env().has_fast_path() {
        return;
    }
    // Allow a few packets, because a peer that floods also sends its neighbour discovery.
    let by_kernel = node.namespace.device_packets("viaduct.1");
    let few = |n: usize| by_kernel[n] < kernel[n] + 20;
    assert!(few(0) && few(1), "{kernel:?} {by_kernel:?}");
}

/// Turns off TX checksum offload on the underlay. A NIC would complete partial checksums, but a
/// veth does not, and Open vSwitch drops packets whose checksum is incomplete.
fn disable_checksum_offload(node: &Node) {
    node.namespace.run("ethtool -K eth0 tx off");
}

/// Checks traffic between a pod on a Viaduct node and a pod on a node that uses a plain kernel
/// VXLAN device.
fn check_kernel_peer(vxlan: Vxlan<'_>) {
    let mut bed = Testbed::new();
    let (a, k) = (bed.node(1, 1), bed.node(9, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&k, "web", 2));
    k.configure_kernel_peer(&far, &[1], vxlan);
    let agent = bed.agent(&a, &[&web], &[(9, &vtep_mac(9))], LONG_HEARTBEAT);
    agent.await_routes(&[9]);
    let device = vxlan.device();
    let before = k.namespace.device_bytes(device);
    let filters = ["vxlan", "_ws.malformed || ip.checksum.status == \"Bad\""];
    let [tunnelled, bad] = captured_lengths(&bed, &a, filters, || {
        assert_forwarded_by_agent(&agent, &a, &web, || exchange_traffic(&web, &far));
        // Packets from the peer's host arrive with partial checksums inside VXLAN.
        for address in [web.v4(), web.v6()] {
            assert_eq!(k.namespace.ping(&address, 3, 56), 3, "host to {address}");
        }
    });
    let after = k.namespace.device_bytes(device);
    for (before, after) in before.iter().zip(&after) {
        assert!(after - before > 2 * STREAM_BYTES as u64, "{before} {after}");
    }
    let tunnelled: usize = tunnelled.iter().sum();
    assert!(
        tunnelled > 4 * STREAM_BYTES,
        "the capture has the tunnel's packets"
    );
    assert_eq!(bad.len(), 0, "malformed packets");
    let learnt = k.namespace.run(&format!("bridge fdb show dev {device}"));
    let ours = learnt.lines().filter(|line| {
        line.contains(&vtep_mac(1)) && line.contains("dst 192.0.2.1") && !line.contains("permanent")
    });
    assert_eq!(ours.count() > 0, vxlan.learning, "{learnt}");
}

#[test]
fn kernel_peer_with_flannel_settings() {
    check_kernel_peer(Vxlan::default());
}

#[test]
fn kernel_peer_with_mac_learning() {
    check_kernel_peer(Vxlan {
        learning: true,
        ..Vxlan::default()
    });
}

/// Runs `work` and asserts that the userspace datapath of Open vSwitch forwarded its packets, with
/// no kernel VXLAN device.
fn assert_forwarded_by_ovs(ovs: &OpenVswitch, node: &Node, work: impl FnOnce()) {
    let before = ovs.packets();
    work();
    // Open vSwitch updates its flow counters with a delay.
    wait_for("Open vSwitch to have had the packets", || {
        let after = ovs.packets();
        after[0] > before[0] + 300 && after[1] > before[1] + 300
    });
    let datapath = ovs.datapath();
    assert!(datapath.contains("netdev@ovs-netdev"), "{datapath}");
    let kernels = node.namespace.run("ip -j link show type vxlan");
    assert_eq!(kernels.trim(), "[]", "no device of the kernel");
}

#[test]
fn open_vswitch_with_af_xdp() {
    let mut bed = Testbed::new();
    let (a, o) = (bed.node(1, 1), bed.node(3, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&o, "far", 2));
    disable_checksum_offload(&a);
    let ovs = OpenVswitch::start(&bed, &o, &far, &[1], "afxdp");
    let agent = bed.agent(&a, &[&web], &[(3, &vtep_mac(3))], LONG_HEARTBEAT);
    agent.await_routes(&[3]);
    assert_forwarded_by_ovs(&ovs, &o, || {
        assert_forwarded_by_agent(&agent, &a, &web, || exchange_traffic(&web, &far));
    });
    assert!(
        ovs.datapath().contains("eth0 1/1: (afxdp"),
        "{}",
        ovs.datapath()
    );
}

/// Checks that every pod reaches every other pod in a cluster with one Viaduct node, one flannel
/// node and one Open vSwitch node.
#[test]
fn viaduct_flannel_and_open_vswitch_together() {
    let mut bed = Testbed::new();
    let (a, k, o) = (bed.node(1, 1), bed.node(2, 1), bed.node(3, 1));
    let pods = [
        bed.pod(&a, "viaduct", 2),
        bed.pod(&k, "flannel", 2),
        bed.pod(&o, "ovs", 2),
    ];
    let [ours, flannel_pod, ovs_pod] = &pods;
    k.configure_kernel_peer(flannel_pod, &[1, 3], Vxlan::default());
    disable_checksum_offload(&k);
    disable_checksum_offload(&a);
    let ovs = OpenVswitch::start(&bed, &o, ovs_pod, &[1, 2], "system");
    let peers = [2, 3].map(|n| (n, vtep_mac(n)));
    let peers = [(peers[0].0, &*peers[0].1), (peers[1].0, &*peers[1].1)];
    let agent = bed.agent(&a, &[ours], &peers, LONG_HEARTBEAT);
    agent.await_routes(&[2, 3]);
    assert_forwarded_by_agent(&agent, &a, ours, || {
        exchange_traffic(ours, flannel_pod);
        assert_forwarded_by_ovs(&ovs, &o, || exchange_traffic(ours, ovs_pod));
    });
    // The other two also reach each other, so all three share one wire format.
    exchange_traffic(flannel_pod, ovs_pod);
}
