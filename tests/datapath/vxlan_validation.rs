//! Tests the validation of unusual VXLAN packets from a known node (RFC 7348).

use viaduct_api::status::BpfVerdicts;

use self::RejectCounter::{Kernel, Worker, Xdp};
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, NodePair, TestAgent, TestAttachMode, vtep_mac, wait_for,
};

/// Kinds of packets that are delivered. `forge.py` defines the kinds.
const VALID_KINDS: [&str; 5] = ["plain", "right-sum", "unsummed", "options", "padded"];
/// Kinds of invalid packets that must not be delivered, each paired with the counter that records
/// the rejection. The counter `passed` counts packets that are left to the kernel, which has its
/// own drop counters.
const INVALID_KINDS: [(&str, RejectCounter); 14] = [
    ("flag", Worker("bad-outer")),
    ("gbp", Worker("bad-outer")),
    ("gpe", Worker("bad-outer")),
    ("reserved-flag", Worker("bad-outer")),
    ("reserved-byte", Worker("bad-outer")),
    ("wrong-sum", Worker("bad-outer-checksum")),
    // Another overlay may use the same UDP port.
    ("vni", Xdp(|it| it.passed)),
    // Too short to hold an inner frame.
    ("header", Xdp(|it| it.passed)),
    ("runt", Xdp(|it| it.passed)),
    ("ip", Xdp(|it| it.malformed)),
    ("long", Worker("malformed")),
    ("sum", Worker("malformed")),
    ("vlan", Xdp(|it| it.vlan_tagged)),
    ("mac", Worker("wrong-vtep-mac")),
];

#[derive(Clone, Copy, Debug)]
enum RejectCounter {
    Xdp(fn(BpfVerdicts) -> u64),
    Worker(&'static str),
    /// A UDP counter of the node's kernel.
    Kernel(&'static str),
}

impl RejectCounter {
    /// Returns the counter that records this kind of rejected packet in the current eBPF attach
    /// mode. With the fast path, bad outer checksums appear in a kernel counter, because the
    /// kernel's VXLAN device validates them.
    fn for_attach_mode(self) -> Self {
        match self {
            Worker("bad-outer-checksum")
                if TestAttachMode::from_env() == TestAttachMode::FastPath =>
            {
                Kernel("InCsumErrors")
            }
            other => other,
        }
    }

    fn count(self, agent: &TestAgent, node: &Node) -> u64 {
        match self {
            Kernel(name) => node.udp_count(name),
            Xdp(field) => field(agent.status().ebpf),
            Worker(reason) => agent.dropped(reason),
        }
    }
}

#[test]
fn unusual_packets_are_validated() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..AgentSetup::default()
    });
    options_and_extension_headers_pass_between_pods(&pair);
    invalid_vxlan_packets_are_dropped_and_valid_ones_delivered(&pair);
}

fn invalid_vxlan_packets_are_dropped_and_valid_ones_delivered(pair: &NodePair) {
    let ([web, far], [a, b]) = (&pair.pods, &pair.nodes);
    let agent = &pair.agents[0];
    let receiver = web.namespace.listen_udp(&[&web.v4(), &web.v6()]);
    let rx_packets = || agent.traffic("underlay").rx_packets;
    let mac = vtep_mac(1);
    let mut payloads = Vec::new();
    for (from, to) in [(far.v4(), web.v4()), (far.v6(), web.v6())] {
        let send = |kind: &str| {
            let payload = format!("{kind}-{to}");
            b.namespace.forge(&format!(
                "odd {kind} 192.0.2.2 192.0.2.1 {mac} 1 {from} {to} {payload}"
            ));
            payload
        };
        for (kind, counter) in INVALID_KINDS {
            // IPv6 has no header checksum.
            if kind == "sum" && to.contains(':') {
                continue;
            }
            let counter = counter.for_attach_mode();
            let before = counter.count(agent, a);
            send(kind);
            wait_for(&format!("{kind} at {counter:?}"), || {
                counter.count(agent, a) > before
            });
        }
        let before = rx_packets();
        payloads.extend(VALID_KINDS.map(send));
        wait_for("the valid packets to be counted", || {
            rx_packets() >= before + VALID_KINDS.len() as u64
        });
    }
    let others = receiver.await_payloads(&payloads);
    assert!(others.is_empty(), "{others:?}");
}

fn options_and_extension_headers_pass_between_pods(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let receiver = far.namespace.listen_udp(&[&far.v4(), &far.v6()]);
    let rx_packets = || pair.agents[0].traffic("veth-web").rx_packets;
    let before = rx_packets();
    for (from, to) in [(web.v4(), far.v4()), (web.v6(), far.v6())] {
        web.namespace
            .forge(&format!("optioned {from} {to} with-{to}"));
    }
    let payloads = [far.v4(), far.v6()].map(|to| format!("with-{to}"));
    assert!(receiver.await_payloads(&payloads).is_empty());
    wait_for("the worker's counts", || rx_packets() >= before + 2);
}
