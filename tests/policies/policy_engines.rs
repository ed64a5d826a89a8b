//! Tests that the policy compiler, the datapath and the policy tools agree on every datagram
//! between many pods, under random policies. Unit tests in `control/policy` compare the
//! compiler with the API documentation.

use std::collections::BTreeSet;
use std::net::IpAddr;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use viaduct_api::explain::{Explanation, PacketVerdict};
use viaduct_api::policy::{PolicyWhy, TrafficCheck};
use viaduct_ir::{Policies, Protocol};
use viaduct_policy::policies;

use crate::common::{
    AgentSetup, Mesh, Namespace, Node, TestAgent, TestAttachMode, Testbed, Topology,
    VtepAnnotation, decode, wait_for,
};

/// The number of pods in each `SimulatedPods`. Each pod has an IPv4 and an IPv6 address.
const PODS: u8 = 20;
const PORTS: [u16; 3] = [80, 5353, 8080];

/// Simulated pods that share one network namespace and interface.
struct SimulatedPods {
    interface: String,
    addresses: Vec<IpAddr>,
    namespace: Namespace,
}

impl SimulatedPods {
    fn new(bed: &mut Testbed, node: &Node, name: &str, first: u8) -> Self {
        let pod = bed.pod(node, name, first);
        let hosts = first..first + PODS;
        let texts = hosts.flat_map(|n| [format!("10.244.1.{n}"), format!("fd00:10:244:1::{n}")]);
        let texts: Vec<String> = texts.collect();
        for address in &texts[2..] {
            let nodad = if address.contains(':') { " nodad" } else { "" };
            pod.namespace
                .run(&format!("ip address add {address} dev eth0{nodad}"));
        }
        Self {
            interface: pod.interface.clone(),
            addresses: (texts.iter())
                .map(|it| it.parse().expect("an address"))
                .collect(),
            namespace: pod.namespace,
        }
    }

    fn config(&self) -> String {
        let addresses: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
        format!(
            "[[pods]]\nnetwork = \"default\"\ninterface = \"{}\"\naddresses = {}\n",
            self.interface,
            json!(addresses)
        )
    }

    fn exchange_with(&self, other: &Self) -> Mesh {
        Mesh::new(&self.namespace, &self.addresses, &other.addresses, &PORTS)
    }
}

/// Returns whether `viaduct policy why` reports that the policies allow this datagram.
fn why_allows(agent: &TestAgent, from: IpAddr, to: IpAddr, port: u16) -> bool {
    let why: PolicyWhy = agent.reply(&format!("why {from} {to} {port}/udp"));
    why.allowed
}

fn one_of<T: Clone>(rng: &mut StdRng, all: &[T]) -> T {
    all[rng.random_range(0..all.len())].clone()
}

fn random_vec<T>(rng: &mut StdRng, most: usize, make: impl Fn(&mut StdRng) -> T) -> Vec<T> {
    let count = rng.random_range(0..=most);
    (0..count).map(|_| make(rng)).collect()
}

fn selector(rng: &mut StdRng) -> Value {
    let (key, value) = (one_of(rng, &["app", "tier"]), one_of(rng, &["a", "b", "c"]));
    match rng.random_range(0..4) {
        0 => json!({}),
        1 => {
            json!({ "matchExpressions": [{ "key": key, "operator": "NotIn", "values": [value] }] })
        }
        _ => json!({ "matchLabels": { key: value } }),
    }
}

fn peer(rng: &mut StdRng) -> Value {
    let blocks = [
        json!({ "cidr": "10.244.1.0/25", "except": ["10.244.1.16/29", "10.244.1.20/32"] }),
        json!({ "cidr": "0.0.0.0/0", "except": ["10.244.1.100/30", "10.244.1.12/31"] }),
        json!({ "cidr": "fd00:10:244:1::/120" }),
    ];
    match rng.random_range(0..4) {
        0 => json!({ "ipBlock": one_of(rng, &blocks) }),
        1 => {
            json!({ "namespaceSelector": { "matchLabels": { "team": "x" } }, "podSelector": selector(rng) })
        }
        2 => json!({ "namespaceSelector": {} }),
        _ => json!({ "podSelector": selector(rng) }),
    }
}

fn rule(rng: &mut StdRng, side: &str) -> Value {
    let ports = [
        json!({ "protocol": "UDP", "port": 80 }),
        json!({ "protocol": "UDP", "port": 5000, "endPort": 8080 }),
        json!({ "protocol": "UDP", "port": "web" }),
        json!({ "protocol": "TCP" }),
    ];
    json!({ side: random_vec(rng, 2, peer), "ports": random_vec(rng, 2, |rng| one_of(rng, &ports)) })
}

fn policy(rng: &mut StdRng, number: usize) -> Value {
    let types = [
        json!(["Ingress"]),
        json!(["Egress"]),
        json!(["Ingress", "Egress"]),
    ];
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": format!("own-{number}"), "namespace": one_of(rng, &["shop", "bank"]) },
        "spec": {
            "podSelector": selector(rng), "policyTypes": one_of(rng, &types),
            "ingress": random_vec(rng, 2, |rng| rule(rng, "from")), "egress": random_vec(rng, 2, |rng| rule(rng, "to")),
        },
    })
}

fn random_cluster_policy(rng: &mut StdRng, number: usize) -> Value {
    let end = |rng: &mut StdRng| match rng.random_range(0..3) {
        0 => json!({ "namespaces": { "matchLabels": { "team": "x" } } }),
        _ => json!({ "pods": { "namespaceSelector": {}, "podSelector": selector(rng) } }),
    };
    let rule = |rng: &mut StdRng, side: &str| {
        let ports = [
            json!([{ "udp": { "destinationPort": { "number": 80 } } }]),
            json!([{ "udp": { "destinationPort": { "range": { "start": 80, "end": 6000 } } } }]),
            json!([{ "tcp": { "destinationPort": { "range": { "start": 1, "end": 65535 } } } }, { "destinationNamedPort": "web" }]),
        ];
        let mut rule =
            json!({ "action": one_of(rng, &["Accept", "Deny", "Pass"]), side: [end(rng)] });
        if rng.random() {
            rule["protocols"] = one_of(rng, &ports);
        }
        rule
    };
    json!({
        "apiVersion": "policy.networking.k8s.io/v1beta1", "kind": "ClusterNetworkPolicy",
        "metadata": { "name": format!("wide-{number}") },
        "spec": {
            "tier": one_of(rng, &["Admin", "Baseline"]), "priority": number, "subject": end(rng),
            "ingress": random_vec(rng, 3, |rng| rule(rng, "from")), "egress": random_vec(rng, 3, |rng| rule(rng, "to")),
        },
    })
}

/// Returns a manifest with these objects in a `List`.
pub(crate) fn list(items: impl IntoIterator<Item = Value>) -> String {
    let items: Vec<Value> = items.into_iter().collect();
    json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string()
}

/// Returns whether a node's compiled policies allow a connection from `ends[0]` to `ends[1]`.
pub(crate) fn allows(
    compiled: &Policies,
    ends: [&IpAddr; 2],
    protocol: Protocol,
    port: u16,
) -> bool {
    let [client, server] = ends;
    let isolation = |of| compiled.isolated.get(of);
    let egress = isolation(client).and_then(|it| it.egress.as_ref());
    let ingress = isolation(server).and_then(|it| it.ingress.as_ref());
    let mut both = [(egress, server), (ingress, client)].into_iter();
    both.all(|(rules, other)| {
        rules.is_none_or(|it| it.accepts(&compiled.sets, *other, protocol, port))
    })
}

/// Returns the datagrams that the compiled policies allow from the pods in `from` to the pods in
/// `to`. Each datagram is written as `CLIENT SERVER PORT`, which is how the receiving process
/// prints it.
fn allowed(compiled: &Policies, from: &SimulatedPods, to: &SimulatedPods) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let pairs = from.addresses.iter();
    for (client, server) in pairs.flat_map(|one| to.addresses.iter().map(move |other| (one, other)))
    {
        if client.is_ipv4() != server.is_ipv4() {
            continue;
        }
        for port in PORTS {
            if allows(compiled, [client, server], Protocol::Udp, port) {
                all.insert(format!("{client} {server} {port}"));
            }
        }
    }
    all
}

#[test]
fn kernel_enforces_the_compiled_policies() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let groups = [
        SimulatedPods::new(&mut bed, &node, "left", 10),
        SimulatedPods::new(&mut bed, &node, "right", 100),
    ];
    bed.manifest(
        "node.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    let (name, mut rng) = (bed.node_name(1), StdRng::seed_from_u64(7));
    let pods = groups.iter().flat_map(|it| it.addresses.chunks(2));
    let pods = pods.enumerate().map(|(number, addresses)| {
        let web = one_of(&mut rng, &PORTS);
        let labels = json!({ "app": one_of(&mut rng, &["a", "b", "c"]), "tier": one_of(&mut rng, &["a", "b"]) });
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": { "name": format!("pod-{number}"), "namespace": one_of(&mut rng, &["shop", "bank"]), "labels": labels },
            "spec": { "nodeName": name, "containers": [{ "ports": [{ "name": "web", "protocol": "UDP", "containerPort": web }] }] },
            "status": { "podIPs": addresses.iter().map(|it| json!({ "ip": it })).collect::<Vec<_>>() },
        })
    });
    let bank = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "bank", "labels": { "team": "x" } } });
    let pods = list(pods.chain([bank]));
    bed.manifest("pods.json", &pods);
    let more = format!(
        "{}{}[kubernetes]\nmanifests = \"{}\"\npolicies = true\n",
        groups[0].config(),
        groups[1].config(),
        bed.manifests().display()
    );
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    let [left, right] = &groups;
    let meshes = [left.exchange_with(right), right.exchange_with(left)];
    let (mut pairs, mut open) = (0, 0);
    for round in 0..crate::common::rounds(8, 25) {
        let own = (0..rng.random_range(0..4))
            .map(|n| policy(&mut rng, n))
            .collect::<Vec<_>>();
        let wide = (0..rng.random_range(0..3)).map(|n| random_cluster_policy(&mut rng, n));
        let rules = list(own.into_iter().chain(wide.collect::<Vec<_>>()));
        bed.manifest("policies.json", &rules);
        let cluster = viaduct_kubernetes::decode_manifest(&format!("{pods}\n---\n{rules}"))
            .expect("a valid manifest");
        let found = policies(&cluster, &name);
        // Each group receives what the other sends.
        let wanted = [allowed(&found, right, left), allowed(&found, left, right)];
        let mut received = [BTreeSet::new(), BTreeSet::new()];
        let mut differences = String::new();
        let mut tries = 0;
        wait_for(&format!("round {round} of {rules}"), || {
            meshes.iter().for_each(Mesh::send);
            received = meshes.each_ref().map(Mesh::take);
            tries += 1;
            if tries > 10 {
                let differs = wanted
                    .iter()
                    .zip(&received)
                    .flat_map(|(a, b)| a.symmetric_difference(b));
                differences = differs.take(5).cloned().collect::<Vec<_>>().join("; ");
                println!("differs: {differences}");
            }
            received == wanted
        });
        wait_for(&format!("policy why to agree about {rules}"), || {
            let ends = left.addresses.iter().zip(&right.addresses);
            ends.zip(PORTS.iter().cycle())
                .step_by(5)
                .all(|((from, to), port)| {
                    let passed = received[1].contains(&format!("{from} {to} {port}"));
                    why_allows(&agent, *from, *to, *port) == passed
                })
        });
        pairs += 2 * usize::from(PODS) * usize::from(PODS) * 2 * PORTS.len();
        open += wanted.iter().map(BTreeSet::len).sum::<usize>();
    }
    println!("{pairs} pairs, {open} allowed");
    assert!(
        pairs > 30_000 && open > pairs / 10 && open < pairs / 10 * 9,
        "{pairs} {open}"
    );
}

/// A NetworkPolicy that allows ingress to the pod `veth-db` from the second node's `InternalIP`.
const FROM_SECOND_NODE: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
    metadata: {name: db, namespace: shop}\n\
    spec: {podSelector: {matchLabels: {app: db}}, ingress: [{from: [{ipBlock: {cidr: 192.0.2.2/32}}]}]}\n";

/// Returns the source addresses of the UDP flows that `viaduct flows` lists with these filters.
fn udp_sources(agent: &TestAgent, filters: &str) -> BTreeSet<IpAddr> {
    let flows = agent.flows(filters).into_iter();
    let udp = flows.filter(|it| it.protocol == "udp");
    udp.filter_map(|it| it.from.address.parse().ok()).collect()
}

#[test]
fn tools_and_datapath_agree_about_the_traffic_of_nodes() {
    let ips = |texts: &[&str]| -> Vec<IpAddr> {
        let parsed = texts.iter().map(|it| it.parse().expect("an address"));
        parsed.collect()
    };
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let ([web, db, far], [near_node, far_node]) = (&shop.pods, &shop.nodes);
    let [agent, far_agent] = &shop.agents;
    near_node
        .namespace
        .run("ip address add 198.51.100.1/32 dev lo");
    // Other nodes can derive the first four.
    let own = ips(&[
        "192.0.2.1",
        "10.244.1.0",
        "10.244.1.1",
        "fd00:10:244:1::",
        "169.254.1.1",
        "198.51.100.1",
    ]);
    let remote = ips(&["10.244.2.0", "fd00:10:244:2::"]);
    let targets = ips(&[&db.v4(), &db.v6()]);
    let target = |from: &IpAddr| targets[usize::from(from.is_ipv6())];
    let clients = [
        (&near_node.namespace, own.clone()),
        (&far_node.namespace, remote.clone()),
        (&web.namespace, ips(&[&web.v4()])),
        (&far.namespace, ips(&[&far.v4()])),
    ];
    let all: BTreeSet<_> = clients.iter().flat_map(|(_, it)| it).copied().collect();
    let allowed: BTreeSet<_> = own.iter().chain(&remote[..1]).copied().collect();
    let denied = &all - &allowed;
    let senders = clients.map(|(at, sources)| Mesh::new(at, &sources, &targets, &[80]));
    let receiver = Mesh::new(&db.namespace, &targets, &targets, &[80]);
    let delivered = || -> BTreeSet<IpAddr> {
        senders.iter().for_each(Mesh::send);
        let datagrams = receiver.take();
        let sources = datagrams
            .iter()
            .map(|it| it.split(' ').next()?.parse().ok());
        sources.map(|it| it.expect("an address")).collect()
    };

    wait_for("a flow from every source", || {
        delivered() == all && udp_sources(agent, "--pod veth-db") == all
    });
    let check: TrafficCheck = agent.reply(&format!("traffic {}", json!(FROM_SECOND_NODE)));
    let udp = (check.denied.iter()).filter(|it| it.protocol.as_deref() == Some("udp"));
    let predicted: BTreeSet<IpAddr> = udp.filter_map(|it| it.from.address.parse().ok()).collect();
    assert_eq!(predicted, denied, "--against-traffic");

    shop.bed.manifest("policy.yaml", FROM_SECOND_NODE);
    wait_for("the datapath and flows to deny the same sources", || {
        delivered() == allowed && udp_sources(agent, "--verdict denied") == denied
    });
    for from in &all {
        let passes = allowed.contains(from);
        assert_eq!(why_allows(agent, *from, target(from), 80), passes, "{from}");
        if !own[4..].contains(from) {
            wait_for(&format!("the other node to agree about {from}"), || {
                why_allows(far_agent, *from, target(from), 80) == passes
            });
        }
    }
    for from in &remote {
        let to = target(from);
        let (_, text) = agent.command(&format!("explain --from {from} --to {to} -o json"));
        let explanation: Explanation = decode(&text);
        assert_eq!(
            explanation.verdict == PacketVerdict::Rejected,
            denied.contains(from),
            "{text}"
        );
    }
}
