//! Tests that large policies and Services are enforced, and that one over a size limit is refused
//! alone.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use crate::common::{
    ObjectSource, TestAgent, Testbed, VtepAnnotation, address_echo_server, probe_addresses,
    reaches, wait_for,
};

fn cidrs(count: u32) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("{}/32", Ipv4Addr::from_bits(0xac10_0000 + 2 * n)))
}

/// Returns `count` even port numbers from 8000 up.
fn ports(count: u32) -> Vec<Value> {
    (0..count)
        .map(|n| json!({ "port": 8000 + 2 * n }))
        .collect()
}

fn policy(app: &str, ingress: &Value) -> String {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": app, "namespace": "shop" },
        "spec": { "podSelector": { "matchLabels": { "app": app } }, "ingress": ingress },
    });
    policy.to_string()
}

/// Returns a LoadBalancer Service with 500 ports and `ranges` source ranges.
fn service(name: &str, host: u8, ranges: u32) -> String {
    let mut ports = ports(500);
    for port in &mut ports {
        port["name"] = format!("p{}", port["port"]).into();
    }
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": name, "namespace": "shop" },
        "spec": {
            "type": "LoadBalancer", "clusterIP": format!("10.96.0.{host}"), "ports": ports,
            "selector": { "app": "web" }, "allocateLoadBalancerNodePorts": false,
            "loadBalancerSourceRanges": cidrs(ranges).collect::<Vec<_>>(),
        },
        "status": { "loadBalancer": { "ingress": [{ "ip": format!("198.51.100.{host}") }] } },
    });
    service.to_string()
}

fn is_refused(agent: &TestAgent, object: &str) -> bool {
    agent.status().problems.iter().any(|it| {
        it.object.as_deref() == Some(object)
            && it
                .effect
                .as_ref()
                .is_some_and(|it| it.contains("is refused"))
    })
}

#[test]
fn large_objects_are_enforced_and_oversized_ones_are_refused_alone() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pods = [("web", 2), ("db", 3), ("job", 4)].map(|(name, n)| bed.pod(&node, name, n));
    let [web, db, job] = &pods;
    bed.manifest(
        "nodes.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    let objects = pods.iter().zip(["web", "db", "job"]);
    let objects: String = objects.map(|(pod, app)| bed.pod_object(pod, app)).collect();
    bed.manifest("pods.yaml", &objects);
    let _servers = pods.each_ref().map(|it| address_echo_server(&it.namespace));
    let agent =
        bed.service_agent_with(&node, &[web, db, job], "services = true\npolicies = true\n");
    node.add_default_routes();
    wait_for("the pod network", || {
        reaches(&job.namespace, db) && reaches(&web.namespace, job)
    });

    // `db` accepts 1,000 blocks and all addresses except `job`, on 1,000 ports.
    let mut from: Vec<Value> = cidrs(1_000)
        .map(|cidr| json!({ "ipBlock": { "cidr": cidr } }))
        .collect();
    from.push(
        json!({ "ipBlock": { "cidr": "10.0.0.0/8", "except": [format!("{}/32", job.v4())] } }),
    );
    from.push(json!({ "ipBlock": { "cidr": "::/0", "except": [format!("{}/128", job.v6())] } }));
    let large = json!([{ "from": from, "ports": ports(1_000) }]);
    bed.manifest("large.json", &policy("db", &large));
    // Each of these rules would allow everything.
    let oversized = Value::from(vec![json!({}); 1_001]);
    bed.manifest("oversized.json", &policy("job", &oversized));
    bed.manifest("fits.json", &service("fits", 10, 500));
    bed.manifest("too-many-ranges.json", &service("big", 11, 501));

    wait_for("both refusals", || {
        is_refused(&agent, "NetworkPolicy shop/job") && is_refused(&agent, "Service shop/big")
    });
    wait_for("the Service that fits", || {
        probe_addresses(&db.namespace, "10.96.0.10", 8080).is_some()
    });
    wait_for("the exception", || !reaches(&job.namespace, db));
    wait_for("the isolation", || !reaches(&web.namespace, job));
    assert!(reaches(&web.namespace, db));
    assert!(!is_refused(&agent, "NetworkPolicy shop/db"));
    let table = node.namespace.agent_table();
    assert!(
        !table.contains("10.96.0.11"),
        "the refused Service has rules"
    );
    let range = cidrs(500).last().expect("a range").replace("/32", "");
    // The address is once in the policy's set, and once in the Service's.
    let words = table.split([' ', ',', '\t', '\n']);
    assert_eq!(words.filter(|it| *it == range).count(), 2);
}

#[test]
fn a_policy_that_outgrows_its_namespace_is_refused_alone() {
    for uses_api in [false, true] {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let (mut source, mut agent) =
            ObjectSource::start(&bed, &node, uses_api, "policies = true\n");
        let mut put = |name: &str, year: u16, rules: usize| {
            let text = policy(name, &vec![json!({}); rules].into());
            let mut object: Value = serde_json::from_str(&text).expect("JSON");
            object["metadata"]["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
            source.put(&bed, "networkpolicies", &object);
        };
        put("a", 2001, 1);
        for name in ["b", "c", "d"] {
            put(name, 2002, 1_000);
        }
        put("e", 2003, 900);
        // The objects take effect in their order, so this refusal follows the others' admission.
        put("f", 2004, 1_001);
        wait_for("the policies", || {
            is_refused(&agent, "NetworkPolicy shop/f")
        });
        put("a", 2001, 500);
        for marker in ["g", "h"] {
            // After a restart, this also waits for the API server's list to replace the cache.
            put(marker, 2005, 1_001);
            let marker = format!("NetworkPolicy shop/{marker}");
            wait_for("the grown policy to be refused", || {
                is_refused(&agent, &marker) && is_refused(&agent, "NetworkPolicy shop/a")
            });
            assert!(!is_refused(&agent, "NetworkPolicy shop/e"), "{marker}");
            agent.kill();
            agent.start();
        }
        put("a", 2001, 100);
        wait_for("room for the policy", || {
            !is_refused(&agent, "NetworkPolicy shop/a")
        });
    }
}
