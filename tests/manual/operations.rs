//! Checks the `status` and `explain` examples of the manual, and the JSON fields that
//! docs/cli.md lists.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use serde_json::Value;

use crate::common::{AgentSetup, DocPage, Node, Pod, TestAgent, Testbed, VtepAnnotation, wait_for};

const PAGE: DocPage = DocPage(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/operations.md"));
const CLI: DocPage = DocPage(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/cli.md"));
const TROUBLESHOOTING: DocPage =
    DocPage(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/monitoring.md"));

/// Nodes `a` and `b` with the pods `shop/web-1` and `shop/db-0`. A network policy allows the first
/// pod to connect to the second.
struct OperationsRig {
    // Fields drop in this order, because the agents' logs are in the testbed's directory.
    agents: [TestAgent; 2],
    pods: [Pod; 2],
    _nodes: [Node; 2],
    _bed: Testbed,
}

impl OperationsRig {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let pods = [
            bed.pod(&nodes[0], "web-1", 2),
            bed.pod(&nodes[1], "db-0", 7),
        ];
        let names = ["a", "b"];
        let mut text = "apiVersion: v1\nkind: Service\nmetadata: {name: db, namespace: shop}\n\
             spec: {clusterIP: 10.96.0.10, selector: {app: db}, ports: [{port: 5432}]}\n---\n\
             apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: allow-web, namespace: shop}\n\
             spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress],\n  \
             ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}\n"
            .to_owned();
        for ((node, pod), name) in nodes.iter().zip(&pods).zip(names) {
            // Use a fixed MAC, because the example shows it in the outer header.
            let mac = format!("02:00:00:00:00:{:02x}", node.n);
            node.namespace
                .run(&format!("ip link set eth0 address {mac}"));
            let object = bed.dual_stack_node(node.n, VtepAnnotation::Viaduct);
            let object = object.replace(&bed.node_name(node.n), name);
            let pod_name = pod.interface.trim_start_matches("veth-");
            let app = pod_name.split('-').next().expect("a name");
            let _ = write!(
                text,
                "---\n{object}---\napiVersion: v1\nkind: Pod\n\
                 metadata: {{name: {pod_name}, namespace: shop, labels: {{app: {app}}}}}\nspec: {{nodeName: {name}}}\n\
                 status: {{podIPs: [{{ip: {}}}, {{ip: '{}'}}]}}\n",
                pod.v4(),
                pod.v6()
            );
        }
        bed.manifest("all.yaml", &text);
        let more = format!(
            "[kubernetes]\nmanifests = \"{}\"\nservices = true\n",
            bed.manifests().display()
        );
        let agent = |of: usize| {
            let setup = AgentSetup {
                full_name: Some(names[of]),
                workers: "count = 1",
                more: &more,
                ..AgentSetup::default()
            };
            bed.agent_with(&nodes[of], &[&pods[of]], &[], &setup)
        };
        let agents = [agent(0), agent(1)];
        agents[0].await_routes(&[2]);
        agents[1].await_routes(&[1]);
        Self {
            agents,
            pods,
            _nodes: nodes,
            _bed: bed,
        }
    }
}

#[test]
fn examples_match_command_output() {
    let site = OperationsRig::new();
    let [a, _] = &site.agents;
    let [web, db] = &site.pods;
    wait_for("the pods' network", || {
        web.namespace.ping(&db.v4(), 1, 56) == 1
    });
    TROUBLESHOOTING.assert_example("Explain a packet", a);

    // The `status` example needs traffic, including spoofed packets to a pod and to the host.
    web.namespace.run("ip address add 10.244.1.99/32 dev eth0");
    let pings = [
        format!("ping -q -i 0.02 {}", db.v4()),
        format!("ping -q -i 0.2 -I 10.244.1.99 {}", db.v4()),
        "ping -q -i 0.05 -I 10.244.1.99 192.0.2.1".to_owned(),
    ];
    let _traffic = pings.each_ref().map(|it| web.namespace.spawn(it));
    PAGE.assert_example("Check a node", a);
}

/// Collects all field names in a JSON value, recursively.
fn collect_fields(json: &Value, found: &mut BTreeSet<String>) {
    match json {
        Value::Object(all) => {
            for (name, value) in all {
                found.insert(name.clone());
                collect_fields(value, found);
            }
        }
        Value::Array(all) => all.iter().for_each(|it| collect_fields(it, found)),
        _ => {}
    }
}

#[test]
fn documented_json_fields_exist() {
    let site = OperationsRig::new();
    let [a, _] = &site.agents;
    let [web, db] = &site.pods;
    wait_for("the pods' network", || {
        web.namespace.ping(&db.v4(), 1, 56) == 1
    });
    web.namespace.run("ip address add 10.244.1.99/32 dev eth0");
    web.namespace
        .ping_with(&["-I", "10.244.1.99"], &db.v4(), 2, 56);
    wait_for("drops", || !a.drops().drops.is_empty());
    // A route to a node that does not exist causes a problem report.
    let route = "route add 10.244.9.0/24 --vtep 192.0.2.9 --vtep-mac 02:00:00:00:01:09";
    let (ok, output) = a.command(route);
    assert!(ok, "{output}");
    wait_for("a problem", || !a.status().problems.is_empty());
    let page = CLI.text();
    for (command, args) in [
        ("status", "status"),
        ("interfaces", "interfaces"),
        ("routes", "routes"),
        ("drops", "drops"),
        ("services", "services shop/db"),
        ("peers", "peers"),
        ("doctor", "doctor"),
        ("explain", "explain --from shop/web-1 --to shop/db-0"),
        ("top", "top --count 1"),
        ("policy why", "policy why shop/web-1 shop/db-0 5432"),
    ] {
        let first_cell = format!("| `{command}` |");
        let row = page.lines().find_map(|it| it.strip_prefix(&*first_cell));
        let row = row.unwrap_or_else(|| panic!("no row for {command}"));
        let (_, output) = a.command(&format!("{args} -o json"));
        let reply: Value =
            serde_json::from_str(&output).unwrap_or_else(|_| panic!("{args}: {output}"));
        let mut present = BTreeSet::new();
        collect_fields(&reply, &mut present);
        let is_field = |it: &&str| {
            !it.is_empty()
                && it
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
        };
        // Every other part is between backticks.
        let documented = row.split('`').skip(1).step_by(2).filter(is_field);
        let missing: BTreeSet<&str> = documented.filter(|it| !present.contains(*it)).collect();
        assert!(
            missing.is_empty(),
            "{command} has no {missing:?}: {reply:#}"
        );
    }
}
