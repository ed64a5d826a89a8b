//! Tests ClusterNetworkPolicies combined with NetworkPolicies, against a reference implementation
//! that reads their JSON.

use viaduct_model::{GrantedPod, ObjectName};

use super::*;

/// The name and address of the only test node that has labels.
const NODE: (&str, &str) = ("edge", "192.0.2.9");

/// Builds the test cluster, and adds ClusterNetworkPolicies with the `cluster_wide` specs.
fn with_cluster_wide(specs: &[(&str, Value)], cluster_wide: &[Value]) -> Cluster {
    let mut items = vec![json!({
        "apiVersion": "v1", "kind": "Node", "metadata": { "name": NODE.0, "labels": { "app": "web" } },
        "status": { "addresses": [{ "type": "InternalIP", "address": NODE.1 }] },
    })];
    items.extend(cluster_wide.iter().enumerate().map(|(number, spec)| {
        json!({
            "apiVersion": "policy.networking.k8s.io/v1beta1", "kind": "ClusterNetworkPolicy",
            "metadata": { "name": format!("policy-{number}") }, "spec": spec,
        })
    }));
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    let more = viaduct_kubernetes::decode_manifest(&list.to_string()).expect("sound");
    let mut all = cluster(specs);
    all.nodes = all.nodes.union(more.nodes);
    all.cluster_policies = more.cluster_policies;
    all
}

fn selected(selector: &Value, labels: &BTreeMap<String, String>) -> bool {
    let selector = serde_json::from_value(selector.clone()).expect("a selector");
    selects(&selector, labels)
}

fn namespace(pod: &FixturePod) -> BTreeMap<String, String> {
    let mut all = BTreeMap::from([(
        "kubernetes.io/metadata.name".to_owned(),
        pod.namespace.to_owned(),
    )]);
    if pod.namespace == "bank" {
        all.insert("team".into(), "money".into());
    }
    all
}

/// Returns whether `end`, which is the subject or a peer of a ClusterNetworkPolicy, selects
/// `address`.
fn selects_address(end: &Value, address: &str) -> bool {
    let pod = PODS.iter().find(|it| it.address == address);
    if let Some(networks) = end["networks"].as_array() {
        let address: IpAddr = address.parse().expect("an address");
        let mut networks = networks.iter().map(|it| it.as_str().expect("a text"));
        return networks.any(|it| it.parse::<IpNet>().expect("a prefix").contains(&address));
    }
    if end["nodes"].is_object() {
        let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let other = address == super::NODE[0] && selected(&end["nodes"], &BTreeMap::new());
        return other || address == NODE.1 && selected(&end["nodes"], &labels);
    }
    pod.is_some_and(|pod| {
        if end["namespaces"].is_object() {
            return selected(&end["namespaces"], &namespace(pod));
        }
        let pods = &end["pods"];
        selected(&pods["namespaceSelector"], &namespace(pod))
            && selected(&pods["podSelector"], &labels(pod))
    })
}

fn has_protocol(protocols: &Value, server: &str, port: u16) -> bool {
    let Some(protocols) = protocols.as_array() else {
        return true;
    };
    protocols.iter().any(|it| {
        if it["destinationNamedPort"] == "web" {
            let server = PODS.iter().find(|it| it.address == server);
            return server.is_some_and(|it| it.web == Some(port));
        }
        let (at, port) = (&it["tcp"]["destinationPort"], u64::from(port));
        let range = &at["range"];
        at["number"] == port
            || (range.is_object()
                && (range["start"].as_u64()..=range["end"].as_u64()).contains(&Some(port)))
    })
}

/// Returns the action of the first rule in `tier` that matches the connection.
fn tier_action(
    specs: &[Value],
    tier: &str,
    ingress: bool,
    (client, server, port): (&str, &str, u16),
) -> Option<String> {
    let (own, other) = if ingress {
        (server, client)
    } else {
        (client, server)
    };
    let here = PODS.iter().any(|it| it.address == own && it.node == "a");
    let mut specs: Vec<&Value> = specs.iter().filter(|it| it["tier"] == tier).collect();
    specs.sort_by_key(|it| it["priority"].as_i64());
    let about = specs
        .iter()
        .filter(|it| here && selects_address(&it["subject"], own));
    let (rules, peers) = if ingress {
        ("ingress", "from")
    } else {
        ("egress", "to")
    };
    let mut rules = about.flat_map(|it| it[rules].as_array().expect("rules"));
    let rule = rules.find(|rule| {
        let mut ends = rule[peers].as_array().expect("peers").iter();
        ends.any(|it| selects_address(it, other)) && has_protocol(&rule["protocols"], server, port)
    });
    rule.map(|it| it["action"].as_str().expect("an action").to_owned())
}

fn random_end(rng: &mut StdRng) -> Value {
    if rng.random() {
        return json!({ "namespaces": random_selector(rng) });
    }
    json!({ "pods": { "namespaceSelector": random_selector(rng), "podSelector": random_selector(rng) } })
}

fn random_rules(rng: &mut StdRng, peers: &str) -> Vec<Value> {
    let protocols = [
        json!({ "tcp": { "destinationPort": { "number": 80 } } }),
        json!({ "tcp": { "destinationPort": { "range": { "start": 80, "end": 6000 } } } }),
        json!({ "udp": { "destinationPort": { "number": 8080 } } }),
        json!({ "destinationNamedPort": "web" }),
    ];
    random_vec(rng, 3, |rng| {
        let end = match rng.random_range(0..6) {
            0 if peers == "to" => {
                json!({ "networks": [one_of(rng, &["10.244.0.0/16", "192.0.2.0/24"])] })
            }
            1 if peers == "to" => json!({ "nodes": random_selector(rng) }),
            _ => random_end(rng),
        };
        let mut rule = json!({ "action": one_of(rng, &["Accept", "Deny", "Pass"]), peers: [end, random_end(rng)] });
        if rng.random() {
            rule["protocols"] = json!([one_of(rng, &protocols)]);
        }
        rule
    })
}

#[test]
fn random_tiers_match_the_reference() {
    let mut rng = StdRng::seed_from_u64(3);
    let (mut open, mut closed) = (0, 0);
    for round in 0..scaled(3000) {
        let specs = random_vec(&mut rng, 2, |rng| {
            (one_of(rng, &["shop", "bank"]), random_spec(rng))
        });
        let mut priority = 0;
        let count = rng.random_range(1..=3);
        let cluster_wide: Vec<Value> = (0..count)
            .map(|_| {
                priority += rng.random_range(1..9);
                json!({
                    "tier": one_of(&mut rng, &["Admin", "Baseline"]), "priority": 100 - priority, "subject": random_end(&mut rng),
                    "ingress": random_rules(&mut rng, "from"), "egress": random_rules(&mut rng, "to"),
                })
            })
            .collect();
        let typed = typed(&specs);
        let cluster = with_cluster_wide(&specs, &cluster_wide);
        let policies = policies(&cluster, "a");
        let all = || PODS.iter().map(|it| it.address).chain(OUTSIDE);
        for (client, server) in all().flat_map(|one| all().map(move |other| (one, other))) {
            for port in [80, 5432, 8080] {
                let asked = (client, server, port);
                let own = reference_verdicts(&typed, client, server, port);
                let may = |ingress: bool, own: Option<bool>| {
                    let decided = |tier| tier_action(&cluster_wide, tier, ingress, asked);
                    match decided("Admin").as_deref() {
                        Some("Accept") => true,
                        Some("Deny") => false,
                        _ => own.unwrap_or_else(|| decided("Baseline").as_deref() != Some("Deny")),
                    }
                };
                let wanted = may(true, own[0]) && may(false, own[1]);
                let found = allows(&policies, client, server, port);
                let objects = || format!("{asked:?}: {specs:#?} {cluster_wide:#?}");
                assert_eq!(found, wanted, "{}", objects());
                if round % 40 == 0 && client != server && client != NODE.1 {
                    let why = why_allows(&cluster, client, server, port);
                    assert_eq!(why, wanted, "why {}", objects());
                }
                *(if wanted { &mut open } else { &mut closed }) += 1;
            }
        }
    }
    assert!(open.min(closed) > scaled(50_000), "{open} {closed}");
}

/// Tests that rules with unknown fields or actions fail closed. Such rules can come from a later
/// API version, or from invalid manifest files.
#[test]
fn unsupported_rules_fail_closed() {
    let policy = |subject: Value, action: &str, peer: Value| {
        let spec = json!({
            "tier": "Admin", "priority": 1, "subject": subject, "ingress": [{ "action": action, "from": [peer] }],
        });
        let cluster = with_cluster_wide(&[], &[spec]);
        let mistakes = cluster.cluster_policies["policy-0"].mistakes.len();
        (policies(&cluster, "a"), mistakes)
    };
    let everybody = || json!({ "namespaces": {} });
    let is_open = |it: &Policies| allows(it, "10.244.2.1", "10.244.1.1", 80);
    let (sound, mistakes) = policy(everybody(), "Accept", everybody());
    assert!(is_open(&sound) && mistakes == 0);
    let unknown = || json!({ "moons": {} });
    for (action, open) in [
        ("Accept", true),
        ("Deny", false),
        ("Pass", false),
        ("Log", false),
    ] {
        let (found, mistakes) = policy(everybody(), action, unknown());
        assert_eq!((is_open(&found), mistakes), (open, 1), "{action}");
    }
    let (found, mistakes) = policy(unknown(), "Deny", everybody());
    assert!(is_open(&found) && mistakes == 1, "a policy about nobody");
}

#[test]
fn deny_rules_cover_the_granted_sources_of_their_peers() {
    let peer = |app: &str| {
        let labels = json!({ "matchLabels": { "app": app } });
        json!([{ "pods": { "namespaceSelector": {}, "podSelector": labels } }])
    };
    let deny_all = json!({ "action": "Deny", "from": [{ "namespaces": {} }] });
    let rule = |action: &str, app: &str| json!({ "action": action, "from": peer(app) });
    for (rules, is_open) in [
        (json!([rule("Deny", "db")]), false),
        (json!([rule("Deny", "web")]), true),
        (json!([rule("Pass", "db"), deny_all]), true),
        (json!([rule("Pass", "web"), deny_all]), false),
    ] {
        let spec = json!({
            "tier": "Admin", "priority": 1, "subject": { "namespaces": {} }, "ingress": rules,
        });
        let mut cluster = with_cluster_wide(&[], &[spec]);
        let name = |name: &str, namespace: &str| ObjectName {
            namespace: namespace.into(),
            name: name.into(),
        };
        // This pod has the gateway address of node `b`.
        cluster.pods.remove(&name("pod-3", "shop"));
        let mut compiler = PolicyCompiler::default();
        compiler.update(&cluster, "a");
        // A pod with the label `app: db` on node `b`. The second prefix has that node's address.
        let db = name("pod-4", "bank");
        let prefixes = ["10.8.0.0/24", "192.0.2.0/24"].map(|it| it.parse().expect("a prefix"));
        let granted = GrantedPod {
            pod: Arc::clone(&cluster.pods[&db]),
            name: db,
            prefixes: prefixes.to_vec(),
        };
        cluster.granted_pods = vec![granted].into();
        let found = compiler.update(&cluster, "a");
        for (client, wanted) in [
            ("10.8.0.2", is_open),
            ("10.244.2.1", is_open),
            ("10.8.1.2", true),
            ("192.0.2.2", true),
        ] {
            let verdicts = [
                allows(found, client, "10.244.1.1", 80),
                why_allows(&cluster, client, "10.244.1.1", 80),
            ];
            assert_eq!(verdicts, [wanted; 2], "{client} under {rules}");
        }
    }
}
