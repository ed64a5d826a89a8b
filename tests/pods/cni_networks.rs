//! Tests of containers in multiple networks, and of chaining with other CNI plugins.

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::common::{
    AgentSetup, Container, PLUGINS, Runtime, Testbed, addresses, assert_no_container_state,
    one_agent, one_agent_with,
};

/// Checks that two networks which use the same addresses stay isolated from each other, and that a
/// container can also join a third network.
#[test]
fn networks_are_isolated_and_container_can_join_several() {
    let mut bed = Testbed::new();
    let more = "[[networks]]\nname = \"blue\"\nvni = 7\npod_prefixes = [\"10.244.1.0/24\"]\ncluster_prefixes = [\"10.244.0.0/16\"]\n\
        [[networks]]\nname = \"green\"\nvni = 8\npod_prefixes = [\"10.99.1.0/24\"]\ncluster_prefixes = [\"10.99.0.0/16\"]\n";
    let setup = AgentSetup {
        more,
        ..AgentSetup::default()
    };
    let (node, agent) = one_agent_with(&mut bed, &setup);
    let runtime = Runtime::new(&agent);
    let blue = runtime.with(json!({ "name": "blue", "network": "blue" }));
    let green = runtime.with(json!({ "name": "green", "network": "green" }));
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| bed.namespace(name));
    let with_address = |runtime: &Runtime, address: &str| {
        runtime.with(json!({ "runtimeConfig": { "ips": [address] } }))
    };
    with_address(&runtime, "10.244.1.5").add(&Container::new(&a));
    with_address(&blue, "10.244.1.5").add(&Container::new(&b));
    with_address(&blue, "10.244.1.6").add(&Container::new(&c));
    assert_eq!(a.ping("10.244.1.6", 1, 56), 0, "another network's");
    assert_eq!(c.ping("10.244.1.5", 1, 56), 1, "the one of its own");
    let second = Container {
        interface: "net1".into(),
        ..Container::new(&a)
    };
    let result = green.add(&second);
    assert_eq!(
        result["routes"],
        json!([{ "dst": "10.99.0.0/16", "gw": "169.254.1.1" }])
    );
    let there = addresses(&green.add(&Container::new(&d)));
    assert_eq!(a.ping(&there[0], 1, 56), 1, "by its second interface");
    green.del(&second);
    assert_eq!(
        a.run("ip -o link").lines().count(),
        2,
        "the first one stays"
    );
    runtime.del(&Container::new(&a));
    blue.del(&Container::new(&b));
    blue.del(&Container::new(&c));
    green.del(&Container::new(&d));
    assert_no_container_state(&node);
}

#[test]
fn diagnostics_apply_policies_only_to_the_default_network() {
    let mut bed = Testbed::new();
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
                  metadata: {name: closed, namespace: shop}, spec: {podSelector: {}, \
                  policyTypes: [Ingress, Egress]}}\n";
    let object = |name: &str| {
        format!(
            "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: shop}}, \
             spec: {{nodeName: {}}}}}\n",
            bed.node_name(1)
        )
    };
    bed.manifest(
        "all.yaml",
        &[policy, &object("web"), &object("db")].concat(),
    );
    let more = format!(
        "[[networks]]\nname = 'blue'\nvni = 7\npod_prefixes = ['10.99.1.0/24']\n\
         cluster_prefixes = ['10.99.0.0/16']\n[kubernetes]\nmanifests = '{}'\npolicies = true\n",
        bed.manifests().display()
    );
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let (_node, agent) = one_agent_with(&mut bed, &setup);
    let runtime = Runtime::new(&agent);
    let blue = runtime.with(json!({ "name": "blue", "network": "blue" }));
    let [web, _db] = ["web", "db"].map(|name| {
        let inside = bed.namespace(name);
        let mut container = Container::new(&inside);
        container.arguments = format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}");
        runtime.add(&container);
        container.interface = "net1".into();
        blue.add(&container);
        inside
    });
    web.await_ping("10.99.1.3");
    assert_eq!(web.ping("10.244.1.3", 1, 56), 0);
    for (subnet, passes) in [("10.99.1", true), ("10.244.1", false)] {
        let (from, to) = (format!("{subnet}.2"), format!("{subnet}.3"));
        for command in [
            format!("explain --from {from} --to {to} --dport 80"),
            format!("policy why {from} {to} 80"),
            format!("policy why shop/web {to} 80"),
        ] {
            let (_, output) = agent.command(&command);
            assert!(!output.starts_with("error"), "{command}: {output}");
            assert_eq!(output.starts_with("denied"), !passes, "{command}: {output}");
        }
    }
}

/// Checks that Viaduct's CNI plugin can be chained with other plugins and can delegate IPAM. The
/// test uses the reference plugins `host-local`, `tuning` and `loopback`.
#[test]
fn chains_with_reference_plugins_and_delegates_ipam() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let inside = bed.namespace("c");
    let container = Container::new(&inside);
    let state = bed.directory.path().join("addresses");
    let ranges = json!([[{ "subnet": "10.244.1.0/24", "rangeStart": "10.244.1.50" }]]);
    let runtime = Runtime::new(&agent).with(json!({
        "cniVersion": "1.0.0", "ipam": { "type": "host-local", "dataDir": state, "ranges": ranges },
    }));
    let result = runtime.add(&container);
    assert_eq!(addresses(&result), ["10.244.1.50"]);
    let tuning = runtime.with(json!({
        "type": "tuning", "prevResult": result, "sysctl": { "net.ipv4.conf.eth0.arp_notify": "1" }, "mtu": 1300,
    }));
    let path = Path::new(PLUGINS).join("tuning");
    let tuned = Runtime::finish(tuning.start(&path, "ADD", &container)).ok();
    assert_eq!(addresses(&tuned), ["10.244.1.50"]);
    assert!(inside.run("ip link show eth0").contains("mtu 1300"));
    let checking = runtime.with(json!({ "prevResult": tuned }));
    checking.call("CHECK", &container).ok();
    let reserved = || {
        let all = fs::read_dir(state.join("pods")).expect("its directory");
        let names = all.flatten().map(|it| it.file_name());
        names
            .filter(|it| it.to_string_lossy().starts_with("10."))
            .count()
    };
    runtime.del(&container);
    assert_eq!(reserved(), 0, "released there, too");
    // GC also releases a forgotten container's address. This time the plugin runs after another
    // one.
    let nothing = json!({ "cniVersion": "1.1.0", "cni.dev/valid-attachments": [] });
    let loopback = Container {
        interface: "lo".into(),
        ..container.clone()
    };
    let before = Path::new(PLUGINS).join("loopback");
    let before = Runtime::finish(runtime.start(&before, "ADD", &loopback)).ok();
    let behind = runtime.with(json!({ "prevResult": before }));
    let result = behind.add(&container);
    let interfaces = result["interfaces"].as_array().expect("interfaces");
    assert!(interfaces.len() == 3 && interfaces[0]["name"] == "lo");
    let ips = result["ips"].as_array().expect("addresses");
    let last = ips.last().expect("one");
    assert_eq!((&last["interface"], reserved()), (&json!(2), 1));
    let newest = runtime.with(nothing);
    newest.call("STATUS", &container).ok();
    newest.call("GC", &container).ok();
    assert_eq!(reserved(), 0, "released by GC");
    assert_no_container_state(&node);
}
