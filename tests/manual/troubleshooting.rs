//! Tests `docs/monitoring.md`. Each of its common faults is injected, and the page's command must
//! print the output in `faults.md`.
//!
//! `UPDATE_DOCS=1` writes the actual output into that file, except for parts that it elides
//! with "...".

use std::fs;

use viaduct_api::interfaces::InterfaceState;

use crate::common::{
    self, AgentSetup, CLUSTER, DocExample, DocPage, LONG_HEARTBEAT, Namespace, PYTHON, Pod,
    TestAgent, Testbed, VtepAnnotation, run_ok, script,
};

const PAGE: DocPage = DocPage(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/monitoring.md"));
const OUTPUTS: DocPage = DocPage(concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/manual/faults.md"
));

const NETWORK_FAULTS: [&str; 5] = [
    "Large packets are lost",
    "The VXLAN port is blocked in one direction",
    "The gossip port is blocked",
    "Checksum offload is broken",
    "Clocks are skewed",
];
const NODE_FAULTS: [&str; 5] = [
    "A node is down",
    "The host firewall drops VXLAN",
    "The conntrack table is full",
    "A worker hangs",
    "Two nodes have the same pod CIDR",
];
const POD_FAULTS: [&str; 4] = [
    "No node owns the destination IP",
    "A pod uses a foreign source IP",
    "A policy denies the connection",
    "A Service has no endpoints",
];

/// Waits until the command under the heading `title` of `faults.md` prints its expected output.
fn await_documented_output(title: &str, agent: &TestAgent) {
    OUTPUTS.assert_example(title, agent);
}

#[test]
fn every_documented_fault_is_tested() {
    let page = PAGE.text();
    let (_, table) = page.split_once("| Command | Fault |\n").expect("the table");
    let mut titles = Vec::new();
    for row in table.lines().skip(1).take_while(|it| !it.is_empty()) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let (command, title) = (cells[2].trim_matches('`'), cells[3]);
        let (tested, _) = OUTPUTS.example(title);
        assert_eq!(tested.command.split(' ').next(), Some(command), "{title}");
        titles.push(title);
    }
    assert_eq!(
        titles,
        [&NETWORK_FAULTS[..], &NODE_FAULTS, &POD_FAULTS].concat()
    );
    let shown = DocExample {
        command: String::new(),
        lines: ["node a  3 ms", "...", "b  192.0.2.2"]
            .map(str::to_owned)
            .into(),
    };
    for (output, matches) in [
        ("node a 12.5 ms\nx\nb 192.0.2.2\n", true),
        ("node a 12.5 ms\nx\nb 192.0.2.3\n", false),
        ("x node a 1 ms\nb 192.0.2.2\n", false),
        ("node a 1 ms\nb 192.0.2.2 x\n", false),
    ] {
        assert_eq!(shown.matches(output), matches, "{output}");
    }
}

/// Firewall rules in a separate nftables table, which is deleted on drop.
struct FaultRules<'a>(&'a Namespace);

impl<'a> FaultRules<'a> {
    /// Installs `rules` in a new chain. `chain` gives its hook and priority.
    fn new(at: &'a Namespace, chain: &str, rules: &[&str]) -> Self {
        let begin = format!(
            "add table inet filter; add chain inet filter blocklist {{ type filter hook {chain}; }}"
        );
        let rules = rules.iter();
        let rules = rules.map(|rule| format!("add rule inet filter blocklist {rule}"));
        let text: Vec<String> = [begin].into_iter().chain(rules).collect();
        run_ok(at.command("nft").arg(text.join("; ")));
        Self(at)
    }
}

impl Drop for FaultRules<'_> {
    fn drop(&mut self) {
        self.0.run("nft delete table inet filter");
    }
}

/// Three gossiping nodes, `a`, `b` and `c`, with a pod on `a`.
struct ThreeGossipNodes {
    agents: [TestAgent; 3],
    hosts: [Namespace; 3],
    bed: Testbed,
}

impl ThreeGossipNodes {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
        let web = bed.pod(&nodes[0], "web", 2);
        let names = ["a", "b", "c"];
        let agents = [0, 1, 2].map(|n: usize| {
            let peer = if n == 0 { 2 } else { 1 };
            let setup = AgentSetup {
                environment: common::SHORT_TIMERS,
                full_name: Some(names[n]),
                workers: "count = 1",
                more: &bed.gossip(peer, CLUSTER),
                ..AgentSetup::default()
            };
            let pods: &[&Pod] = if n == 0 { &[&web] } else { &[] };
            bed.agent_with(&nodes[n], pods, &[], &setup)
        });
        Self {
            agents,
            hosts: nodes.map(|node| node.namespace),
            bed,
        }
    }

    fn await_healthy(&self) {
        let [a, b, c] = &self.agents;
        a.await_routes(&[2, 3]);
        b.await_routes(&[1, 3]);
        c.await_routes(&[1, 2]);
        common::wait_for("all nodes to be healthy", || a.command("doctor").0);
    }
}

#[test]
fn faults_between_nodes_are_found() {
    let nodes = ThreeGossipNodes::new();
    nodes.await_healthy();
    let ([a, ..], [_, b, _]) = (&nodes.agents, &nodes.hosts);
    let rule = |rule: &str| FaultRules::new(b, "prerouting priority -500", &[rule]);
    let [large, tunnel, gossip, checksums, clock] = NETWORK_FAULTS;
    {
        let _rule = rule("udp dport 8472 meta length > 1400 drop");
        await_documented_output(large, a);
    }
    {
        let _rule = rule("udp dport 8472 drop");
        await_documented_output(tunnel, a);
    }
    {
        // Simulates a bad checksum on `b`. The doctor's probe with a software checksum has no TCP
        // options, so it passes.
        let _rule = rule("tcp flags syn tcp option maxseg exists drop");
        await_documented_output(checksums, a);
    }
    {
        let _rule = rule("icmp type timestamp-request drop");
        let command = format!("{PYTHON} {} viaduct.1 95000", script("clock.py"));
        let mut responder = b.spawn(&command);
        assert_eq!(responder.line(), "ready");
        await_documented_output(clock, a);
    }
    let _rule = rule("udp dport 7950 drop");
    await_documented_output(gossip, a);
}

#[test]
fn faults_of_nodes_are_found() {
    let mut nodes = ThreeGossipNodes::new();
    // Agent `a` reads the conntrack count and limit from these files.
    let directory = nodes.bed.directory.path().to_owned();
    let tracked = |count: u32| {
        for (name, value) in [("count", count), ("max", 262_144)] {
            fs::write(directory.join(name), format!("{value}\n")).expect("written");
        }
    };
    tracked(10);
    let a = &mut nodes.agents[0];
    a.stop();
    a.mount(&format!(
        "for it in count max; do mount --bind {}/$it /proc/sys/net/netfilter/nf_conntrack_$it; done",
        directory.display()
    ));
    a.start();
    nodes.await_healthy();
    let [a, _b, c] = &mut nodes.agents;
    let [dead, rule, full, worker, same] = NODE_FAULTS;
    {
        let rules = [
            "ct state established,related accept",
            "meta l4proto { icmp, ipv6-icmp } accept",
            "udp dport 7950 accept",
        ];
        let _rules = FaultRules::new(&nodes.hosts[0], "input priority 0; policy drop", &rules);
        await_documented_output(rule, a);
    }
    tracked(250_000);
    await_documented_output(full, a);
    tracked(10);
    {
        let _stuck = a.stall_thread("worker-0");
        await_documented_output(worker, a);
    }
    c.kill();
    {
        // The node keeps answering ARP. Otherwise its routes would become unresolved within
        // seconds, and the page describes the time before that.
        let _dead = FaultRules::new(&nodes.hosts[2], "prerouting priority -500", &["drop"]);
        await_documented_output(dead, a);
    }
    for prefix in ["10.244.{}.0/24", "fd00:10:244:{}::/64"] {
        let [old, new] = ["3", "2"].map(|n| prefix.replace("{}", n));
        c.edit_config(&old, &new);
    }
    c.start();
    await_documented_output(same, c);
}

/// Checks that the commands on the troubleshooting page find the pod faults that the page
/// describes. The test uses one node with pods in the namespace `shop`, and a Service without
/// endpoints.
#[test]
fn faults_of_pods_are_found() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pods = [bed.pod(&node, "web", 2), bed.pod(&node, "db", 3)];
    let name = bed.node_name(1);
    bed.manifest(
        "node.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct)
            .replace(&name, "a"),
    );
    let pod = |name: &str, pod: &Pod| {
        format!(
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}}}\n\
             spec: {{nodeName: a}}\nstatus: {{podIPs: [{{ip: {}}}, {{ip: '{}'}}]}}\n",
            pod.v4(),
            pod.v6()
        )
    };
    bed.manifest("pods.yaml", &(pod("web", &pods[0]) + &pod("db", &pods[1])));
    bed.manifest(
        "service.yaml",
        "apiVersion: v1\nkind: Service\nmetadata: {name: api, namespace: shop}\n\
         spec: {clusterIP: 10.96.0.10, selector: {app: api}, ports: [{port: 80}]}\n",
    );
    bed.manifest(
        "policy.yaml",
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: closed, namespace: shop}\n\
         spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress]}\n",
    );
    let setup = AgentSetup {
        full_name: Some("a"),
        workers: LONG_HEARTBEAT,
        more: &format!(
            "[kubernetes]\nmanifests = \"{}\"\nservices = true\n",
            bed.manifests().display()
        ),
        ..AgentSetup::default()
    };
    let a = bed.agent_with(&node, &[&pods[0], &pods[1]], &[], &setup);
    let await_state = |pod: &Pod, state: InterfaceState| {
        common::wait_for(&format!("{} to be {state}", pod.interface), || {
            let mut interfaces = a.interfaces().interfaces.into_iter();
            interfaces.any(|it| it.interface.as_ref() == Some(&pod.interface) && it.state == state)
        });
    };
    await_state(&pods[0], InterfaceState::Up);
    await_state(&pods[1], InterfaceState::Kernel);
    let [nowhere, spoofed, denied, no_endpoints] = POD_FAULTS;
    await_documented_output(nowhere, &a);
    await_documented_output(denied, &a);
    await_documented_output(no_endpoints, &a);
    let web = &pods[0].namespace;
    web.run("ip address add 10.244.1.99/32 dev lo");
    assert_eq!(
        web.ping_with(&["-I", "10.244.1.99"], "10.244.1.0", 2, 56),
        0
    );
    assert_eq!(
        web.ping_with(&["-I", "10.244.1.99"], "10.244.9.9", 2, 56),
        0
    );
    await_documented_output(spoofed, &a);
}
