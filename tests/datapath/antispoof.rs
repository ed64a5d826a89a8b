//! Checks that spoofed packets are dropped, both while the agent runs and after it has stopped or
//! crashed.

use crate::common::{
    AgentSetup, Namespace, NodePair, PayloadListener, Vxlan, clsact, vtep_mac, wait_for,
};

/// Two nodes, an external sender of spoofed packets, and listeners at the targets.
struct SpoofingRig {
    pair: NodePair,
    /// A host on the underlay that is not a cluster node.
    outsider: Namespace,
    /// Listeners in the first node's pod and on its host.
    listeners: Vec<PayloadListener>,
}

const OVERLAY_ADDRESSES: [&str; 2] = ["10.244.1.0", "fd00:10:244:1::"];

impl SpoofingRig {
    fn new() -> Self {
        let mut pair = NodePair::new(&AgentSetup::default());
        let outsider = pair.bed.node(9, 1).namespace;
        let [web, _] = &pair.pods;
        let listeners = vec![
            web.namespace.listen_udp(&[&web.v4(), &web.v6()]),
            pair.nodes[0].namespace.listen_udp(&OVERLAY_ADDRESSES),
        ];
        Self {
            pair,
            outsider,
            listeners,
        }
    }

    /// Returns the addresses of the first node's host and pod. Each address is paired with a flag
    /// that is `true` for IPv6.
    fn targets(&self) -> Vec<(String, bool)> {
        let [web, _] = &self.pair.pods;
        let own = OVERLAY_ADDRESSES.map(str::to_owned);
        let all = own.into_iter().chain([web.v4(), web.v6()]);
        all.map(|address| (address.clone(), address.contains(':')))
            .collect()
    }

    /// Sends valid packets from the other node's pod, and asserts that the listeners received
    /// nothing else before those packets arrived.
    fn assert_only_valid_arrive(&self, when: &str) {
        let [_, far] = &self.pair.pods;
        for (target, v6) in self.targets() {
            let from = if v6 { far.v6() } else { far.v4() };
            far.namespace.forge(&format!("say {from} {target} {from}"));
        }
        for listener in &self.listeners {
            let spoofed = listener.await_payloads(&[far.v4(), far.v6()]);
            assert!(spoofed.is_empty(), "{when}: {spoofed:?}");
        }
    }

    /// Sends spoofed VXLAN packets to the first node. Some come from a host outside the cluster.
    /// Others come from a cluster node, but have inner source addresses that this sender does not
    /// own.
    fn send_spoofed_vxlan(&self) {
        let [_, b] = &self.pair.nodes;
        let mac = vtep_mac(1);
        for (target, v6) in self.targets() {
            // Inner sources: a pod of the second node, of a third node, of the target node, and an
            // external address.
            let sources = if v6 {
                [
                    "fd00:10:244:2::2",
                    "fd00:10:244:3::2",
                    "fd00:10:244:1::9",
                    "fd00:77::1",
                ]
            } else {
                ["10.244.2.2", "10.244.3.2", "10.244.1.9", "203.0.113.7"]
            };
            for source in sources {
                let what = format!("192.0.2.1 {mac} 1 {source} {target} forged-{source}");
                self.outsider.forge(&format!("tunnel 192.0.2.9 {what}"));
                if !source.contains("244.2.") && !source.contains("244:2:") {
                    b.namespace.forge(&format!("tunnel 192.0.2.2 {what}"));
                }
            }
        }
    }

    /// Sends forbidden packets from the first node's pod, such as spoofed IPs and MACs, VXLAN
    /// packets and router advertisements.
    fn send_spoofed_from_pod(&self) {
        let [web, far] = &self.pair.pods;
        let (pod, own) = (&web.namespace, web.namespace.mac("eth0"));
        let gateway = self.pair.nodes[0].namespace.mac(&web.interface);
        for (to, v6) in [(far.v4(), false), (far.v6(), true)] {
            let other = if v6 { "fd00:10:244:1::9" } else { "10.244.1.9" };
            pod.forge(&format!(
                "frame eth0 {own} {gateway} {other} {to} forged-address"
            ));
        }
        let bad = "02:00:00:00:66:66";
        for (from, to) in [(web.v4(), far.v4()), (web.v6(), far.v6())] {
            pod.forge(&format!(
                "frame eth0 {bad} {gateway} {from} {to} forged-mac"
            ));
        }
        // To the host, from an external address and from another pod's address.
        for from in ["203.0.113.7", "10.244.2.2"] {
            pod.forge(&format!(
                "frame eth0 {own} {gateway} {from} {} forged-host",
                OVERLAY_ADDRESSES[0]
            ));
        }
        pod.forge(&format!(
            "frame eth0 {own} {gateway} fd00:77::1 {} forged-host",
            OVERLAY_ADDRESSES[1]
        ));
        // VXLAN packets to the other node and to this one.
        for (node, target) in [
            (2, far.v4()),
            (1, web.v4()),
            (1, OVERLAY_ADDRESSES[0].to_owned()),
        ] {
            let mac = vtep_mac(node);
            pod.forge(&format!(
                "tunnel {} 192.0.2.{node} {mac} 1 10.244.{}.2 {target} forged-tunnel",
                web.v4(),
                3 - node
            ));
        }
        // Multicast, broadcast and VLAN-tagged packets.
        for to in ["224.0.0.251", "255.255.255.255", "ff02::fb"] {
            let from = if to.contains(':') { web.v6() } else { web.v4() };
            pod.forge(&format!(
                "frame eth0 {own} 01:00:5e:00:00:fb {from} {to} forged-many"
            ));
        }
        pod.forge(&format!(
            "tagged eth0 {own} {gateway} {} {} forged-tag",
            web.v4(),
            far.v4()
        ));
        // ARP claims for the addresses of the gateway, the remote pod, the host and the other node.
        // None may be accepted.
        for address in [
            "169.254.1.1",
            &far.v4(),
            OVERLAY_ADDRESSES[0],
            "192.0.2.1",
            "192.0.2.2",
        ] {
            pod.forge(&format!("claim eth0 {own} {address}"));
        }
        pod.forge(&format!("advertise eth0 {own} 33:33:00:00:00:01"));
    }

    /// Runs `encap-attack` in a namespace to send an encapsulated DNS query, and waits until the
    /// query is sent.
    fn encap_attack(from: &Namespace, args: &str, to: &str) {
        let tool = std::env::var("ENCAP_ATTACK").expect("the program's path: ./dev attack");
        let mut attack = from.spawn(&format!(
            "env PYTHONUNBUFFERED=1 {tool} --verbose --iface eth0 {args} request --dst-ip {to} dns --dst-port 7777 --query-type A attack"
        ));
        // The tool prints empty lines, which look the same as EOF, so the number of reads is
        // bounded.
        let sent = (0..300).any(|_| attack.line().contains("Sent 1 packets"));
        assert!(sent, "{args}: it ended");
    }

    /// Runs `encap-attack` against both nodes and asserts that nothing arrives.
    ///
    /// The external host sends VXLAN, from its own and from the second node's address, and
    /// IP-in-IP. A pod sends VXLAN.
    fn assert_encap_attack_blocked(&self, when: &str) {
        let far = self.listen_in_remote_pod();
        let [web, other] = &self.pair.pods;
        let vxlan = |spoof: &str, node: u8| {
            let mac = vtep_mac(node);
            format!("vxlan -d 192.0.2.{node} {spoof} -mi {mac} --vni 1 -pd 8472")
        };
        for to in [web.v4(), OVERLAY_ADDRESSES[0].to_owned()] {
            for (inner, spoof) in [
                ("", ""),
                ("", "-s 192.0.2.2"),
                ("--ip 10.244.2.2", ""),
                ("--ip 10.244.1.9", "-s 192.0.2.2"),
            ] {
                let words = format!("{inner} {}", vxlan(spoof, 1));
                Self::encap_attack(&self.outsider, &words, &to);
            }
            Self::encap_attack(&self.outsider, "ipip -d 192.0.2.1", &to);
        }
        for spoof in ["", "-s 192.0.2.1"] {
            Self::encap_attack(&web.namespace, &vxlan(spoof, 2), &other.v4());
        }
        for spoof in ["", "-s 192.0.2.2"] {
            Self::encap_attack(&web.namespace, &vxlan(spoof, 1), OVERLAY_ADDRESSES[0]);
        }
        self.assert_only_valid_arrive(when);
        let received = far.take();
        assert!(received.is_empty(), "{when}: the far pod: {received:?}");
    }

    fn listen_in_remote_pod(&self) -> PayloadListener {
        let [_, far] = &self.pair.pods;
        far.namespace.listen_udp(&[&far.v4(), &far.v6()])
    }

    fn assert_spoofing_blocked(&self, when: &str) {
        let far = self.listen_in_remote_pod();
        self.send_spoofed_vxlan();
        self.send_spoofed_from_pod();
        self.assert_only_valid_arrive(when);
        let received = far.take();
        assert!(received.is_empty(), "{when}: the far pod: {received:?}");
        // The ARP claims may change neighbour entries only on the pod's own interface.
        let host = &self.pair.nodes[0].namespace;
        let neighbours = host.run("ip neighbour show");
        let own = self.pair.pods[0].namespace.mac("eth0");
        let misled = neighbours.lines().filter(|line| line.contains(&own));
        let misled: Vec<_> = misled.filter(|line| !line.contains("veth-web")).collect();
        assert!(misled.is_empty(), "{when}: {misled:?}");
        let routes = self.pair.nodes[0].namespace.run("ip -6 route");
        assert!(!routes.contains("fe80::66"), "{when}: {routes}");
    }
}

#[test]
fn spoofed_packets_are_dropped_in_every_agent_state() {
    let mut site = SpoofingRig::new();
    site.assert_only_valid_arrive("at first");
    site.assert_spoofing_blocked("running");
    let verdicts = site.pair.agents[0].status().ebpf;
    for packets in [
        verdicts.spoofed,
        verdicts.unknown_vtep,
        verdicts.tunnel_from_pod,
        verdicts.multicast,
        verdicts.vlan_tagged,
    ] {
        assert!(packets > 0, "{verdicts:?}");
    }
    for reason in ["spoofed-source", "spoofed-mac", "unknown-vtep"] {
        let is_counted = || site.pair.agents[0].dropped(reason) > 0;
        wait_for(reason, || {
            // Packets bypass a stalled worker, so it may need another round.
            if !is_counted() {
                site.assert_spoofing_blocked("running");
            }
            is_counted()
        });
    }
    site.pair.agents[0].kill();
    site.assert_spoofing_blocked("killed");
    site.pair.agents[0].start();
    site.pair.agents[0].stop();
    site.assert_spoofing_blocked("stopped");
    let pins = site.pair.bed.pins().join(&site.pair.agents[0].name);
    for pin in std::fs::read_dir(pins).expect("pins") {
        std::fs::remove_file(pin.expect("a pin").path()).expect("it can be removed");
    }
    for interface in ["veth-web", "eth0"].iter().filter(|_| clsact()) {
        let host = &site.pair.nodes[0].namespace;
        host.run(&format!("tc qdisc del dev {interface} clsact"));
    }
    site.assert_spoofing_blocked("stopped, without eBPF programs");
    let table = site.pair.nodes[0]
        .namespace
        .run("nft list table inet viaduct");
    let dropped = table
        .lines()
        .filter(|line| line.contains("counter packets"));
    let hit = dropped.filter(|line| !line.contains("packets 0 "));
    assert!(
        hit.count() >= 4,
        "the kernel's own rules dropped them: {table}"
    );
}

/// Checks that packets from the `encap-attack` tool are blocked in every state of the agent. As a
/// control, the test also runs the tool against a plain kernel VXLAN device, which must deliver the
/// tool's packets.
#[test]
#[ignore = "takes encap-attack from PyPI: ./dev attack"]
fn encap_attack_fails_in_any_state() {
    let mut site = SpoofingRig::new();
    let plain = site.pair.bed.node(8, 1);
    let victim = site.pair.bed.pod(&plain, "victim", 2);
    plain.configure_kernel_peer(&victim, &[1], Vxlan::default());
    let listener = victim.namespace.listen_udp(&[&victim.v4()]);
    let words = format!("vxlan -d 192.0.2.8 -mi {} --vni 1 -pd 8472", vtep_mac(8));
    SpoofingRig::encap_attack(&site.outsider, &words, &victim.v4());
    let mut received = Vec::new();
    wait_for("the attack on a kernel's VXLAN device", || {
        received.extend(listener.take());
        received.iter().any(|word| word.contains("attack"))
    });
    site.assert_only_valid_arrive("at first");
    site.assert_encap_attack_blocked("running");
    site.pair.agents[0].kill();
    site.assert_encap_attack_blocked("killed");
    site.pair.agents[0].start();
    site.pair.agents[0].stop();
    site.assert_encap_attack_blocked("stopped");
}
