//! Runs the same socket programs with and without socket load balancing, and compares everything
//! that they observe.

use std::fmt::Write as _;

use viaduct_api::explain::LbMechanism;

use crate::common::{
    Container, Namespace, PYTHON, Pod, Process, Runtime, SERVICE, TestAgent, Testbed,
    VtepAnnotation, addresses, script, wait_for,
};
use crate::diagnostics::explain::explain;

const READY: &str = "{ready: true}";
const TERMINATING: &str = "{ready: false, serving: true, terminating: true}";
const STOPPED: &str = "{ready: false, serving: false, terminating: true}";

/// Writes the manifest of a dual-stack Service whose TCP and UDP ports 80 and 81 all map to port 8080.
/// Each entry of `endpoints` holds a backend pod and its EndpointSlice conditions.
fn write_service(bed: &Testbed, endpoints: &[(&Pod, &str)]) {
    let ports = |numbers: [u16; 2]| {
        let [a, b] = numbers;
        format!(
            "ports: [{{name: a, port: {a}}}, {{name: b, port: {b}}}, \
             {{name: c, protocol: UDP, port: {a}}}, {{name: d, protocol: UDP, port: {b}}}]"
        )
    };
    let [v4, v6] = SERVICE;
    let mut text = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
         spec: {{clusterIPs: [{v4}, '{v6}'], {}}}\n",
        ports([80, 81])
    );
    for version in [4, 6] {
        let endpoints = endpoints.iter().map(|(pod, conditions)| {
            let address = if version == 4 { pod.v4() } else { pod.v6() };
            format!("{{addresses: ['{address}'], conditions: {conditions}}}")
        });
        let _ = write!(
            text,
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: web-{version}, namespace: shop, \
             labels: {{kubernetes.io/service-name: web}}}}\n\
             addressType: IPv{version}\n{}\nendpoints: [{}]\n",
            ports([8080; 2]),
            endpoints.collect::<Vec<_>>().join(", ")
        );
    }
    bed.manifest("service.yaml", &text);
}

fn start_backend(pod: &Pod, name: &str) -> Process {
    let command = format!("{PYTHON} {} serve {name}", script("socket_programs.py"));
    let mut server = pod.namespace.spawn(&command);
    assert_eq!(server.line(), "ready");
    server
}

/// Adds `namespace` as a pod, and waits until the pod uses the load-balancing mechanism
/// `mechanism`. Then starts the client script `socket_programs.py` in the pod.
fn start_client(agent: &TestAgent, namespace: &Namespace, mechanism: LbMechanism) -> Process {
    let result = Runtime::new(agent).add(&Container::new(namespace));
    let [v4, v6] = SERVICE;
    let request = format!("--from {} --to {v4} --dport 80", addresses(&result)[0]);
    wait_for("the pod's mechanism", || {
        let decision = explain(agent, &request).service;
        decision.is_some_and(|it| it.mechanism == mechanism)
    });
    let mut command = namespace.command(PYTHON);
    command
        .arg(script("socket_programs.py"))
        .args(["observe", "yes", v4, v6])
        .arg(format!("::ffff:{v4}"));
    Process::start_with_input(command)
}

/// Asserts that the client with socket load balancing and the client with DNAT get identical
/// results. New sockets must reach the backend named `fresh`, and existing UDP sockets must reach
/// the backend named `held`.
fn compare(clients: &mut [Process; 2], step: &str, fresh: &str, held: &str) {
    for client in &mut *clients {
        client.write(&format!("{fresh} {held}\n"));
    }
    let [socket_lb, nat] = clients.each_mut().map(Process::line);
    for (socket_lb, nat) in socket_lb.split("; ").zip(nat.split("; ")) {
        assert_eq!(socket_lb, nat, "{step}: socket load balancing, and NAT");
    }
    let mut expected = vec![
        ("tcp", fresh),
        ("udp", fresh),
        ("held tcp", "old"),
        ("held connected udp", held),
    ];
    if held != "none" {
        expected.extend([("held udp to 80", held), ("held udp to 81", held)]);
    }
    for (program, backend) in expected {
        let result = backend.replace("none", "ECONNREFUSED");
        for address in SERVICE {
            let observation = format!("{address} {program}: {result}");
            assert!(nat.contains(&observation), "{step}: {observation}: {nat}");
        }
    }
}

#[test]
fn programs_observe_the_same_with_and_without_socket_load_balancing() {
    let mut bed = Testbed::new();
    let nodes = [bed.node(1, 1), bed.node(2, 1)];
    let (old, new) = (bed.pod(&nodes[0], "old", 2), bed.pod(&nodes[1], "new", 2));
    let namespaces = [bed.namespace("sockets"), bed.namespace("packets")];
    let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &objects.join("---\n"));
    write_service(&bed, &[(&old, READY)]);
    let _backends = [start_backend(&old, "old"), start_backend(&new, "new")];
    let nat_only = "services = true\nsocket_lb = false\n";
    let mut agents = [
        bed.service_agent(&nodes[0], &[&old]),
        bed.service_agent_with(&nodes[1], &[&new], nat_only),
    ];
    agents[0].await_routes(&[2]);
    agents[1].await_routes(&[1]);
    for node in &nodes {
        node.add_default_routes();
        // Every refused datagram gets its ICMP error, and idle flows outlast a slow restart.
        let sysctls = "net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0 \
            net.netfilter.nf_conntrack_udp_timeout=600";
        node.namespace.run(&format!("sysctl -w {sysctls}"));
    }
    let mut clients = [
        start_client(&agents[0], &namespaces[0], LbMechanism::Socket),
        start_client(&agents[1], &namespaces[1], LbMechanism::Kernel),
    ];
    compare(&mut clients, "at first", "old", "old");

    write_service(&bed, &[(&old, TERMINATING), (&new, READY)]);
    compare(&mut clients, "draining", "new", "old");
    agents.iter_mut().for_each(TestAgent::kill);
    compare(&mut clients, "without agents", "new", "old");
    agents.iter_mut().for_each(TestAgent::start);
    agents[0].await_routes(&[2]);
    agents[1].await_routes(&[1]);
    compare(&mut clients, "restarted", "new", "old");

    write_service(&bed, &[(&old, STOPPED), (&new, READY)]);
    compare(&mut clients, "drained", "new", "new");
    write_service(&bed, &[]);
    compare(&mut clients, "without endpoints", "none", "none");
    write_service(&bed, &[(&old, READY)]);
    compare(&mut clients, "with an endpoint again", "old", "old");
}
