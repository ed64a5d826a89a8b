//! Checks that a host with another Node's name, address, MAC or podCIDR takes nothing, and that it
//! alone is not ready.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::{
    AgentSetup, CLUSTER, Container, Node, ObjectSource, Runtime, TestAgent, Testbed,
    local_api_config, pod_prefixes, vtep_mac, wait_for,
};

/// Returns Node N, created in `year`, with the address and the VTEP MAC of the given nodes.
fn object(bed: &Testbed, n: u8, year: u16, address: u8, mac: u8) -> Value {
    let address = format!("192.0.2.{address}");
    let vtep = json!({ "addresses": [address], "vni": 1, "mac": vtep_mac(mac) });
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {
            "name": bed.node_name(n), "creationTimestamp": format!("{year}-01-01T00:00:00Z"),
            "annotations": { "viaduct/vtep": vtep.to_string() },
        },
        "spec": { "podCIDRs": pod_prefixes(n) },
        "status": { "addresses": [{ "type": "InternalIP", "address": address }] },
    })
}

fn await_state(agent: &TestAgent, problem: &str, is_ready: bool) {
    wait_for(&format!("{problem:?} with ready = {is_ready}"), || {
        agent.problems_text().contains(problem) && agent.status().ready == is_ready
    });
}

#[test]
fn a_host_with_a_live_nodes_name_leaves_its_node_alone() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let container = Container::new(&bed.namespace("web"));
    let original = object(&bed, 1, 2001, 9, 9);
    let mut api = node.namespace.api_server(&json!({ "nodes": [original] }));
    let setup = AgentSetup {
        more: &local_api_config(bed.directory.path()),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    let url = format!("http://127.0.0.1:6443/api/v1/nodes/{}", agent.name);
    let stored = || node.namespace.curl(&[&url]).expect("a response").1;
    await_state(&agent, "belongs to the machine at 192.0.2.9", false);
    let runtime = Runtime::new(&agent);
    let (_, error) = runtime.call("ADD", &container).failed();
    assert!(error.contains("192.0.2.9"), "{error}");
    // The agent compares its Node every second.
    sleep(Duration::from_secs(3));
    assert!(stored().contains(&vtep_mac(9)), "{}", stored());

    // The kubelet reports that the machine has moved.
    api.apply(&json!({ "nodes": [object(&bed, 1, 2001, 1, 9)] }));
    await_state(&agent, "", true);
    wait_for("the annotation", || stored().contains(&vtep_mac(1)));
    runtime.add(&container);
}

#[test]
fn only_the_second_node_with_an_address_or_a_mac_is_not_ready() {
    for (address, mac, what) in [(1, 2, "address"), (2, 1, "VTEP MAC")] {
        for (year, is_first) in [(2003, true), (2001, false)] {
            let mut bed = Testbed::new();
            let node = bed.node(1, 1);
            let nodes = [
                object(&bed, 1, 2002, 1, 1),
                object(&bed, 2, year, address, mac),
            ];
            let mut api = node.namespace.api_server(&json!({ "nodes": nodes }));
            let setup = AgentSetup {
                more: &local_api_config(bed.directory.path()),
                ..AgentSetup::default()
            };
            let agent = bed.agent_with(&node, &[], &[], &setup);
            if is_first {
                await_state(&agent, "it is this node's own", true);
                continue;
            }
            let lost = format!("node {} had the {what}", bed.node_name(2));
            await_state(&agent, &lost, false);
            api.apply(&json!({ "nodes": [object(&bed, 2, year, 2, 2)] }));
            await_state(&agent, "", true);
        }
    }
}

#[test]
fn an_older_node_takes_no_address_that_it_gets_later() {
    for uses_api in [false, true] {
        let mut bed = Testbed::new();
        let [node, _older, _holder] = [1, 2, 3].map(|n| bed.node(n, 1));
        let (mut source, mut agent) = ObjectSource::start(&bed, &node, uses_api, "");
        source.put(&bed, "nodes", &object(&bed, 3, 2002, 3, 3));
        for is_down in [false, true] {
            source.put(&bed, "nodes", &object(&bed, 2, 2001, 2, 2));
            agent.await_routes(&[2, 3]);
            if is_down {
                agent.kill();
            }
            source.put(&bed, "nodes", &object(&bed, 2, 2001, 3, 2));
            if is_down {
                agent.start();
            }
            agent.await_routes(&[3]);
            agent.kill();
            agent.start();
            agent.await_routes(&[3]);
        }
        // A dead Node may outlive its machine.
        let mut dead = object(&bed, 3, 2002, 3, 3);
        dead["status"]["conditions"] = json!([{ "type": "Ready", "status": "Unknown" }]);
        source.put(&bed, "nodes", &dead);
        agent.await_routes(&[2]);
    }
}

#[test]
fn an_older_node_takes_no_address_from_a_dead_nodes_successor() {
    for uses_api in [false, true] {
        let mut bed = Testbed::new();
        let [node, _older, _successor, _dead] = [1, 2, 3, 4].map(|n| bed.node(n, 1));
        let (mut source, mut agent) = ObjectSource::start(&bed, &node, uses_api, "");
        let [first, dead] = ["True", "Unknown"].map(|status| {
            let mut node = object(&bed, 4, 2003, 3, 4);
            node["status"]["conditions"] = json!([{ "type": "Ready", "status": status }]);
            node
        });
        source.put(&bed, "nodes", &dead);
        source.put(&bed, "nodes", &object(&bed, 2, 2001, 2, 2));
        agent.await_routes(&[2, 4]);
        source.put(&bed, "nodes", &object(&bed, 3, 2002, 3, 3));
        agent.await_routes(&[2, 3]);
        source.put(&bed, "nodes", &object(&bed, 2, 2001, 3, 2));
        agent.await_routes(&[3]);
        agent.kill();
        agent.start();
        agent.await_routes(&[3]);
        source.put(&bed, "nodes", &first);
        agent.await_routes(&[4]);
        source.put(&bed, "nodes", &dead);
        agent.await_routes(&[3]);
    }
}

#[test]
fn a_node_stays_ready_when_an_older_one_copies_its_address() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let nodes = [object(&bed, 1, 2002, 1, 1), object(&bed, 2, 2001, 2, 2)];
    let mut api = node.namespace.api_server(&json!({ "nodes": nodes }));
    let setup = AgentSetup {
        more: &local_api_config(bed.directory.path()),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    await_state(&agent, "", true);
    api.apply(&json!({ "nodes": [object(&bed, 2, 2001, 1, 2)] }));
    await_state(&agent, "it is this node's own", true);
}

#[test]
fn an_older_node_takes_no_pod_cidr_that_it_gets_later() {
    for uses_api in [false, true] {
        let mut bed = Testbed::new();
        let [node, _older, _holder] = [1, 2, 3].map(|n| bed.node(n, 1));
        let (mut source, mut agent) = ObjectSource::start(&bed, &node, uses_api, "");
        let mut older = object(&bed, 2, 2001, 2, 2);
        older["spec"] = json!({});
        source.put(&bed, "nodes", &older);
        source.put(&bed, "nodes", &object(&bed, 3, 2002, 3, 3));
        agent.await_routes(&[3]);

        older["spec"]["podCIDRs"] = json!(pod_prefixes(3));
        source.put(&bed, "nodes", &older);
        let refusal = format!("of node {} is not used", bed.node_name(2));
        await_state(&agent, &refusal, true);
        agent.stop();
        agent.start();
        await_state(&agent, &refusal, true);
        let routes = agent.query("routes").to_string();
        let has_route = |n| routes.contains(&format!("\"192.0.2.{n}\""));
        assert_eq!([2, 3].map(has_route), [false, true], "{routes}");
    }
}

/// Returns Node N without a creation time, with the podCIDRs and the VTEP MAC of the given nodes.
fn undated(bed: &Testbed, n: u8, prefixes: u8, mac: u8) -> String {
    let mut node = object(bed, n, 2001, n, mac);
    node["metadata"]["creationTimestamp"].take();
    node["spec"]["podCIDRs"] = json!(pod_prefixes(prefixes));
    node.to_string()
}

/// Starts an agent with the manifests and the tables in `more`.
fn start_with_manifests(bed: &Testbed, node: &Node, more: &str) -> TestAgent {
    let manifests = bed.manifests();
    let setup = AgentSetup {
        more: &format!(
            "{more}[kubernetes]\nmanifests = '{}'\n",
            manifests.display()
        ),
        ..AgentSetup::default()
    };
    bed.agent_with(node, &[], &[], &setup)
}

/// The new node's name sorts first, and it has no record of who came first.
#[test]
fn a_new_node_whose_manifest_copies_another_is_not_ready() {
    for (prefixes, mac, problem) in [(1, 2, "claimed 10.244.1.0/24"), (2, 1, "had the VTEP MAC")] {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        bed.manifest("holder.json", &undated(&bed, 2, prefixes, mac));
        bed.manifest("new.json", &undated(&bed, 1, 1, 1));
        let agent = start_with_manifests(&bed, &node, "");
        await_state(&agent, problem, false);
    }
}

/// Waits until `agent` routes node 2's podCIDRs to it, and has no route to node 1.
fn await_holder(agent: &TestAgent) {
    wait_for("routes to the holder", || {
        let routes = agent.routes().routes;
        routes.len() == 2 && routes.iter().all(|it| it.vtep == "192.0.2.2")
    });
}

#[test]
fn gossip_shows_a_new_node_who_holds_a_manifests_pod_cidr() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    for n in 1..=3 {
        bed.manifest(&format!("{n}.json"), &undated(&bed, n, n, n));
    }
    let gossip = bed.gossip(1, CLUSTER);
    let [mut copier, mut holder] = [0, 1].map(|it| start_with_manifests(&bed, &nodes[it], &gossip));
    copier.await_routes(&[2, 3]);
    copier.stop();
    bed.manifest("1.json", &undated(&bed, 1, 2, 1));
    copier.edit_config("10.244.1.0/24", "10.244.2.0/24");
    copier.edit_config("244:1::/64", "244:2::/64");
    copier.start();
    await_state(&copier, "claimed 10.244.2.0/24 first", false);
    let new = start_with_manifests(&bed, &nodes[2], &gossip);
    await_holder(&new);

    // A reinstallation leaves the holder no record, and makes its gossip claim the younger one.
    holder.stop();
    let cache = holder.directory.join(format!("{}.manifests", holder.name));
    fs::remove_dir_all(cache).expect("removed");
    for file in ["refused-objects", "claims", "records"] {
        fs::remove_file(bed.state().join(format!("{}.{file}", holder.name))).expect(file);
    }
    holder.start();
    await_state(&holder, "", true);
    await_state(&copier, "claimed 10.244.2.0/24 first", false);
    await_holder(&new);
}

#[test]
fn gossip_shows_a_new_node_who_holds_a_manifests_mac() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let container = Container::new(&bed.namespace("web"));
    let write = |n: u8, mac| {
        let node = object(&bed, n, 2000 + u16::from(n), n, mac);
        bed.manifest(&format!("{n}.json"), &node.to_string());
    };
    for n in 1..=3 {
        write(n, n);
    }
    let gossip = bed.gossip(2, CLUSTER);
    let holder = start_with_manifests(&bed, &nodes[1], &gossip);
    holder.await_routes(&[1, 3]);
    write(1, 2);
    holder.await_routes(&[3]);
    let new = start_with_manifests(&bed, &nodes[2], &gossip);
    // No pod starts with routes to the copier.
    Runtime::new(&new).add(&container);
    let routes = new.routes().routes;
    assert!(routes.iter().all(|it| it.vtep == "192.0.2.2"), "{routes:?}");
    await_holder(&new);
}
