//! Policies from an API server, which also relays the claims of nodes without gossip.

use std::fs;

use serde_json::{Value, json};

use super::rig::{
    KEYS, NODES, PORT, await_gateways, await_no_gateway, await_problem, await_sources, on_nodes,
    policy, setup, with_ip,
};
use crate::common::{Pod, Testbed, TopologyBuilder, local_api_config, pod_prefixes};

const POLICIES: &str = "ciliumegressgatewaypolicies";

fn node_object(bed: &Testbed, n: u8, role: &str) -> Value {
    let ips = NODES[usize::from(n) - 1].map(|it| json!({ "type": "InternalIP", "address": it }));
    json!({
        "metadata": { "name": bed.node_name(n), "labels": { "role": role } },
        "spec": { "podCIDRs": pod_prefixes(n) }, "status": { "addresses": ips },
    })
}

fn pod_object(bed: &Testbed, pod: &Pod, app: &str) -> Value {
    json!({
        "metadata": { "name": app, "namespace": "shop", "labels": { "app": app } },
        "spec": { "nodeName": bed.node_name(pod.n) },
        "status": { "podIPs": [{ "ip": pod.v4() }, { "ip": pod.v6() }] },
    })
}

#[test]
fn claims_pass_through_nodes_and_an_invalid_policy_fails_closed_alone() {
    let mut hosts = TopologyBuilder::<2>::new();
    let app = hosts.bed.pod(&hosts.nodes[0], "app", 2);
    let other = hosts.bed.pod(&hosts.nodes[0], "other", 3);
    let (bed, directory) = (&hosts.bed, hosts.bed.directory.path());
    let _server = hosts.outside.serve("outside", &[PORT]);
    // The API server has an address of its own, because no policy selects traffic to one.
    hosts.outside.run("ip address add 192.0.2.60/24 dev eth0");
    let objects = json!({
        "nodes": [node_object(bed, 1, "worker"), node_object(bed, 2, "gateway")],
        "pods": [pod_object(bed, &app, "app"), pod_object(bed, &other, "other")],
        POLICIES: [policy(&[on_nodes("gateway")])],
    });
    let mut api = hosts.outside.api_server_at("192.0.2.60", &objects);

    let more = local_api_config(directory) + KEYS + "policies = true\n";
    let kubeconfig = directory.join("kubeconfig");
    let text = fs::read_to_string(&kubeconfig).expect("a kubeconfig");
    fs::write(&kubeconfig, text.replace("127.0.0.1", "192.0.2.60")).expect("written");
    let first = bed.agent_with(&hosts.nodes[0], &[&app, &other], &[], &setup(&more));
    let second = bed.agent_with(&hosts.nodes[1], &[], &[], &setup(&more));
    await_sources("with claims on Nodes", &app.namespace, NODES[1]);
    await_sources("an unselected pod", &other.namespace, NODES[0]);

    // Node 1 has the better rank, and must respect the claim on the other Node.
    api.apply(&json!({ "nodes": [node_object(bed, 1, "gateway")] }));
    let mut invalid = policy(&[with_ip("not-an-address")]);
    invalid["metadata"] = json!({ "name": "mistyped", "uid": "1234" });
    invalid["spec"]["selectors"][0]["podSelector"]["matchLabels"]["app"] = "other".into();
    api.apply(&json!({ POLICIES: [invalid] }));
    await_problem(&first, &["mistyped"]);
    await_no_gateway(&first, &other.namespace);
    api.await_event(|it| it["regarding"]["name"] == "mistyped");
    for agent in [&first, &second] {
        await_gateways(bed, agent, &[2]);
    }
    await_sources("beside an invalid policy", &app.namespace, NODES[1]);

    api.apply(&json!({ "nodes": [node_object(bed, 2, "worker")] }));
    await_gateways(bed, &second, &[1]);
    await_sources("after the holder lost its label", &app.namespace, NODES[0]);
}
