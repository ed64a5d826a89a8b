//! Tests policies on traffic that another program exempts from conntrack.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::Duration;

use crate::common::Transport::{Tcp, Udp};
use crate::common::nat_cluster::SERVICES;
use crate::common::{Flow, NODE_LOCAL_DNS, Namespace, SMALL, Topology, socket_address, wait_for};

const OUTSIDE: [&str; 2] = ["192.0.2.50", "fd00:99::50"];
const NODE: [&str; 2] = ["192.0.2.1", "fd00:99::1"];
const APP: [&str; 2] = ["10.244.1.2", "fd00:10:244:1::2"];
const FAR: [&str; 2] = ["10.244.2.2", "fd00:10:244:2::2"];
const TIMEOUT: Duration = Duration::from_secs(10);
const DENIAL_TIMEOUT: Duration = Duration::from_millis(300);

/// Opens a TCP and a UDP flow to each address.
fn flows(client: &Namespace, to: [&str; 2], port: u16, source_port: u16) -> Vec<Flow> {
    let open = |to| [Tcp, Udp].map(|it| client.flow(it, socket_address(to, port), source_port));
    to.into_iter().flat_map(open).map(Result::unwrap).collect()
}

#[track_caller]
fn assert_allowed(flows: &mut [Flow]) {
    for (index, flow) in flows.iter_mut().enumerate() {
        assert!(flow.responder().is_some(), "flow {index}");
    }
}

fn assert_denied(what: &str, flows: Vec<Flow>) {
    thread::scope(|scope| {
        for (index, mut flow) in flows.into_iter().enumerate() {
            scope.spawn(move || {
                let reply = flow.exchange([SMALL; 2], DENIAL_TIMEOUT);
                assert!(reply.is_err(), "{what}: flow {index}");
            });
        }
    });
}

fn denials(cluster: &Topology<3>, reason: &str) -> u64 {
    let rows = cluster.agents[0].drops().drops.into_iter();
    rows.filter(|it| it.reason == reason)
        .map(|it| it.packets)
        .sum()
}

/// Makes the node's wildcard UDP sockets reply to the first pod from `addresses`.
fn reply_from(cluster: &Topology<3>, addresses: [&str; 2]) {
    let (node, device) = (&cluster.nodes[0].namespace, &cluster.pods[0].interface);
    for (pod, source) in APP.into_iter().zip(addresses) {
        node.run(&format!(
            "ip route add {pod} dev {device} src {source} table 9"
        ));
    }
    node.run("ip -4 rule add iif lo table 9");
    node.run("ip -6 rule add iif lo table 9");
}

#[test]
fn a_node_local_cache_gets_the_policys_verdict() {
    let cluster = Topology::nat("policies = true\n");
    let (node, app) = (&cluster.nodes[0].namespace, &cluster.pods[0].namespace);
    node.add_node_local_dns(&NODE_LOCAL_DNS);
    reply_from(&cluster, NODE_LOCAL_DNS);
    let _cache = node.serve("cache", &[53]);
    let mut open = flows(app, NODE_LOCAL_DNS, 53, 0);
    assert_allowed(&mut open);
    cluster.allow_only_port(53);
    open.extend(flows(app, NODE_LOCAL_DNS, 53, 0));
    assert_allowed(&mut open);
    let recorded = node.run("nft list set inet viaduct untracked_flows_udp");
    assert!(!recorded.contains(APP[0]), "{recorded}");

    cluster.allow_only_port(7001);
    open.extend(flows(app, NODE_LOCAL_DNS, 53, 0));
    assert_denied("another port is allowed", open);
    assert!(denials(&cluster, "egress") >= 12);

    let audited = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
  metadata: {name: one, namespace: shop, annotations: {viaduct/audit: 'true'}},
  spec: {podSelector: {}, policyTypes: [Egress]}}";
    cluster.bed.manifest("policy.yaml", audited);
    wait_for("the audit", || denials(&cluster, "egress") == 0);
    assert_allowed(&mut flows(app, NODE_LOCAL_DNS, 53, 0));
    assert!(denials(&cluster, "egress") >= 4);
}

#[test]
fn requests_and_replies_get_the_policys_verdict() {
    let mut cluster = Topology::nat(&format!("{SERVICES}policies = true\n"));
    let [app, _, far] = cluster.pods.each_ref().map(|it| &it.namespace);
    let (node, outside) = (&cluster.nodes[0].namespace, &cluster.outside);
    outside.ip(&[
        "route replace 10.244.1.0/24 via 192.0.2.1",
        "route replace fd00:10:244:1::/64 via fd00:99::1",
    ]);
    for node in &cluster.nodes {
        node.namespace
            .notrack(&["th dport 7000-7003", "th sport 7000-7003"]);
    }
    reply_from(&cluster, NODE);
    let _servers = [app, far, node, outside].map(|it| it.serve("any", &[7001, 7002, 7003]));
    let paths = [
        (app, OUTSIDE),
        (outside, APP),
        (app, FAR),
        (far, APP),
        (app, NODE),
    ];
    let on_all_paths = |port| -> Vec<Flow> {
        paths
            .iter()
            .flat_map(|&(client, to)| flows(client, to, port, 0))
            .collect()
    };
    let mut open = on_all_paths(7001);
    assert_allowed(&mut open);
    cluster.allow_only_port(7001);
    open.extend(on_all_paths(7001));
    assert_allowed(&mut open);
    assert_denied("another port", on_all_paths(7002));
    assert_allowed(&mut flows(node, APP, 7002, 0));

    cluster.allow_only_port(7000);
    assert_denied("a stricter policy", open);
    // A packet from an allowed port is no reply without a request.
    for (client, to) in [(outside, APP), (app, OUTSIDE), (app, NODE)] {
        assert_denied("an allowed source port", flows(client, to, 7002, 7000));
    }
    assert!(denials(&cluster, "ingress") > 0 && denials(&cluster, "egress") > 0);

    cluster.allow_only_port(7003);
    for agent in &mut cluster.agents {
        agent.kill();
    }
    assert_allowed(&mut on_all_paths(7003));
    assert_denied("without agents", on_all_paths(7001));
}

#[test]
fn a_server_that_sends_next_does_not_admit_a_denied_client() {
    let cluster = Topology::nat("policies = true\n");
    cluster.nodes[0]
        .namespace
        .notrack(&["th dport 7000", "th sport 7000"]);
    cluster
        .outside
        .run("ip route replace 10.244.1.0/24 via 192.0.2.1");
    cluster.allow_only_port(7000);
    let bind = |at: &Namespace, address| at.enter(|| UdpSocket::bind(address)).unwrap();
    let server = bind(&cluster.pods[0].namespace, (APP[0], 7000));
    let client = bind(&cluster.outside, (OUTSIDE[0], 40_000));
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.send_to(b"a", server.local_addr().unwrap()).unwrap();
    server.recv(&mut [0]).expect("allowed ingress");
    cluster.allow_only_port(40_000);
    server.set_read_timeout(Some(DENIAL_TIMEOUT)).unwrap();
    server.send_to(b"a", client.local_addr().unwrap()).unwrap();
    client.send_to(b"b", server.local_addr().unwrap()).unwrap();
    assert!(server.recv(&mut [0]).is_err());
    assert_eq!(denials(&cluster, "ingress"), 2);
}

/// Returns a cluster whose policy allows only `port`, and whose first node tracks no flow to it.
fn untracked_port(port: u16) -> Topology<3> {
    let cluster = Topology::nat("policies = true\n");
    cluster.outside.ip(&[
        "route replace 10.244.1.0/24 via 192.0.2.1",
        "route replace fd00:10:244:1::/64 via fd00:99::1",
    ]);
    (cluster.nodes[0].namespace)
        .notrack(&[&format!("th dport {port}"), &format!("th sport {port}")]);
    reply_from(&cluster, NODE);
    cluster.allow_only_port(port);
    cluster
}

#[test]
fn errors_and_replies_to_a_low_port_follow_their_request() {
    const PORT: u16 = 61_000;
    let cluster = untracked_port(PORT);
    let (app, node, outside) = (
        &cluster.pods[0].namespace,
        &cluster.nodes[0].namespace,
        &cluster.outside,
    );
    let paths = [(app, OUTSIDE), (outside, APP), (app, NODE), (node, APP)];
    for (client, to) in paths {
        for (any, to) in ["0.0.0.0", "::"].into_iter().zip(to) {
            let socket = client.enter(|| UdpSocket::bind((any, 0))).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.connect((to, PORT)).unwrap();
            socket.send(b"a").unwrap();
            let error = socket.recv(&mut [0]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
        }
    }
    let _servers = [app, node, outside].map(|it| it.serve("any", &[PORT]));
    for (source_port, (client, to)) in (500..).zip(paths) {
        assert_allowed(&mut flows(client, to, PORT, source_port));
    }

    // A datagram from the node's port 53 is not recorded, so the pod's error belongs to no flow.
    node.notrack(&["th sport 53"]);
    let before = denials(&cluster, "invalid-state");
    let socket = node.enter(|| UdpSocket::bind((NODE[0], 53))).unwrap();
    socket.send_to(b"a", (APP[0], 9)).unwrap();
    wait_for("the drop", || denials(&cluster, "invalid-state") > before);
    let metrics = cluster.agents[0]
        .query("metrics")
        .to_string()
        .replace("\\\"", "");
    let series = metrics.split_once("{by=kernel,reason=invalid-state} ");
    assert!(!series.expect("a series").1.starts_with('0'));
}

#[test]
fn a_pod_that_fills_the_pool_leaves_room_for_others() {
    let cluster = untracked_port(7000);
    let [app, other, _] = cluster.pods.each_ref().map(|it| &it.namespace);
    let node = &cluster.nodes[0].namespace;
    node.run("ip route add local 198.18.0.0/24 dev lo");
    let _sink = node.enter(|| UdpSocket::bind(("0.0.0.0", 7000))).unwrap();
    let _servers = [app, &cluster.outside].map(|it| it.serve("any", &[7000]));
    assert_allowed(&mut flows(other, OUTSIDE, 7000, 0));
    other.enter(|| {
        for port in 10_000..14_500 {
            let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
            for host in 1..=64 {
                socket
                    .send_to(b"a", (Ipv4Addr::new(198, 18, 0, host), 7000))
                    .unwrap();
            }
        }
    });
    let in_used_slot = other.flow(Udp, socket_address(OUTSIDE[0], 7000), 14_499);
    assert_denied("the busy pod", vec![in_used_slot.unwrap()]);
    assert_allowed(&mut flows(app, OUTSIDE, 7000, 14_499));
    assert_allowed(&mut flows(&cluster.outside, APP, 7000, 14_498));
}
