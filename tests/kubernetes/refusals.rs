//! Checks that nodes which did not see a second claim still refuse it.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::{
    AgentSetup, CLUSTER, Node, ObjectSource, TestAgent, Testbed, local_api_config, pod_prefixes,
    vtep_mac, wait_for,
};

const KEYS: &str = "policies = true\nservices = true\nexternal_ips = true\n";
const CONTESTED: &str = "198.51.100.1";

fn metadata(name: &str, year: u16) -> Value {
    let created = format!("{year}-01-01T00:00:00Z");
    json!({ "name": name, "namespace": "shop", "creationTimestamp": created })
}

/// Returns objects that all fit, or else the same after the oldest of each kind `is_edited`.
fn objects(is_edited: bool) -> Value {
    let policy = |name: &str, year: u16, rules: usize| {
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": metadata(name, year),
            "spec": { "podSelector": {}, "ingress": vec![json!({}); rules] },
        })
    };
    let service = |name: &str, year: u16, ip: &str| {
        let cluster_ip = format!("10.96.0.{}", year % 100);
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": metadata(name, year),
            "spec": { "clusterIP": cluster_ip, "ports": [{ "port": 80 }], "externalIPs": [ip] },
        })
    };
    let (rules, ip) = if is_edited {
        (500, CONTESTED)
    } else {
        (1, "198.51.100.2")
    };
    let mut policies = vec![policy("old", 2001, rules)];
    policies.extend(["a", "b", "c", "d"].map(|it| policy(it, 2002, 900)));
    json!({
        "networkpolicies": policies,
        "services": [service("old", 2001, ip), service("holder", 2002, CONTESTED)],
    })
}

/// Waits until the holder has its address, and exactly the `refused` objects have a problem.
fn await_refused(agent: &TestAgent, refused: &[&str]) {
    wait_for(&format!("{} to refuse {refused:?}", agent.name), || {
        let problems = agent.status().problems.into_iter();
        // The mock API server also lists the policies as those of other projects.
        let problems = problems.filter(|it| !it.text.contains("does not support"));
        let mut objects: Vec<_> = problems.filter_map(|it| it.object).collect();
        objects.retain(|it| it.contains(" shop/"));
        objects.sort();
        let mut frontends = agent.services().services.into_iter();
        let frontend = frontends.find(|it| it.address == format!("{CONTESTED}:80"));
        objects == refused && frontend.is_some_and(|it| it.service == "shop/holder")
    });
}

const EDITED: [&str; 2] = ["NetworkPolicy shop/old", "Service shop/old"];

fn start(bed: &Testbed, node: &Node, more: &str) -> TestAgent {
    let setup = AgentSetup {
        more,
        ..AgentSetup::default()
    };
    bed.agent_with(node, &[], &[], &setup)
}

fn node_object(bed: &Testbed, n: u8) -> Value {
    let metadata =
        json!({ "name": bed.node_name(n), "creationTimestamp": format!("200{n}-01-01T00:00:00Z") });
    json!({ "nodes": [{ "metadata": metadata, "spec": { "podCIDRs": pod_prefixes(n) } }] })
}

/// Returns the `[kubernetes]` table for an API server on the first node.
fn api_config(bed: &Testbed) -> String {
    let table = local_api_config(bed.directory.path());
    let kubeconfig = bed.directory.path().join("kubeconfig");
    let text = fs::read_to_string(&kubeconfig).expect("a kubeconfig");
    fs::write(&kubeconfig, text.replace("127.0.0.1", "192.0.2.1")).expect("written");
    table
}

/// Reads an annotation of the Node `name`.
fn annotation(client: &Node, name: &str, key: &str) -> Value {
    let url = format!("http://192.0.2.1:6443/api/v1/nodes/{name}");
    let (_, text) = client.namespace.curl(&[&url]).expect("a response");
    let node: Value = serde_json::from_str(&text).expect("a Node");
    node["metadata"]["annotations"][key].clone()
}

#[test]
fn an_older_node_advertises_no_mac_that_another_has() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let mut api = (nodes[0].namespace).api_server_at("192.0.2.1", &node_object(&bed, 1));
    api.apply(&node_object(&bed, 2));
    let more = api_config(&bed);
    let [mut older, mut holder] = nodes.each_ref().map(|it| start(&bed, it, &more));
    older.await_routes(&[2]);
    holder.await_routes(&[1]);
    let advertises = |n: u8| {
        let vtep = annotation(&nodes[0], &bed.node_name(1), "viaduct/vtep");
        vtep.to_string().contains(&vtep_mac(n))
    };
    let change_mac = |agent: &mut TestAgent, from: u8, to: u8| {
        agent.stop();
        agent.edit_config(&vtep_mac(from), &vtep_mac(to));
        agent.start();
    };
    change_mac(&mut older, 1, 2);
    wait_for("the conflict", || {
        older.problems_text().contains("it is this node's own")
    });
    // The agent compares its Node every second.
    sleep(Duration::from_secs(3));
    assert!(advertises(1));

    change_mac(&mut holder, 2, 3);
    wait_for("the released MAC", || advertises(2));
}

#[test]
fn a_node_that_joins_refuses_what_the_others_refuse() {
    let mut bed = Testbed::new();
    let [first, late] = [1, 2].map(|n| bed.node(n, 1));
    let mut api = first
        .namespace
        .api_server_at("192.0.2.1", &node_object(&bed, 1));
    api.apply(&objects(false));
    let more = api_config(&bed) + KEYS;
    let witness = start(&bed, &first, &more);
    await_refused(&witness, &[]);
    api.apply(&objects(true));
    await_refused(&witness, &EDITED);

    let listed = |n: u8| annotation(&first, &bed.node_name(n), "viaduct/refusals");
    let both = format!("version 1\nNetworkPolicy shop/old\nshop/old {CONTESTED}\n");
    wait_for("the first node's list", || listed(1) == both);
    api.apply(&node_object(&bed, 2));
    let joined = start(&bed, &late, &more);
    wait_for("the second node's list", || !listed(2).is_null());
    assert_eq!(listed(2), both);
    await_refused(&joined, &EDITED);

    api.apply(&objects(false));
    for (agent, n) in [(&witness, 1), (&joined, 2)] {
        await_refused(agent, &[]);
        wait_for("the list to go", || listed(n).is_null());
    }
}

fn write_manifests(bed: &Testbed, is_edited: bool) {
    let objects = objects(is_edited);
    let kinds = objects.as_object().expect("kinds").values();
    let all = kinds.flat_map(|it| it.as_array().expect("a list"));
    let all: Vec<_> = all.map(Value::to_string).collect();
    bed.manifest("all.yaml", &all.join("\n---\n"));
}

#[test]
fn refusals_of_manifests_survive_a_reboot() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let write = |is_edited| write_manifests(&bed, is_edited);
    write(false);
    let mut agent = start_with_manifests(&bed, &node);
    await_refused(&agent, &[]);
    write(true);
    await_refused(&agent, &EDITED);

    power_off(&mut agent);
    agent.start();
    await_refused(&agent, &EDITED);
}

#[test]
fn gossip_shows_a_new_node_who_holds_a_quota() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let (gossip, manifests) = (bed.gossip(1, CLUSTER), bed.manifests());
    let more = format!("{gossip}[kubernetes]\nmanifests = {manifests:?}\npolicies = true\n");
    let await_refused = |agent: &TestAgent, refused: &[&str]| {
        wait_for(&format!("{} to refuse {refused:?}", agent.name), || {
            let problems = agent.status().problems.into_iter();
            let mut objects: Vec<_> = problems.filter_map(|it| it.object).collect();
            objects.retain(|it| it.starts_with("NetworkPolicy "));
            objects == refused
        });
    };
    write_manifests(&bed, false);
    let first = start(&bed, &nodes[0], &more);
    write_manifests(&bed, true);
    await_refused(&first, &EDITED[..1]);
    let new = start(&bed, &nodes[1], &more);
    await_refused(&new, &EDITED[..1]);
    await_refused(&first, &EDITED[..1]);
}

/// Kills the agent, and removes the files that a reboot removes.
fn power_off(agent: &mut TestAgent) {
    agent.kill();
    let prefix = format!("{}.", agent.name);
    for entry in fs::read_dir(&agent.directory).expect("the runtime directory") {
        let entry = entry.expect("an entry");
        let path = entry.path();
        let is_of_test = path
            .extension()
            .is_some_and(|it| it == "toml" || it == "log");
        if entry.file_name().to_string_lossy().starts_with(&prefix) && !is_of_test {
            let removed = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            removed.expect("removed");
        }
    }
}

/// Waits until the agent has the Service at the ClusterIP `marker`. Returns the Services that it
/// serves at the contested IP.
fn served(agent: &TestAgent, marker: &str) -> Vec<String> {
    let at = |ip: &str| {
        let all = agent.services().services.into_iter();
        let all = all.filter(|it| it.address == format!("{ip}:80"));
        all.map(|it| it.service).collect::<Vec<_>>()
    };
    wait_for("the Services", || !at(marker).is_empty());
    at(CONTESTED)
}

#[test]
fn a_namespace_gains_nothing_by_overflowing_the_refusals() {
    let mut bed = Testbed::new();
    let [first, late] = [1, 2].map(|n| bed.node(n, 1));
    let mut api = (first.namespace).api_server_at("192.0.2.1", &node_object(&bed, 1));
    let service = |namespace: &str, name: &str, year: u16, ips: &[String]| {
        let mut metadata = metadata(name, year);
        metadata["namespace"] = namespace.into();
        let cluster_ip = format!("10.96.0.{}", year % 100);
        let spec =
            json!({ "clusterIP": cluster_ip, "ports": [{ "port": 80 }], "externalIPs": ips });
        json!({ "services": [{ "metadata": metadata, "spec": spec }] })
    };
    let contested = [CONTESTED.to_owned()];
    api.apply(&service("tenant", "old", 2001, &[]));
    api.apply(&service("shop", "holder", 2002, &contested));
    let more = api_config(&bed) + KEYS;
    let witness = start(&bed, &first, &more);
    assert_eq!(served(&witness, "10.96.0.2"), ["shop/holder"]);

    let many = (0..510).map(|n| format!("198.18.{}.{}", n / 200, n % 200 + 1));
    let many: Vec<_> = many.collect();
    api.apply(&service("tenant", "old", 2001, &contested));
    api.apply(&service("tenant", "a", 2003, &many));
    api.apply(&service("tenant", "b", 2004, &many));
    wait_for("a full list without the refusal", || {
        let list = annotation(&first, &bed.node_name(1), "viaduct/refusals");
        let list = list.as_str().unwrap_or_default();
        list.lines().count() > 500 && !list.contains("tenant/old")
    });
    api.apply(&node_object(&bed, 2));
    let joined = start(&bed, &late, &more);
    wait_for("the second node's list", || {
        !annotation(&first, &bed.node_name(2), "viaduct/refusals").is_null()
    });
    for agent in [&witness, &joined] {
        assert_eq!(served(agent, "10.96.0.4"), ["shop/holder"]);
    }
}

fn start_with_manifests(bed: &Testbed, node: &Node) -> TestAgent {
    // Gossip's state directory is not the runtime directory.
    let (gossip, manifests) = (bed.gossip(node.n, CLUSTER), bed.manifests());
    let manifests = manifests.display();
    let more = format!("{gossip}[kubernetes]\nmanifests = '{manifests}'\n{KEYS}");
    start(bed, node, &more)
}

/// Waits for the record of the holders, which follows gossip's join. Returns its path.
fn await_record(bed: &Testbed, agent: &TestAgent) -> PathBuf {
    let file = format!("{}.refused-addresses", agent.name);
    let path = bed.state().join(file);
    wait_for("the record of the holders", || path.exists());
    path
}

#[test]
fn an_edit_of_manifests_during_a_reboot_takes_no_ip() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    write_manifests(&bed, false);
    let mut agent = start_with_manifests(&bed, &node);
    assert_eq!(served(&agent, "10.96.0.2"), ["shop/holder"]);
    power_off(&mut agent);
    write_manifests(&bed, true);
    agent.start();
    assert_eq!(served(&agent, "10.96.0.2"), ["shop/holder"]);
}

#[test]
fn a_port_that_is_added_during_a_reboot_stays_with_its_holder() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let write = |ports: Value| {
        let mut services = objects(true)["services"].take();
        services[0]["spec"]["ports"] = ports;
        bed.manifest(
            "all.yaml",
            &format!("{}\n---\n{}", services[0], services[1]),
        );
    };
    write(json!([{ "port": 443 }]));
    let mut agent = start_with_manifests(&bed, &node);
    assert_eq!(served(&agent, "10.96.0.2"), ["shop/holder"]);
    let stored = fs::read_to_string(await_record(&bed, &agent)).expect("a record");
    power_off(&mut agent);
    write(json!([{ "name": "a", "port": 443 }, { "name": "b", "port": 80 }]));
    agent.start();
    assert_eq!(served(&agent, "10.96.0.2"), ["shop/holder"]);
    assert_eq!(stored, include_str!("../compat/version-1-held.refused"));
}

#[test]
fn a_node_that_missed_an_edit_of_manifests_serves_neither_claim() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    write_manifests(&bed, true);
    let mut agent = start_with_manifests(&bed, &node);
    for _ in 0..2 {
        assert_eq!(served(&agent, "10.96.0.2"), [""; 0]);
        wait_for("a problem with each Service", || {
            agent.problems_text().matches("which had it first").count() == 2
        });
        agent.kill();
        agent.start();
    }
    write_manifests(&bed, false);
    await_refused(&agent, &[]);
}

#[test]
fn an_upgrade_leaves_a_contested_ip_to_the_oldest_service() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    write_manifests(&bed, true);
    let mut agent = start_with_manifests(&bed, &node);
    let record = await_record(&bed, &agent);
    agent.kill();
    // Release 0.3.0 has no such file.
    fs::remove_file(record).expect("removed");
    for _ in 0..2 {
        agent.start();
        assert_eq!(served(&agent, "10.96.0.2"), ["shop/old"]);
        agent.kill();
    }
}

/// Returns the Node of node `n`, whose annotation has the VTEP MAC of node `mac`.
fn annotated(bed: &Testbed, n: u8, mac: u8) -> Value {
    let vtep = json!({ "addresses": [format!("192.0.2.{n}")], "vni": 1, "mac": vtep_mac(mac) });
    let mut object = node_object(bed, n)["nodes"][0].take();
    object["apiVersion"] = "v1".into();
    object["kind"] = "Node".into();
    object["metadata"]["annotations"] = json!({ "viaduct/vtep": vtep.to_string() });
    object
}

#[test]
fn an_older_nodes_annotation_takes_no_mac() {
    for uses_api in [false, true] {
        let mut bed = Testbed::new();
        let [node, _older, _holder] = [1, 2, 3].map(|n| bed.node(n, 1));
        let (mut source, mut agent) = ObjectSource::start(&bed, &node, uses_api, "");
        let mut annotate = |n, mac| source.put(&bed, "nodes", &annotated(&bed, n, mac));
        annotate(3, 3);
        for is_down in [false, true] {
            annotate(2, 2);
            agent.await_routes(&[2, 3]);
            if is_down {
                agent.kill();
            }
            annotate(2, 3);
            if is_down {
                agent.start();
            }
            agent.await_routes(&[3]);
            agent.kill();
            agent.start();
            agent.await_routes(&[3]);
        }
        // A released MAC goes to the other node.
        annotate(3, 4);
        agent.await_routes(&[2, 3]);
    }
}

#[test]
fn a_node_that_joins_leaves_a_mac_to_its_holder() {
    let mut bed = Testbed::new();
    let [first, _older, holder, late] = [1, 2, 3, 4].map(|n| bed.node(n, 1));
    let mut api = (first.namespace).api_server_at("192.0.2.1", &node_object(&bed, 1));
    api.apply(&json!({ "nodes": [annotated(&bed, 2, 2)] }));
    api.apply(&node_object(&bed, 3));
    let more = api_config(&bed);
    let [witness, holder] = [&first, &holder].map(|it| start(&bed, it, &more));
    witness.await_routes(&[2, 3]);
    holder.await_routes(&[1, 2]);

    api.apply(&json!({ "nodes": [annotated(&bed, 2, 3)] }));
    witness.await_routes(&[3]);
    let (copier, mac) = (bed.node_name(2), vtep_mac(3));
    let expected = format!("version 1\nNode {copier} MAC {mac},{mac}\n");
    for n in [1, 3] {
        wait_for("the witness's list", || {
            annotation(&first, &bed.node_name(n), "viaduct/refusals") == expected
        });
    }
    api.apply(&node_object(&bed, 4));
    start(&bed, &late, &more).await_routes(&[1, 3]);
    assert!(holder.status().ready);
}
