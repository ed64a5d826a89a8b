//! Tests of IPAM: single-family networks, address exhaustion and addresses moved between nodes.

use std::fs;

use serde_json::json;
use viaduct_api::status::PodPrefix;

use crate::common::Transport::Udp;
use crate::common::{
    self, AgentSetup, Container, LONG_HEARTBEAT, Runtime, Testbed, addresses,
    assert_no_container_state, one_agent_with, socket_address, wait_for,
};

/// Starts a node whose second network has the pod prefixes `prefixes`. Returns the node, its agent,
/// and a simulated container runtime for that network.
fn with_network(
    bed: &mut Testbed,
    prefixes: &str,
    cool_down: u32,
) -> (common::Node, common::TestAgent, Runtime) {
    let more = format!(
        "[[networks]]\nname = \"blue\"\nvni = 7\npod_prefixes = [{prefixes}]\n\
         cluster_prefixes = [\"10.99.0.0/16\", \"fd00:99:1::/48\"]\n"
    );
    let workers =
        format!("{LONG_HEARTBEAT}\nmax_pods = 16\n[containers]\ncool_down_s = {cool_down}");
    let setup = AgentSetup {
        workers: &workers,
        more: &more,
        ..AgentSetup::default()
    };
    let (node, agent) = one_agent_with(bed, &setup);
    let runtime = Runtime::new(&agent).with(json!({ "network": "blue" }));
    (node, agent, runtime)
}

#[test]
fn network_may_be_single_family() {
    for (prefix, address, other) in [
        ("\"10.99.1.0/24\"", "10.99.1.2", "-6"),
        ("\"fd00:99:1:1::/64\"", "fd00:99:1:1::2", "-4"),
    ] {
        let mut bed = Testbed::new();
        let (node, _agent, runtime) = with_network(&mut bed, prefix, 0);
        let [one, two] = ["a", "b"].map(|name| bed.namespace(name));
        let result = runtime.add(&Container::new(&one));
        assert_eq!(addresses(&result), [address]);
        let there = addresses(&runtime.add(&Container::new(&two)));
        assert_eq!(one.ping(&there[0], 1, 56), 1, "the first packet arrives");
        let routes = one.run(&format!("ip {other} route show default"));
        assert_eq!(routes, "", "no default route without an address");
        // The underlay's MTU minus the tunnel overhead.
        let link = one.run("ip link show eth0");
        assert!(link.contains("mtu 1450"), "{link}");
        assert_eq!(result["interfaces"][1]["mtu"], 1450);
        runtime.del(&Container::new(&one));
        runtime.del(&Container::new(&two));
        assert_no_container_state(&node);
    }
}

#[test]
fn address_exhaustion_is_reported() {
    let mut bed = Testbed::new();
    // From 10.99.1.2 to 10.99.1.6.
    let (_node, agent, runtime) = with_network(&mut bed, "\"10.99.1.0/29\"", 3600);
    let insides: Vec<_> = (0..6).map(|n| bed.namespace(&format!("c{n}"))).collect();
    let containers: Vec<_> = insides.iter().map(Container::new).collect();
    let no_container = Container::none();
    let (last, first) = containers.split_last().expect("six");
    for container in first {
        runtime.call("STATUS", &no_container).ok();
        runtime.add(container);
    }
    let pod_prefixes = || agent.status().networks[1].pod_prefixes.clone();
    let exhausted = PodPrefix {
        prefix: "10.99.1.0/29".to_owned(),
        addresses: 5,
        free: 0,
        cooling_down: 0,
    };
    assert_eq!(pod_prefixes(), [exhausted]);
    for cooling in [0, 1] {
        let why =
            format!("all 5 pod addresses in this node's 10.99.1.0/29 are taken, {cooling} of them");
        for (verb, about, code) in [("ADD", last, 11), ("STATUS", &no_container, 50)] {
            let (actual, text) = runtime.call(verb, about).failed();
            assert!(
                actual == code && text.contains(&why),
                "{verb}: {actual} {text}"
            );
        }
        let status = agent.status();
        let problems = status.problems;
        let is_reported = problems.iter().any(|it| it.text.contains(&why));
        assert!(is_reported && status.ready, "{problems:?}");
        runtime.del(&first[0]);
    }
    assert_eq!(pod_prefixes()[0].cooling_down, 1);
}

/// A container keeps its address when it moves to another node. The node that owns the address
/// delegates the address to the new node.
#[test]
fn moved_container_keeps_its_address() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let [mut home, mut new, third] = nodes
        .each_ref()
        .map(|node| bed.gossiping_agent(node, &[], 1));
    third.await_routes(&[1, 2]);
    home.await_routes(&[2, 3]);
    new.await_routes(&[1, 3]);
    let names = ["mover", "there", "client", "home"];
    let [mover, there, client, stays] = names.map(|name| bed.namespace(name));
    let at = Runtime::new;
    at(&third).add(&Container::new(&client));
    at(&home).add(&Container::new(&stays));
    let moving = addresses(&at(&home).add(&Container::new(&mover)));
    let reached = |from: &common::Namespace| {
        for address in &moving {
            assert_eq!(from.ping(address, 3, 56), 3, "{address}");
        }
    };
    let brings =
        |agent: &common::TestAgent| at(agent).with(json!({ "runtimeConfig": { "ips": moving } }));
    let refuses = |runtime: Runtime, container: &Container, why: &str| {
        let (_, text) = runtime.call("ADD", container).failed();
        assert!(text.contains(why), "{text}");
    };
    let twin = Container::new(&there);
    let undelegated = "which has not delegated it";
    refuses(brings(&new), &twin, undelegated);
    new.kill();
    new.start();
    new.await_routes(&[1, 3]);
    for (address, why) in [
        (&*moving[0], undelegated),
        ("10.244.9.9", "no node's prefix"),
    ] {
        let by_arguments = Container {
            arguments: format!("IgnoreUnknown=1;IP={address}"),
            ..twin.clone()
        };
        refuses(at(&new), &by_arguments, why);
    }
    let ipam = json!({
        "type": "host-local", "dataDir": bed.directory.path().join("addresses"),
        "ranges": [[{ "subnet": "10.244.1.0/24" }]],
    });
    let by_plugin = at(&new).with(json!({ "cniVersion": "1.0.0", "ipam": ipam }));
    refuses(by_plugin, &twin, undelegated);
    assert_no_container_state(&nodes[1]);
    reached(&client);
    reached(&stays);
    at(&home).del(&Container::new(&mover));
    let singles = [format!("{}/32", moving[0]), format!("{}/128", moving[1])];
    let delegation = |prefix| {
        let node = &new.name;
        format!("[[delegations]]\nprefix = \"{prefix}\"\nnode = \"{node}\"\n")
    };
    let delegations = singles.each_ref().map(delegation).concat();
    home.reload(|text| text + &delegations);
    wait_for("the delegation to arrive", || {
        let added = brings(&new).call("ADD", &twin);
        added.success && addresses(&added.json) == moving
    });
    for restarts in [false, true] {
        if restarts {
            home.kill();
            home.start();
        }
        refuses(brings(&home), &Container::new(&mover), "is delegated to");
    }
    for agent in [&home, &third] {
        wait_for("the routes to the container's new node", || {
            singles
                .iter()
                .all(|prefix| agent.resolved_prefixes().contains(prefix))
        });
    }
    // Each node applies the move in its own time.
    for address in &moving {
        client.await_ping(address);
        stays.await_ping(address);
    }
    reached(&client);
    reached(&stays);
    at(&new).del(&Container::new(&there));
    third.await_routes(&[1, 2]);
}

/// A pod's MAC is only used on its own veth, so two pods may have the same one.
#[test]
fn the_first_holder_keeps_its_ip_and_interface_and_may_share_its_mac() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let [pod, spare, of_file] =
        [("cmd", 8), ("spare", 9), ("file", 10)].map(|(name, n)| bed.pod(&node, name, n));
    let mut agent = bed.agent(&node, &[&of_file], &[], LONG_HEARTBEAT);
    let insides = ["first", "twin", "late"].map(|name| bed.namespace(name));
    let [first, twin, late] = insides.each_ref().map(Container::new);
    let runtime = Runtime::new(&agent);
    let requesting = |ip: &str| {
        runtime.with(json!({ "runtimeConfig": { "ips": [ip], "mac": "02:00:00:00:07:07" } }))
    };
    let add = |interface: &str, ip: &str| {
        format!("pod add --name by-{interface}-{ip} --interface {interface} --address {ip}")
    };
    let result = requesting("10.244.1.6").add(&first);
    requesting("10.244.1.7").add(&twin);
    agent.assert_command(&add(&pod.interface, &pod.v4()));
    let of_container = result["interfaces"][0]["name"].as_str().expect("a name");
    let holders = [
        (&insides[0], "10.244.1.6"),
        (&insides[1], "10.244.1.7"),
        (&pod.namespace, "10.244.1.8"),
        (&of_file.namespace, "10.244.1.10"),
    ];
    let _servers = holders.map(|(namespace, ip)| namespace.serve(ip, &[80]));
    for restarts in [false, true] {
        if restarts {
            agent.kill();
            agent.start();
        }
        for (_, ip) in holders {
            let (_, why) = requesting(ip).call("ADD", &late).failed();
            assert!(why.contains(ip), "{why}");
            let (succeeded, why) = agent.command(&add(&spare.interface, ip));
            assert!(!succeeded && why.contains(ip), "{why}");
        }
        for interface in [of_container, &pod.interface, &of_file.interface] {
            let (succeeded, why) = agent.command(&add(interface, &spare.v4()));
            assert!(!succeeded && why.contains(interface), "{why}");
        }
        let same_name = Container {
            namespace: first.namespace.clone(),
            ..late.clone()
        };
        let (_, why) = runtime.call("ADD", &same_name).failed();
        assert!(why.contains("has an interface eth0 already"), "{why}");
        for (client, _) in holders {
            for (_, ip) in holders {
                wait_for(&format!("{} to reach {ip}", client.name), || {
                    let flow = client.flow(Udp, socket_address(ip, 80), 0);
                    flow.expect("a route").responder().as_deref() == Some(ip)
                });
            }
        }
    }
}

#[test]
fn a_pod_of_the_configuration_file_displaces_no_container() {
    let mut bed = Testbed::new();
    let setup = AgentSetup {
        workers: &format!("{LONG_HEARTBEAT}\nmax_pods = 3"),
        ..AgentSetup::default()
    };
    let (node, mut agent) = one_agent_with(&mut bed, &setup);
    let (client, rival) = (bed.pod(&node, "client", 8), bed.pod(&node, "rival", 9));
    let inside = bed.namespace("holder");
    let (address, holder) = (rival.v4(), Container::new(&inside));
    let runtime = Runtime::new(&agent).with(json!({ "runtimeConfig": { "ips": [address] } }));
    let added = runtime.add(&holder);
    let of_holder = added["interfaces"][0]["name"].as_str().expect("a name");
    let _servers = [
        inside.serve("holder", &[80]),
        rival.namespace.serve("rival", &[80]),
    ];
    let await_responder = |expected: &str| {
        wait_for(&format!("{expected} to respond"), || {
            let flow = client.namespace.flow(Udp, socket_address(&address, 80), 0);
            flow.expect("a route").responder().as_deref() == Some(expected)
        });
    };
    let entry = |interface: &str, ip: &str| {
        format!("[[pods]]\ninterface = '{interface}'\naddresses = ['{ip}']\n")
    };
    let base =
        fs::read_to_string(&agent.file).expect("a file") + &entry(&client.interface, &client.v4());
    for (entries, why) in [
        (
            entry(of_holder, "10.244.1.20"),
            format!("{of_holder} belongs to the container"),
        ),
        (
            entry("one", "10.244.1.20") + &entry("two", "10.244.1.21"),
            "max_pods".to_owned(),
        ),
        (
            entry(&rival.interface, &address),
            format!("{address} belongs to the container"),
        ),
    ] {
        agent.reload(|_| format!("{base}{entries}"));
        for restarts in [false, true] {
            if restarts {
                agent.kill();
                agent.start();
            }
            await_responder("holder");
            wait_for(&why, || agent.problems_text().contains(&why));
        }
    }
    runtime.del(&holder);
    await_responder("rival");
}
