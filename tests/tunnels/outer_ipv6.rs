//! Tests of an IPv6 underlay, alone and mixed with IPv4 peers.

use viaduct_api::routes::RouteState;

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, Pod, TestAgent, Testbed, Vxlan, captured_lengths, vtep_mac,
    wait_for,
};

/// The size of one TCP transfer.
const STREAM_BYTES: usize = 500_000;

fn total_bytes(lengths: &[usize]) -> usize {
    lengths.iter().sum()
}

/// Checks ping and TCP between two pods over inner IPv4 and IPv6, and asserts that the agent's
/// datapath forwarded them.
fn exchange_traffic(near: &Pod, far: &Pod, agent: &TestAgent) {
    let before = agent.traffic(&near.interface).rx_packets;
    for address in [far.v4(), far.v6()] {
        // An outer IPv6 header leaves 20 bytes less than IPv4. These sizes fit in either case.
        for size in [1, 1000, 1380] {
            assert_eq!(
                near.namespace.ping(&address, 3, size),
                3,
                "{address}, {size} bytes"
            );
        }
        near.tcp(far, &address, STREAM_BYTES);
    }
    assert!(
        agent.traffic(&near.interface).rx_packets > before + 200,
        "by the worker"
    );
}

#[test]
fn inner_and_outer_families_mix_per_peer() {
    let mut bed = Testbed::new();
    let (a, b, c) = (bed.node(1, 1), bed.node(2, 1), bed.node(3, 1));
    let (web, far, other) = (
        bed.pod(&a, "web", 2),
        bed.pod(&b, "far", 2),
        bed.pod(&c, "other", 2),
    );
    let to = |over_v6| AgentSetup {
        over_v6,
        ..AgentSetup::default()
    };
    let macs = [1, 2, 3].map(vtep_mac);
    let peer = |n: u8| (n, macs[usize::from(n) - 1].as_str());
    // b is reached over IPv6, c over IPv4.
    let ra = bed.agent_with(&a, &[&web], &[peer(2), peer(3)], &to(&[2]));
    let rb = bed.agent_with(&b, &[&far], &[peer(1), peer(3)], &to(&[1, 3]));
    let rc = bed.agent_with(&c, &[&other], &[peer(1), peer(2)], &to(&[2]));
    ra.await_routes(&[2, 3]);
    rb.await_routes(&[1, 3]);
    rc.await_routes(&[1, 2]);
    let counts = captured_lengths(
        &bed,
        &a,
        [
            "ipv6.dst == fd00:99::2 && vxlan && udp.checksum != 0",
            "ipv6.dst == fd00:99::1 && vxlan",
            "ip.dst == 192.0.2.3 && vxlan",
            "ip.dst == 192.0.2.2 && vxlan",
            "_ws.malformed || ip.checksum.status == \"Bad\" || icmpv6.checksum.status == \"Bad\"",
        ],
        || {
            exchange_traffic(&web, &far, &ra);
            exchange_traffic(&web, &other, &ra);
        },
    );
    for sent in [&counts[0], &counts[2]] {
        assert!(total_bytes(sent) > 2 * STREAM_BYTES, "{counts:?}");
    }
    // Expect only the echo replies, because the number of TCP ACKs varies.
    assert!(counts[1].len() > 18, "{counts:?}");
    assert_eq!(counts[3].len(), 0, "over IPv4 to b");
    assert_eq!(counts[4].len(), 0, "malformed");
    exchange_traffic(&far, &other, &rb);
    let route = &ra.routes().routes[0];
    assert_eq!(route.vtep, "fd00:99::2");
    assert_eq!(route.state, RouteState::Resolved);
    // Host-to-pod traffic uses the kernel's VXLAN device for the peer's address family.
    for address in [far.v4(), far.v6(), other.v4(), other.v6()] {
        assert_eq!(a.namespace.ping(&address, 3, 56), 3, "host to {address}");
    }
    for agent in [&ra, &rb, &rc] {
        assert_eq!(agent.interface("underlay").drops, 0);
    }
}

#[test]
fn traffic_continues_over_ipv6_while_agent_is_down() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "far", 2));
    let setup = AgentSetup {
        over_v6: &[1, 2],
        ..AgentSetup::default()
    };
    let mut ra = bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], &setup);
    let _rb = bed.agent_with(&b, &[&far], &[(1, &vtep_mac(1))], &setup);
    let stream = web.tcp_stream(&far, &far.v4(), 5003);
    ra.kill();
    stream.await_progress();
    let sent = || {
        let out = a.namespace.run("ip -j -s link show viaduct6.1");
        let all: serde_json::Value = serde_json::from_str(&out).expect("JSON");
        all[0]["stats64"]["tx"]["packets"]
            .as_u64()
            .expect("a count")
    };
    let before = sent();
    stream.await_progress();
    wait_for("packets by the kernel's device over IPv6", || {
        sent() > before + 20
    });
    assert_eq!(web.namespace.ping(&far.v6(), 3, 56), 3);
    ra.start();
    stream.await_progress();
    let before = ra.traffic("veth-web").rx_packets;
    assert_eq!(web.namespace.ping(&far.v6(), 3, 56), 3);
    assert!(
        ra.traffic("veth-web").rx_packets >= before + 3,
        "by the worker"
    );
}

/// Starts an agent and a kernel VXLAN peer with the device options `options`. `route` is added to
/// the agent's route to that peer.
fn with_kernel_peer(options: &str, route: &str) -> (Testbed, Node, Pod, Pod, TestAgent) {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    let k = bed.node(9, 1);
    let far = bed.pod(&k, "far", 2);
    let vxlan = Vxlan {
        over_v6: true,
        options,
        ..Vxlan::default()
    };
    k.configure_kernel_peer(&far, &[1], vxlan);
    let setup = AgentSetup {
        over_v6: &[9],
        route,
        workers: LONG_HEARTBEAT,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&a, &[&web], &[(9, &vtep_mac(9))], &setup);
    agent.await_routes(&[9]);
    (bed, a, web, far, agent)
}

#[test]
fn kernel_peer_accepting_zero_checksums() {
    let route = "udp_checksum6 = \"zero\"";
    let (bed, a, web, far, agent) = with_kernel_peer("udp6zerocsumtx udp6zerocsumrx", route);
    let [zero, computed] = captured_lengths(
        &bed,
        &a,
        [
            "ipv6.dst == fd00:99::9 && vxlan && udp.checksum == 0",
            "ipv6.dst == fd00:99::9 && vxlan && udp.checksum != 0",
        ],
        || exchange_traffic(&web, &far, &agent),
    );
    assert!(total_bytes(&zero) > 2 * STREAM_BYTES, "{zero:?}");
    assert_eq!(computed.len(), 0);
    far.tcp(&web, &web.v6(), 200_000);
}

/// Checks that, with Viaduct's default settings, both the workers and the kernel fallback can reach
/// a peer that requires outer UDP checksums. Linux drops UDP over IPv6 with a zero checksum unless
/// it is configured to accept such packets (RFC 6936), and flannel does not enable that option.
#[test]
fn kernel_peer_requiring_checksums() {
    let zero = "udp_checksum6 = \"zero\"";
    let (_bed, _a, web, far, _agent) = with_kernel_peer("", zero);
    assert_eq!(
        web.namespace.ping(&far.v4(), 3, 56),
        0,
        "a zero checksum is dropped"
    );
    let (bed, a, web, far, mut agent) = with_kernel_peer("", "");
    // A NIC would complete partial checksums, but a veth does not.
    a.namespace.run("ethtool -K eth0 tx off");
    let counts = captured_lengths(
        &bed,
        &a,
        [
            "ipv6.dst == fd00:99::9 && vxlan && udp.checksum != 0",
            "ipv6.dst == fd00:99::9 && vxlan && udp.checksum.status != \"Good\"",
            "_ws.malformed",
        ],
        || exchange_traffic(&web, &far, &agent),
    );
    assert!(total_bytes(&counts[0]) > 2 * STREAM_BYTES, "{counts:?}");
    assert!(counts[1..].iter().all(Vec::is_empty), "{counts:?}");
    far.tcp(&web, &web.v4(), 200_000);
    agent.stop();
    for address in [far.v4(), far.v6()] {
        assert_eq!(web.namespace.ping(&address, 3, 56), 3, "by the kernel");
    }
    web.tcp(&far, &far.v4(), 200_000);
}
