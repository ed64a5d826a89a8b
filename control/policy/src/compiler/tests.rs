//! Tests the policy compiler with typical policies. Also compares its results for random policies
//! with a reference implementation that works directly on the Kubernetes API types.

mod cluster_wide;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use viaduct_ir::{DirectionRules, Policies, PolicyPeers, Protocol};
use viaduct_model::{Cluster, Objects, Pod};

use super::{PolicyCompiler, policies};
use crate::why::{Connection, ConnectionEnd, why};

/// A test pod. Its `web` field holds the port number of the pod's TCP port named `web`.
#[derive(Clone, Copy)]
struct FixturePod {
    address: &'static str,
    node: &'static str,
    namespace: &'static str,
    labels: &'static [(&'static str, &'static str)],
    web: Option<u16>,
}

const PODS: [FixturePod; 6] = [
    fixture_pod("10.244.1.1", "a", "shop", &[("app", "web")], Some(80)),
    fixture_pod("10.244.1.2", "a", "shop", &[("app", "db")], Some(5432)),
    fixture_pod(
        "10.244.1.3",
        "a",
        "bank",
        &[("app", "web"), ("tier", "x")],
        None,
    ),
    fixture_pod("10.244.2.1", "b", "shop", &[("app", "web")], Some(8080)),
    fixture_pod("10.244.2.2", "b", "bank", &[("app", "db")], Some(80)),
    fixture_pod("10.244.2.3", "b", "bank", &[], Some(8080)),
];
const OUTSIDE: [&str; 4] = ["192.0.2.9", "10.244.9.9", NODE[0], NODE[1]];
/// Two addresses of a test node: its own address, and the overlay address from which it sends
/// packets to pods on other nodes.
const NODE: [&str; 2] = ["192.0.2.2", "10.244.2.0"];

const fn fixture_pod(
    address: &'static str,
    node: &'static str,
    namespace: &'static str,
    labels: &'static [(&'static str, &'static str)],
    web: Option<u16>,
) -> FixturePod {
    FixturePod {
        address,
        node,
        namespace,
        labels,
        web,
    }
}

/// Compiles NetworkPolicies for node `a`. Each entry of `specs` holds a policy's namespace and its
/// spec.
fn compiled(specs: &[(&str, Value)]) -> Policies {
    policies(&cluster(specs), "a")
}

/// Builds a cluster with the test pods and the given pairs of namespace and policy spec.
fn cluster(specs: &[(&str, Value)]) -> Cluster {
    let mut items: Vec<Value> = Vec::new();
    items.push(json!({
        "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "bank", "labels": { "team": "money" } },
    }));
    items.push(json!({
        "apiVersion": "v1", "kind": "Node", "metadata": { "name": "b" }, "spec": { "podCIDRs": ["10.244.2.0/24"] },
        "status": { "addresses": [{ "type": "InternalIP", "address": NODE[0] }] },
    }));
    items.extend(PODS.iter().enumerate().map(|(number, pod)| {
        let ports = pod.web.map(|port| json!({ "name": "web", "containerPort": port }));
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": { "name": format!("pod-{number}"), "namespace": pod.namespace, "labels": labels(pod) },
            "spec": { "nodeName": pod.node, "containers": [{ "ports": ports.as_slice() }] },
            "status": { "podIP": pod.address },
        })
    }));
    items.extend(specs.iter().enumerate().map(|(number, (namespace, spec))| {
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": { "name": format!("policy-{number}"), "namespace": namespace }, "spec": spec,
        })
    }));
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    viaduct_kubernetes::decode_manifest(&list.to_string()).expect("sound")
}

/// Returns whether the `why` function reports a TCP connection as allowed. Only the verdicts for
/// pods on node `a` are considered.
fn why_allows(cluster: &Cluster, client: &str, server: &str, port: u16) -> bool {
    let end = |text: &str| ConnectionEnd::resolve(text.parse().expect("an address"), cluster);
    let connection = Connection {
        from: end(client),
        to: end(server),
        port: Some((Protocol::Tcp, port)),
        names: Vec::new(),
    };
    let said = why(cluster, &connection, |_| false).into_iter();
    let mut here = said.filter(|it| cluster.pods[&it.pod].node.as_deref() == Some("a"));
    here.all(|it| it.allows())
}

fn labels(pod: &FixturePod) -> BTreeMap<String, String> {
    let all = pod.labels.iter();
    all.map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

/// Returns whether the compiled policies allow a TCP connection at both ends.
fn allows(policies: &Policies, client: &str, server: &str, port: u16) -> bool {
    let address = |text: &str| text.parse::<IpAddr>().expect("an address");
    let (client, server) = (address(client), address(server));
    let among =
        |rules: &DirectionRules, peer| rules.accepts(&policies.sets, peer, Protocol::Tcp, port);
    let to = policies
        .isolated
        .get(&server)
        .and_then(|it| it.ingress.as_ref());
    let from = policies
        .isolated
        .get(&client)
        .and_then(|it| it.egress.as_ref());
    to.is_none_or(|it| among(it, client)) && from.is_none_or(|it| among(it, server))
}

/// Lists the allowed connections to port 80, showing the last two octets of each address.
fn allowed_pairs(specs: &[(&str, Value)]) -> String {
    let policies = compiled(specs);
    let mut open = String::new();
    for client in PODS {
        for server in PODS.iter().filter(|it| it.address != client.address) {
            if allows(&policies, client.address, server.address, 80) {
                let [from, to] = [client.address, server.address].map(|it| &it[7..]);
                let _ = write!(open, "{from}>{to} ");
            }
        }
    }
    open
}

#[test]
fn unselected_pods_are_not_isolated() {
    assert!(compiled(&[]).isolated.is_empty());
    let other = json!({ "podSelector": { "matchLabels": { "app": "other" } } });
    assert!(compiled(&[("shop", other)]).isolated.is_empty());
    let all = compiled(&[("shop", json!({ "podSelector": {} }))]);
    assert_eq!(
        all.isolated.len(),
        2,
        "those of the namespace on this node: {all:?}"
    );
}

#[test]
fn policy_types_default_from_the_rules() {
    for (spec, ingress, egress) in [
        (json!({}), true, false),
        (json!({ "egress": [{}] }), true, true),
        (json!({ "policyTypes": ["Egress"] }), false, true),
        (
            json!({ "policyTypes": ["Egress"], "ingress": [{}] }),
            false,
            true,
        ),
    ] {
        let all = compiled(&[("bank", spec.clone())]);
        let it = &all.isolated[&"10.244.1.3".parse::<IpAddr>().expect("an address")];
        assert_eq!(
            (it.ingress.is_some(), it.egress.is_some()),
            (ingress, egress),
            "{spec}"
        );
    }
}

#[test]
fn policies_are_additive() {
    let from = |peer: Value| json!({ "podSelector": { "matchLabels": { "app": "db" } }, "ingress": [{ "from": [peer] }] });
    let web = json!({ "podSelector": { "matchLabels": { "app": "web" } } });
    let money = json!({ "namespaceSelector": { "matchLabels": { "team": "money" } } });
    let both = json!({ "namespaceSelector": money["namespaceSelector"], "podSelector": web["podSelector"] });
    let to_db = |specs: &[(&str, Value)]| {
        let open = allowed_pairs(specs);
        let to_db = open.split(' ').filter(|it| it.ends_with(">1.2"));
        to_db.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(to_db(&[("shop", from(web.clone()))]), "1.1>1.2 2.1>1.2");
    assert_eq!(
        to_db(&[("shop", from(money.clone()))]),
        "1.3>1.2 2.2>1.2 2.3>1.2"
    );
    assert_eq!(to_db(&[("shop", from(both))]), "1.3>1.2");
    assert_eq!(
        to_db(&[("shop", from(web)), ("shop", from(money))]),
        "1.1>1.2 1.3>1.2 2.1>1.2 2.2>1.2 2.3>1.2"
    );
}

#[test]
fn pods_with_the_same_rules_share_them_and_sets_have_one_key() {
    let spec = json!({ "ingress": [{ "from": [{ "podSelector": {} }] }], "egress": [{ "to": [{ "podSelector": {} }] }] });
    let all = compiled(&[("shop", spec)]);
    let mut keys = Vec::new();
    for it in all.isolated.values() {
        let rules = it.ingress.iter().chain(&it.egress);
        for (_, allowed) in rules.flat_map(|it| &it.regular) {
            let [PolicyPeers::Pods(key)] = &allowed.peers[..] else {
                panic!("{allowed:?}");
            };
            keys.push(key.clone());
        }
    }
    keys.dedup();
    assert_eq!((all.isolated.len(), keys.len()), (2, 1));
}

#[test]
fn invalid_peers_and_ports_allow_nothing() {
    for peer in [
        json!({ "ipBlock": { "cidr": "everybody" } }),
        json!({ "ipBlock": { "cidr": "0.0.0.0/0", "except": ["x"] } }),
        json!({ "ipBlock": { "cidr": "0.0.0.0/0" }, "podSelector": {} }),
        json!({ "podSelector": { "matchExpressions": [{ "key": "app", "operator": "Like", "values": ["w"] }] } }),
        json!({}),
    ] {
        let spec = json!({ "podSelector": {}, "ingress": [{ "from": [peer] }] });
        let open = allowed_pairs(&[("shop", spec.clone())]);
        assert!(
            !open.contains(">1.1") && !open.contains(">1.2"),
            "{spec}: {open}"
        );
    }
    for port in [
        json!({ "port": 70000 }),
        json!({ "protocol": "QUIC" }),
        json!({ "port": 80, "endPort": 79 }),
    ] {
        let spec = json!({ "ingress": [{ "ports": [port] }] });
        assert!(!allowed_pairs(&[("shop", spec)]).contains(">1.1"));
    }
    let unknown =
        json!({ "podSelector": { "matchExpressions": [{ "key": "app", "operator": "Like" }] } });
    assert_eq!(
        compiled(&[("shop", unknown)]).isolated.len(),
        2,
        "rather one too many"
    );
}

/// Evaluates a TCP connection on node `a` with a reference implementation of the documented
/// NetworkPolicy semantics. Returns the ingress verdict and the egress verdict. A verdict is `None`
/// if no policy selects that end of the connection.
fn reference_verdicts(
    specs: &[(String, NetworkPolicySpec)],
    client: &str,
    server: &str,
    port: u16,
) -> [Option<bool>; 2] {
    let known = |address: &str| PODS.iter().find(|it| it.address == address);
    let (from, to) = (known(client), known(server));
    let about = |pod: Option<&FixturePod>, what: &str| {
        let pod = pod.filter(|it| it.node == "a").copied();
        let specs = specs.iter().filter(move |(namespace, spec)| {
            let types = spec.policy_types.clone().unwrap_or_else(|| {
                let egress = spec.egress.as_ref().is_some_and(|it| !it.is_empty());
                let also = egress.then_some("Egress");
                ["Ingress"]
                    .into_iter()
                    .chain(also)
                    .map(str::to_owned)
                    .collect()
            });
            pod.is_some_and(|it| {
                let selector = spec.pod_selector.clone().unwrap_or_default();
                it.namespace == namespace && selects(&selector, &labels(&it))
            }) && types.iter().any(|it| it == what)
        });
        specs.collect::<Vec<_>>()
    };
    let ingress = about(to, "Ingress");
    let egress = about(from, "Egress");
    let enters = ingress.iter().any(|(own, spec)| {
        let mut rules = spec.ingress.iter().flatten();
        rules.any(|rule| {
            // A node's overlay address also matches the rules for its own address.
            let is_node = client == NODE[1] && is_peer(rule.from.as_deref(), own, NODE[0]);
            (is_node || is_peer(rule.from.as_deref(), own, client))
                && has_port(rule.ports.as_deref(), to, port)
        })
    });
    let leaves = egress.iter().any(|(own, spec)| {
        let mut rules = spec.egress.iter().flatten();
        rules.any(|rule| {
            is_peer(rule.to.as_deref(), own, server) && has_port(rule.ports.as_deref(), to, port)
        })
    });
    [
        (!ingress.is_empty()).then_some(enters),
        (!egress.is_empty()).then_some(leaves),
    ]
}

fn selects(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    let mut equal = selector.match_labels.iter().flatten();
    let mut expressions = selector.match_expressions.iter().flatten();
    equal.all(|(key, value)| labels.get(key) == Some(value))
        && expressions.all(|it| {
            let value = labels.get(&it.key);
            let among =
                value.is_some_and(|value| it.values.iter().flatten().any(|one| one == value));
            match &it.operator[..] {
                "In" => among,
                "NotIn" => !among,
                "Exists" => value.is_some(),
                "DoesNotExist" => value.is_none(),
                other => panic!("{other}"),
            }
        })
}

fn is_peer(peers: Option<&[NetworkPolicyPeer]>, own: &str, address: &str) -> bool {
    let peers = peers.unwrap_or_default();
    let pod = PODS.iter().find(|it| it.address == address);
    peers.is_empty()
        || peers.iter().any(|peer| {
            if let Some(block) = &peer.ip_block {
                let address: IpAddr = address.parse().expect("an address");
                let has = |prefix: &String| {
                    prefix
                        .parse::<IpNet>()
                        .expect("a prefix")
                        .contains(&address)
                };
                return has(&block.cidr) && !block.except.iter().flatten().any(has);
            }
            let Some(pod) = pod else { return false };
            let mut namespace = BTreeMap::from([(
                "kubernetes.io/metadata.name".to_owned(),
                pod.namespace.to_owned(),
            )]);
            if pod.namespace == "bank" {
                namespace.insert("team".into(), "money".into());
            }
            let there = match &peer.namespace_selector {
                Some(selector) => selects(selector, &namespace),
                None => pod.namespace == own,
            };
            let selector = peer.pod_selector.as_ref();
            there && selector.is_none_or(|it| selects(it, &labels(pod)))
        })
}

fn has_port(ports: Option<&[NetworkPolicyPort]>, server: Option<&FixturePod>, port: u16) -> bool {
    let ports = ports.unwrap_or_default();
    ports.is_empty()
        || ports.iter().any(|it| {
            let number = i32::from(port);
            it.protocol.as_deref().is_none_or(|it| it == "TCP")
                && match (&it.port, it.end_port) {
                    (None, _) => true,
                    (Some(IntOrString::Int(first)), end) => {
                        (*first..=end.unwrap_or(*first)).contains(&number)
                    }
                    (Some(IntOrString::String(name)), _) => {
                        name == "web" && server.is_some_and(|it| it.web == Some(port))
                    }
                }
        })
}

fn one_of<T: Clone>(rng: &mut StdRng, all: &[T]) -> T {
    all[rng.random_range(0..all.len())].clone()
}

fn random_vec<T>(rng: &mut StdRng, max_len: usize, make: impl Fn(&mut StdRng) -> T) -> Vec<T> {
    let count = rng.random_range(0..=max_len);
    (0..count).map(|_| make(rng)).collect()
}

fn random_selector(rng: &mut StdRng) -> Value {
    let value = |rng: &mut StdRng| one_of(rng, &["web", "db", "x", "money", "bank"]);
    let key = one_of(
        rng,
        &["app", "app", "tier", "team", "kubernetes.io/metadata.name"],
    );
    match rng.random_range(0..5) {
        0 => json!({}),
        1 | 2 => json!({ "matchLabels": { key: value(rng) } }),
        3 => {
            let (operator, values) = (one_of(rng, &["In", "NotIn"]), [value(rng), value(rng)]);
            json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": values }] })
        }
        _ => {
            let operator = one_of(rng, &["Exists", "DoesNotExist"]);
            json!({ "matchExpressions": [{ "key": key, "operator": operator }] })
        }
    }
}

fn random_peer(rng: &mut StdRng) -> Value {
    match rng.random_range(0..4) {
        0 => {
            let except = random_vec(rng, 1, |rng| {
                one_of(rng, &["10.244.1.0/24", "10.244.2.2/32"])
            });
            json!({ "ipBlock": { "cidr": one_of(rng, &["0.0.0.0/0", "10.244.0.0/16", "192.0.2.0/29"]), "except": except } })
        }
        1 => json!({ "podSelector": random_selector(rng) }),
        2 => json!({ "namespaceSelector": random_selector(rng) }),
        _ => {
            json!({ "namespaceSelector": random_selector(rng), "podSelector": random_selector(rng) })
        }
    }
}

fn random_rule(rng: &mut StdRng, peers: &str) -> Value {
    let ports = [
        json!({ "port": 80 }),
        json!({ "port": 80, "endPort": 6000 }),
        json!({ "port": "web" }),
        json!({ "port": "other" }),
        json!({ "protocol": "UDP" }),
        json!({ "protocol": "TCP" }),
    ];
    // The peers of a long list share one pod set.
    let max_peers = one_of(rng, &[2, 2, 2, 12]);
    json!({ peers: random_vec(rng, max_peers, random_peer), "ports": random_vec(rng, 2, |rng| one_of(rng, &ports)) })
}

fn random_spec(rng: &mut StdRng) -> Value {
    let mut spec = json!({ "podSelector": random_selector(rng) });
    if rng.random() {
        spec["ingress"] = random_vec(rng, 2, |rng| random_rule(rng, "from")).into();
    }
    if rng.random() {
        spec["egress"] = random_vec(rng, 2, |rng| random_rule(rng, "to")).into();
    }
    let types = [
        json!(["Ingress"]),
        json!(["Egress"]),
        json!(["Ingress", "Egress"]),
    ];
    if rng.random() {
        spec["policyTypes"] = one_of(rng, &types);
    }
    spec
}

/// Parses the JSON policy specs into the Kubernetes API's `NetworkPolicySpec` type.
fn typed(specs: &[(&str, Value)]) -> Vec<(String, NetworkPolicySpec)> {
    let typed = specs.iter().map(|(namespace, spec)| {
        let policy: NetworkPolicy =
            serde_json::from_value(json!({ "spec": spec })).expect("as the API has it");
        ((*namespace).to_owned(), policy.spec.unwrap_or_default())
    });
    typed.collect()
}

/// Scales down a test's count `all` to a twentieth. Returns `all` unchanged if the environment
/// variable `VIADUCT_TEST_FULL` is set, as it is in `./dev test all`.
fn scaled(all: usize) -> usize {
    std::env::var_os("VIADUCT_TEST_FULL").map_or(all.div_ceil(20), |_| all)
}

#[test]
fn random_policies_match_the_reference() {
    let mut rng = StdRng::seed_from_u64(1);
    let (mut open, mut closed) = (0, 0);
    for round in 0..scaled(4000) {
        let specs = random_vec(&mut rng, 3, |rng| {
            (one_of(rng, &["shop", "bank"]), random_spec(rng))
        });
        let typed = typed(&specs);
        let (cluster, policies) = (cluster(&specs), compiled(&specs));
        let all = || PODS.iter().map(|it| it.address).chain(OUTSIDE);
        for (client, server) in all().flat_map(|one| all().map(move |other| (one, other))) {
            for port in [80, 5432, 8080] {
                let said = reference_verdicts(&typed, client, server, port);
                let wanted = said.into_iter().all(|it| it.unwrap_or(true));
                let found = allows(&policies, client, server, port);
                assert_eq!(
                    found, wanted,
                    "{client} to {server}, port {port}: {specs:#?}"
                );
                if round % 40 == 0 && client != server {
                    let why = why_allows(&cluster, client, server, port);
                    assert_eq!(why, wanted, "{client} to {server}, port {port}: {specs:#?}");
                }
                *(if wanted { &mut open } else { &mut closed }) += 1;
            }
        }
    }
    assert!(open.min(closed) > scaled(50_000), "{open} {closed}");
}

/// Lists the allowed connections as `(pod, is_ingress, peer, port)`.
fn allowed_connections(policies: &Policies) -> Vec<(IpAddr, bool, IpAddr, u16)> {
    let mut allowed = Vec::new();
    let others = || PODS.iter().map(|it| it.address).chain(OUTSIDE);
    for (address, isolation) in &policies.isolated {
        for (is_ingress, rules) in [(true, &isolation.ingress), (false, &isolation.egress)] {
            for other in others().map(|it| it.parse().expect("an address")) {
                for port in [80, 5432, 8080] {
                    let accept = |it: &Arc<DirectionRules>| {
                        it.accepts(&policies.sets, other, Protocol::Tcp, port)
                    };
                    if rules.as_ref().is_some_and(accept) {
                        allowed.push((*address, is_ingress, other, port));
                    }
                }
            }
        }
    }
    allowed
}

#[test]
fn incremental_compile_matches_full_compile() {
    let mut rng = StdRng::seed_from_u64(2);
    let mut known = PolicyCompiler::default();
    let mut now = cluster(&[]);
    let mut sizes = 0;
    // Policies change every 20 rounds, so fewer rounds may select no pod at all.
    for round in 0..scaled(2_000).max(500) {
        let other = cluster(&random_vec(&mut rng, 3, |rng| {
            (one_of(rng, &["shop", "bank"]), random_spec(rng))
        }));
        // Pods change in most rounds. Policies and namespaces change occasionally.
        if round % 20 == 0 {
            now.policies.clone_from(&other.policies);
        }
        if round % 50 == 0 {
            now.namespaces = if rng.random() {
                other.namespaces
            } else {
                Objects::new()
            };
        }
        for _ in 0..rng.random_range(0..3) {
            let all: Vec<_> = other.pods.iter().collect();
            let ((name, pod), (_, model)) = (one_of(&mut rng, &all), one_of(&mut rng, &all));
            if rng.random_range(0..3) == 0 {
                now.pods.remove(name);
                continue;
            }
            let mut pod = Pod::clone(pod);
            pod.labels.clone_from(&model.labels);
            pod.ports.clone_from(&model.ports);
            // Two pods can briefly have the same address.
            if rng.random_range(0..4) == 0 {
                pod.addresses.clone_from(&model.addresses);
            }
            pod.host_network = rng.random_range(0..8) == 0;
            now.pods.insert(name.clone(), pod.into());
        }
        let kept = known.update(&now, "a");
        let anew = policies(&now, "a");
        assert!(
            kept.isolated.keys().eq(anew.isolated.keys()),
            "round {round}"
        );
        let wanted = allowed_connections(&anew);
        assert_eq!(allowed_connections(kept), wanted, "round {round}: {now:#?}");
        sizes += wanted.len();
    }
    assert!(sizes > scaled(3_000), "{sizes}");
}
