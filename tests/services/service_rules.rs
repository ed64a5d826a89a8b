//! Tests Kubernetes Services end to end, with nftables DNAT and with socket load balancing.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::time::Duration;

use viaduct_api::services::{BackendPod, Services};

use crate::common::{
    Container, Namespace, PYTHON, Pod, Runtime, SERVICE, SMALL, Topology, Transport,
    VtepAnnotation, address_echo_server, addresses, decode, probe_addresses, responders, script,
    socket_address, wait_for,
};

/// Opens 30 connections, which must all succeed, and returns the backends that replied.
fn responding_backends(from: &Namespace, to: &str, port: u16) -> BTreeSet<String> {
    let probe = |_| probe_addresses(from, to, port).map(|(server, _)| server);
    let all: Vec<_> = (0..30).map(probe).collect();
    assert!(all.iter().all(Option::is_some), "{to}: {all:?}");
    all.into_iter().flatten().collect()
}

/// Returns the error with which a new connection fails. A timeout is `WouldBlock`.
fn connection_error(from: &Namespace, to: &str, port: u16) -> Option<ErrorKind> {
    let flow = from.flow(Transport::Tcp, socket_address(to, port), 0);
    let reply = flow.and_then(|mut it| it.exchange([SMALL; 2], Duration::from_millis(2500)));
    reply.err().map(|error| error.kind())
}

/// Returns whether a connection is refused. "No route" from the default gateway does not count.
fn refuses(from: &Namespace, to: &str, port: u16) -> bool {
    connection_error(from, to, port) == Some(ErrorKind::ConnectionRefused)
}

/// Keeps 200 connections open, from a pod and from outside the cluster, while the test takes down
/// the agent, a worker, a backend and a node. Only the connections to the failed node end.
#[test]
fn established_connections_survive_all_but_node_loss() {
    let mut cluster = Topology::web_service("");
    let Topology {
        bed,
        nodes,
        pods: [app, near, far],
        agents: [agent, _],
        outside,
        ..
    } = &mut cluster;
    let set_backends = |pods: &[&Pod]| {
        let mut text = "apiVersion: v1\nkind: Service\nmetadata: {name: crowd, namespace: shop}\n\
             spec: {clusterIP: 10.96.0.20, ports: [{port: 80, nodePort: 30081}]}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {name: crowd, namespace: shop, labels: {kubernetes.io/service-name: crowd}}\n\
             ports: [{port: 8081}]\nendpoints:\n"
            .to_owned();
        for pod in pods {
            let _ = writeln!(text, "- {{addresses: [{}]}}", pod.v4());
        }
        bed.manifest("crowd.yaml", &text);
    };
    let _servers = [&*near, &*far].map(|pod| pod.namespace.serve(&pod.v4(), &[8081]));
    set_backends(&[&*near, &*far]);
    // An earlier SYN would leave a conntrack entry without DNAT, which a later connection from the
    // same port would inherit.
    wait_for("the Service's rules", || {
        let backends = nodes[0].namespace.run("nft list map inet viaduct backends");
        backends.contains(" . 8081")
    });
    let targets = [
        (&app.namespace, "10.96.0.20", 80),
        (&*outside, "192.0.2.1", 30081),
    ];
    let mut all = targets.map(|(from, to, port)| {
        wait_for(to, || from.gets_reply(Transport::Tcp, to, port));
        from.connections(to, port, 100)
    });
    let mut backends = || all.each_mut().map(|flows| responders(flows));
    let mut begun = backends();
    for names in &begun {
        let names: BTreeSet<_> = names.iter().cloned().collect();
        assert_eq!(names, [Some(near.v4()), Some(far.v4())].into());
    }

    // Disrupt the agent on the clients' node.
    agent.kill();
    assert_eq!(backends(), begun, "without an agent");
    agent.start();
    agent.await_routes(&[2]);
    assert_eq!(backends(), begun, "with its successor");
    let stuck = agent.stall_thread("worker-0");
    assert_eq!(backends(), begun, "with a stuck worker");
    drop(stuck);

    // A removed backend keeps its established connections.
    set_backends(&[&*far]);
    wait_for("the backend to go", || {
        let (_, output) = agent.command("services crowd");
        !output.contains(&near.v4())
    });
    assert_eq!(backends(), begun, "with one backend");

    // Disconnect the other backend's node.
    nodes[1].namespace.run("ip link set eth0 down");
    for backend in begun.iter_mut().flatten() {
        backend.take_if(|it| *it == far.v4());
    }
    assert_eq!(backends(), begun, "without a node");
}

/// Each backend is listed with the correct pod, even if several `hostNetwork` pods share the node's
/// address. The API server's endpoints are listed without a pod.
#[test]
fn backends_are_listed_with_their_pods() {
    let cluster = Topology::web_service("");
    let (bed, [_, near, far]) = (&cluster.bed, &cluster.pods);
    let (a, b) = (bed.node_name(1), bed.node_name(2));
    let pod = |name: &str, node: &str, host: bool, address: &str| {
        format!(
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}}}\n\
             spec: {{nodeName: {node}, hostNetwork: {host}}}\nstatus: {{podIPs: [{{ip: {address}}}]}}\n"
        )
    };
    let pods = [
        pod("near", &a, false, &near.v4()),
        pod("far", &b, false, &far.v4()),
        pod("edge", &b, true, "192.0.2.2"),
        pod("proxy", &b, true, "192.0.2.2"),
        "---\napiVersion: v1\nkind: Service\nmetadata: {name: edge, namespace: shop}\n\
         spec: {clusterIP: 10.96.0.11, selector: {app: edge}, ports: [{port: 80}]}\n"
            .to_owned(),
        "---\napiVersion: v1\nkind: Service\nmetadata: {name: kubernetes}\n\
         spec: {clusterIP: 10.96.0.1, ports: [{port: 443}]}\n\
         ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
         metadata: {name: kubernetes, labels: {kubernetes.io/service-name: kubernetes}}\n\
         ports: [{port: 6443}]\nendpoints: [{addresses: [192.0.2.2]}]\n"
            .to_owned(),
    ];
    bed.manifest("pods.yaml", &pods.concat());
    let shows = |name: &str, all: &[(String, BackendPod)]| {
        wait_for(name, || {
            let (done, text) = cluster.agents[0].command(&format!("services {name} -o json"));
            assert!(done, "{text}");
            let services: Services = decode(&text);
            let pods = services.services.first().and_then(|it| it.pods.as_ref());
            pods.is_some_and(|pods| all.iter().all(|(at, pod)| pods.get(at) == Some(pod)))
        });
    };
    let backend = |pod: Option<&str>, host_network: bool, node: &str| BackendPod {
        pod: pod.map(str::to_owned),
        host_network,
        node: Some(node.to_owned()),
    };
    let web = [
        (
            format!("{}:8080", near.v4()),
            backend(Some("shop/near"), false, &a),
        ),
        (
            format!("{}:8080", far.v4()),
            backend(Some("shop/far"), false, &b),
        ),
    ];
    shows("web", &web);
    let at = |port: u16| format!("192.0.2.2:{port}");
    shows("edge", &[(at(80), backend(Some("shop/edge"), true, &b))]);
    let none = backend(None, false, &b);
    shows("default/kubernetes", &[(at(6443), none)]);
    let (done, text) = cluster.agents[0].command("services edge");
    assert!(done && text.contains("shop/edge (hostNetwork)"), "{text}");
}

#[test]
fn pods_hosts_and_the_outside_reach_all_backends() {
    let cluster = Topology::web_service("");
    let [app, near, far] = &cluster.pods;
    let [a, b] = &cluster.nodes;
    let both = |of: fn(&Pod) -> String| BTreeSet::from([of(near), of(far)]);
    for (address, all) in SERVICE.into_iter().zip([both(Pod::v4), both(Pod::v6)]) {
        wait_for(address, || {
            probe_addresses(&app.namespace, address, 80).is_some()
        });
        for from in [
            &app.namespace,
            &near.namespace,
            &far.namespace,
            &a.namespace,
            &b.namespace,
        ] {
            assert_eq!(
                responding_backends(from, address, 80),
                all,
                "{} to {address}",
                from.name
            );
        }
        assert!(
            refuses(&app.namespace, address, 81),
            "{address} has no other port"
        );
        assert!(
            refuses(&a.namespace, address, 81),
            "{address} has no other port"
        );
    }
    for node in ["192.0.2.1", "192.0.2.2"] {
        for from in [&cluster.outside, &app.namespace, &b.namespace] {
            assert_eq!(
                responding_backends(from, node, 30080),
                both(Pod::v4),
                "{} to {node}",
                from.name
            );
        }
    }
}

/// Checks that a Service works when its backend is another node's address, as it is for
/// `hostNetwork` pods. The test connects from an external client, from a local pod, and from a pod
/// on the backend's node.
#[test]
fn backend_may_be_another_nodes_address() {
    let cluster = Topology::web_service("");
    let [app, _, far] = &cluster.pods;
    let _servers = address_echo_server(&cluster.nodes[1].namespace);
    // The nodes are dual-stack and forward both families, as Kubernetes sets them up.
    let objects = [1, 2].map(|n| {
        cluster.bed.dual_stack_node(n, VtepAnnotation::Viaduct)
            + &format!("  - {{type: InternalIP, address: 'fd00:99::{n}'}}\n")
    });
    cluster.bed.manifest("nodes.yaml", &objects.join("---\n"));
    let first = &cluster.nodes[0].namespace;
    first.run("sysctl -qw net.ipv6.conf.all.forwarding=1");
    let node = ["192.0.2.2", "fd00:99::2"];
    cluster.set_endpoints(&[(node.map(str::to_owned), 2)]);
    for (to, backend) in ["192.0.2.1", "fd00:99::1"].into_iter().zip(node) {
        // The reply returns through the node that the client connected to.
        let expected = Some((backend.to_owned(), to.to_owned()));
        for client in [&cluster.outside, &far.namespace, &app.namespace] {
            wait_for("the other node to respond", || {
                probe_addresses(client, to, 30080) == expected
            });
        }
    }
}

#[test]
fn connections_follow_the_backends() {
    let cluster = Topology::web_service("");
    let [app, near, far] = &cluster.pods;
    let [address, _] = SERVICE;
    let from = [&app.namespace, &cluster.nodes[1].namespace];
    for backends in [&[near][..], &[far], &[], &[near, far]] {
        cluster.set_backends(backends);
        let wanted: BTreeSet<_> = backends.iter().map(|it| it.v4()).collect();
        for from in from {
            wait_for("the backends", || {
                let probe = |_| probe_addresses(from, address, 80).map(|(server, _)| server);
                (0..10).filter_map(probe).collect::<BTreeSet<_>>() == wanted
            });
            assert!(!wanted.is_empty() || refuses(from, address, 80));
        }
    }
    // The Service keeps working without the agent.
    let [mut one, _other] = cluster.agents;
    one.kill();
    assert_eq!(responding_backends(&app.namespace, address, 80).len(), 2);
}

#[test]
fn session_affinity_keeps_a_client_on_its_backend() {
    let cluster = Topology::web_service("sessionAffinity: ClientIP, ");
    let [app, near, far] = &cluster.pods;
    for (address, of) in SERVICE
        .into_iter()
        .zip([Pod::v4 as fn(&Pod) -> String, Pod::v6])
    {
        cluster.set_backends(&[near, far]);
        let probe = || probe_addresses(&app.namespace, address, 80).map(|(server, _)| server);
        wait_for(address, || probe().is_some());
        let has = responding_backends(&app.namespace, address, 80);
        assert_eq!(has.len(), 1, "{has:?}");
        let left = if has.contains(&of(near)) { far } else { near };
        cluster.set_backends(&[left]);
        wait_for("the other backend", || probe() == Some(of(left)));
        cluster.set_backends(&[near, far]);
        std::thread::sleep(std::time::Duration::from_secs(2));
        assert_eq!(
            responding_backends(&app.namespace, address, 80),
            [of(left)].into(),
            "it stays there"
        );
    }
}

#[test]
fn session_affinity_keeps_an_external_client_on_a_local_backend() {
    let cluster =
        Topology::web_service("sessionAffinity: ClientIP, externalTrafficPolicy: Local, ");
    let [app, near, far] = &cluster.pods;
    let _server = address_echo_server(&app.namespace);
    let probe = || probe_addresses(&cluster.outside, "192.0.2.1", 30080);
    cluster.set_backends(&[app, far]);
    wait_for("the only backend there", || {
        probe().is_some_and(|it| it.0 == app.v4())
    });
    cluster.set_backends(&[app, near, far]);
    let near = format!("{} . 8080", near.v4());
    wait_for("the second one", || {
        cluster.nodes[0]
            .namespace
            .run("nft list ruleset")
            .contains(&near)
    });
    assert_eq!(
        responding_backends(&cluster.outside, "192.0.2.1", 30080),
        [app.v4()].into()
    );
    assert_eq!(probe().map(|it| it.1).as_deref(), Some("192.0.2.50"));
}

#[test]
fn local_traffic_policy_keeps_external_clients_on_their_node() {
    let cluster =
        Topology::web_service("externalTrafficPolicy: Local, healthCheckNodePort: 30999, ");
    let [app, near, far] = &cluster.pods;
    let outside = &cluster.outside;
    wait_for("the service", || {
        probe_addresses(outside, "192.0.2.1", 30080).is_some()
    });
    for (node, pod) in [("192.0.2.1", near), ("192.0.2.2", far)] {
        assert_eq!(responding_backends(outside, node, 30080), [pod.v4()].into());
        let seen = probe_addresses(outside, node, 30080).map(|(_, client)| client);
        assert_eq!(seen.as_deref(), Some("192.0.2.50"), "its address is kept");
    }
    assert_eq!(
        responding_backends(&app.namespace, "192.0.2.1", 30080).len(),
        2,
        "pods reach all"
    );
    cluster.set_backends(&[near]);
    wait_for("the second node to drop connections", || {
        probe_addresses(outside, "192.0.2.2", 30080).is_none()
    });
    assert_eq!(
        connection_error(outside, "192.0.2.2", 30080),
        Some(ErrorKind::WouldBlock),
        "dropped, so that a load balancer tries another node"
    );
    assert_eq!(
        responding_backends(outside, "192.0.2.1", 30080),
        [near.v4()].into()
    );
    for (node, status, count) in [("192.0.2.1", 200, 1), ("192.0.2.2", 503, 0)] {
        // Health checks are renewed every second, and fail while a worker's heartbeat is late.
        let local = format!("\"localEndpoints\":{count}");
        wait_for(&format!("{status} and {local} from {node}"), || {
            let reply = outside.http(&format!("http://{node}:30999/any/path"), &[]);
            reply.is_some_and(|(found, body)| found == status && body.contains(&local))
        });
        let reply = outside.http(&format!("http://{node}:30999/"), &[]);
        let (_, body) = reply.expect("a response");
        assert!(!body.contains("namespace"), "{body}");
        wait_for(&format!("{node} to be healthy"), || {
            let reply = outside.http(&format!("http://{node}:10256/"), &[]);
            reply.is_some_and(|it| it.0 == 200)
        });
    }
}

/// Checks that a backend sees the client's own address with socket load balancing, and with DNAT.
#[test]
fn backends_see_the_containers_own_address() {
    let mut cluster = Topology::web_service("");
    let inside = cluster.bed.namespace("container");
    let result = Runtime::new(&cluster.agents[0]).add(&Container::new(&inside));
    let own = addresses(&result);
    let seen = |service: &str| probe_addresses(&inside, service, 80).map(|(_, client)| client);
    let assert_source_preserved = || {
        for (service, address) in SERVICE.into_iter().zip(&own) {
            wait_for("its own address", || {
                seen(service).as_ref() == Some(address)
            });
        }
    };
    assert_source_preserved();
    let host = probe_addresses(&cluster.nodes[0].namespace, SERVICE[0], 80);
    assert!(host.is_some(), "so do the host's processes");

    cluster.agents[0].kill();
    let clients = SERVICE.map(|service| seen(service).expect("a reply without an agent"));
    assert_eq!(clients[..], own[..]);

    let [a, _] = &cluster.nodes;
    let [app, near, _] = &cluster.pods;
    let more = "services = true\nsocket_lb = false\n";
    let agent = cluster.bed.service_agent_with(a, &[app, near], more);
    agent.await_routes(&[2]);
    assert_source_preserved();
    drop(agent);
    let _router = cluster.bed.service_agent(a, &[app, near]);
    assert_source_preserved();
}

/// Checks that a flood on one `NodePort` does not harm other Services. The flood consists of
/// half-open connections from more client addresses than the node has SNAT ports. `VIADUCT_CLIENTS`
/// overrides the number of clients.
#[test]
fn a_flood_of_clients_does_no_harm_to_other_services() {
    let clients =
        std::env::var("VIADUCT_CLIENTS").map_or(80_000, |it| it.parse().expect("a count"));
    let cluster = Topology::web_service("");
    let [app, near, _] = &cluster.pods;
    let [a, _] = &cluster.nodes;
    let _server = address_echo_server(&app.namespace);
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: other, namespace: shop}\n\
        spec: {clusterIP: 10.96.0.11, ports: [{port: 80, nodePort: 30081}]}\n";
    let slices = (cluster.bed).slices("other", "[{port: 8080}]", &[app.backend()]);
    (cluster.bed).manifest("other.yaml", &format!("{service}{slices}"));
    let others = || {
        let by_node = probe_addresses(&cluster.outside, "192.0.2.1", 30081).is_some();
        by_node && probe_addresses(&near.namespace, "10.96.0.11", 80).is_some()
    };
    wait_for("the other service", others);
    let open = near.tcp_stream(app, &app.v4(), 9001);
    let flood = |count: u32| {
        let (script, mac) = (script("flood.py"), a.namespace.mac("eth0"));
        let words = format!("{PYTHON} {script} eth0 {mac} 192.0.2.1 30080 {count}");
        let mut flood = cluster.outside.spawn(&words);
        let mut probes = 0;
        while !flood.has_exited() {
            assert!(others(), "after {probes} others");
            probes += 1;
        }
        assert!(probes > 0);
    };
    // The first clients fill the agent's bounded tables of flows and of history. As many more must
    // not make it grow.
    flood(clients);
    let memory = || cluster.agents[0].memory("VmRSS");
    let before = memory();
    flood(2 * clients);
    // Check that the flood reached conntrack.
    let tracked = a
        .namespace
        .run("cat /proc/sys/net/netfilter/nf_conntrack_count");
    let tracked: u32 = tracked.trim().parse().expect("a number");
    assert!(tracked > 10_000, "{tracked} connections are tracked");
    open.await_progress();
    assert!(others());
    assert!(
        memory() < before + 20_000,
        "{before} kB, and now {}",
        memory()
    );
}
