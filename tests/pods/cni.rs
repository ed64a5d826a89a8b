//! Tests of the CNI plugin against real agents and the real kernel.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use viaduct_api::interfaces::InterfaceState;

use crate::common::{
    Container, Runtime, Testbed, addresses, assert_no_container_state, container_state, one_agent,
    plugin, two_agents, wait_for,
};

#[test]
fn add_and_del_take_effect_before_returning() {
    let mut bed = Testbed::new();
    let nodes = two_agents(&mut bed);
    let mut connected = Vec::new();
    for (node, agent) in &nodes {
        let inside = bed.namespace(&format!("c{}", node.n));
        let mut container = Container::new(&inside);
        container.arguments = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-0".into();
        let runtime = Runtime::new(agent);
        let result = runtime.add(&container);
        connected.push((inside, container, runtime, addresses(&result)));
        assert_eq!(agent.interface("shop/web-0").state, InterfaceState::Up);
    }
    let [(first, ..), (.., there)] = &connected[..] else {
        panic!("two")
    };
    // The very first packets arrive.
    for address in there {
        assert_eq!(first.ping(address, 1, 56), 1, "{address}");
    }
    assert!(
        nodes[0].1.traffic("underlay").tx_packets >= 2,
        "not by the kernel"
    );
    let (_, container, runtime, there) = &connected[0];
    runtime.del(container);
    assert_eq!(
        connected[1].0.ping(&there[0], 1, 56),
        0,
        "nothing reaches it"
    );
    for ((node, _), (inside, container, runtime, _)) in nodes.iter().zip(&connected) {
        runtime.del(container);
        assert_eq!(inside.run("ip -o link").lines().count(), 1, "only lo");
        runtime.del(container);
        assert_no_container_state(node);
    }
}

/// Checks the format of the ADD result for each CNI version, and also runs CHECK against each
/// result.
#[test]
fn result_format_matches_each_cni_version() {
    let mut bed = Testbed::new();
    let (_node, agent) = one_agent(&mut bed);
    let inside = bed.namespace("c");
    let container = Container::new(&inside);
    for version in ["0.3.1", "0.4.0", "1.0.0", "1.1.0"] {
        let runtime =
            Runtime::new(&agent).with(json!({ "cniVersion": version, "dns": { "domain": "x" } }));
        let result = runtime.add(&container);
        assert_eq!(result["cniVersion"], version);
        assert_eq!(result["dns"]["domain"], "x");
        let [host, inner] = &result["interfaces"].as_array().expect("interfaces")[..] else {
            panic!("{result}")
        };
        assert_eq!(
            (&inner["name"], &inner["sandbox"]),
            (&json!("eth0"), &json!(container.namespace))
        );
        assert!(host["sandbox"].is_null());
        assert_eq!(inner["mtu"].is_null(), version != "1.1.0");
        let ips = result["ips"].as_array().expect("addresses");
        assert_eq!(ips.len(), 2);
        for (ip, (family, length, gateway)) in ips
            .iter()
            .zip([("4", "/32", "169.254.1.1"), ("6", "/128", "fe80::1")])
        {
            assert_eq!(
                ip["version"].as_str(),
                version.starts_with('0').then_some(family)
            );
            assert!(ip["address"].as_str().expect("text").ends_with(length));
            assert_eq!(
                (&ip["gateway"], &ip["interface"]),
                (&json!(gateway), &json!(1))
            );
        }
        let checking = runtime.with(json!({ "prevResult": result }));
        if version == "0.3.1" {
            assert_eq!(checking.call("CHECK", &container).failed().0, 1);
        } else {
            checking.call("CHECK", &container).ok();
            inside.run("ip -6 route del default");
            let (code, why) = checking.call("CHECK", &container).failed();
            assert!(
                code >= 100 && why.contains("no route to ::/0"),
                "{code} {why}"
            );
        }
        runtime.del(&container);
    }
}

#[test]
fn failed_add_leaves_nothing() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let runtime = Runtime::new(&agent);
    let inside = bed.namespace("c");
    let container = Container::new(&inside);
    let fails = |runtime: &Runtime, container: &Container, code: u64, why: &str| {
        let (actual, text) = runtime.call("ADD", container).failed();
        assert!(text.contains(why) && actual == code, "{actual} {text}");
        assert_eq!(container_state(&node), [""; 0]);
    };
    inside.run("ip link add eth0 type veth peer name other");
    fails(&runtime, &container, 4, "has an interface eth0 already");
    inside.run("ip link del eth0");
    let gone = Container {
        namespace: "/run/netns/nonexistent".into(),
        ..container.clone()
    };
    fails(&runtime, &gone, 3, "cannot open the network namespace");
    let host = Container {
        namespace: format!("/run/netns/{}", node.namespace.name),
        ..container.clone()
    };
    fails(&runtime, &host, 4, "is the host's");
    fails(
        &runtime.with(json!({ "network": "blue" })),
        &container,
        7,
        "no network \"blue\"",
    );
    fails(
        &runtime.with(json!({ "mtu": 9000 })),
        &container,
        7,
        "at most 1450",
    );
    let with_capabilities = |what: Value| runtime.with(json!({ "runtimeConfig": what }));
    fails(
        &with_capabilities(json!({ "ips": ["192.0.2.77"] })),
        &container,
        7,
        "192.0.2.77",
    );
    fails(
        &with_capabilities(json!({ "mac": "x" })),
        &container,
        7,
        "not a MAC address",
    );
    // Here the agent rejects the pod after its interface has been created.
    fails(
        &with_capabilities(json!({ "bandwidth": { "egressRate": 5 } })),
        &container,
        7,
        "egress_rate",
    );
    runtime.add(&container);
    let (code, text) = runtime.call("ADD", &container).failed();
    assert!(
        code == 4 && text.contains("already connected"),
        "{code} {text}"
    );
    assert_eq!(inside.ping("169.254.1.1", 1, 56), 1, "it still is");
    // The container's namespace disappears before DEL, as under memory pressure.
    let dying = bed.namespace("dying");
    let dying_too = Container::new(&dying);
    runtime.add(&dying_too);
    dying.run("ip link del eth0");
    runtime.del(&Container {
        namespace: String::new(),
        ..dying_too
    });
    runtime.del(&container);
    assert_no_container_state(&node);
}

#[test]
fn ips_mac_and_bandwidth_capabilities_are_applied() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let inside = bed.namespace("c");
    let container = Container::new(&inside);
    let capabilities = json!({
        "ips": ["10.244.1.77/24", "fd00:10:244:1::77"], "mac": "02:00:00:00:07:07",
        "bandwidth": { "ingressRate": 8_000_000, "ingressBurst": i32::MAX, "egressRate": 4_000_000, "egressBurst": 0 },
    });
    let runtime = Runtime::new(&agent).with(json!({ "runtimeConfig": capabilities, "mtu": 1400 }));
    let result = runtime.add(&container);
    assert_eq!(addresses(&result), ["10.244.1.77", "fd00:10:244:1::77"]);
    let link = inside.run("ip link show eth0");
    assert!(
        link.contains("02:00:00:00:07:07") && link.contains("mtu 1400"),
        "{link}"
    );
    // tests/pods/bandwidth_limits.rs tests the limit itself.
    let qdiscs = node.namespace.run("tc qdisc");
    assert!(
        qdiscs.contains("rate 8Mbit") && qdiscs.contains("rate 4Mbit"),
        "{qdiscs}"
    );
    runtime.del(&container);
    let by_arguments = Container {
        arguments: "IgnoreUnknown=1;IP=10.244.1.78".into(),
        ..container
    };
    let result = Runtime::new(&agent).add(&by_arguments);
    assert_eq!(addresses(&result), ["10.244.1.78"]);
    runtime.del(&by_arguments);
    assert_no_container_state(&node);
}

#[test]
fn pod_labels_come_from_cni_args() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let container = Container {
        arguments: "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-1".into(),
        ..Container::new(&bed.namespace("c"))
    };
    let labelled = |labels: Value| {
        Runtime::new(&agent).with(json!({ "args": { "cni": { "labels": labels }, "other": 7 } }))
    };
    let wrong = labelled(json!({ "app": "web" }));
    let (_, refused) = wrong.call("ADD", &container).failed();
    assert!(refused.contains("args.cni.labels"), "{refused}");
    let runtime = labelled(json!([{ "key": "app", "value": "web" }]));
    runtime.add(&container);
    let mut interfaces = agent.interfaces().interfaces.into_iter();
    let interface = interfaces.find(|it| it.pod.as_deref() == Some("shop/web-1"));
    let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
    assert_eq!(interface.expect("its row").labels, Some(labels));
    runtime.del(&container);
    assert_no_container_state(&node);
}

#[test]
fn install_cni_requires_a_ready_agent() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let path = |name: &str| bed.directory.path().join(name);
    let (programs, networks) = (path("bin"), path("net.d"));
    let directory_flags = format!(
        "--bin-dir {} --conf-dir {}",
        programs.display(),
        networks.display()
    );
    let install = format!(
        "install-cni {directory_flags} --plugin {}",
        plugin().display()
    );
    node.namespace.run("ip link set eth0 down");
    wait_for("the underlay to be down", || !agent.status().ready);
    let (succeeded, output) = agent.command(&install);
    assert!(
        !succeeded && output.contains("not ready") && !networks.exists(),
        "{output}"
    );
    node.namespace.run("ip link set eth0 up");
    wait_for("the underlay", || agent.status().ready);
    let (succeeded, output) = agent.command(&format!("{install} -o json"));
    assert!(succeeded, "{output}");
    let output: Value = serde_json::from_str(&output).expect("JSON");
    let conflist = networks.join("05-viaduct.conflist");
    assert_eq!(output["configuration"].as_str(), conflist.to_str());
    let list = fs::read(conflist).expect("a configuration");
    let list: Value = serde_json::from_slice(&list).expect("JSON");
    let inside = bed.namespace("c");
    let container = Container::new(&inside);
    // Derive the plugin's configuration from the conflist, as a runtime does.
    let mut runtime = Runtime::new(&agent);
    runtime.config = list["plugins"][0].clone();
    let runtime = runtime.with(json!({ "cniVersion": list["cniVersion"], "name": list["name"] }));
    let installed = programs.join("viaduct-cni");
    Runtime::finish(runtime.start(&installed, "ADD", &container)).ok();
    Runtime::finish(runtime.start(&installed, "DEL", &container)).ok();
    let uninstall = std::process::Command::new(env!("CARGO_BIN_EXE_viaduct"))
        .arg("uninstall-cni")
        .args(directory_flags.split(' '))
        .status();
    assert!(uninstall.expect("it runs").success());
    let left = |directory: &Path| fs::read_dir(directory).expect("a directory").count();
    assert_eq!((left(&programs), left(&networks)), (0, 0));
}
