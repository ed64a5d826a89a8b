//! Tests of `hostPort` mappings to containers.

use std::net::{TcpListener, UdpSocket};
use std::path::Path;

use serde_json::{Value, json};

use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    AgentSetup, Container, Node, PLUGINS, PYTHON, Runtime, SHORT_TIMERS, Testbed, addresses,
    assert_no_container_state, local_api_config, one_agent, script, socket_address, two_agents,
    wait_for,
};

/// Returns a copy of the mock container runtime `runtime` that requests the hostPort `mappings` in
/// its CNI calls.
fn with_port_mappings(runtime: &Runtime, mappings: &Value) -> Runtime {
    runtime.with(json!({ "runtimeConfig": { "portMappings": mappings } }))
}

fn mapping(port: u16, protocol: &str, host: Option<&str>) -> Value {
    json!({ "hostPort": port, "containerPort": 80, "protocol": protocol, "hostIP": host })
}

#[test]
fn host_ports_forward_to_containers() {
    let mut bed = Testbed::new();
    let [(node, agent), (far, other)] = two_agents(&mut bed);
    let outside = bed.node(3, 1).namespace;
    let runtime = Runtime::new(&agent);
    let [web, client, second] = ["web", "client", "second"].map(|name| bed.namespace(name));
    let all = [
        mapping(8080, "tcp", None),
        mapping(8080, "udp", None),
        mapping(8081, "tcp", Some("192.0.2.1")),
        mapping(8082, "tcp", Some("192.0.2.99")),
    ];
    with_port_mappings(&runtime, &json!(all)).add(&Container::new(&web));
    runtime.add(&Container::new(&client));
    let far_client = bed.namespace("far");
    Runtime::new(&other).add(&Container::new(&far_client));
    let _server = web.serve("server", &[80]);
    for (client_name, from) in [
        ("the node", &node.namespace),
        ("another node", &far.namespace),
        ("another machine", &outside),
        ("a pod here", &client),
        ("a pod there", &far_client),
        ("itself", &web),
    ] {
        for (to, protocol) in [
            ("192.0.2.1", Tcp),
            ("192.0.2.1", Udp),
            ("fd00:99::1", Tcp),
            ("fd00:99::1", Udp),
        ] {
            assert!(
                from.gets_reply(protocol, to, 8080),
                "{client_name} to {to} by {protocol:?}"
            );
        }
        assert!(
            from.gets_reply(Tcp, "192.0.2.1", 8081),
            "{client_name} to hostIP"
        );
        assert!(
            !from.gets_reply(Tcp, "192.0.2.1", 8082),
            "{client_name} to another hostIP"
        );
    }
    for protocol in [Tcp, Udp] {
        assert!(node.namespace.gets_reply(protocol, "127.0.0.1", 8080));
    }
    // In the other direction, a pod must not reach the host's loopback address.
    let _local = node.namespace.serve("server", &[9000]);
    assert!(web.gets_reply(Tcp, "192.0.2.1", 9000));
    for words in [
        "ip address flush dev lo",
        "ip route add 127.0.0.0/8 via 169.254.1.1 dev eth0 onlink",
        "sysctl -qw net.ipv4.conf.all.route_localnet=1",
    ] {
        web.run(words);
    }
    assert!(!web.gets_reply(Tcp, "127.0.0.1", 9000));
    let taken = with_port_mappings(&runtime, &json!([mapping(8081, "tcp", None)]));
    let (code, why) = taken.call("ADD", &Container::new(&second)).failed();
    assert!(
        code == 101 && why.contains("8081 (tcp)") && why.contains("is already mapped to"),
        "{code} {why}"
    );
    // The same port number is free for another protocol or another `hostIP`.
    let others = [
        mapping(8081, "udp", None),
        mapping(8081, "tcp", Some("192.0.2.98")),
    ];
    with_port_mappings(&runtime, &json!(others)).add(&Container::new(&second));
    runtime.del(&Container::new(&web));
    assert!(!far.namespace.gets_reply(Tcp, "192.0.2.1", 8080));
    for gone in [&client, &second] {
        runtime.del(&Container::new(gone));
    }
    assert_no_container_state(&node);
}

/// Checks that a hostPort mapping matches only its own `hostIP` and protocol, for both IP families
/// and also for SCTP. The test uses no SCTP socket, because the kernel's NAT needs only the SCTP
/// header fields.
#[test]
fn mapping_matches_only_its_address_and_protocol() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let outside = bed.node(3, 1).namespace;
    let inside = bed.namespace("c");
    let runtime = Runtime::new(&agent);
    let all = json!([
        mapping(8083, "tcp", Some("fd00:99::1")),
        mapping(8084, "udp", Some("::")),
        { "hostPort": 5000, "containerPort": 5001, "protocol": "sctp" },
    ]);
    let result = with_port_mappings(&runtime, &all).add(&Container::new(&inside));
    let _server = inside.serve("server", &[80]);
    assert!(outside.gets_reply(Tcp, "fd00:99::1", 8083));
    assert!(!outside.gets_reply(Tcp, "192.0.2.1", 8083));
    assert!(outside.gets_reply(Udp, "fd00:99::1", 8084));
    let addresses = addresses(&result);
    for (source, host, pod) in [
        ("192.0.2.3", "192.0.2.1", &addresses[0]),
        ("fd00:99::3", "fd00:99::1", &addresses[1]),
    ] {
        let sctp = script("sctp.py");
        let mut listener = inside.spawn(&format!("{PYTHON} {sctp} {pod}"));
        assert_eq!(listener.line(), "ready");
        let reply_source = outside.run(&format!("{PYTHON} {sctp} {source} {host}"));
        assert!(listener.line().starts_with("5001 "), "{source} to {host}");
        assert_eq!(reply_source.trim(), host);
    }
    runtime.del(&Container::new(&inside));
    assert_no_container_state(&node);
}

/// A UDP client that keeps sending from one source port keeps its conntrack entry alive, and that
/// entry has the old DNAT target. The flow must still move to the new container.
#[test]
fn udp_flow_follows_host_port_to_new_container() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let outside = bed.node(3, 1).namespace;
    let runtime = with_port_mappings(&Runtime::new(&agent), &json!([mapping(8080, "udp", None)]));
    let flow = outside.flow(Udp, socket_address("192.0.2.1", 8080), 4000);
    let mut flow = flow.expect("a route");
    assert_eq!(flow.responder(), None);
    for name in ["first", "second"] {
        let inside = bed.namespace(name);
        let container = Container::new(&inside);
        runtime.add(&container);
        let _server = inside.serve(name, &[80]);
        assert_eq!(flow.responder().as_deref(), Some(name));
        runtime.del(&container);
        assert_eq!(flow.responder(), None);
    }
    assert_no_container_state(&node);
}

/// Checks that the standard `portmap` CNI plugin works when it is chained after Viaduct's plugin.
/// Some users prefer `portmap` for hostPorts.
#[test]
fn chained_portmap_plugin_works() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let outside = bed.node(3, 1).namespace;
    let inside = bed.namespace("c");
    let container = Container::new(&inside);
    let runtime = Runtime::new(&agent).with(json!({ "cniVersion": "1.0.0" }));
    let result = runtime.add(&container);
    let _server = inside.serve("server", &[80]);
    let chained = with_port_mappings(&runtime, &json!([mapping(8080, "tcp", None)]));
    let chained = chained.with(json!({ "type": "portmap", "snat": true, "prevResult": result }));
    let portmap = Path::new(PLUGINS).join("portmap");
    let chained_result = Runtime::finish(chained.start(&portmap, "ADD", &container)).ok();
    assert_eq!(addresses(&chained_result), addresses(&result));
    let is_mapped = |node: &Node| {
        outside.gets_reply(Tcp, "192.0.2.1", 8080)
            && node.namespace.gets_reply(Tcp, "192.0.2.1", 8080)
    };
    assert!(is_mapped(&node));
    Runtime::finish(chained.start(&portmap, "DEL", &container)).ok();
    assert!(!outside.gets_reply(Tcp, "192.0.2.1", 8080));
    runtime.del(&container);
    assert_no_container_state(&node);
}

#[test]
fn a_pod_cannot_take_the_port_of_another_pod_the_agent_or_the_host() {
    let mut bed = Testbed::new();
    let more = local_api_config(bed.directory.path()) + "[metrics]\n";
    let node = bed.node(1, 1);
    let host = &node.namespace;
    let _api = host.api_server(&json!({ "nodes": [{
        "metadata": { "name": bed.node_name(1) },
        "spec": { "podCIDRs": ["10.244.1.0/24", "fd00:10:244:1::/64"] },
    }] }));
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[], &[], &setup);
    let _sockets = host.enter(|| {
        let tcp = ["0.0.0.0:22", "[::]:10250"].map(|it| TcpListener::bind(it).expect("bound"));
        let udp = ["127.0.0.53:53", "[::1]:323"].map(|it| UdpSocket::bind(it).expect("bound"));
        (tcp, udp)
    });
    let runtime = Runtime::new(&agent);
    let [first, second] = ["first", "second"].map(|name| Container {
        arguments: format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}"),
        ..Container::new(&bed.namespace(name))
    });
    let free = [
        mapping(8080, "tcp", None),
        mapping(8081, "tcp", Some("192.0.2.1")),
        mapping(22, "udp", None),
        mapping(22, "tcp", Some("fd00:99::1")),
        mapping(53, "udp", Some("192.0.2.1")),
    ];
    with_port_mappings(&runtime, &json!(free)).add(&first);
    let assert_refused = || {
        for (wanted, holder) in [
            (mapping(8080, "tcp", Some("192.0.2.1")), "shop/first"),
            (mapping(8081, "tcp", None), "shop/first"),
            (mapping(8472, "udp", None), "VXLAN"),
            (mapping(7951, "tcp", Some("192.0.2.1")), "the metrics"),
            (mapping(22, "tcp", Some("192.0.2.1")), "a process"),
            (mapping(10250, "tcp", Some("192.0.2.1")), "a process"),
            (mapping(53, "udp", Some("127.0.0.53")), "a process"),
            (mapping(323, "udp", None), "a process"),
        ] {
            let runtime = with_port_mappings(&runtime, &json!([wanted]));
            let (code, why) = runtime.call("ADD", &second).failed();
            assert!(
                code == 101 && why.contains(holder),
                "{wanted}: {code} {why}"
            );
        }
    };
    assert_refused();
    agent.kill();
    agent.start();
    assert_refused();
}

#[test]
fn without_an_api_server_only_podman_may_map_a_bound_port() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    let _server = node.namespace.serve("host", &[8080]);
    let runtime = with_port_mappings(&Runtime::new(&agent), &json!([mapping(8080, "tcp", None)]));
    let inside = bed.namespace("c");
    let container = |arguments: &str| Container {
        arguments: arguments.to_owned(),
        ..Container::new(&inside)
    };
    for arguments in ["", "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web"] {
        let (code, why) = runtime.call("ADD", &container(arguments)).failed();
        assert!(code == 101 && why.contains("a process"), "{code} {why}");
        agent.kill();
        agent.start();
    }
    runtime.add(&container("K8S_POD_NAME=web"));
}

#[test]
fn a_node_port_or_a_later_socket_on_a_host_port_is_reported() {
    check_overlaps(true, ["Service bank/early", "Service bank/late"]);
}

#[test]
fn a_host_port_in_the_node_port_range_is_reported_beside_kube_proxy() {
    check_overlaps(false, ["the default NodePort range"; 2]);
}

fn check_overlaps(has_services: bool, [early, late]: [&str; 2]) {
    let mut bed = Testbed::new();
    let more = local_api_config(bed.directory.path()) + &format!("services = {has_services}\n");
    let node = bed.node(1, 1);
    let service = |name: &str, host: u8, port: u16| {
        json!({
            "metadata": { "name": name, "namespace": "bank" },
            "spec": {
                "type": "NodePort", "clusterIP": format!("10.96.0.{host}"),
                "ports": [{ "port": 80, "nodePort": port }],
            },
        })
    };
    let mut api = node.namespace.api_server(&json!({
        "nodes": [{
            "metadata": { "name": bed.node_name(1) },
            "spec": { "podCIDRs": ["10.244.1.0/24", "fd00:10:244:1::/64"] },
            "status": { "addresses": [{ "type": "InternalIP", "address": "192.0.2.1" }] },
        }],
        "services": [service("early", 10, 30001)],
    }));
    let setup = AgentSetup {
        more: &more,
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[], &[], &setup);
    for (name, wanted) in [
        ("a", mapping(30001, "tcp", None)),
        ("b", mapping(30002, "tcp", None)),
        ("c", mapping(8080, "tcp", None)),
        ("apart", mapping(30001, "udp", None)),
    ] {
        with_port_mappings(&Runtime::new(&agent), &json!([wanted])).add(&Container {
            arguments: format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}"),
            ..Container::new(&bed.namespace(name))
        });
    }
    api.apply(&json!({ "services": [service("late", 11, 30002)] }));
    let socket = node.namespace.enter(|| TcpListener::bind("0.0.0.0:8080"));
    let socket = socket.expect("bound");
    for restarts in [false, true] {
        if restarts {
            agent.kill();
            agent.start();
        }
        for (pod, port, rival) in [
            ("a", 30001, early),
            ("b", 30002, late),
            ("c", 8080, "a process of the host at 0.0.0.0:8080"),
        ] {
            let text = format!(
                "shop/{pod}: spec.containers: hostPort {port} (tcp) is also a port of {rival}"
            );
            wait_for(&text, || {
                agent.problems_text().contains(&text) && agent.log().contains(&text)
            });
        }
        assert_eq!(agent.problems_text().contains("(udp)"), !has_services);
    }
    api.await_event(|it| it["regarding"]["name"] == "b");
    drop(socket);
    wait_for("the problem to end", || {
        !agent.problems_text().contains("hostPort 8080")
    });
}
