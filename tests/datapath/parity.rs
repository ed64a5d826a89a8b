//! Tests that the workers and the kernel fallback deliver and drop the same packets.

use std::time::{Duration, Instant};

use crate::common::{AgentSetup, NodePair, TestAgent, TestAttachMode, vtep_mac, wait_for};

/// Kinds of IPv4 packets that a pod sends, each paired with `true` if the packet must be delivered.
/// `forge.py` defines the kinds.
const IPV4_CASES: [(&str, bool); 11] = [
    ("loose-route", false),
    ("strict-route", false),
    ("bad-length", false),
    ("zero-length", false),
    ("cut-option", false),
    ("bad-pointer", false),
    ("bad-timestamp", false),
    ("record-route", true),
    ("timestamp", true),
    ("unknown-option", true),
    ("nothing", true),
];
const IPV6_CASES: [(&str, bool); 10] = [
    ("hop-skip", true),
    ("hop-discard", false),
    ("hop-answer", false),
    ("hop-answer-one", false),
    ("hop-long", false),
    ("hop-pad", true),
    ("hop-pad-data", false),
    ("hop-pad-much", false),
    ("hop-many", false),
    ("hop-alert-long", false),
];
const ETHERNET_CASES: [(&str, bool); 8] = [
    ("plain", true),
    ("foreign-mac", false),
    ("zero-mac", false),
    ("priority", true),
    ("priorities", true),
    ("vlan", false),
    ("priority-vlan", false),
    ("three", false),
];
/// Kinds of VXLAN packets that the other node sends, each paired with `true` if the packet must be
/// delivered.
const VXLAN_CASES: [(&str, bool); 11] = [
    ("plain", true),
    ("right-sum", true),
    ("wrong-sum", false),
    ("unsummed", true),
    ("options", true),
    ("padded", true),
    ("gbp", false),
    ("gpe", false),
    ("reserved-flag", false),
    ("reserved-byte", false),
    ("vlan", false),
];

/// Sends a packet of every kind, and returns the sorted payloads that the two pods receive.
fn send_all_cases(pair: &NodePair) -> Vec<String> {
    let ([web, far], [a, b]) = (&pair.pods, &pair.nodes);
    let near_receiver = web.namespace.listen_udp(&[&web.v4(), &web.v6()]);
    let far_receiver = far.namespace.listen_udp(&[&far.v4(), &far.v6()]);
    let (own, gateway) = (web.namespace.mac("eth0"), a.namespace.mac("veth-web"));
    for (own_kinds, from, to) in [
        (&IPV4_CASES[..], web.v4(), far.v4()),
        (&IPV6_CASES[..], web.v6(), far.v6()),
    ] {
        for (kind, _) in own_kinds.iter().chain(&ETHERNET_CASES) {
            web.namespace.forge(&format!(
                "varied {kind} eth0 {own} {gateway} {from} {to} {}",
                case_payload(kind, &to)
            ));
        }
        web.namespace.forge(&format!("say {from} {to} end-{to}"));
    }
    let mac = vtep_mac(1);
    for (from, to) in [(far.v4(), web.v4()), (far.v6(), web.v6())] {
        for (kind, _) in VXLAN_CASES {
            b.namespace.forge(&format!(
                "odd {kind} 192.0.2.2 192.0.2.1 {mac} 1 {from} {to} {}",
                case_payload(kind, &to)
            ));
        }
        far.namespace.forge(&format!("say {from} {to} end-{to}"));
    }
    let mut all = far_receiver.await_payloads(&[far.v4(), far.v6()].map(|to| format!("end-{to}")));
    all.extend(near_receiver.await_payloads(&[web.v4(), web.v6()].map(|to| format!("end-{to}"))));
    // The end markers take the fast path, and can overtake packets that wait for a worker. After
    // the deadline, the caller's comparison shows which payloads are missing.
    let (wanted, deadline) = (
        expected_payloads(pair),
        Instant::now() + Duration::from_secs(10),
    );
    wait_for("the remaining payloads", || {
        all.extend(far_receiver.take());
        all.extend(near_receiver.take());
        wanted.iter().all(|payload| all.contains(payload)) || Instant::now() > deadline
    });
    all.sort();
    all
}

fn case_payload(kind: &str, to: &str) -> String {
    format!("{kind}-{to}")
}

fn expected_payloads(pair: &NodePair) -> Vec<String> {
    let [web, far] = &pair.pods;
    let mut all = Vec::new();
    let mut add = |kinds: &[(&str, bool)], to: String| {
        let arriving = kinds.iter().filter(|(_, arrives)| *arrives);
        all.extend(arriving.map(|(kind, _)| case_payload(kind, &to)));
    };
    add(&IPV4_CASES, far.v4());
    add(&IPV6_CASES, far.v6());
    for to in [far.v4(), far.v6()] {
        add(&ETHERNET_CASES, to);
    }
    for to in [web.v4(), web.v6()] {
        add(&VXLAN_CASES, to);
    }
    all.sort();
    all
}

#[test]
fn workers_and_kernel_deliver_the_same_packets() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let expected = expected_payloads(&pair);
    let punted = pair.agents[0].interface("veth-web").punts;
    let agent = &pair.agents[0];
    // The kernel drops a stalled worker's packets, so the worker does not count them.
    wait_for("the workers to count each kind of drop", || {
        let bad_options = agent.dropped("bad-option");
        assert_eq!(send_all_cases(&pair), expected, "by workers");
        let reasons = ["foreign-mac", "source-route", "bad-outer"];
        agent.dropped("bad-option") >= bad_options + 5
            && reasons.iter().all(|reason| agent.dropped(reason) > 0)
    });
    // The fast path leaves outer checksum validation to the kernel's VXLAN device.
    let bad_checksums = match TestAttachMode::from_env() {
        TestAttachMode::AfXdp => {
            pair.nodes[0].udp_count("InCsumErrors") + agent.dropped("bad-outer-checksum")
        }
        TestAttachMode::FastPath => pair.nodes[0].udp_count("InCsumErrors"),
        TestAttachMode::Tc => agent.dropped("bad-outer-checksum"),
    };
    assert!(bad_checksums > 0);
    assert_eq!(agent.interface("veth-web").punts, punted);
    for agent in &mut pair.agents {
        agent.kill();
    }
    assert_eq!(send_all_cases(&pair), expected, "by the kernel");
}

/// Checks that a VLAN tag is detected even if it is only in `sk_buff` metadata and not in the
/// frame. A bridge in the pod produces such tags. A native XDP program cannot see such a tag, and
/// redirecting the packet strips the tag.
#[test]
fn vlan_tag_in_skb_metadata_is_detected() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let ([web, far], [a, _]) = (&pair.pods, &pair.nodes);
    let (pod, own) = (&web.namespace, web.namespace.mac("eth0"));
    let gateway = a.namespace.mac("veth-web");
    // The kernel moves the tag of a frame that arrives on x1 into metadata.
    for line in [
        "ip link add br0 type bridge",
        "ip link add x0 type veth peer name x1",
        "ip link set x1 master br0 up",
        "ip link set x0 up",
        "ip link set eth0 master br0",
        "ip link set br0 up",
    ] {
        pod.run(line);
    }
    wait_for("both bridge ports to forward", || {
        let links = pod.run("ip -d link show");
        links.matches("state forwarding").count() == 2
    });
    let receiver = far.namespace.listen_udp(&[&far.v4(), &far.v6()]);
    let tagged = |agent: &TestAgent| agent.status().ebpf.vlan_tagged;
    let before = tagged(&pair.agents[0]);
    for state in ["running", "killed"] {
        let mut arriving = Vec::new();
        // The position tells the two plain frames apart, so that both are awaited.
        for (position, kind, arrives) in [
            (1, "plain", true),
            (2, "vlan", false),
            (3, "priority", true),
            (4, "plain", true),
        ] {
            for (from, to) in [(web.v4(), far.v4()), (web.v6(), far.v6())] {
                let payload = format!("{state}-{position}-{}", case_payload(kind, &to));
                pod.forge(&format!(
                    "varied {kind} x0 {own} {gateway} {from} {to} {payload}"
                ));
                if arrives {
                    arriving.push(payload);
                }
            }
        }
        let others = receiver.await_payloads(&arriving);
        assert!(others.is_empty(), "{state}: {others:?}");
        if state == "running" {
            assert_eq!(tagged(&pair.agents[0]), before + 2);
            pair.agents[0].kill();
        }
    }
}

/// A switch floods frames for unknown MACs, so a node can receive frames addressed to another MAC.
/// Neither the workers nor the kernel accept such a frame, even if its IP destination is this node.
/// This also holds after the interface's MAC changes.
#[test]
fn frame_for_another_mac_is_dropped() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let ([web, far], [a, b]) = (&pair.pods, &pair.nodes);
    let receiver = web.namespace.listen_udp(&[&web.v4(), &web.v6()]);
    let foreign = |agent: &TestAgent| agent.status().ebpf.foreign_mac;
    let send_to = |mac: &str, payload: &str| {
        b.namespace.run(&format!(
            "ip neighbour replace 192.0.2.1 lladdr {mac} dev eth0 nud permanent"
        ));
        for (from, to) in [(far.v4(), web.v4()), (far.v6(), web.v6())] {
            b.namespace.forge(&format!(
                "odd plain 192.0.2.2 192.0.2.1 {} 1 {from} {to} {payload}-{to}",
                vtep_mac(1)
            ));
        }
    };
    let payloads = |payload: &str| [web.v4(), web.v6()].map(|to| format!("{payload}-{to}"));
    let mut own = a.namespace.mac("eth0");
    for state in ["running", "changed", "killed"] {
        if state == "changed" {
            own = "02:00:00:00:55:01".to_owned();
            a.namespace.run(&format!("ip link set eth0 address {own}"));
            // Workers receive frames for the new MAC as soon as the eBPF program has it.
            let workers = |agent: &TestAgent| agent.traffic("underlay").rx_packets;
            let mut n = 0;
            wait_for("the new MAC to be followed", || {
                n += 1;
                let before = (foreign(&pair.agents[0]), workers(&pair.agents[0]));
                send_to(&own, &format!("try{n}"));
                receiver.await_payloads(&payloads(&format!("try{n}")));
                let after = (foreign(&pair.agents[0]), workers(&pair.agents[0]));
                after.0 == before.0 && after.1 >= before.1 + 2
            });
        }
        if state == "killed" {
            pair.agents[0].kill();
        }
        let before = (state != "killed").then(|| foreign(&pair.agents[0]));
        send_to("02:00:00:00:66:99", &format!("{state}-foreign"));
        send_to(&own, &format!("{state}-own"));
        let others = receiver.await_payloads(&payloads(&format!("{state}-own")));
        let unwanted = payloads(&format!("{state}-foreign"));
        let taken = others.iter().any(|payload| unwanted.contains(payload));
        assert!(!taken, "{state}: {others:?}");
        if let Some(before) = before {
            assert_eq!(foreign(&pair.agents[0]), before + 2, "{state}");
        }
    }
}
