//! Tests the verdicts of Cilium's policies with real traffic, in both IP families.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use serde_json::json;
use viaduct_api::drops::DropVerdict;
use viaduct_ir::Protocol;
use viaduct_kubernetes::{DesiredStatus, ObjectSource, OptionalApi, WatchOptions, watch};
use viaduct_policy::{Connection, ConnectionEnd, Direction, PolicyEvaluation, why};

use crate::common::{
    Flows, Namespace, Topology, TopologyBuilder, Transport, address_echo_server, probe_addresses,
    socket_address, vtep_mac, wait_for,
};

/// The policies' subject and its peers: the name, the IPv4 address and the IPv6 address.
const HOSTS: [[&str; 3]; 7] = [
    ["db", "10.244.1.2", "fd00:10:244:1::2"],
    ["web", "10.244.1.3", "fd00:10:244:1::3"],
    ["far", "10.244.2.2", "fd00:10:244:2::2"],
    ["vault", "10.244.2.3", "fd00:10:244:2::3"],
    ["host", "192.0.2.1", "fd00:99::1"],
    ["remote", "192.0.2.2", "fd00:99::2"],
    ["world", "192.0.2.50", "fd00:99::50"],
];
const PORTS: [(&str, Protocol, u16); 3] = [
    ("80", Protocol::Tcp, 80),
    ("81", Protocol::Tcp, 81),
    ("udp", Protocol::Udp, 80),
];

const OBJECTS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: bank, labels: {team: money}}}
---
apiVersion: v1
kind: ServiceList
items:
- {metadata: {name: vault, namespace: bank}, spec: {clusterIP: None, selector: {app: vault}}}
- {metadata: {name: lan, labels: {is: external}}, spec: {clusterIP: None}}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumCIDRGroup
metadata: {name: lan, labels: {is: lan}}
spec: {externalCIDRs: [192.0.2.0/24, 'fd00::/16', 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16]}
";

fn start() -> Topology<4> {
    start_with("policies = true")
}

fn start_with(keys: &str) -> Topology<4> {
    let hosts = TopologyBuilder::new().without_pod_objects();
    let pods = [(1, "db"), (1, "web"), (2, "far"), (2, "vault")];
    let mut objects = vec![OBJECTS.to_owned()];
    for ((node, _), [name, v4, v6]) in pods.into_iter().zip(HOSTS) {
        let namespace = if name == "vault" { "bank" } else { "shop" };
        // A label must not pass for the ServiceAccount.
        let labels = json!({ "app": name, "io.cilium.k8s.policy.serviceaccount": "far" });
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": { "name": name, "namespace": namespace, "labels": labels },
            "spec": {
                "nodeName": hosts.bed.node_name(node), "serviceAccountName": name,
                "containers": [{ "ports": [{ "name": "admin", "containerPort": 81 }] }],
            },
            "status": { "podIPs": [{ "ip": v4 }, { "ip": v6 }] },
        });
        objects.push(pod.to_string());
    }
    for (service, [_, v4, v6]) in [("kubernetes", HOSTS[5]), ("lan", HOSTS[6])] {
        objects.extend([(4, v4), (6, v6)].map(|(version, address)| {
            format!(
                "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv{version}\n\
                 metadata: {{name: {service}{version}, \
                 labels: {{kubernetes.io/service-name: {service}}}}}\n\
                 endpoints: [{{addresses: ['{address}']}}]"
            )
        }));
    }
    hosts.bed.manifest("objects.yaml", &objects.join("\n---\n"));
    hosts.outside.ip(&[
        "route add 10.244.1.0/24 via 192.0.2.1",
        "route add fd00:10:244:1::/64 via fd00:99::1",
    ]);
    hosts.start_with_keys(pods, &format!("{keys}\ncilium_policies = true"))
}

fn policy(annotations: &str, rules: &str) -> String {
    if let Some(specs) = rules.strip_prefix(" specs: ") {
        return format!(
            "apiVersion: cilium.io/v2\nkind: CiliumClusterwideNetworkPolicy\n\
             metadata: {{name: db}}\nspecs: {specs}\n"
        );
    }
    format!(
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\n\
         metadata: {{name: db, namespace: shop, annotations: {{{annotations}}}}}\n\
         spec: {{endpointSelector: {{matchLabels: {{app: db}}}}, {rules}}}\n"
    )
}

/// A connection between `db` and a peer.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Probe {
    /// The words that stand for it in a table.
    words: [String; 2],
    /// The client's index in [`HOSTS`].
    client: usize,
    addresses: [&'static str; 2],
    port: (Protocol, u16),
}

impl Probe {
    fn all(direction: Direction) -> Vec<Self> {
        let mut all = Vec::new();
        for (peer, [name, ..]) in HOSTS.into_iter().enumerate().skip(1) {
            let ends = match direction {
                Direction::Egress => [0, peer],
                Direction::Ingress => [peer, 0],
            };
            // A node would send UDP replies from another address.
            let count = if ["host", "remote"].contains(&name) {
                2
            } else {
                3
            };
            for &(suffix, protocol, port) in &PORTS[..count] {
                all.extend([1, 2].map(|family| Self {
                    words: [name.to_owned(), format!("{name}:{suffix}")],
                    client: ends[0],
                    addresses: ends.map(|it| HOSTS[it][family]),
                    port: (protocol, port),
                }));
            }
        }
        all
    }

    fn is_in(&self, words: &str) -> bool {
        words
            .split(' ')
            .any(|word| self.words.iter().any(|it| it == word))
    }
}

/// Returns the probes whose second request gets a reply.
fn connect<'a>(clients: &[Namespace], probes: &'a [Probe]) -> BTreeSet<&'a Probe> {
    let mut flows = Flows::default();
    for probe in probes {
        let transport = match probe.port.0 {
            Protocol::Tcp => Transport::Tcp,
            _ => Transport::Udp,
        };
        let to = socket_address(probe.addresses[1], probe.port.1);
        flows.open(&clients[probe.client], transport, to);
    }
    let timeout = Duration::from_secs(1);
    flows.exchange(Duration::from_millis(400), timeout);
    let replies = probes.iter().zip(flows.exchange(Duration::ZERO, timeout));
    replies
        .filter_map(|(it, replied)| replied.then_some(it))
        .collect()
}

/// Returns the probes that `why` allows.
fn predict<'a>(topology: &Topology<4>, probes: &'a [Probe]) -> BTreeSet<&'a Probe> {
    let options = WatchOptions {
        node: topology.bed.node_name(1),
        source: ObjectSource::Manifests(topology.bed.manifests().into()),
        services: false,
        all_pods: false,
        policies: true,
        apis: vec![OptionalApi::CiliumPolicies],
        web: None,
        counters: Arc::default(),
        peer_votes: tokio::sync::watch::Sender::default(),
    };
    let (_, status) = tokio::sync::watch::channel(DesiredStatus::default());
    let cluster = Arc::clone(&watch(options, status).expect("a watch").borrow().cluster);
    let allowed = probes.iter().filter(|probe| {
        let [from, to] = (probe.addresses)
            .map(|it| ConnectionEnd::resolve(it.parse().expect("an address"), &cluster));
        let connection = Connection {
            from,
            to,
            port: Some(probe.port),
            names: Vec::new(),
        };
        let ends = why(&cluster, &connection, |_| HOSTS[probe.client][0] == "host");
        ends.iter().all(PolicyEvaluation::allows)
    });
    allowed.collect()
}

fn check_table(direction: Direction, table: &str) {
    let cluster = start();
    let pods = cluster.pods.iter().map(|it| &it.namespace);
    let nodes = cluster.nodes.iter().map(|it| &it.namespace);
    let hosts = pods.chain(nodes).chain([&cluster.outside]);
    let clients: Vec<_> = hosts.cloned().collect();
    let _servers: Vec<_> = clients
        .iter()
        .map(|it| it.serve("host", &[80, 81]))
        .collect();
    let probes = Probe::all(direction);
    let mut previous = probes.iter().collect();
    wait_for("all connections", || connect(&clients, &probes) == previous);
    for (words, rules) in table.lines().filter_map(|it| it.split_once('|')) {
        let expected: BTreeSet<_> = probes.iter().filter(|it| it.is_in(words)).collect();
        assert_ne!(expected, previous, "the change must be visible");
        cluster.bed.manifest("policy.yaml", &policy("", rules));
        assert_eq!(predict(&cluster, &probes), expected, "{rules}");
        wait_for(rules, || {
            let wrong = &connect(&clients, &probes) ^ &expected;
            println!("{wrong:?}");
            wrong.is_empty()
        });
        previous = expected;
    }
}

#[test]
fn egress_rules_decide_as_in_cilium() {
    check_table(Direction::Egress, include_str!("cilium_egress.txt"));
}

#[test]
fn ingress_rules_decide_as_in_cilium() {
    check_table(Direction::Ingress, include_str!("cilium_ingress.txt"));
}

/// Waits until exactly the `expected` peers and IP versions answer the pings of `db`.
fn await_pings(cluster: &Topology<4>, expected: &str) {
    let db = &cluster.pods[0].namespace;
    let targets = [HOSTS[2], HOSTS[6]].map(|[name, v4, v6]| [(name, 4, v4), (name, 6, v6)]);
    let ping = |(name, version, address)| {
        (db.ping_with(&["-W", "1"], address, 1, 56) == 1).then(|| format!("{name}{version}"))
    };
    wait_for(expected, || {
        let answered = thread::scope(|scope| {
            let pings = targets.map(|both| both.map(|it| scope.spawn(move || ping(it))));
            let pings = pings.into_iter().flatten();
            pings
                .filter_map(|it| it.join().expect("a ping"))
                .collect::<Vec<_>>()
        });
        answered.join(" ") == expected
    });
}

#[test]
fn icmp_rules_are_audited_enforced_explained_and_turned_off() {
    let mut cluster = start();
    let apply = |text: &str| cluster.bed.manifest("policy.yaml", text);
    let agent = &cluster.agents[0];
    let rules = "egress: [{icmps: [{fields: [{type: 8}, {type: 139, family: IPv6}]}]}, \
        {toEntities: [world], icmps: [{fields: [{type: EchoRequest, family: IPv6}]}]}], \
        egressDeny: [{toEntities: [world], icmps: [{fields: [{type: Echo}]}]}]";
    let counts = |verdict| {
        let rule = "egress deny rule 1 of CiliumNetworkPolicy shop/db";
        let rows = agent.drops().drops.into_iter();
        let rows = rows.filter(|it| it.verdict == verdict);
        rows.filter_map(|it| it.denied_by?.rule)
            .any(|it| it == rule)
    };
    apply(&policy("viaduct/audit: 'true'", rules));
    wait_for("the audit", || {
        await_pings(&cluster, "far4 far6 world4 world6");
        counts(DropVerdict::Audit)
    });

    let file = cluster.bed.directory.path().join("proposed.yaml");
    fs::write(&file, policy("", "ingress: [{fromGroups: [{}]}]")).expect("written");
    let check = format!("policy check {}", file.display());
    let (_, preview) = agent.command(&check);
    assert!(
        preview.contains("bank/vault") && preview.contains("fromGroups"),
        "{preview}"
    );

    apply(&policy("", rules));
    await_pings(&cluster, "far4 world6");
    wait_for("the rule's counter", || counts(DropVerdict::Policy));
    let (_, reason) = agent.command("policy why shop/db 192.0.2.50 icmp");
    let denial = "  CiliumNetworkPolicy shop/db denies it by egress deny rule 1";
    assert!(reason.contains(denial), "{reason}");
    let (_, reason) = agent.command("policy why shop/db shop/far icmp");
    assert!(reason.starts_with("allowed"), "{reason}");
    let node = &cluster.nodes[0].namespace;
    let saved = file.with_extension("nft");
    fs::write(&saved, node.run("nft list table inet viaduct")).expect("written");
    cluster
        .outside
        .run(&format!("nft --check -f {}", saved.display()));

    let agent = &mut cluster.agents[0];
    agent.stop();
    agent.edit_config("cilium_policies = true", "");
    agent.start();
    await_pings(&cluster, "far4 far6 world4 world6");
    for command in ["status", &check] {
        let (_, output) = cluster.agents[0].command(command);
        assert!(output.contains("policies.cilium"), "{output}");
    }
}

#[test]
fn an_unlisted_address_of_the_node_is_host_and_not_world() {
    let cluster = start();
    let vip = "198.51.100.7";
    cluster.nodes[0]
        .namespace
        .ip(&[&format!("address add {vip}/32 dev lo")]);
    let db = &cluster.pods[0].namespace;
    db.await_ping(vip);
    for (entity, others, replies) in [("world", "world4 world6", 0), ("host", "", 1)] {
        let rules = format!("egress: [{{toEntities: [{entity}]}}]");
        cluster.bed.manifest("policy.yaml", &policy("", &rules));
        await_pings(&cluster, others);
        wait_for(entity, || db.ping_with(&["-W", "1"], vip, 1, 56) == replies);
        let (_, reason) = cluster.agents[0].command(&format!("policy why shop/db {vip} icmp"));
        assert_eq!(reason.starts_with("allowed"), replies == 1, "{reason}");
    }
}

#[test]
fn beside_kube_proxy_status_reports_snat_but_no_oversized_service() {
    let cluster = start();
    let ports: Vec<_> = (1..=500)
        .map(|it| json!({ "name": format!("p{it}"), "port": it }))
        .collect();
    let ips: Vec<_> = (1..=250).map(|it| format!("198.51.100.{it}")).collect();
    let big = json!({ "clusterIP": "10.96.0.8", "externalIPs": ips, "ports": ports });
    let db = json!({
        "clusterIP": "10.96.0.9", "type": "NodePort", "selector": { "app": "db" },
        "ports": [{ "port": 80, "nodePort": 30080 }],
    });
    let [big, db] = [("big", big), ("db", db)].map(|(name, spec)| {
        let metadata = json!({ "name": name, "namespace": "shop" });
        json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec })
    });
    let policy = policy("", "ingressDeny: [{fromCIDR: [198.51.100.0/24]}]");
    cluster
        .bed
        .manifest("policy.yaml", &format!("{policy}---\n{big}\n---\n{db}"));
    wait_for("the report", || {
        let (_, status) = cluster.agents[0].command("status");
        assert!(!status.contains("Service is refused"), "{status}");
        status.contains("clients of Service shop/db")
    });
}

#[test]
fn a_deny_rule_over_the_budget_denies_external_endpoints_but_not_the_world() {
    let cluster = start();
    await_pings(&cluster, "far4 far6 world4 world6");
    // Each reference counts as 25 peers for each ICMP type.
    let services = ["{k8sService: {serviceName: lan}}"; 200].join(", ");
    let types = (0..25)
        .map(|it| format!("{{type: {it}}}"))
        .collect::<Vec<_>>()
        .join(", ");
    let rules = format!(
        "egress: [{{toEntities: [all]}}], \
         egressDeny: [{{toServices: [{services}], icmps: [{{fields: [{types}]}}]}}]"
    );
    cluster.bed.manifest("policy.yaml", &policy("", &rules));
    wait_for("the report", || {
        cluster.agents[0]
            .problems_text()
            .contains("namespace default exceed")
    });
    await_pings(&cluster, "far4 far6 world6");
    cluster.outside.ip(&["address add 192.0.2.51/32 dev lo"]);
    let db = &cluster.pods[0].namespace;
    wait_for("another external address", || {
        db.ping_with(&["-W", "1"], "192.0.2.51", 1, 56) == 1
    });
}

/// Connects to `db` from both nodes, and from outside through the other node's NodePort.
fn check_snated_clients(keys: &str) {
    let mut cluster = start_with(keys);
    let service = "{apiVersion: v1, kind: Service, metadata: {name: db, namespace: shop}, \
        spec: {clusterIPs: [10.96.0.9, 'fd00:96::9'], type: NodePort, selector: {app: db}, \
        ports: [{port: 80, nodePort: 30080}]}}";
    cluster.bed.manifest("service.yaml", service);
    let _server = cluster.pods[0].namespace.serve("db", &[80]);
    let [host, remote] = cluster.nodes.each_ref().map(|it| &it.namespace);
    let clients = [host, remote, &cluster.outside].map(Namespace::clone);
    let mut probes = Vec::new();
    let paths = [("host", 0, 80), ("remote", 0, 80), ("world", 5, 30080)];
    for (client, (name, server, port)) in paths.into_iter().enumerate() {
        probes.extend([(1, 4), (2, 6)].map(|(family, version)| Probe {
            words: [name.to_owned(), format!("{name}{version}")],
            client,
            addresses: ["", HOSTS[server][family]],
            port: (Protocol::Tcp, port),
        }));
    }
    let allow = |peers| policy("", &format!("ingress: [{{{peers}}}]"));
    let deny = |peers| {
        policy(
            "",
            &format!("ingress: [{{fromEntities: [all]}}], ingressDeny: [{{{peers}}}]"),
        )
    };
    let ip_block = |block| {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
         metadata: {{name: a, namespace: shop}}\n\
         spec: {{podSelector: {{}}, ingress: [{{from: [{{ipBlock: {{{block}}}}}]}}]}}"
        )
    };
    let cases = [
        ("host remote world", allow("fromEntities: [all]")),
        ("host remote", deny("fromEntities: [world]")),
        ("host world", allow("fromEntities: [world]")),
        ("host remote", allow("fromEntities: [cluster]")),
        ("host remote world6", deny("fromCIDR: [192.0.2.50/32]")),
        (
            "host",
            allow("fromCIDRSet: [{cidr: 0.0.0.0/0, except: [192.0.2.50/32]}]"),
        ),
        ("host remote4 world4", ip_block("cidr: 192.0.2.2/32")),
        (
            "host",
            ip_block("cidr: 10.244.0.0/16, except: [10.244.2.0/32]"),
        ),
    ];
    let check = |(words, manifest): &(&str, String)| {
        let expected: BTreeSet<_> = probes.iter().filter(|it| it.is_in(words)).collect();
        cluster.bed.manifest("policy.yaml", manifest);
        wait_for(manifest, || connect(&clients, &probes) == expected);
    };
    cases.iter().for_each(check);

    // During a rollout, only the node that SNATs has the setting. Its annotation says so.
    let agent = &mut cluster.agents[0];
    agent.stop();
    agent.edit_config("cilium_policies = true", "");
    agent.start();
    check(&("host remote4", ip_block("cidr: 192.0.2.2/32")));
    let nodes = fs::read_to_string(cluster.bed.manifests().join("nodes.yaml")).expect("a file");
    let mac = format!(r#"{}\""#, vtep_mac(2));
    let nodes = nodes.replace(&mac, &format!(r#"{mac},\"snat_to_gateway\":true"#));
    cluster.bed.manifest("nodes.yaml", &nodes);
    cases
        .iter()
        .filter(|it| it.1.contains("ipBlock"))
        .for_each(check);
}

#[test]
fn a_client_that_nftables_snats_is_world() {
    check_snated_clients("services = true");
}

#[test]
fn a_client_that_the_fast_path_snats_is_world() {
    check_snated_clients("services = true\nfast_node_ports = true");
}

#[test]
fn snat_works_on_a_node_without_pods_and_never_uses_a_pods_address() {
    let keys = "policies = true\ncilium_policies = true";
    let mut cluster: Topology<1> = TopologyBuilder::new().start_with_keys([(1, "db")], keys);
    cluster.outside.ip(&[
        "route add 10.244.1.0/24 via 192.0.2.2",
        "route add fd00:10:244:1::/64 via fd00:99::2",
    ]);
    let _server = address_echo_server(&cluster.pods[0].namespace);
    for (db, gateway) in [
        (HOSTS[0][1], "10.244.2.1"),
        (HOSTS[0][2], "fd00:10:244:2::1"),
    ] {
        wait_for(gateway, || {
            probe_addresses(&cluster.outside, db, 8080).is_some_and(|it| it.1 == gateway)
        });
    }
    let _pod = cluster.bed.pod(&cluster.nodes[1], "odd", 9);
    let agent = &cluster.agents[1];
    let (_, output) = agent.command("pod add --interface veth-odd --address 10.244.2.1");
    wait_for(&output, || {
        agent.problems_text().contains("a pod has 10.244.2.1")
    });
    wait_for("the drop", || {
        cluster.outside.ping_with(&["-W", "1"], HOSTS[0][1], 1, 56);
        let rules = cluster.nodes[1]
            .namespace
            .run("nft list chain inet viaduct translated");
        rules
            .lines()
            .any(|it| it.contains("no-snat-address") && !it.contains("packets 0"))
    });
}
