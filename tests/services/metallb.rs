//! Tests of Services that have MetalLB's annotations and addresses.

use serde_json::{Value, json};

use crate::common::{
    AgentSetup, TestAgent, Testbed, VtepAnnotation, address_echo_server, local_api_config,
    probe_addresses, wait_for,
};

const POOLS: &str = "services = true\n[load_balancer]\n\
    [[load_balancer.pools]]\nname = \"lan\"\naddresses = [\"192.0.2.100-192.0.2.120\"]\n\
    [[load_balancer.pools]]\nname = \"spare\"\naddresses = [\"192.0.2.130\"]\nauto = false\n";

/// Each Service's name, annotations and port, and the last byte of its IP under MetalLB and under
/// Viaduct. 0 stands for no IP.
const SERVICES: [(&str, &str, u16, u8, u8); 10] = [
    ("http", "allow-shared-ip=web", 80, 100, 100),
    ("https", "allow-shared-ip=web", 443, 100, 100),
    (
        "joins",
        "allow-shared-ip=web loadBalancerIPs=192.0.2.100",
        81,
        0,
        100,
    ),
    ("plain", "ip-allocated-from-pool=lan", 80, 107, 107),
    ("fixed", "loadBalancerIPs=192.0.2.111", 80, 0, 111),
    ("pooled", "address-pool=spare", 80, 0, 130),
    ("taken", "loadBalancerIPs=192.0.2.107", 81, 0, 0),
    ("typo", "loadBalancerIPs=192.0.2.1111", 80, 0, 0),
    ("typo-kept", "loadBalancerIPs=192.0.2", 80, 112, 112),
    ("no-pool", "address-pool=gone", 80, 113, 113),
];

fn service(prefix: &str, index: usize) -> Value {
    let (name, annotations, port, had, _) = SERVICES[index];
    let annotations = annotations.split(' ').filter_map(|it| it.split_once('='));
    let annotations: Value = annotations
        .map(|(key, value)| (format!("{prefix}/{key}"), value))
        .collect();
    let had = (had != 0).then(|| json!({ "ip": format!("192.0.2.{had}") }));
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": name, "namespace": "shop", "annotations": annotations },
        "spec": {
            "type": "LoadBalancer", "clusterIP": format!("10.96.0.{}", 10 + index),
            "ports": [{ "port": port, "targetPort": 8080 }], "selector": { "app": "web" },
        },
        "status": { "loadBalancer": { "ingress": Vec::from_iter(had) } },
    })
}

/// Returns the last byte of the load-balancer IP at which the agent serves a Service, or 0.
fn served_at(agent: &TestAgent, name: &str) -> u8 {
    let reply = agent.query(&format!("services shop/{name}")).to_string();
    let address = reply.split_once("\"192.0.2.");
    let last = address.and_then(|(_, rest)| rest.split_once(':')?.0.parse().ok());
    last.unwrap_or(0)
}

fn check_annotations(prefix: &str) {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    let client = bed.node(50, 1).namespace;
    let _servers = address_echo_server(&pod.namespace);
    let objects = bed.dual_stack_node(1, VtepAnnotation::Viaduct) + &bed.pod_object(&pod, "web");
    bed.manifest("nodes.yaml", &objects);
    let services = (0..SERVICES.len()).map(|index| service(prefix, index).to_string());
    bed.manifest("services.json", &services.collect::<Vec<_>>().join("\n"));
    let agent = bed.service_agent_with(&node, &[&pod], POOLS);
    wait_for("the allocation", || served_at(&agent, "http") != 0);
    for (name, _, port, _, expected) in SERVICES {
        assert_eq!(served_at(&agent, name), expected, "{name}");
        let address = format!("192.0.2.{expected}");
        wait_for(&format!("the client to reach {name}"), || {
            expected == 0 || probe_addresses(&client, &address, port).is_some()
        });
    }
    for text in [
        "shop/taken has no IPv4 address: it requests 192.0.2.107, which another Service uses",
        "shop/typo has no IPv4 address",
        "shop/typo-kept keeps 192.0.2.112",
        "shop/no-pool keeps 192.0.2.113",
    ] {
        wait_for(&format!("the status and the log to have {text:?}"), || {
            agent.problems_text().contains(text) && agent.log().contains(text)
        });
    }
}

#[test]
fn annotations_are_honoured_and_addresses_kept() {
    check_annotations("metallb.io");
}

#[test]
fn deprecated_annotations_are_honoured_and_addresses_kept() {
    check_annotations("metallb.universe.tf");
}

#[test]
fn a_request_that_cannot_be_met_is_an_event() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let mut taken = service("metallb.io", 6);
    taken["metadata"]["uid"] = "1234".into();
    let objects = json!({
        "nodes": [{
            "metadata": { "name": bed.node_name(1) }, "spec": { "podCIDRs": ["10.244.1.0/24"] },
        }],
        "services": [service("metallb.io", 3), taken],
    });
    let api = node.namespace.api_server(&objects);
    let more = local_api_config(bed.directory.path()) + POOLS;
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let _agent = bed.agent_with(&node, &[], &[], &setup);
    let event = api.await_event(|it| it["reason"] == "AddressIsMissing");
    assert_eq!(event["regarding"]["name"], "taken", "{event}");
    assert_eq!(event["regarding"]["uid"], "1234", "{event}");
    assert!(event["note"].to_string().contains("192.0.2.107"), "{event}");
}
