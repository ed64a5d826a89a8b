//! Tests of generic XDP, either configured or as the fallback for a driver without native XDP.

use viaduct_api::ports::XdpMode;

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, Pod, TestAgent, TestAttachMode, Testbed, vtep_mac,
};

const FALLBACK_WARNING: &str = "XDP runs in generic mode, which is slower";

fn start_agent(bed: &Testbed, node: &Node, pod: &Pod, peer: u8, underlay: &str) -> TestAgent {
    let setup = AgentSetup {
        workers: LONG_HEARTBEAT,
        underlay,
        hooks: Some(TestAttachMode::Xdp),
        ..AgentSetup::default()
    };
    bed.agent_with(node, &[pod], &[(peer, &vtep_mac(peer))], &setup)
}

/// Returns the underlay's XDP mode from `status`.
fn mode(agent: &TestAgent) -> Option<XdpMode> {
    agent.status().underlay.device?.xdp_mode
}

fn assert_workers_forward(web: &Pod, far: &Pod, agent: &TestAgent) {
    web.namespace.await_ping(&far.v4());
    web.namespace.await_ping(&far.v6());
    let before = agent.traffic("underlay").rx_packets;
    for (there, largest) in [(far.v4(), 1422), (far.v6(), 1402)] {
        for size in [1, 56, largest] {
            let replies = web.namespace.ping(&there, 5, size);
            assert_eq!(replies, 5, "{there} with {size} bytes");
        }
        web.tcp(far, &there, 300_000);
    }
    let forwarded = agent.traffic("underlay").rx_packets - before;
    assert!(forwarded >= 30, "by the workers: {forwarded}");
}

#[test]
fn configured_generic_mode_forwards_traffic() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    // GRO packets are larger than a UMEM frame.
    a.namespace.run("ethtool -K eth0 gro on");
    let mut ra = start_agent(&bed, &a, &web, 2, "xdp = \"generic\"");
    let rb = start_agent(&bed, &b, &far, 1, "xdp = \"generic\"");
    for agent in [&ra, &rb] {
        assert_eq!(mode(agent), Some(XdpMode::Generic));
        assert!(
            !agent.log().contains(FALLBACK_WARNING),
            "generic mode is configured"
        );
    }
    // Generic XDP on a pod's veth leaves TSO and GSO on. Packets of up to 64 KiB fit no frame, so
    // TCP would progress only by retransmissions.
    for pod in [&web, &far] {
        pod.namespace.run("ethtool -K eth0 tso off gso off");
    }
    let gro = || {
        let all = a.namespace.run("ethtool -k eth0");
        all.contains("generic-receive-offload: on")
    };
    assert!(!gro(), "GRO is on in front of generic XDP");
    assert_workers_forward(&web, &far, &ra);
    ra.stop();
    assert!(gro(), "it was on before");
}

/// Makes the underlay a device without native XDP, and asserts that the agent falls back to generic
/// mode. The command `make` creates the device, and the command `join` attaches the NIC to it.
fn assert_generic_fallback(make: &str, join: Option<&str>) {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let node = &a.namespace;
    node.run("ip link set eth0 down");
    node.run("ip address flush dev eth0");
    node.run("ip link set eth0 name phys0");
    node.run(make);
    if let Some(join) = join {
        node.run(join);
    }
    node.run("ip link set phys0 up");
    node.run("ip address add 192.0.2.1/24 dev eth0");
    node.run("ip link set eth0 up");
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    let generic = start_agent(&bed, &a, &web, 2, "");
    let native = start_agent(&bed, &b, &far, 1, "");
    assert_eq!(mode(&generic), Some(XdpMode::Generic));
    assert!(
        generic.log().contains(FALLBACK_WARNING),
        "{}",
        generic.log()
    );
    assert_eq!(mode(&native), Some(XdpMode::Native));
    assert!(!native.log().contains(FALLBACK_WARNING), "{}", native.log());
    assert_workers_forward(&web, &far, &generic);
    assert_workers_forward(&far, &web, &native);
}

#[test]
fn bridge_underlay_falls_back_to_generic_mode_with_warning() {
    let join = "ip link set phys0 master eth0";
    assert_generic_fallback("ip link add eth0 type bridge", Some(join));
}

#[test]
fn macvlan_underlay_falls_back_to_generic_mode_with_warning() {
    assert_generic_fallback(
        "ip link add eth0 link phys0 type macvlan mode private",
        None,
    );
}
