//! Tests with flannel's two VXLAN devices, one per pod address family, each with its own MAC. The
//! tests cover a peer that uses these devices, and a local agent that takes them over.

use crate::common::{
    self, AgentSetup, Namespace, Pod, TestAgent, TestAttachMode, Testbed, vtep_mac,
};

/// Returns the MAC of node N's IPv6 VXLAN device.
fn vtep_mac6(n: u8) -> String {
    format!("02:00:00:00:06:{n:02x}")
}

/// Creates flannel's VXLAN devices on node `n`. Also adds the routes, neighbour entries and FDB
/// entries that flannel would add to reach node `peer`.
fn flannel(host: &Namespace, n: u8, peer: u8) {
    let common = "type vxlan id 1 dstport 8472 dev eth0 nolearning";
    for (device, mac, mtu, local) in [
        ("flannel.1", vtep_mac(n), 1450, format!("192.0.2.{n}")),
        ("flannel-v6.1", vtep_mac6(n), 1430, format!("fd00:99::{n}")),
    ] {
        host.run(&format!(
            "ip link add {device} address {mac} mtu {mtu} {common} local {local}"
        ));
        host.run(&format!("ip link set {device} up"));
    }
    for (family, device, own, prefix, via, mac, vtep) in [
        (
            "-4",
            "flannel.1",
            format!("10.244.{n}.0/32"),
            format!("10.244.{peer}.0/24"),
            format!("10.244.{peer}.0"),
            vtep_mac(peer),
            format!("192.0.2.{peer}"),
        ),
        (
            "-6",
            "flannel-v6.1",
            format!("fd00:10:244:{n}::/128"),
            format!("fd00:10:244:{peer}::/64"),
            format!("fd00:10:244:{peer}::"),
            vtep_mac6(peer),
            format!("fd00:99::{peer}"),
        ),
    ] {
        for line in [
            format!("ip address add {own} dev {device}"),
            format!("ip {family} route add {prefix} via {via} dev {device} onlink"),
            format!("ip neighbour add {via} lladdr {mac} dev {device} nud permanent"),
            format!("bridge fdb append {mac} dev {device} dst {vtep}"),
        ] {
            host.run(&line);
        }
    }
}

/// Asserts that small and large pings and TCP work in both directions, over both families.
fn assert_connectivity(near: &Pod, far: &Pod) {
    for (from, to) in [(near, far), (far, near)] {
        for address in [to.v4(), to.v6()] {
            for size in [1, 1300] {
                let arrived = from.namespace.ping(&address, 3, size);
                assert_eq!(arrived, 3, "{address}, {size} bytes");
            }
            from.tcp(to, &address, 200_000);
        }
    }
}

/// Waits until both families work in both directions.
fn await_both_families(near: &Pod, far: &Pod) {
    for address in [far.v4(), far.v6()] {
        near.namespace.await_ping(&address);
    }
}

fn counts(agent: &TestAgent) -> [u64; 3] {
    let pod = agent.traffic("veth-web");
    [
        pod.rx_packets,
        pod.tx_packets,
        agent.interface("underlay").drops,
    ]
}

#[test]
fn adopts_both_flannel_devices_and_reaches_flannel_peer() {
    let mut bed = Testbed::new();
    let (a, k) = (bed.node(1, 1), bed.node(9, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&k, "far", 2));
    flannel(&a.namespace, 1, 9);
    flannel(&k.namespace, 9, 1);
    far.add_host_routes(&k);
    let own = format!("vtep_mac6 = \"{}\"", vtep_mac6(1));
    let route = |prefix: &str, vtep: &str, mac: &str| {
        format!("[[routes]]\nprefixes = [\"{prefix}\"]\nvtep = \"{vtep}\"\nvtep_mac = \"{mac}\"\n")
    };
    let routes = route("10.244.9.0/24", "192.0.2.9", &vtep_mac(9))
        + &route("fd00:10:244:9::/64", "fd00:99::9", &vtep_mac6(9));
    let setup = AgentSetup {
        network: &own,
        more: &routes,
        // The fast path would bypass both the workers and the kernel's devices.
        attach_mode: Some(TestAttachMode::Tc),
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&a, &[&web], &[], &setup);
    let status = agent.status();
    assert_eq!(status.networks[0].vtep_mac6, vtep_mac6(1));
    let fallback = status.kernel_fallback.expect("a kernel fallback");
    assert_eq!(
        fallback.device.as_deref(),
        Some("flannel.1 and flannel-v6.1")
    );
    assert!(fallback.adopted);
    assert!(fallback.problems.is_empty(), "{fallback:?}");
    let device = |name: &str| a.namespace.device_packets(name);
    await_both_families(&web, &far);
    let before = (counts(&agent), device("flannel.1"), device("flannel-v6.1"));
    assert_connectivity(&web, &far);
    let after = counts(&agent);
    assert!(after[0] > before.0[0] + 24, "{before:?}, {after:?}");
    assert!(after[1] > before.0[1] + 24, "{before:?}, {after:?}");
    assert_eq!(after[2], before.0[2], "nothing was dropped");
    agent.kill();
    // The kernel fallback takes over once the heartbeat expires.
    common::wait_for("the kernel's devices to forward", || {
        let replies = [far.v4(), far.v6()].map(|it| web.namespace.ping(&it, 1, 1));
        replies == [1, 1]
            && device("flannel.1")[0] > before.1[0]
            && device("flannel-v6.1")[0] > before.2[0]
    });
    assert_connectivity(&web, &far);
    for (name, before) in [("flannel.1", before.1), ("flannel-v6.1", before.2)] {
        let after = device(name);
        assert!(after[0] > before[0] + 12, "{name}: {before:?}, {after:?}");
        assert!(after[1] > before[1] + 12, "{name}: {before:?}, {after:?}");
    }
    agent.start();
    await_both_families(&web, &far);
    let before = counts(&agent);
    assert_connectivity(&web, &far);
    let after = counts(&agent);
    assert!(after[0] > before[0] + 24, "{before:?}, {after:?}");
    agent.stop();
    agent.cleanup();
    // Cleanup keeps flannel's state, through which the host still reaches the peer's pods.
    for (name, vtep) in [("flannel.1", "192.0.2.9"), ("flannel-v6.1", "fd00:99::9")] {
        let entries = a.namespace.run(&format!("bridge fdb show dev {name}"));
        assert!(entries.contains(vtep), "{entries}");
    }
    for address in [far.v4(), far.v6()] {
        assert_eq!(a.namespace.ping(&address, 3, 56), 3, "host to {address}");
    }
}

/// Checks that a Viaduct node can use a separate VTEP MAC for each IP family, both on its VXLAN
/// devices and in the packets that its workers send.
#[test]
fn nodes_use_one_vtep_mac_per_family() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "far", 2));
    let own = [1, 2].map(|n| format!("vtep_mac6 = \"{}\"", vtep_mac6(n)));
    let setup = |n: usize| AgentSetup {
        over_v6: &[1, 2],
        network: &own[n - 1],
        ..AgentSetup::default()
    };
    let mut ra = bed.agent_with(&a, &[&web], &[(2, &vtep_mac6(2))], &setup(1));
    let rb = bed.agent_with(&b, &[&far], &[(1, &vtep_mac6(1))], &setup(2));
    assert_eq!(a.namespace.mac("viaduct.1"), vtep_mac(1));
    assert_eq!(a.namespace.mac("viaduct6.1"), vtep_mac6(1));
    await_both_families(&web, &far);
    let before = (counts(&ra), rb.interface("underlay").drops);
    assert_connectivity(&web, &far);
    let after = counts(&ra);
    assert!(after[0] > before.0[0] + 24, "{before:?}, {after:?}");
    assert_eq!(
        (after[2], rb.interface("underlay").drops),
        (before.0[2], before.1)
    );
    ra.kill();
    let sent = || a.namespace.device_packets("viaduct6.1")[0];
    let before = sent();
    common::wait_for("the kernel's device to forward", || {
        web.namespace.ping(&far.v6(), 1, 1) == 1 && sent() > before
    });
    assert_connectivity(&web, &far);
    assert!(sent() > before + 24, "by the kernel");
}

/// If the VXLAN device of one IP family is unusable, the agent reports a problem and the other
/// family keeps working.
#[test]
fn unusable_device_does_not_affect_other_family() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    flannel(&a.namespace, 1, 9);
    let agent = bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], &AgentSetup::default());
    let fallback = || agent.status().kernel_fallback.expect("a kernel fallback");
    // No IPv6 device is needed until a route uses one.
    assert_eq!(fallback().device.as_deref(), Some("flannel.1"));
    let mac = vtep_mac6(9);
    for words in [
        format!("route add fd00:10:244:7::/64 --vtep fd00:99::7 --vtep-mac {mac}"),
        format!(
            "route add 10.244.8.0/24 --vtep 192.0.2.8 --vtep-mac {}",
            vtep_mac(8)
        ),
    ] {
        agent.assert_command(&words);
    }
    let of_kernel = || a.namespace.run("ip route show proto 118");
    common::wait_for("the route over IPv4", || {
        of_kernel().contains("10.244.8.0/24")
    });
    let problems = fallback().problems.join("\n");
    assert!(problems.contains("flannel-v6.1"), "{problems}");
    assert!(problems.contains("vtep_mac6"), "{problems}");
    agent.assert_command("route del 10.244.8.0/24");
    common::wait_for("the route to be removed", || {
        !of_kernel().contains("10.244.8.0/24")
    });
}
