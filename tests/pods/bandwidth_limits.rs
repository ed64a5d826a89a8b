//! Tests of pod bandwidth limits. Qdiscs enforce them, with or without the kernel fallback.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Instant;

use serde_json::{Value, json};
use viaduct_api::interfaces::Hook;

use crate::common::{
    AgentSetup, Container, Namespace, Node, NodePair, Pod, Runtime, SHORT_TIMERS, TestAgent,
    TestAttachMode, Testbed, VtepAnnotation, local_api_config, rounds, vtep_mac, wait_for,
};

const RATE: f64 = 20_000_000.0;
/// Header bytes before a UDP or TCP payload, including Ethernet and TCP timestamps.
const UDP_HEADERS: f64 = 14.0 + 20.0 + 8.0;
const TCP_HEADERS: f64 = 14.0 + 20.0 + 32.0;

/// Starts an agent without the kernel fallback on node 1, and adds the gateway for `pods`.
fn agent_without_fallback(bed: &Testbed, node: &Node, pods: &[&Pod]) -> TestAgent {
    for pod in pods {
        pod.add_host_routes(node);
    }
    let setup = AgentSetup {
        workers: "count = 1",
        kernel_fallback: "enabled = false",
        ..AgentSetup::default()
    };
    bed.agent_with(node, &[], &[(2, &vtep_mac(2))], &setup)
}

/// Runs `iperf3` for five seconds and returns the received rate in bit/s, counting whole Ethernet
/// frames.
fn received_rate(from: &Pod, to: &Pod, args: &str, payload: f64, headers: f64) -> f64 {
    goodput(&from.namespace, &to.namespace, &to.v4(), args) * (payload + headers) / payload
}

/// Runs `iperf3` for five seconds, and returns the received payload in bit/s.
fn goodput(from: &Namespace, to: &Namespace, address: &str, args: &str) -> f64 {
    let mut server = to.spawn("iperf3 --server --one-off --forceflush");
    while !server.line().contains("listening") {}
    let output = from.run(&format!(
        "timeout 20 iperf3 --client {address} --json --time 5 {args}"
    ));
    let report: Value = serde_json::from_str(&output).expect("JSON");
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.unwrap_or_else(|| panic!("{report}"))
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

fn qdisc_drops(agent: &TestAgent, reason: &str) -> u64 {
    let rows = agent.drops().drops.into_iter();
    rows.filter(|it| it.reason == reason)
        .map(|it| it.packets)
        .sum()
}

/// Checks that bandwidth limits are enforced. One pod has an egress limit of 20 Mbit/s, and another
/// pod has an ingress limit of 20 Mbit/s.
#[test]
fn pods_send_and_receive_at_their_rates() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let far = bed.pod(&b, "far", 2);
    let (sends, receives) = (bed.pod(&a, "sends", 3), bed.pod(&a, "receives", 4));
    let ra = agent_without_fallback(&bed, &a, &[&sends, &receives]);
    let _rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    for (pod, limit) in [(&sends, "egress"), (&receives, "ingress")] {
        let (ok, output) = ra.command(&format!(
            "pod add --interface {} --address {} --address {} --{limit}-rate 20000000",
            pod.interface,
            pod.v4(),
            pod.v6(),
        ));
        assert!(ok, "{output}");
    }
    assert_rate_limited(&sends, &far);
    assert!(ra.interface("veth-sends").workers.rx_packets > 10_000);
    assert_eq!(qdisc_drops(&ra, "rate-to-pod"), 0);
    assert_rate_limited(&far, &receives);
    assert!(qdisc_drops(&ra, "rate-to-pod") > 1000);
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

/// Returns the name of the veth whose qdisc enforces the egress limit of a host's only limited pod.
fn shaper(host: &Namespace) -> Option<String> {
    let links = host.run("ip -brief link show type veth");
    let mut names = links.lines().filter_map(|it| it.split('@').next());
    names
        .find(|it| it.starts_with("viaductb"))
        .map(str::to_owned)
}

#[test]
fn a_full_queue_delays_no_other_pod() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let [slow, web, db] =
        [("slow", 2), ("web", 3), ("db", 4)].map(|(name, n)| bed.pod(&node, name, n));
    let setup = AgentSetup {
        kernel_fallback: "enabled = false",
        ebpf: "fast_path = false",
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    };
    for pod in [&slow, &web, &db] {
        pod.add_host_routes(&node);
    }
    let agent = bed.agent_with(&node, &[&slow, &web, &db], &[], &setup);
    agent.reload(|it| it.replacen("[[pods]]", "[[pods]]\ningress_rate = 1000", 1));
    web.namespace.await_ping(&db.v4());
    wait_for("the queue to be full", || {
        web.udp_burst(&slow.v4(), 500);
        qdisc_drops(&agent, "rate-to-pod") > 0
    });
    web.tcp(&db, &db.v4(), 300_000);
    agent.assert_no_frame_leaks();
}

#[test]
fn limits_hold_in_an_additional_network() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (slow, free) = (bed.pod(&node, "slow", 2), bed.pod(&node, "free", 3));
    let mut more = "[[networks]]\nname = 'red'\nvni = 2\n\
                    pod_prefixes = ['10.244.1.0/24', 'fd00:10:244:1::/64']\n\
                    cluster_prefixes = ['10.244.0.0/16', 'fd00:10:244::/48']\n"
        .to_owned();
    let limits = format!("egress_rate = {RATE}\ningress_rate = {RATE}\n");
    for (pod, limits) in [(&slow, &*limits), (&free, "")] {
        let (interface, v4, v6) = (&pod.interface, pod.v4(), pod.v6());
        let entry = format!(
            "[[pods]]\nnetwork = 'red'\ninterface = '{interface}'\naddresses = ['{v4}', '{v6}']\n{limits}"
        );
        more += &entry;
    }
    let setup = AgentSetup {
        more: &more,
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    let host = &node.namespace;
    let assert_both_capped = || {
        slow.namespace.await_ping(&free.v4());
        assert_capped(&slow.namespace, &free.namespace, &free.v4());
        assert_capped(&free.namespace, &slow.namespace, &slow.v6());
    };
    assert_both_capped();
    let counters = agent.interface(&slow.interface).workers;
    assert!(
        counters.rx_bytes.min(counters.tx_bytes) > 1_000_000,
        "{counters:?}"
    );
    assert_eq!(agent.status().ebpf.spoofed, 0);
    assert_eq!(
        slow.namespace.ping("192.0.2.1", 1, 56),
        0,
        "the network stays isolated"
    );

    host.run(&format!(
        "ip link delete {}",
        shaper(host).expect("a shaper")
    ));
    assert_both_capped();

    host.run("tc qdisc replace dev veth-slow root handle 1: pfifo");
    wait_for("the problem", || {
        agent.problems_text().contains("pod veth-slow is policed")
    });
    assert_both_capped();

    agent.reload(|it| it.replace(&limits, ""));
    wait_for("no shaper", || shaper(host).is_none());
    slow.namespace.await_ping(&free.v4());
}

/// Checks that a pod's bandwidth limit applies to all workers together, and not to each worker
/// separately.
#[test]
fn workers_keep_one_rate_together() {
    let setup = AgentSetup {
        workers: "count = 2",
        kernel_fallback: "enabled = false",
        ..AgentSetup::default()
    };
    let pair = NodePair::with_queues(&setup, 2, 2, |_| {});
    let [web, far] = &pair.pods;
    web.add_host_routes(&pair.nodes[0]);
    far.add_host_routes(&pair.nodes[1]);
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

/// Builds a pair whose first pod has `rate` as both of its limits, and this `attach` mode.
fn limited_pair(rate: f64, attach: &str) -> NodePair {
    let pair = NodePair::new(&AgentSetup {
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    });
    let keys =
        format!("[[pods]]\nattach = '{attach}'\negress_rate = {rate}\ningress_rate = {rate}");
    pair.agents[0].reload(|it| it.replace("[[pods]]", &keys));
    pair.pods[0].namespace.await_ping(&pair.pods[1].v4());
    pair
}

#[test]
fn one_qdisc_per_direction_shapes_and_counts_without_the_workers() {
    for attach in ["tc", "xsk"] {
        let pair = limited_pair(100_000.0, attach);
        let ([agent, _], [web, far]) = (&pair.agents, &pair.pods);
        let before = agent.interface(&web.interface);
        assert_eq!(before.device.map(|it| it.hook), Some(Hook::Tc));
        for (from, to, reason) in [(web, far, "rate-from-pod"), (far, web, "rate-to-pod")] {
            let (_, explained) =
                agent.command(&format!("explain --from {} --to {}", from.v4(), to.v4()));
            assert!(explained.contains("qdisc"), "{explained}");
            wait_for(reason, || {
                // A queued packet counts against its socket's buffer, so one socket would only wait.
                let send = |_| {
                    UdpSocket::bind("0.0.0.0:0")?
                        .send_to(&[0; 1400], (to.v4(), 9))
                        .map(drop)
                };
                from.namespace
                    .enter(|| (0..200).try_for_each(send))
                    .expect("sent");
                agent.drops().drops.iter().any(|it| it.reason == reason)
            });
        }
        let after = agent.interface(&web.interface);
        assert_eq!(
            (after.workers, after.fast_path),
            (before.workers, before.fast_path)
        );
    }
}

#[test]
fn a_pod_is_blocked_while_its_limit_cannot_be_applied() {
    let pair = limited_pair(RATE, "tc");
    let ([agent, _], [web, far]) = (&pair.agents, &pair.pods);
    let host = &pair.nodes[0].namespace;
    host.run("tc qdisc replace dev veth-web root handle 1: pfifo");
    wait_for("the problem", || {
        agent.problems_text().contains("pod veth-web is blocked")
    });
    wait_for("the block", || far.namespace.ping(&web.v4(), 1, 56) == 0);
    assert_eq!(host.ping(&web.v6(), 1, 56), 0);
    assert!(agent.status().ready);
    host.run("tc qdisc delete dev veth-web root");
    far.namespace.await_ping(&web.v4());
    assert_capped(&far.namespace, &web.namespace, &web.v4());
}

#[test]
fn without_the_fallback_host_traffic_is_shaped_or_policed() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (slow, host) = (bed.pod(&node, "slow", 2), &node.namespace);
    slow.add_host_routes(&node);
    let setup = AgentSetup {
        kernel_fallback: "enabled = false",
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[&slow], &[], &setup);
    let keys = format!("[[pods]]\negress_rate = {RATE}\ningress_rate = {RATE}");
    agent.reload(|it| it.replace("[[pods]]", &keys));
    let assert_both_capped = || {
        slow.namespace.await_ping("192.0.2.1");
        assert_capped(&slow.namespace, host, "192.0.2.1");
        assert_capped(host, &slow.namespace, &slow.v6());
    };
    assert_both_capped();

    host.run("tc qdisc replace dev veth-slow root handle 1: pfifo");
    wait_for("the problem", || {
        agent.problems_text().contains("pod veth-slow is policed")
    });
    host.await_ping(&slow.v4());
    assert_both_capped();
    agent.kill();
    // Without the shaper's qdisc, only the policer limits the pod's own packets.
    host.run(&format!(
        "tc qdisc delete dev {} root",
        shaper(host).expect("a shaper")
    ));
    assert_both_capped();
    host.run("tc qdisc delete dev veth-slow root");
    agent.start();
    agent.stop();
    assert_both_capped();
    agent.cleanup();
    assert!(!host.run("tc qdisc").contains("tbf"));
    assert_eq!(shaper(host), None);
}

#[test]
fn without_the_fallback_or_a_policer_host_traffic_is_blocked() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (slow, host) = (bed.pod(&node, "slow", 2), &node.namespace);
    let free = bed.pod(&node, "free", 3);
    slow.add_host_routes(&node);
    free.add_host_routes(&node);
    // These leave no room for a tbf qdisc, or for an egress filter.
    let foreign_root = "tc qdisc replace dev veth-slow root handle 1: pfifo";
    host.run(foreign_root);
    host.run("tc qdisc add dev veth-slow ingress");
    let setup = AgentSetup {
        kernel_fallback: "enabled = false",
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[&slow, &free], &[], &setup);
    let key = format!("[[pods]]\ningress_rate = {RATE}");
    agent.reload(|it| it.replacen("[[pods]]", &key, 1));
    let await_block = || wait_for("the block", || host.ping(&slow.v4(), 1, 56) == 0);
    await_block();
    wait_for("the problem", || {
        agent.problems_text().contains("pod veth-slow is blocked")
    });
    host.await_ping(&free.v4());
    host.run("nft flush ruleset");
    await_block();

    // The block outlasts the agent, and the next one lifts it.
    agent.kill();
    assert_eq!(host.ping(&slow.v4(), 1, 56), 0);
    host.run("tc qdisc delete dev veth-slow root");
    agent.start();
    host.await_ping(&slow.v4());
    assert_capped(host, &slow.namespace, &slow.v4());

    host.run(foreign_root);
    await_block();
    agent.kill();
    agent.cleanup();
    assert_eq!(host.run("nft list tables"), "");
}

#[test]
fn traffic_with_pods_and_hosts_shares_one_rate() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (slow, free) = (bed.pod(&node, "slow", 2), bed.pod(&node, "free", 3));
    let agent = agent_without_fallback(&bed, &node, &[&slow, &free]);
    let limits = format!("--egress-rate {RATE} --ingress-rate {RATE}");
    for (pod, limits) in [(&slow, &*limits), (&free, "")] {
        let (interface, address) = (&pod.interface, pod.v4());
        agent.assert_command(
            format!("pod add --interface {interface} --address {address} {limits}").trim(),
        );
    }
    for args in ["--omit 3", "--omit 3 --reverse"] {
        let half = format!("{args} --udp --length 1400 --bitrate 10M");
        let total = std::thread::scope(|scope| {
            let with_pod =
                scope.spawn(|| goodput(&slow.namespace, &free.namespace, &free.v4(), &half));
            goodput(&slow.namespace, &node.namespace, "192.0.2.1", args)
                + with_pod.join().expect("a rate")
        });
        assert!((0.8..1.1).contains(&(total / RATE)), "{args}: {total}");
    }
}

#[test]
fn a_blocked_pod_gets_an_event() {
    let mut bed = Testbed::new();
    let (node, pod) = (bed.node(1, 1), bed.namespace("slow"));
    let objects = json!({
        "nodes": [{ "metadata": { "name": bed.node_name(1) } }],
        "pods": [{
            "metadata": { "namespace": "shop", "name": "slow", "uid": "1234" },
            "spec": { "nodeName": bed.node_name(1) },
        }],
    });
    let api_server = node.namespace.api_server(&objects);
    let more = local_api_config(bed.directory.path());
    let setup = AgentSetup {
        more: &more,
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    let limit = json!({ "runtimeConfig": { "bandwidth": { "ingressRate": 20_000_000 } } });
    let added = Runtime::new(&agent).with(limit).add(&Container {
        arguments: "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=slow;K8S_POD_UID=1234".into(),
        ..Container::new(&pod)
    });
    pod.await_ping("192.0.2.1");
    let interface = added["interfaces"][0]["name"].as_str().expect("a name");
    node.namespace.run(&format!(
        "tc qdisc replace dev {interface} root handle 1: pfifo"
    ));
    let event = api_server.await_event(|it| it["note"].to_string().contains("bandwidth limit"));
    assert_eq!(event["regarding"]["uid"], "1234");
    wait_for("the block", || pod.ping("192.0.2.1", 1, 56) == 0);
}

#[test]
#[ignore = "a measurement: ./dev bench bandwidth"]
fn tcp_goodput_against_the_limit() {
    println!("\nTCP payload as a share of the limit\nMbit/s  to pod  from pod  to host  from host");
    let rates = [1e7, 1e8, 1e9];
    for rate in rates.into_iter().take(rounds(1, rates.len())) {
        let pair = limited_pair(rate, "tc");
        let [web, far] = &pair.pods;
        print!("{:6}", rate / 1e6);
        for (peer, address) in [
            (&far.namespace, &*far.v4()),
            (&pair.nodes[0].namespace, "192.0.2.1"),
        ] {
            for args in ["", "--reverse"] {
                print!(
                    "{:9.2}",
                    goodput(&web.namespace, peer, address, args) / rate
                );
            }
        }
        println!();
    }
}
