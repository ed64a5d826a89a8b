//! Tests of `viaduct flows` and `policy check --against-traffic`: the endpoints, counters and
//! verdicts of flows on every datapath.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use viaduct_api::flows::{Datapath, FlowRecord, FlowVerdict};
use viaduct_api::policy::{RecordedConnection, TrafficCheck};

use crate::common::{
    Pod, TestAgent, TestAttachMode, Topology, address_echo_server, decode, probe_addresses, run_ok,
    wait_for,
};

/// The combined length in bytes of the IPv4 and UDP headers. The next two constants are the length
/// for UDP over IPv6 and the minimum length for TCP.
const UDP4_HEADERS_LEN: u64 = 28;
const UDP6_HEADERS_LEN: u64 = 48;
const TCP_HEADERS_LEN: u64 = 40;

/// Sends UDP datagrams to an echo server, and waits until the agent has counted all of them. Then
/// checks their flow entry and returns it.
fn exchange_datagrams(agent: &TestAgent, from: &Pod, to: &Pod, v6: bool) -> FlowRecord {
    const COUNT: usize = 40;
    let (address, headers) = if v6 {
        (to.v6(), UDP6_HEADERS_LEN)
    } else {
        (to.v4(), UDP4_HEADERS_LEN)
    };
    let sent = from.udp(to, &address, &[100; COUNT]);
    let packets = COUNT as u64 + sent.lost;
    let filters = format!("--pod shop/{} --peer {address}", from.interface);
    let flow = agent.one_flow("udp", &filters, |flow| {
        flow.packets >= packets && flow.reply_packets >= sent.answered
    });
    assert_eq!(flow.packets, packets, "{flow:?}");
    assert_eq!(flow.bytes, packets * (100 + headers));
    let replies = flow.reply_packets;
    assert!((sent.answered..=packets).contains(&replies), "{flow:?}");
    assert_eq!(flow.reply_bytes, replies * (100 + headers));
    assert_eq!(flow.from.pod, Some(format!("shop/{}", from.interface)));
    assert_eq!(flow.to.pod, Some(format!("shop/{}", to.interface)));
    assert_eq!(flow.to.port, Some(5001));
    assert_eq!(flow.protocol, "udp");
    assert_eq!(flow.verdict, FlowVerdict::Forwarded);
    flow
}

/// Waits until the agent's packet totals for the node `other` equal the sum of the counters of all
/// flows to and from that node.
fn await_node_totals(agent: &TestAgent, other: &str) {
    wait_for("the other node's traffic", || {
        let (mut rx, mut tx) = (0, 0);
        for flow in agent.flows(&format!("--peer {other}")) {
            let requests = flow.packets;
            let replies = flow.reply_packets;
            let is_inbound = flow.from.node.as_deref() == Some(other);
            rx += if is_inbound { requests } else { replies };
            tx += if is_inbound { replies } else { requests };
        }
        let reply = agent.nodes();
        let mut nodes = reply.nodes.iter();
        let node = nodes.find(|it| it.node.as_deref() == Some(other));
        let total = node.expect("the node").traffic.expect("counters").total;
        rx > 0 && tx > 0 && total.rx_packets == rx && total.tx_packets == tx
    });
}

#[test]
fn each_packet_is_counted_once_on_every_datapath() {
    for (mode, datapath) in [
        (TestAttachMode::FastPath, Datapath::FastPath),
        (TestAttachMode::Tc, Datapath::Workers),
    ] {
        let shop = Topology::shop_with_long_heartbeat(mode);
        let [web, db, far] = &shop.pods;
        let [a, b] = &shop.agents;
        for v6 in [false, true] {
            // First within a node, where both ends have an eBPF program, then between nodes.
            exchange_datagrams(a, web, db, v6);
            let flow = exchange_datagrams(a, web, far, v6);
            assert_eq!(flow.datapath, datapath, "{flow:?}");
            assert_eq!(flow.to.node.as_ref(), Some(&b.name));
            let peer = if v6 { web.v6() } else { web.v4() };
            let packets = flow.packets;
            let same = b.one_flow("udp", &format!("--pod veth-far --peer {peer}"), |flow| {
                flow.packets == packets
            });
            let [here, there] =
                [flow.from, same.from].map(|it| (it.pod, it.node, it.address, it.port));
            assert_eq!(here, there);
        }
        await_node_totals(a, &b.name);
        await_node_totals(b, &a.name);
    }
}

#[test]
fn gso_packets_are_counted_by_segment() {
    const BYTES: usize = 3_000_000;
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let [web, _, far] = &shop.pods;
    web.tcp(far, &far.v4(), BYTES);
    let all = BYTES as u64;
    let mut found = Vec::new();
    wait_for("the whole connection", || {
        found = shop.agents[0].flows("--pod veth-web --peer veth-far");
        found.retain(|flow| flow.closed && flow.bytes > all);
        !found.is_empty()
    });
    let [flow] = &found[..] else {
        panic!("{found:#?}");
    };
    let packets = flow.packets;
    assert!(packets > all / 1400, "{flow:?}");
    assert!(flow.bytes >= all + packets * TCP_HEADERS_LEN, "{flow:?}");
    assert!(flow.round_trip_us > Some(0));
}

fn policy(name: &str, app: &str, from: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, policyTypes: [Ingress],\n  \
         ingress: [{{from: [{{podSelector: {{matchLabels: {{app: {from}}}}}}}]}}]}}\n"
    )
}

#[test]
fn denying_policies_are_named_and_changes_checked_against_traffic() {
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let [web, db, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    let _servers = [
        address_echo_server(&db.namespace),
        address_echo_server(&far.namespace),
    ];
    shop.bed
        .manifest("policy.yaml", &policy("one", "db", "far"));
    wait_for("the policy to be enforced", || {
        let (_, output) = agent.command("interfaces");
        output.contains("a network policy selects")
    });
    wait_for("the other pod to be allowed", || {
        probe_addresses(&far.namespace, &db.v4(), 8080).is_some()
    });
    assert!(probe_addresses(&web.namespace, &db.v4(), 8080).is_none());
    assert!(probe_addresses(&web.namespace, &far.v4(), 8080).is_some());
    let filters = "--verdict denied --namespace shop";
    let denied = agent.one_flow("tcp", filters, |_| true);
    assert_eq!(denied.from.pod.as_deref(), Some("shop/veth-web"));
    assert_eq!(denied.to.pod.as_deref(), Some("shop/veth-db"));
    assert_eq!(denied.policies, ["shop/one"]);
    assert_eq!(denied.datapath, Datapath::Kernel);
    agent.one_flow("tcp", "--pod veth-web --peer veth-far", |_| true);
    let filters = "--pod shop/veth-db --peer veth-far --verdict forwarded";
    wait_for("a fast-path flow that names its policy", || {
        probe_addresses(&far.namespace, &db.v4(), 8080);
        agent.flows(filters).iter().any(|it| {
            it.datapath == Datapath::FastPath
                && it.from.pod.as_deref() == Some("shop/veth-far")
                && it.policies == ["shop/one"]
        })
    });
    // The new policies would allow only `web` to reach `db`, and no pod to reach `far`.
    let file = shop.bed.directory.path().join("new.yaml");
    let new = [policy("one", "db", "web"), policy("two", "far", "nobody")].join("---\n");
    fs::write(&file, new).expect("a file");
    let check = format!("policy check {} --against-traffic -o json", file.display());
    let (ok, output) = agent.command(&check);
    assert!(ok, "{output}");
    let reply: TrafficCheck = decode(&output);
    let connections = |all: &[RecordedConnection]| {
        let tcp = all
            .iter()
            .filter(|it| it.protocol.as_deref() == Some("tcp"));
        let ends = tcp.map(|it| {
            let [from, to] = [&it.from, &it.to].map(|end| end.pod.as_deref().unwrap_or("-"));
            format!("{from} {to} {}", it.to.port.unwrap_or(0))
        });
        let mut ends: Vec<String> = ends.collect();
        ends.sort_unstable();
        ends
    };
    assert_eq!(
        connections(&reply.allowed),
        ["shop/veth-web shop/veth-db 8080"]
    );
    assert_eq!(
        connections(&reply.denied),
        [
            "shop/veth-far shop/veth-db 8080",
            "shop/veth-web shop/veth-far 8080"
        ]
    );
}

#[test]
fn unknown_filter_names_are_reported() {
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let [agent, _] = &shop.agents;
    for (filter, expected) in [
        ("--pod shop/wbe", "unknown pod shop/wbe"),
        ("--namespace shpo", "unknown namespace shpo"),
        ("--service shop/api", "unknown service shop/api"),
        ("--peer nowhere", "unknown pod or node nowhere"),
        (
            "--pod wbe --peer nowhere",
            "unknown pod wbe, pod or node nowhere",
        ),
    ] {
        let (ok, output) = agent.command(&format!("flows {filter}"));
        assert!(ok && output.contains(expected), "{filter}: {output}");
        // `trace` prints the same warning and keeps watching.
        let script = "exec timeout -s INT 20 \"$@\" 2>&1";
        let mut trace = agent.spawn_command(script, &format!("trace {filter}"));
        assert_eq!(trace.line(), "watching");
        let line = trace.line();
        assert!(line.starts_with(expected), "{filter}: {line}");
    }
    let other = &shop.agents[1].name;
    for known in [
        "--pod shop/veth-web",
        "--namespace shop",
        "--peer 192.0.2.77",
        &format!("--peer {other}"),
    ] {
        // No flow has this verdict.
        let (ok, output) = agent.command(&format!("flows {known} --verdict denied"));
        assert!(ok && output.ends_with("5 minutes\n"), "{known}: {output}");
    }
    for command in ["flows", "trace"] {
        let (ok, output) = agent.command(&format!("{command} --reason spofed-source"));
        assert!(!ok && output.contains(" spoofed-source,"), "{output}");
    }
}

#[test]
fn spoofed_packets_are_attributed_to_real_sender() {
    // In this mode the workers drop the packets.
    let shop = Topology::shop_with_long_heartbeat(TestAttachMode::Tc);
    let [web, db, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    // Spoof the address of the other pod on this node.
    let (own, gateway) = (
        web.namespace.mac("eth0"),
        shop.nodes[0].namespace.mac(&web.interface),
    );
    let args = format!("frame eth0 {own} {gateway} {} {} forged", db.v4(), far.v4());
    for _ in 0..3 {
        web.namespace.forge(&args);
    }
    let spoofed = agent.one_flow("udp", "--verdict dropped --pod shop/veth-web", |flow| {
        flow.packets == 3 && flow.dropped == 3
    });
    assert_eq!(spoofed.from.address, db.v4());
    assert!(spoofed.from.spoofed);
    let reason = spoofed.reason.as_deref().expect("a reason");
    let (_, drops) = agent.command("drops");
    assert!(drops.contains(reason), "{reason}: {drops}");
    assert!(
        agent
            .flows("--pod shop/veth-db --verdict dropped")
            .is_empty()
    );
}

#[test]
fn follow_prints_only_updated_flows() {
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let [web, _, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    let _server = address_echo_server(&far.namespace);
    wait_for("the pods' network", || {
        probe_addresses(&web.namespace, &far.v4(), 8080).is_some()
    });
    let args = "flows --follow --pod shop/veth-web --peer shop/veth-far";
    // A test run in the background ignores SIGINT, and its children would inherit that.
    let script = "exec env --default-signal=INT \"$@\" 2>&1";
    let standard = agent
        .spawn_command(script, &format!("{args} -o json"))
        .line();
    assert!(standard.contains(r#""verdict":"forwarded""#), "{standard}");
    let mut follower = agent.spawn_command(script, &format!("{args} -o json"));
    let mut lines = Vec::new();
    for port in [20_001, 20_002] {
        let target = format!("TCP4:{}:8080,sourceport={port}", far.v4());
        let client = ["-T10", "-t10", "-", &target];
        run_ok(
            web.namespace
                .command("socat")
                .args(client)
                .stdin(Stdio::null()),
        );
        let mut has_ended = false;
        while !has_ended {
            let line = follower.line();
            let flow: FlowRecord = decode(&line);
            has_ended = flow.from.port == Some(port) && flow.closed;
            // A flow is printed again only if it has new packets.
            lines.push((format!("{:?}", flow.from), flow.packets, flow.reply_packets));
        }
    }
    let count = lines.len();
    lines.sort_unstable();
    lines.dedup();
    assert_eq!(lines.len(), count, "{lines:#?}");
    follower.signal("-INT");
    let (rest, status) = follower.finish();
    assert_eq!(status.signal(), Some(2), "{rest}");
    assert!(rest.lines().all(|it| it.starts_with('{')), "{rest}");
    // The command also exits quietly when its reader closes the pipe.
    let mut follower = agent.spawn_command("{ \"$@\" | head -n 1; } 2>&1", args);
    wait_for("it to end", || {
        probe_addresses(&web.namespace, &far.v4(), 8080);
        follower.has_exited()
    });
    let (output, status) = follower.finish();
    assert!(status.success() && output.lines().count() == 1, "{output}");
}

#[test]
fn flows_name_services_and_killed_tracers_are_removed() {
    let shop = Topology::shop_with_long_heartbeat(TestAttachMode::FastPath);
    let [web, _, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    let _server = address_echo_server(&far.namespace);
    shop.bed.manifest(
        "service.yaml",
        &format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: api, namespace: shop}}\n\
             spec: {{clusterIP: 10.96.0.9, ports: [{{port: 80}}]}}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: api, namespace: shop, labels: {{kubernetes.io/service-name: api}}}}\n\
             ports: [{{port: 8080}}]\nendpoints: [{{addresses: [{}]}}]\n",
            far.v4()
        ),
    );
    wait_for("the service", || {
        probe_addresses(&web.namespace, "10.96.0.9", 80).is_some()
    });
    wait_for("the service's flow", || {
        let flows = agent.flows("--pod veth-web --service shop/api");
        flows
            .iter()
            .any(|it| it.verdict == FlowVerdict::Forwarded && it.reply_packets > 2)
    });
    assert!(agent.flows("--service other").is_empty());
    let mut tracers = [(); 2].map(|()| agent.start_watch("trace -o json --pod shop/veth-web"));
    assert_eq!(agent.watcher_count(), 2);
    tracers[0].signal("-KILL");
    web.namespace.ping(&far.v4(), 1, 56);
    assert!(tracers[1].line().contains("\"protocol\":\"icmp\""));
    tracers[1].signal("-KILL");
    wait_for("no subscriber to remain", || agent.watcher_count() == 0);
}
