//! Tests flows that are DNATed by another program's rules, such as kube-proxy's rules for Services
//! and hostPorts. Also tests the source address that external hosts see for pods.

use std::fmt::Write as _;
use std::iter::repeat_with;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use crate::common::{
    AgentSetup, Flow, Fragments, Namespace, Node, Pod, SMALL, Server, TestAgent, TestAttachMode,
    Testbed, Transport, address_echo_server, expected_source, observed_source, socket_address,
    vtep_mac, wait_for,
};

struct DnatCluster {
    nodes: [Node; 2],
    /// Two pods on the first node, and one on the second.
    pods: [Pod; 3],
    agents: [TestAgent; 2],
    outside: Namespace,
    /// The testbed. It is dropped last, so that failed agents can still print their logs.
    _bed: Testbed,
}

fn cluster(setup: &AgentSetup<'_>) -> DnatCluster {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let pods = [
        bed.pod(&a, "web", 2),
        bed.pod(&a, "app", 3),
        bed.pod(&b, "far", 2),
    ];
    let outside = bed.node(50, 1).namespace;
    let ra = bed.agent_with(&a, &[&pods[0], &pods[1]], &[(2, &vtep_mac(2))], setup);
    let rb = bed.agent_with(&b, &[&pods[2]], &[(1, &vtep_mac(1))], setup);
    for node in [&a, &b] {
        node.add_default_routes();
    }
    DnatCluster {
        _bed: bed,
        nodes: [a, b],
        pods,
        agents: [ra, rb],
        outside,
    }
}

/// The packet mark with which kube-proxy requests masquerading, for example for `NodePort` traffic.
const MASQUERADE_MARK: &str = "0x4000";

/// Installs kube-proxy-style DNAT rules for incoming and locally generated packets. Packets
/// addressed to the node itself are also masqueraded if they leave through the VXLAN device.
fn install_dnat_rules(node: &Node, rules: &[(&str, String, String)]) {
    let mut chain = String::new();
    for (family, from, to) in rules {
        let own = ["192.0.2.1", "fd00:99::1"].contains(&from.as_str());
        let mark = if own {
            format!("meta mark set meta mark or {MASQUERADE_MARK} ")
        } else {
            String::new()
        };
        for protocol in ["tcp", "udp"] {
            let _ = writeln!(
                chain,
                "{family} daddr {from} {protocol} dport 80 {mark}dnat {family} to {to}"
            );
        }
    }
    let text = format!(
        "table inet services {{\n\
         chain come {{ type nat hook prerouting priority dstnat; {chain} }}\n\
         chain go {{ type nat hook output priority -100; {chain} }}\n\
         chain leave {{ type nat hook postrouting priority srcnat;\n\
         oifname \"viaduct.1\" meta mark and {MASQUERADE_MARK} != 0 masquerade; }}\n}}\n"
    );
    let file = std::env::temp_dir().join(format!("{}-nft", node.namespace.name));
    std::fs::write(&file, text).expect("rules are written");
    node.namespace.run(&format!("nft -f {}", file.display()));
    let _ = std::fs::remove_file(&file);
}

#[test]
fn services_serve_pods_and_hosts_with_routable_source_addresses() {
    let cluster = cluster(&AgentSetup::default());
    let [a, b] = &cluster.nodes;
    let [web, app, far] = &cluster.pods;
    let rules = [
        ("ip", "10.96.0.1".to_owned(), format!("{}:8080", far.v4())),
        ("ip", "10.96.0.2".to_owned(), format!("{}:8080", app.v4())),
        (
            "ip6",
            "fd00:96::1".to_owned(),
            format!("[{}]:8080", far.v6()),
        ),
        (
            "ip6",
            "fd00:96::2".to_owned(),
            format!("[{}]:8080", app.v6()),
        ),
        ("ip", "192.0.2.1".to_owned(), format!("{}:8080", far.v4())),
        (
            "ip6",
            "fd00:99::1".to_owned(),
            format!("[{}]:8080", far.v6()),
        ),
    ];
    install_dnat_rules(a, &rules);
    let _servers = [
        address_echo_server(&far.namespace),
        address_echo_server(&app.namespace),
    ];
    let pod = &web.namespace;
    let host = &a.namespace;
    for (remote, local, own, node) in [
        ("10.96.0.1", "10.96.0.2", "10.244.1.0", "192.0.2.1"),
        ("fd00:96::1", "fd00:96::2", "fd00:10:244:1::", "fd00:99::1"),
    ] {
        let client = expected_source(web, remote);
        assert_eq!(
            observed_source(pod, remote, 80),
            client,
            "pod to a remote backend"
        );
        assert_eq!(
            observed_source(pod, local, 80),
            client,
            "pod to a local backend"
        );
        assert_eq!(
            observed_source(pod, node, 80),
            own,
            "pod to its node's NodePort"
        );
        // Hairpin: the pod reaches itself through the Service.
        assert_eq!(
            observed_source(&app.namespace, local, 80),
            own,
            "pod to itself"
        );
        assert_eq!(
            observed_source(host, remote, 80),
            own,
            "host to a remote backend"
        );
        assert_eq!(
            observed_source(host, local, 80),
            node,
            "host to a local backend"
        );
        let outside = &cluster.outside;
        assert_eq!(
            observed_source(outside, node, 80),
            own,
            "external client to a NodePort"
        );
    }
    // Without NAT, a server sees the pod's own address, or the host's overlay address.
    assert_eq!(observed_source(pod, &far.v4(), 8080), web.v4());
    assert_eq!(observed_source(pod, &far.v6(), 8080), web.v6());
    assert_eq!(observed_source(host, &far.v4(), 8080), "10.244.1.0");
    assert_eq!(
        observed_source(&b.namespace, &app.v6(), 8080),
        "fd00:10:244:2::"
    );
    for agent in &cluster.agents {
        assert_eq!(agent.dropped("unknown-vtep"), 0);
    }
}

#[test]
fn host_ports_serve_pods_hosts_and_external_clients() {
    let cluster = cluster(&AgentSetup::default());
    let [a, b] = &cluster.nodes;
    let [web, app, far] = &cluster.pods;
    install_dnat_rules(
        a,
        &[
            ("ip", "192.0.2.1".to_owned(), format!("{}:8080", app.v4())),
            (
                "ip6",
                "fd00:99::1".to_owned(),
                format!("[{}]:8080", app.v6()),
            ),
        ],
    );
    let _servers = address_echo_server(&app.namespace);
    for (address, own, other, outside) in [
        ("192.0.2.1", "10.244.1.0", "192.0.2.2", "192.0.2.50"),
        ("fd00:99::1", "fd00:10:244:1::", "fd00:99::2", "fd00:99::50"),
    ] {
        assert_eq!(
            observed_source(&far.namespace, address, 80),
            own,
            "from another node's pod"
        );
        assert_eq!(
            observed_source(&web.namespace, address, 80),
            own,
            "from a pod of the node"
        );
        assert_eq!(
            observed_source(&b.namespace, address, 80),
            other,
            "from another node"
        );
        assert_eq!(
            observed_source(&cluster.outside, address, 80),
            outside,
            "from outside"
        );
    }
}

#[test]
fn external_hosts_see_the_node_address_with_masquerading() {
    let cluster = cluster(&AgentSetup {
        kernel_fallback: "masquerade = true",
        ..AgentSetup::default()
    });
    let [web, _, far] = &cluster.pods;
    let _servers = address_echo_server(&cluster.outside);
    assert_eq!(
        observed_source(&web.namespace, "192.0.2.50", 8080),
        "192.0.2.1"
    );
    assert_eq!(
        observed_source(&web.namespace, "fd00:99::50", 8080),
        "fd00:99::1"
    );
    let _servers = address_echo_server(&far.namespace);
    assert_eq!(
        observed_source(&web.namespace, &far.v4(), 8080),
        web.v4(),
        "not inside"
    );
}

/// Installs four Services and returns their addresses. `10.96.0.1` and `fd00:96::1` map to the
/// remote pod; `10.96.0.2` and `fd00:96::2` map to a pod on the client's node.
fn install_services(cluster: &DnatCluster) -> [String; 4] {
    let [_, app, far] = &cluster.pods;
    let all = [
        ("ip", "10.96.0.1", format!("{}:8080", far.v4())),
        ("ip6", "fd00:96::1", format!("[{}]:8080", far.v6())),
        ("ip", "10.96.0.2", format!("{}:8080", app.v4())),
        ("ip6", "fd00:96::2", format!("[{}]:8080", app.v6())),
    ];
    let rules = all.map(|(family, from, to)| (family, from.to_owned(), to));
    install_dnat_rules(&cluster.nodes[0], &rules);
    rules.map(|(_, from, _)| from)
}

fn servers(cluster: &DnatCluster) -> [Server; 2] {
    [1, 2].map(|pod| cluster.pods[pod].namespace.serve("backend", &[8080]))
}

fn connect(from: &Namespace, to: &str, port: u16, source_port: u16) -> Flow {
    let flow = from.flow(Transport::Tcp, socket_address(to, port), source_port);
    flow.expect("a route")
}

/// Returns the client address that the server sees, or the error.
fn source(flow: &mut Flow, timeout_s: u64) -> String {
    let reply = flow.exchange([SMALL; 2], Duration::from_secs(timeout_s));
    reply.map_or_else(|error| error.to_string(), |it| it.source.ip().to_string())
}

/// Takes the `results` on another thread, with a pause after each, until the receiver is dropped.
fn in_background(
    pause_ms: u64,
    mut results: impl Iterator<Item = String> + Send + 'static,
) -> Receiver<String> {
    let (sender, receiver) = channel();
    thread::spawn(move || {
        while results.next().is_some_and(|it| sender.send(it).is_ok()) {
            thread::sleep(Duration::from_millis(pause_ms));
        }
    });
    receiver
}

#[test]
fn service_connections_outlive_the_agent() {
    let mut cluster = cluster(&AgentSetup::default());
    let services = install_services(&cluster);
    let _servers = servers(&cluster);
    let web = &cluster.pods[0];
    let (from, to) = (web.namespace.clone(), services[0].clone());
    let own = expected_source(web, &to);
    let reconnect = move || source(&mut connect(&from, &to, 80, 0), 30);
    let again = in_background(10, repeat_with(reconnect).take(600));
    let connections = services.map(|service| {
        let mut flow = connect(&web.namespace, &service, 80, 0);
        let sources = in_background(50, repeat_with(move || source(&mut flow, 30)));
        (sources, expected_source(web, &service))
    });
    let assert_progress = |state: &str| {
        for (sources, client) in &connections {
            for _ in 0..10 {
                assert_eq!(sources.recv().as_ref(), Ok(client), "{state}");
            }
        }
    };
    assert_progress("running");
    cluster.agents[0].kill();
    assert_progress("killed");
    cluster.agents[0].start();
    assert_progress("started again");
    cluster.agents[0].stop();
    assert_progress("stopped");
    cluster.agents[0].start();
    assert_progress("started once more");
    // New connections also keep the same source address across the restarts.
    for n in 0..600 {
        assert_eq!(again.recv().as_ref(), Ok(&own), "connection {n}");
    }
}

/// The host's firewall sees a pod's DNATed packets, but not the VXLAN packets that contain them.
#[test]
fn dnated_flows_pass_netfilter_once() {
    TestAttachMode::need_default();
    let cluster = cluster(&AgentSetup::default());
    let [service, ..] = install_services(&cluster);
    let _servers = servers(&cluster);
    let (host, web) = (&cluster.nodes[0].namespace, &cluster.pods[0]);
    let counters = [
        ("requests", "forward", "th dport 8080"),
        ("replies", "forward", "th sport 8080"),
        ("sent", "output", "udp dport 8472"),
        ("received", "input", "udp dport 8472"),
    ];
    host.run("nft add table inet test");
    for (name, hook, packets) in counters {
        host.run(&format!(
            "nft add counter inet test {name}; \
             add chain inet test {name} {{ type filter hook {hook} priority 0; }}; \
             add rule inet test {name} {packets} counter name {name}"
        ));
    }
    for transport in [Transport::Tcp, Transport::Udp] {
        wait_for("one pass", || {
            host.run("nft reset counters table inet test");
            let flow = (web.namespace).flow(transport, socket_address(&service, 80), 0);
            assert_eq!(source(&mut flow.expect("a route"), 5), web.v4());
            let list = |name| host.run(&format!("nft list counter inet test {name}"));
            counters.map(|it| !list(it.0).contains("packets 0 ")) == [true, true, false, false]
        });
    }
}

#[test]
fn services_and_direct_traffic_coexist() {
    let cluster = cluster(&AgentSetup::default());
    let services = install_services(&cluster);
    let servers = servers(&cluster);
    // This check runs first, because another connection could take its fixed source port.
    source_port_alternates_between_a_service_and_its_backend(&cluster, &services);
    direct_traffic_stays_on_the_fast_path(&cluster, &services);
    drop(servers);
    service_datagrams_of_any_size_get_replies(&cluster, &services);
}

fn service_datagrams_of_any_size_get_replies(cluster: &DnatCluster, services: &[String; 4]) {
    let [web, app, far] = &cluster.pods;
    for (service, (pod, address)) in services.iter().zip([
        (far, far.v4()),
        (far, far.v6()),
        (app, app.v4()),
        (app, app.v6()),
    ]) {
        let _server =
            (pod.namespace).udp_echo_server(socket_address(&address, 8080), Fragments::Allowed);
        let sizes = [4000, 1, 512, 1400, 9000, 20_000, 100];
        let stats =
            (web.namespace).udp_echo(socket_address(service, 80), &sizes, Fragments::Allowed);
        assert_eq!(stats.answered, 7, "{service}: {stats:?}");
    }
}

/// Only replies to DNATed flows go through the kernel. Other packets between the same pods stay on
/// the fast path.
fn direct_traffic_stays_on_the_fast_path(cluster: &DnatCluster, services: &[String; 4]) {
    let [web, app, far] = &cluster.pods;
    let fast_path_packets = || {
        let interface = cluster.agents[0].interface(&web.interface);
        interface.fast_path.forwarded.tx_packets
    };
    for service in services {
        web.namespace.connections(service, 80, 10);
    }
    if !TestAttachMode::from_env().has_fast_path() {
        return;
    }
    for backend in [far.v4(), far.v6(), app.v4(), app.v6()] {
        let before = fast_path_packets();
        web.namespace.connections(&backend, 8080, 10);
        assert_eq!(web.namespace.ping(&backend, 5, 56), 5);
        // Five pings, and at least two packets for each of ten connections.
        assert!(fast_path_packets() >= before + 25, "{backend}");
    }
}

/// A client uses one source port to reach a backend alternately through a Service and directly. The
/// backend's replies have the same 5-tuple in both cases, so only the latest request determines
/// whether they need reverse NAT.
fn source_port_alternates_between_a_service_and_its_backend(
    cluster: &DnatCluster,
    services: &[String; 4],
) {
    let [web, app, far] = &cluster.pods;
    let direct = [far.v4(), far.v6(), app.v4(), app.v6()];
    for (service, backend) in services.iter().zip(&direct) {
        for (to, port) in [(service, 80), (backend, 8080)].repeat(2) {
            let client = if to == service {
                expected_source(web, service)
            } else if service.contains(':') {
                web.v6()
            } else {
                web.v4()
            };
            let mut flow = connect(&web.namespace, to, port, 61000);
            assert_eq!(source(&mut flow, 5), client, "{to}");
            // Closing with a reset frees the port at once.
            (flow.socket.set_linger(Some(Duration::ZERO))).expect("SO_LINGER");
        }
    }
}
