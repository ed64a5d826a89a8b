//! Tests that policy enforcement has no gap while pods start, the agent restarts or connections
//! change datapath.

use std::fmt::Write as _;
use std::net::UdpSocket;
use std::thread::{self, sleep};
use std::time::Duration;

use serde_json::json;

use crate::common::{
    AgentSetup, Container, Flows, LONG_HEARTBEAT, Pod, Receivers, Runtime, Sender, Server,
    TestAgent, TestAttachMode, Topology, TopologyBuilder, Transport, plugin, serve_connection,
    socket_address, wait_for,
};

/// The kubelet's default limit of pods per node.
const PODS: usize = 110;
const CONCURRENT_ADDS: usize = 10;

/// Starts a full node's worth of pods under a network policy, and checks that none of them is
/// reachable before the policy is enforced. Two other pods start sending to the new pods' addresses
/// before the new pods exist.
#[test]
fn a_node_full_of_pods_starts_under_a_policy_and_none_is_open_before() {
    let mut hosts = TopologyBuilder::new()
        .without_ipv6_internal_ips()
        .without_pod_objects();
    let bed = &mut hosts.bed;
    let namespaces = bed.namespaces("c", PODS);
    let addresses: Vec<_> = (0..PODS).map(|n| format!("10.244.1.{}", 20 + n)).collect();
    let mut objects = String::new();
    for n in 0..PODS {
        let node = bed.node_name(1);
        let _ = write!(
            objects,
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: new-{n}, namespace: shop, labels: {{app: new}}}}\nspec: {{nodeName: {node}}}\n"
        );
    }
    bed.manifest("objects.yaml", &objects);
    bed.manifest(
        "policy.yaml",
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: closed, namespace: shop}\n\
         spec: {podSelector: {matchLabels: {app: new}}, policyTypes: [Ingress]}\n",
    );
    let setup = AgentSetup {
        workers: "max_pods = 128",
        more: "policies = true\n",
        ..AgentSetup::default()
    };
    let cluster: Topology<2> = hosts.start([(1, "web"), (2, "far")], &setup);
    let (nodes, agents, others) = (&cluster.nodes, &cluster.agents, &cluster.pods);
    let receivers = Receivers::new(&namespaces);
    let _senders = others
        .each_ref()
        .map(|it| Sender::paced(&it.namespace, &addresses));

    let all: Vec<_> = (namespaces.iter().zip(&addresses).enumerate())
        .map(|(n, (inside, address))| {
            let runtime = Runtime::new(&agents[0]).with(json!({
                "capabilities": { "ips": true }, "runtimeConfig": { "ips": [address] },
            }));
            let mut container = Container::new(inside);
            container.arguments =
                format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=new-{n}");
            (runtime, container)
        })
        .collect();
    for some in all.chunks(CONCURRENT_ADDS) {
        let calls = some
            .iter()
            .map(|(runtime, container)| runtime.start(plugin(), "ADD", container));
        for call in calls.collect::<Vec<_>>() {
            Runtime::finish(call).ok();
        }
    }
    let last = &addresses[PODS - 1];
    assert_eq!(
        nodes[0].namespace.ping(last, 3, 64),
        3,
        "its host reaches it"
    );
    sleep(Duration::from_secs(1));
    assert_eq!(receivers.reached(), 0, "pods received denied packets");
    cluster.bed.remove_manifest("policy.yaml");
    wait_for("all pods to receive packets", || {
        receivers.reached() == PODS
    });
}

/// The only port that the policy allows.
const ALLOWED: u16 = 9100;

/// Returns two counts of the packets received from a pod: one for the fast path and one for the
/// workers.
fn rx_packets_by_datapath(agent: &TestAgent, pod: &Pod) -> [u64; 2] {
    let interface = agent.interface(&pod.interface);
    [
        interface.fast_path.forwarded.rx_packets,
        interface.workers.rx_packets,
    ]
}

/// Checks that a network policy gives the same verdicts on every datapath. The test keeps 1,600
/// allowed connections open while it repeatedly attempts denied connections.
#[test]
fn verdicts_are_the_same_on_every_datapath() {
    let mut shop = Topology::shop(TestAttachMode::FastPath, "");
    let [web, db, far] = &shop.pods;
    shop.isolate_db("", &format!("ingress: [{{ports: [{{port: {ALLOWED}}}]}}]"));
    let _server = db.namespace.serve("db", &[ALLOWED]);
    let receivers = Receivers::new([&db.namespace]);
    let _listener = Server::tcp(&db.namespace, Receivers::PORT, |it| {
        serve_connection(&it, "db")
    });
    let open = |flows: &mut Flows, count, transport, port| {
        for (client, ip) in [web, far]
            .iter()
            .flat_map(|it| [(it, db.v4()), (it, db.v6())])
        {
            (0..count)
                .for_each(|_| flows.open(&client.namespace, transport, socket_address(&ip, port)));
        }
    };
    let [mut allowed, mut denied] = [Flows::default(), Flows::default()];
    open(&mut allowed, 400, Transport::Tcp, ALLOWED);
    let mut assert_verdicts = |when: &str| {
        // These attempts run alongside earlier ones that are still retrying.
        open(&mut denied, 10, Transport::Tcp, Receivers::PORT);
        open(&mut denied, 15, Transport::Udp, Receivers::PORT);
        for _ in 0..2 {
            denied.exchange(Duration::ZERO, Duration::ZERO);
            let replies = allowed.exchange(Duration::from_secs(20), Duration::from_secs(60));
            assert_eq!(replies.iter().filter(|it| **it).count(), 1600, "{when}");
        }
        assert_eq!(receivers.reached(), 0, "a denied datagram arrived {when}");
        assert_eq!(denied.established(), 0, "denied connections {when}");
    };
    assert_verdicts("at first");
    let [here, there] = &mut shop.agents;
    let before = rx_packets_by_datapath(there, far);
    assert_verdicts("on the fast path");
    let now = rx_packets_by_datapath(there, far);
    assert!(
        now[0] - before[0] > 800 && now[1] - before[1] < 100,
        "{before:?} {now:?}"
    );
    here.kill();
    assert_verdicts("without an agent");
    here.start();
    here.await_routes(&[2]);
    assert_verdicts("with its successor");
    for agent in [&mut *here, &mut *there] {
        agent.edit_config("[ebpf]\n", "[ebpf]\nfast_path = false\n");
        agent.edit_config("[workers]", &format!("[workers]\n{LONG_HEARTBEAT}"));
        agent.stop();
        agent.start();
    }
    here.await_routes(&[2]);
    there.await_routes(&[1]);
    let before = rx_packets_by_datapath(there, far);
    assert_verdicts("by workers");
    let now = rx_packets_by_datapath(there, far);
    assert!(
        now[1] - before[1] > 800 && now[0] == before[0],
        "{before:?} {now:?}"
    );
    let stuck = [&*here, &*there].map(|it| it.stall_thread("worker-0"));
    assert_verdicts("while workers hang");
    drop(stuck);
    assert_verdicts("by workers again");
}

/// Checks that denied packets never reach an isolated pod. Two other pods keep sending to it while
/// the agent on its node hangs, stops and restarts, and while the agent's bpffs pins are deleted.
#[test]
fn denied_stream_never_arrives() {
    let mut shop = Topology::shop(TestAttachMode::from_env(), "");
    let [web, db, far] = &shop.pods;
    shop.isolate_db("", "policyTypes: [Ingress]");
    let agent = &mut shop.agents[0];
    let host = &shop.nodes[0].namespace;
    let receivers = Receivers::new([&db.namespace]);
    let _senders = [web, far].map(|it| Sender::paced(&it.namespace, &[db.v4()]));
    let assert_nothing_received = |when: &str| {
        sleep(Duration::from_secs(2));
        assert_eq!(receivers.reached(), 0, "a denied packet arrived {when}");
    };
    assert_nothing_received("while its agent runs");
    agent.signal("-STOP");
    assert_nothing_received("while the agent hangs");
    agent.signal("-CONT");
    agent.stop();
    assert_nothing_received("after a stop");
    agent.start();
    assert_nothing_received("after a start");
    agent.kill();
    assert_nothing_received("after its agent's death");
    agent.start();
    let pins = shop.bed.pins();
    host.run(&format!(
        "find {} -mindepth 2 -type f -delete",
        pins.display()
    ));
    assert_nothing_received("without pinned maps");
    agent.kill();
    assert_nothing_received("without pinned maps and an agent");
    agent.start();
    assert_nothing_received("after the next start");
    shop.bed.remove_manifest("policy.yaml");
    wait_for("the stream to arrive", || receivers.reached() == 1);
}

/// Each start rewrites the table, and many kernels fill its interval sets after its rules apply.
#[test]
fn excepted_ranges_stay_denied_while_the_table_is_rewritten() {
    let mut shop = Topology::shop(TestAttachMode::FastPath, "");
    let [web, db, _] = &shop.pods;
    let block = format!("cidr: 10.0.0.0/8, except: [{}/32, 10.9.0.0/16]", web.v4());
    let policy = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: one, namespace: shop}}\n\
         spec: {{podSelector: {{matchLabels: {{app: db}}}}, ingress: [{{from: [{{ipBlock: {{{block}}}}}]}}]}}\n"
    );
    shop.bed.manifest("policy.yaml", &policy);
    wait_for("the policy", || web.namespace.ping(&db.v4(), 1, 56) == 0);
    let receivers = Receivers::new([&db.namespace]);
    let _sender = Sender::flood(&web.namespace, &[db.v4()]);
    for _ in 0..2 {
        shop.agents[0].stop();
        shop.agents[0].start();
        assert_eq!(receivers.reached(), 0, "a denied packet arrived");
    }
    shop.bed.remove_manifest("policy.yaml");
    wait_for("the stream to arrive", || receivers.reached() == 1);
}

/// ICMP errors caused by allowed egress packets reach a pod that denies all ingress.
#[test]
fn icmp_errors_for_allowed_packets_arrive() {
    let shop = Topology::shop(TestAttachMode::from_env(), "");
    let [web, db, far] = &shop.pods;
    shop.bed.manifest(
        "policy.yaml",
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: closed, namespace: shop}\n\
         spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress]}\n",
    );
    wait_for("the policy", || db.namespace.ping(&web.v4(), 1, 56) == 0);
    for to in [db.v4(), db.v6(), far.v4(), far.v6()] {
        wait_for(&format!("{to} to refuse a datagram"), || {
            web.namespace.is_refused(&to, 9000)
        });
    }
}

/// Sends datagrams from the node to a pod, as the DNS proxy does, while policies start and stop
/// selecting the pod.
fn assert_policy_changes_lose_nothing(mode: TestAttachMode, annotations: [&str; 2]) {
    let shop = Topology::shop(mode, "");
    let (db, agent) = (&shop.pods[1], &shop.agents[0]);
    let [sender, receiver] = [&shop.nodes[0].namespace, &db.namespace].map(|it| {
        it.enter(|| UdpSocket::bind("0.0.0.0:5300"))
            .expect("a socket")
    });
    (sender.connect(socket_address(&db.v4(), 5300))).expect("a route");
    (receiver.set_read_timeout(Some(Duration::from_secs(10)))).expect("a timeout");
    let egress_programs = || {
        let filters = shop.nodes[0]
            .namespace
            .run("tc filter show dev veth-db egress");
        ["viaduct_tc_sent", "viaduct_tc_to_"].map(|it| filters.matches(it).count())
    };
    thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for annotation in annotations {
                shop.isolate_db(annotation, "ingress: []");
                assert_eq!(egress_programs().iter().sum::<usize>(), 1);
                shop.bed.remove_manifest("policy.yaml");
                wait_for("the pod", || {
                    agent.query("ports")["interfaces"][2]["state"] == "up"
                });
                assert_eq!(egress_programs(), [1, 0]);
            }
        });
        while !changes.is_finished() {
            sender.send(b"x").expect("sent");
            receiver.recv(&mut [0]).expect("every datagram");
            sleep(Duration::from_micros(200));
        }
    });
}

#[test]
fn policy_changes_lose_no_packet_with_the_fast_path() {
    assert_policy_changes_lose_nothing(TestAttachMode::FastPath, ["", "viaduct/audit: 'true'"]);
}

#[test]
fn policy_changes_lose_no_packet_without_the_fast_path() {
    assert_policy_changes_lose_nothing(TestAttachMode::Tc, ["", "viaduct/audit: 'true'"]);
}

#[test]
fn policy_changes_lose_no_packet_in_af_xdp_mode() {
    assert_policy_changes_lose_nothing(TestAttachMode::AfXdp, [""; 2]);
}
