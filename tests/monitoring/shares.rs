//! Tests that `status`, `top` and the metrics count each packet once, for the right datapath.

use std::time::Duration;

use serde_json::{Value, json};
use viaduct_api::datapaths::DatapathPackets;

use super::metrics::{METRICS_CONFIG, await_ready, scrape, sum};
use crate::common::{
    AgentSetup, Flow, LONG_HEARTBEAT, SMALL, TestAgent, TestAttachMode, Topology, TopologyBuilder,
    Transport, socket_address, wait_for,
};

const PODS: [(u8, &str); 5] = [
    (1, "app"),
    (1, "near"),
    (1, "limited"),
    (1, "isolated"),
    (2, "far"),
];
const PORT: u16 = 8080;
const MESSAGES: u64 = 50;
const TIMEOUT: Duration = Duration::from_secs(20);
const POLICY: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
    metadata: {name: open, namespace: shop}\n\
    spec: {podSelector: {matchLabels: {app: isolated}}, ingress: [{}]}\n";

type Cluster = Topology<5>;
/// Selects one datapath's packets.
type Datapath = fn(DatapathPackets) -> u64;
const FAST_PATH: Datapath = |it| it.fast_path;
const WORKERS: Datapath = |it| it.workers;
const KERNEL: Datapath = |it| it.kernel;

fn start(mode: TestAttachMode) -> Cluster {
    let hosts = TopologyBuilder::new();
    hosts.bed.manifest("policy.yaml", POLICY);
    let setup = AgentSetup {
        attach_mode: Some(mode),
        workers: LONG_HEARTBEAT,
        kernel_fallback: "masquerade = true",
        more: &format!("policies = true\n{METRICS_CONFIG}"),
        ..AgentSetup::default()
    };
    let cluster = hosts.start_with_cni(PODS, &setup, |name| match name {
        "limited" => {
            json!({ "bandwidth": { "ingressRate": 100_000_000, "egressRate": 100_000_000 } })
        }
        _ => json!({}),
    });
    wait_for("the policy", || cluster.agents[0].status().isolated == 1);
    await_ready(&cluster.nodes[0].namespace);
    let pods = cluster.pods.iter().map(|it| &it.namespace);
    let all = pods.chain([&cluster.nodes[0].namespace, &cluster.outside]);
    let servers: Vec<_> = all.map(|it| it.serve("server", &[PORT])).collect();
    cluster.with_servers(servers)
}

/// Returns the packets that `agent` counts during `messages` exchanges.
fn count(agent: &TestAgent, flow: &mut Flow, messages: u64, request: usize) -> DatapathPackets {
    let before = agent.status().datapaths;
    for _ in 0..messages {
        flow.exchange([request, SMALL], TIMEOUT).expect("a reply");
    }
    let counted = agent.status().datapaths.since(before);
    println!("{counted:?}");
    counted
}

fn each_packet_counts_once(cluster: &Cluster, plain: Datapath, under_policy: Datapath) {
    let [app, near, limited, isolated, far] = &cluster.pods;
    // The node's UDP server replies from the source address of its route to the pod.
    let host = app.backend().0.map(|pod| {
        let route = cluster.nodes[0]
            .namespace
            .run(&format!("ip route get {pod}"));
        let mut words = route.split_whitespace().skip_while(|it| *it != "src");
        words.nth(1).expect("a source").to_owned()
    });
    let outside = ["192.0.2.50", "fd00:99::50"].map(str::to_owned);
    for (client, addresses, datapath) in [
        (app, near.backend().0, plain),
        (app, far.backend().0, plain),
        (app, isolated.backend().0, under_policy),
        (far, isolated.backend().0, under_policy),
        (app, limited.backend().0, KERNEL),
        (far, limited.backend().0, KERNEL),
        (app, host, KERNEL),
        (app, outside, KERNEL),
    ] {
        for to in addresses.map(|it| socket_address(&it, PORT)) {
            let mut flow = client
                .namespace
                .flow(Transport::Udp, to, 0)
                .expect("a route");
            let packets = 2 * MESSAGES;
            // A retransmission spoils a measurement.
            wait_for(
                &format!("{packets} packets of {} with {to}", client.v4()),
                || {
                    let counted = count(&cluster.agents[0], &mut flow, MESSAGES, SMALL);
                    counted.total() == packets && datapath(counted) >= packets * 9 / 10
                },
            );
        }
    }
}

fn gso_packets_count_as_their_segments(cluster: &Cluster) {
    const BYTES: usize = 1_000_000;
    let [app, near, ..] = &cluster.pods;
    for to in [near.v4(), "192.0.2.1".to_owned()] {
        let mut flows = app.namespace.connections(&to, PORT, 1);
        let counted = count(&cluster.agents[0], &mut flows[0], 1, BYTES);
        assert!(counted.total() > BYTES as u64 / 1500, "to {to}");
    }
}

fn metrics_and_status_agree(agent: &TestAgent) {
    wait_for("the same counts in the metrics", || {
        let scraped = scrape(&agent.namespace);
        let [fast_path, workers, kernel] = ["hooks", "workers", "kernel"]
            .map(|tier| sum(&scraped, &["viaduct_packets_total", "receive", tier]));
        agent.status().datapaths
            == DatapathPackets {
                fast_path,
                workers,
                kernel,
            }
    });
}

fn top_and_status_show_the_kernel(cluster: &Cluster) {
    let ([_, _, limited, _, far], agent) = (&cluster.pods, &cluster.agents[0]);
    let _ping = (limited.namespace).spawn(&format!("ping -q -i 0.05 -w 180 {}", far.v4()));
    wait_for("the kernel's rates in top", || {
        let rates: Value =
            serde_json::from_str(&agent.command("top --count 1 -o json").1).expect("JSON");
        let mut pods = rates["pods"].as_array().expect("pods").iter();
        let pod = pods.find(|it| it["name"] == "shop/veth-limited");
        let ends = [pod.expect("the pod"), &rates["underlay"]].into_iter();
        ends.flat_map(|it| [&it["from"]["packets"], &it["to"]["packets"]])
            .chain([&rates["datapaths"]["kernel"]])
            .all(|it| it.as_u64() > Some(5))
    });
    let text = agent.command("status").1;
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains("% by kernel"), "{text}");
}

/// Checks a mode, given the datapaths of a small flow between pods without and with a policy.
fn check(mode: TestAttachMode, plain: Datapath, under_policy: Datapath) {
    let cluster = start(mode);
    each_packet_counts_once(&cluster, plain, under_policy);
    gso_packets_count_as_their_segments(&cluster);
    metrics_and_status_agree(&cluster.agents[0]);
    top_and_status_show_the_kernel(&cluster);
}

#[test]
fn in_the_default_mode() {
    check(TestAttachMode::FastPath, FAST_PATH, FAST_PATH);
}

#[test]
fn without_the_fast_path() {
    check(TestAttachMode::Tc, WORKERS, KERNEL);
}

#[test]
fn in_af_xdp_mode() {
    check(TestAttachMode::AfXdp, WORKERS, WORKERS);
}
