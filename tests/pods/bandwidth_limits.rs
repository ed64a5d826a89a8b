//! Tests of pod bandwidth limits. The workers enforce them on their own packets, and qdiscs on
//! those that the kernel forwards.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use serde_json::Value;

use crate::common::{
    self, AgentSetup, Namespace, NodePair, Pod, Testbed, VtepAnnotation, vtep_mac, wait_for,
};

const RATE: f64 = 20_000_000.0;
/// Header bytes before a UDP or TCP payload, including Ethernet and TCP timestamps.
const UDP_HEADERS: f64 = 14.0 + 20.0 + 8.0;
const TCP_HEADERS: f64 = 14.0 + 20.0 + 32.0;

/// Runs `iperf3` for five seconds and returns the received rate in bit/s, counting whole Ethernet
/// frames.
fn received_rate(from: &Pod, to: &Pod, args: &str, payload: f64, headers: f64) -> f64 {
    let address = to.v4();
    let mut server = to.namespace.spawn("iperf3 --server --one-off --forceflush");
    while !server.line().contains("listening") {}
    let output = from.namespace.run(&format!(
        "timeout 20 iperf3 --client {address} --json --time 5 {args}"
    ));
    let report: Value = serde_json::from_str(&output).expect("JSON");
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.unwrap_or_else(|| panic!("{report}")) * (payload + headers) / payload
}

/// Asserts that `RATE` is enforced for UDP sent at twice that rate, and for unthrottled TCP.
fn assert_rate_limited(from: &Pod, to: &Pod) {
    let udp = received_rate(
        from,
        to,
        "--udp --length 1400 --bitrate 40M",
        1400.0,
        UDP_HEADERS,
    );
    println!("UDP: {:.1}% of the rate", 100.0 * udp / RATE);
    // The error is within 3% on an idle machine. The margin allows for other load.
    assert!((udp / RATE - 1.0).abs() < 0.06, "UDP: {udp}");
    let tcp = received_rate(from, to, "", 1450.0 - 52.0, TCP_HEADERS);
    println!("TCP: {:.1}% of the rate", 100.0 * tcp / RATE);
    assert!((0.8..1.03).contains(&(tcp / RATE)), "TCP: {tcp}");
}

/// Checks that bandwidth limits are enforced. One pod has an egress limit of 20 Mbit/s, and another
/// pod has an ingress limit of 20 Mbit/s.
#[test]
fn pods_send_and_receive_at_their_rates() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let far = bed.pod(&b, "far", 2);
    let (sends, receives) = (bed.pod(&a, "sends", 3), bed.pod(&a, "receives", 4));
    let ra = bed.agent(&a, &[], &[(2, &vtep_mac(2))], "count = 1");
    let _rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    for (pod, limit) in [(&sends, "egress"), (&receives, "ingress")] {
        let (ok, output) = ra.command(&format!(
            "port add --interface {} --address {} --address {} --{limit}-rate 20000000",
            pod.interface,
            pod.v4(),
            pod.v6(),
        ));
        assert!(ok, "{output}");
    }
    assert_rate_limited(&sends, &far);
    // Egress packets queue in front of the worker, and the kernel drops them when the queue is
    // full.
    assert!(ra.port("veth-sends").kernel_drops > Some(1000));
    assert_eq!(ra.dropped("rate-to-pod"), 0);
    assert_rate_limited(&far, &receives);
    assert!(ra.dropped("rate-to-pod") > 1000);
    // The opposite direction is not limited.
    let free = received_rate(
        &far,
        &sends,
        "--udp --length 1400 --bitrate 40M",
        1400.0,
        UDP_HEADERS,
    );
    assert!(free > 1.5 * RATE, "{free}");
}

/// When a rate-limited pod is removed, the worker sends the pod's queued packets regardless of the
/// limit. Those packets have already left the pod, so the kernel cannot forward them instead.
#[test]
fn removing_limited_pod_flushes_queued_packets() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (far, web) = (bed.pod(&b, "far", 2), bed.pod(&a, "web", 3));
    let ra = bed.agent(&a, &[], &[(2, &vtep_mac(2))], "count = 1");
    let rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    let (ok, output) = ra.command(&format!(
        "port add --interface {} --address {} --egress-rate 1000000",
        web.interface,
        web.v4(),
    ));
    assert!(ok, "{output}");
    let flood = web.flood(&far.v4());
    // Hundreds of packets queue up, and one is sent every half millisecond.
    common::wait_for("the queue to be full", || {
        ra.port(&web.interface).kernel_drops > Some(1000)
    });
    let (ok, output) = ra.command(&format!("port del {}", web.interface));
    assert!(ok, "{output}");
    drop(flood);
    assert_eq!(ra.dropped("rate-from-pod"), 0, "{:?}", ra.drops());
    common::wait_for("the queued packets to arrive", || {
        rb.traffic("underlay").rx_packets > 400
    });
}

/// Checks that a pod's bandwidth limit applies to all workers together, and not to each worker
/// separately.
#[test]
fn workers_keep_one_rate_together() {
    let setup = AgentSetup {
        workers: "count = 2",
        ..AgentSetup::default()
    };
    let pair = NodePair::with_queues(&setup, 2, 2, |_| {});
    let [web, far] = &pair.pods;
    pair.agents[0].reload(|text| {
        text.replace(
            "interface = \"veth-web\"",
            "interface = \"veth-web\"\negress_rate = 20000000",
        )
    });
    let udp = "--udp --length 1400 --bitrate 2M --parallel 20";
    let udp = received_rate(web, far, udp, 1400.0, UDP_HEADERS);
    let workers = pair.agents[0].status().workers;
    for worker in &workers {
        assert!(worker.rx_packets > 1000, "{workers:?}");
    }
    assert!((udp / RATE - 1.0).abs() < 0.06, "{udp}");
}

/// Asserts that a TCP transfer to `address` in `to` arrives, and is no faster than [`RATE`]. A slow
/// machine cannot make this fail.
#[track_caller]
pub(crate) fn assert_capped(from: &Namespace, to: &Namespace, address: &str) {
    const BYTES: u32 = 1_000_000;
    let listener = to.enter(|| TcpListener::bind((address, 0)).expect("a port"));
    let target = listener.local_addr().expect("an address");
    let mut client = from.enter(|| TcpStream::connect(target).expect("a connection"));
    let (mut server, _) = listener.accept().expect("a client");
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(move || client.write_all(&vec![0; BYTES as usize]).expect("sent"));
        server
            .read_exact(&mut vec![0; BYTES as usize])
            .expect("received");
    });
    // The first 50 ms of traffic are a burst.
    let rate = f64::from(BYTES) * 8.0 / (began.elapsed().as_secs_f64() + 0.05);
    assert!(rate < 1.1 * RATE, "{} to {address}: {rate}", from.name);
}

#[test]
fn limits_hold_with_the_host_under_a_policy_and_without_the_agent() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (slow, free) = (bed.pod(&node, "slow", 2), bed.pod(&node, "free", 3));
    let host = &node.namespace;
    bed.manifest(
        "node.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    bed.manifest("pod.yaml", &bed.pod_object(&slow, "slow"));
    let mut agent = bed.service_agent_with(&node, &[&slow, &free], "policies = true\n");
    let unlimited = "interface = \"veth-slow\"";
    let limited = "interface = 'veth-slow'\negress_rate = 20000000\ningress_rate = 20000000";
    let shaping = || host.run("tc qdisc").matches("tbf").count();
    agent.reload(|it| it.replace(unlimited, limited));
    wait_for("the qdiscs", || shaping() == 2);
    let assert_both_capped = |other: &Namespace, address: &str| {
        slow.namespace.await_ping(address);
        assert_capped(&slow.namespace, other, address);
        assert_capped(other, &slow.namespace, &slow.v6());
    };
    assert_both_capped(host, "192.0.2.1");

    bed.manifest(
        "policy.yaml",
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: open, \
         namespace: shop}, spec: {podSelector: {}, ingress: [{}]}}",
    );
    wait_for("the policy", || agent.status().isolated == 1);
    assert_both_capped(&free.namespace, &free.v4());

    let ifb = host.run("ip -brief link show type ifb");
    host.run(&format!(
        "ip link delete {}",
        ifb.split(' ').next().expect("a name")
    ));
    wait_for("the repair", || shaping() == 2);
    bed.remove_manifest("policy.yaml");
    wait_for("no policy", || agent.status().isolated == 0);
    agent.stop();
    assert_both_capped(&free.namespace, &free.v4());

    agent.start();
    agent.reload(|it| it.replace(limited, unlimited));
    wait_for("no qdisc", || shaping() == 0);
    slow.namespace.await_ping("192.0.2.1");
    agent.reload(|it| it.replace(unlimited, limited));
    wait_for("the qdiscs again", || shaping() == 2);
    agent.stop();
    agent.cleanup();
    assert_eq!(shaping(), 0);
    assert!(
        !host
            .run("tc filter show dev veth-slow ingress")
            .contains("mirred")
    );
}
