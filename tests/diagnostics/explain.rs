//! Compares `viaduct explain` with actual forwarding. Each test sends the frame that was explained,
//! then uses counters and captures to check which datapath handled it and with which verdict.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::mem::replace;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use serde::de::DeserializeOwned;
use viaduct_api::drops::{DropVerdict, Drops};
use viaduct_api::explain::{ExplainedDatapath, Explanation, LbMechanism, PacketVerdict, StepKind};
use viaduct_api::interfaces::{InterfaceState, Interfaces};
use viaduct_api::status::Status;
use viaduct_encap::checksum;

use crate::common::{
    AgentSetup, Container, LONG_HEARTBEAT, Namespace, Node, PYTHON, Pod, Runtime, Server,
    TestAgent, Testbed, VtepAnnotation, address_echo_server, addresses, capture, probe_addresses,
    run_ok, wait_for,
};

/// The offset of the IPv4 header in a pod's frame. The constants below are the offsets of fields in
/// that header.
const IP: usize = 14;
const TTL: usize = IP + 8;
const SUM: usize = IP + 10;
const SOURCE: usize = IP + 12;

/// Two nodes, with the pods `web` and `db` on the first and `far` on the second. `db` and `far`
/// serve port 8080, and `far` backs the Service `shop/front`.
struct ExplainRig {
    bed: Testbed,
    nodes: [Node; 2],
    pods: [Pod; 3],
    agents: [TestAgent; 2],
    _servers: Vec<Server>,
}

impl ExplainRig {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        nodes.iter().for_each(Node::add_default_routes);
        let [a, b] = &nodes;
        let pods = [
            bed.pod(a, "web", 2),
            bed.pod(a, "db", 3),
            bed.pod(b, "far", 2),
        ];
        let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let mut text = "apiVersion: v1\nkind: Service\nmetadata: {name: front, namespace: shop}\n\
             spec: {clusterIPs: [10.96.0.10], selector: {app: far}, ports: [{port: 80, targetPort: 8080}]}\n"
            .to_owned();
        for pod in &pods {
            let app = pod.interface.trim_start_matches("veth-");
            let _ = write!(
                text,
                "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {app}, namespace: shop, labels: {{app: {app}}}}}\n\
                 spec: {{nodeName: {}, containers: [{{name: c}}]}}\nstatus: {{podIPs: [{{ip: {}}}, {{ip: '{}'}}]}}\n",
                bed.node_name(pod.n),
                pod.v4(),
                pod.v6()
            );
        }
        bed.manifest("pods.yaml", &text);
        let servers = pods[1..]
            .iter()
            .map(|it| address_echo_server(&it.namespace))
            .collect();
        let [web, db, far] = &pods;
        let kubernetes = format!(
            "[kubernetes]\nmanifests = \"{}\"\nservices = true\n",
            bed.manifests().display()
        );
        let setup = AgentSetup {
            workers: LONG_HEARTBEAT,
            more: &kubernetes,
            ..AgentSetup::default()
        };
        let routers = [
            bed.agent_with(a, &[web, db], &[], &setup),
            bed.agent_with(b, &[far], &[], &setup),
        ];
        routers[0].await_routes(&[2]);
        routers[1].await_routes(&[1]);
        for pod in [db, far] {
            wait_for("the pods' network", || {
                probe_addresses(&web.namespace, &pod.v4(), 8080).is_some()
            });
        }
        Self {
            bed,
            nodes,
            pods,
            agents: routers,
            _servers: servers,
        }
    }
}

/// Returns a NetworkPolicy that denies all ingress to pods with this `app` label.
fn deny_all_ingress(app: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: closed, namespace: shop}}\n\
         spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, policyTypes: [Ingress]}}\n"
    )
}

/// Runs `explain -o json` with these arguments, and returns its report.
pub(crate) fn explain(agent: &TestAgent, args: &str) -> Explanation {
    let (done, output) = agent.command(&format!("explain -o json {args}"));
    assert!(done, "{args}: {output}");
    serde_json::from_str(&output).expect("JSON")
}

/// Sends a request line to the agent, and decodes the reply.
fn query<T: DeserializeOwned>(agent: &TestAgent, request: &str) -> T {
    serde_json::from_value(agent.query(request)).expect(request)
}

/// Returns the output of `tcpdump -xx` for a frame.
fn dump(frame: &[u8]) -> String {
    // The pcap file header (pcap-savefile(5)), then the header of its only packet.
    let mut file = Vec::new();
    let numbers = [0xa1b2_c3d4_u32, 0x0004_0002, 0, 0, 0xffff, 1, 0, 0];
    let length = u32::try_from(frame.len()).expect("short");
    for number in numbers.into_iter().chain([length, length]) {
        file.extend(number.to_ne_bytes());
    }
    file.extend(frame);
    let directory = tempfile::tempdir().expect("a folder");
    let path = directory.path().join("one.pcap");
    fs::write(&path, file).expect("written");
    let mut tcpdump = Command::new("tcpdump");
    run_ok(tcpdump.args(["-xx", "-n", "-r"]).arg(&path))
}

/// Runs an `explain` command that must fail, and returns its error.
pub(crate) fn explain_error(agent: &TestAgent, args: &str) -> String {
    let (done, output) = agent.command(&format!("explain {args}"));
    assert!(!done, "{args}: {output}");
    output
}

/// Decodes a hex frame from an `explain` report.
fn bytes(hex: &str) -> Vec<u8> {
    let pairs = (0..hex.len()).step_by(2);
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("two digits");
    pairs.map(byte).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Returns a copy of a frame in which the IPv4 header bytes at offset `at` are replaced with `to`.
/// The header checksum is recomputed.
fn patch_ip_header(frame: &[u8], at: usize, to: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    frame[at..at + to.len()].copy_from_slice(to);
    frame[SUM..SUM + 2].fill(0);
    let sum = !checksum::fold(checksum::sum(&frame[IP..IP + 20]));
    frame[SUM..SUM + 2].copy_from_slice(&sum.to_be_bytes());
    frame
}

/// Sends a frame from the pod namespace `from`. The frame is the one that the `viaduct explain`
/// result `report` describes.
fn send(from: &Namespace, report: &Explanation) {
    let script = "import socket, sys; s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW); \
                  s.bind(('eth0', 0)); s.send(bytes.fromhex(sys.argv[1]))";
    let frame = report.frame.as_deref().expect("a frame");
    run_ok(from.command(PYTHON).args(["-c", script, frame]));
}

/// Returns a port's counters: the packets received by the fast path and by the workers, and the
/// packets that the workers dropped or punted, by reason.
fn counts(agent: &TestAgent, port: &str) -> BTreeMap<String, u64> {
    let Interfaces { interfaces } = query(agent, "ports");
    let it = interfaces
        .iter()
        .find(|it| it.name == port)
        .expect("the port");
    let mut counts = BTreeMap::from([
        ("fast path".to_owned(), it.fast_path.forwarded.rx_packets),
        ("worker".to_owned(), it.workers.rx_packets),
    ]);
    for row in query::<Drops>(agent, "drops").drops {
        if row.interface == port
            && matches!(row.verdict, DropVerdict::Dropped | DropVerdict::Punted)
        {
            counts.insert(row.reason, row.packets);
        }
    }
    counts
}

/// Waits until earlier connections have ended and a port's counters stop changing, then returns the
/// counters.
fn stable_counts(agent: &TestAgent, port: &str) -> BTreeMap<String, u64> {
    let mut last = counts(agent, port);
    wait_for("nothing to be sent", || {
        sleep(Duration::from_millis(200));
        let before = replace(&mut last, counts(agent, port));
        before == last
    });
    last
}

/// Sends a frame from `pod` and checks it against the `viaduct explain` result `report`, which
/// describes that frame. The predicted datapath must handle the frame, and must count the frame
/// under the predicted reason.
fn assert_prediction(agent: &TestAgent, pod: &Pod, report: &Explanation) {
    let passed = || query::<Status>(agent, "status").ebpf.passed;
    let (mut expected, before) = (counts(agent, &pod.interface), passed());
    let counters = match report.datapath {
        ExplainedDatapath::FastPath => [Some("fast path"), None],
        ExplainedDatapath::Workers => [Some("worker"), report.reason.as_deref()],
        ExplainedDatapath::Kernel => [None, None],
    };
    for counter in counters.into_iter().flatten() {
        *expected.entry(counter.to_owned()).or_default() += 1;
    }
    send(&pod.namespace, report);
    if report.datapath == ExplainedDatapath::Kernel {
        wait_for("the kernel to get it", || passed() > before);
    }
    let mut now = BTreeMap::new();
    wait_for(&format!("{expected:?} after {report:#?}"), || {
        now = counts(agent, &pod.interface);
        now == expected
    });
}

/// Returns whether the first outgoing frame that `report` predicts is captured on the interface
/// `at` while `work` runs.
fn is_captured(
    bed: &Testbed,
    at: (&Namespace, &str),
    other: (&Namespace, &str),
    report: &Explanation,
    work: impl FnOnce(),
) -> bool {
    let sent = bytes(&report.sent[0]);
    let has_frame = |file: &Path| {
        let file = fs::read(file).expect("a capture");
        file.windows(sent.len()).any(|part| part == sent)
    };
    has_frame(&capture(bed, at, other, || {
        work();
        // A worker may forward the frame after `work` has returned.
        let running = bed.directory.path().join("capture.pcap");
        wait_for(&format!("the frame of {report:#?}"), || has_frame(&running));
    }))
}

fn assert_verdict(report: &Explanation, verdict: PacketVerdict, reason: Option<&str>) {
    assert_eq!(report.verdict, verdict, "{report:#?}");
    assert_eq!(report.reason.as_deref(), reason, "{report:#?}");
    assert_eq!(report.advice.is_some(), reason.is_some(), "{report:#?}");
}

#[test]
fn explain_predicts_actual_forwarding() {
    let cluster = ExplainRig::new();
    let ([web, db, _], [router, _]) = (&cluster.pods, &cluster.agents);
    let [node, _] = &cluster.nodes;
    let before = stable_counts(router, "veth-web");
    // This port is closed, so the only reply is an ICMP error, which the sender's kernel does not
    // answer.
    let to = |to: &str| format!("--from shop/web --to {to} --proto udp --dport 7777");

    let there = explain(router, &to("shop/far"));
    assert_verdict(&there, PacketVerdict::Sent, None);
    let to_node = there.to.clone().and_then(|it| it.node);
    assert_eq!(to_node, Some(cluster.bed.node_name(2)), "{there:#?}");
    let prefix = there.route.as_ref().map(|it| it.prefix.as_str());
    assert_eq!(prefix, Some("10.244.2.0/24"), "{there:#?}");
    let here = explain(router, &to(&db.v4()));
    assert_verdict(&here, PacketVerdict::Delivered, None);
    let nowhere = explain(router, &to("10.244.77.2"));
    assert_verdict(&nowhere, PacketVerdict::Kernel, Some("no-route"));
    let outside = explain(router, &to("198.51.100.1"));
    assert_verdict(&outside, PacketVerdict::Kernel, None);
    assert_eq!(outside.datapath, ExplainedDatapath::Kernel, "{outside:#?}");

    let frame = bytes(there.frame.as_deref().expect("a frame"));
    let of_frame =
        |frame: &[u8]| explain(router, &format!("--port shop/web --frame {}", hex(frame)));
    assert_eq!(of_frame(&frame).sent, there.sent);
    let spoofed = of_frame(&patch_ip_header(&frame, SOURCE, &[10, 244, 1, 99]));
    assert_verdict(&spoofed, PacketVerdict::Dropped, Some("spoofed-source"));
    let last_hop = of_frame(&patch_ip_header(&frame, TTL, &[1]));
    assert_verdict(
        &last_hop,
        PacketVerdict::Dropped,
        Some("hop-limit-exceeded"),
    );
    assert!(last_hop.icmp_error.is_some(), "{last_hop:#?}");
    let long = explain(router, &format!("{} --size 1460", to("shop/far")));
    assert_verdict(&long, PacketVerdict::Dropped, Some("too-big"));
    let last = long.steps.last().expect("a step");
    assert_eq!((last.step, last.ok), (StepKind::Size, false));

    // Pass the frame as a user would paste it from tcpdump.
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    command.args(["explain", "-o", "json", "--port", "shop/web", "--frame"]);
    command.arg(dump(&frame)).args(["--node", &router.name]);
    let pasted = run_ok(command.arg("--directory").arg(&router.directory));
    let pasted: Explanation = serde_json::from_str(&pasted).expect("JSON");
    assert_eq!(pasted.sent, there.sent);

    // Explaining neither sends nor counts any packet.
    assert_eq!(counts(router, "veth-web"), before);

    for report in [&there, &here, &nowhere, &outside, &spoofed, &last_hop] {
        assert_prediction(router, web, report);
    }
    // The fast path leaves a pod's packets to the workers while the FIB picks up the new MTU.
    node.namespace.run("ip link set veth-web mtu 1500");
    web.namespace.run("ip link set eth0 mtu 1500");
    assert_prediction(router, web, &long);
    let switch = (&node.switch, node.switch_port.as_str());
    assert!(
        is_captured(
            &cluster.bed,
            switch,
            (&node.namespace, "eth0"),
            &there,
            || {
                send(&web.namespace, &there);
            }
        ),
        "{there:#?}"
    );
    let at_db = (&db.namespace, "eth0");
    assert!(
        is_captured(
            &cluster.bed,
            at_db,
            (&node.namespace, "veth-db"),
            &here,
            || {
                send(&web.namespace, &here);
            }
        ),
        "{here:#?}"
    );

    // The other node explains the packet's arrival, and rejects a query about traffic that does not
    // pass through it.
    let other = &cluster.agents[1];
    let arrives = explain(other, &format!("--from {} --to shop/far", web.v4()));
    assert_verdict(&arrives, PacketVerdict::Delivered, None);
    let sender = arrives.from.as_ref().and_then(|it| it.pod.as_deref());
    assert_eq!(sender, Some("shop/web"), "{arrives:#?}");
    assert_eq!(arrives.datapath, there.datapath, "{arrives:#?}");
    let why = explain_error(other, "--from shop/web --to shop/db");
    let first = cluster.bed.node_name(1);
    assert!(why.contains(&format!("run this on node {first}")), "{why}");
    assert!(explain_error(router, "--from nobody --to db").contains("is not an address"));
    assert!(explain_error(router, "--from web --to 192.0.2.2 --size 20").contains("--size 20"));
}

#[test]
fn policies_and_services_are_explained() {
    let mut cluster = ExplainRig::new();
    let container = Container::new(&cluster.bed.namespace("box"));
    let ([web, _, far], [router, other]) = (&cluster.pods, &cluster.agents);

    // No container runtime added this pod, so it has no socket load balancing.
    let service = explain(router, "--from shop/web --to shop/front");
    assert_verdict(&service, PacketVerdict::Sent, None);
    let backend = format!("{}:8080", far.v4());
    let decision = service.service.clone().expect("a Service");
    assert_eq!(decision.backend, Some(backend), "{service:#?}");
    assert_eq!(decision.mechanism, LbMechanism::Kernel, "{service:#?}");
    assert_eq!(service.datapath, ExplainedDatapath::Kernel, "{service:#?}");
    for name in ["front.shop", "front.shop.svc.cluster.local."] {
        let by_dns = explain(router, &format!("--from shop/web --to {name}"));
        assert_eq!(by_dns.service, service.service, "{name}");
    }
    let before = stable_counts(router, "veth-web");
    assert!(probe_addresses(&web.namespace, "10.96.0.10", 80).is_some());
    assert_eq!(counts(router, "veth-web"), before, "all was the kernel's");
    for (words, why) in [
        (
            "--to shop/front --dport 81",
            "no tcp port 81: it has 80/tcp",
        ),
        (
            "--to 10.96.0.10 --dport 81",
            "no tcp port 81: it has 80/tcp",
        ),
        ("--to front --proto icmp", "only on its ports"),
    ] {
        let output = explain_error(router, &format!("--from web {words}"));
        assert!(output.contains(why), "{output}");
    }

    // A container uses socket load balancing, and connects straight to the backend.
    let runtime = Runtime::new(router);
    let added = runtime.add(&container);
    let address = addresses(&added).remove(0);
    let mut by_socket = Explanation::default();
    wait_for("the container's sockets to be served", || {
        by_socket = explain(router, &format!("--from {address} --to 10.96.0.10"));
        by_socket.service.as_ref().map(|it| it.mechanism) == Some(LbMechanism::Socket)
    });
    let direct = explain(
        router,
        &format!("--from {address} --to {} --dport 8080", far.v4()),
    );
    assert_eq!(by_socket.sent, direct.sent);
    assert_eq!(by_socket.datapath, direct.datapath);
    runtime.del(&container);

    cluster.bed.manifest("policy.yaml", &deny_all_ingress("db"));
    wait_for("the policy to hold", || {
        let Interfaces { interfaces } = query(router, "ports");
        interfaces
            .iter()
            .any(|it| it.name == "veth-db" && it.state == InterfaceState::Kernel)
    });
    let closed = explain(router, "--from web --to db --dport 8080");
    assert_verdict(&closed, PacketVerdict::Rejected, None);
    assert_eq!(closed.datapath, ExplainedDatapath::Kernel, "{closed:#?}");
    let refusals = || {
        let rows = query::<Drops>(router, "drops").drops.into_iter();
        let rows = rows.filter(|it| it.verdict == DropVerdict::Policy && it.interface == "veth-db");
        rows.map(|it| it.packets).sum::<u64>()
    };
    let before = refusals();
    assert_prediction(router, web, &closed);
    wait_for("the refusal to be counted", || refusals() > before);
    let (_, text) = router.command("explain --from web --to db --dport 8080");
    let by_port = explain(router, "--from web --to db --port 5432");
    assert_eq!(by_port.port, Some(5432), "{by_port:#?}");
    assert!(text.starts_with("denied: shop/web ("), "{text}");
    assert!(text.contains("shop/closed does not allow it"), "{text}");

    // Both nodes report that the receiving node denies the packet.
    cluster
        .bed
        .manifest("policy.yaml", &deny_all_ingress("far"));
    let words = "--from web --to far --dport 8080";
    let mut arriving = Explanation::default();
    wait_for("the other node to refuse it", || {
        arriving = explain(other, words);
        arriving.verdict == PacketVerdict::Rejected
    });
    let mut leaving = Explanation::default();
    wait_for("this node to know", || {
        leaving = explain(router, words);
        leaving.denied_by.is_some()
    });
    assert_verdict(&leaving, PacketVerdict::Sent, None);
    assert_eq!(
        leaving.denied_by.as_ref(),
        Some(&other.name),
        "{leaving:#?}"
    );

    let host = &cluster.nodes[0].namespace;
    host.run("ip link set veth-web down");
    wait_for("the pod's port to be down", || {
        explain(router, words).verdict == PacketVerdict::Kernel
    });
}
