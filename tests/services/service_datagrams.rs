//! Tests UDP and SCTP Services, which use DNAT instead of socket load balancing.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};

use crate::common::{
    Namespace, PYTHON, Process, SERVICE, Topology, expected_source, rounds, run_ok, script,
    wait_for,
};

/// A script that listens on UDP port 8080, and replies to each datagram with the script's
/// command-line argument.
const SERVER: &str = "import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.bind(('', 8080))
print('ready', flush=True)
while True: s.sendto(sys.argv[1].encode(), s.recvfrom(64)[1])
";

/// A script that sends a datagram from port 5555 to port 80 of the address given as its argument,
/// and prints the reply.
const CLIENT: &str = "import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.bind(('', 5555))
s.settimeout(5)
try:
    s.connect((sys.argv[1], 80))
    s.send(b'who')
    print(s.recv(64).decode(), end='')
except OSError: pass
";

/// Returns the name of the server that replies to a datagram, or an empty string.
fn datagram(from: &Namespace, to: &str) -> String {
    run_ok(from.command(PYTHON).args(["-c", CLIENT, to]))
}

fn servers(cluster: &Topology<3>) -> [Process; 2] {
    let [_, near, far] = &cluster.pods;
    [(near, "near"), (far, "far")].map(|(pod, name)| {
        let mut command = pod.namespace.command(PYTHON);
        command.args(["-c", SERVER, name]);
        let mut server = Process::start(command);
        assert_eq!(server.line(), "ready");
        server
    })
}

#[test]
fn udp_flow_moves_when_its_backend_is_removed() {
    let cluster = Topology::web_service("");
    let [app, near, far] = &cluster.pods;
    let _servers = servers(&cluster);
    let probe = || datagram(&app.namespace, SERVICE[0]);
    wait_for("the service", || !probe().is_empty());
    let first = probe();
    // A flow stays with one backend, although there are others.
    let again: Vec<_> = (0..5).map(|_| probe()).collect();
    assert!(again.iter().all(|it| *it == first), "{first}: {again:?}");
    let (left, name) = if first == "near" {
        (far, "far")
    } else {
        (near, "near")
    };
    cluster.set_backends(&[left]);
    wait_for("the backend that is left", || probe() == name);
}

#[test]
fn moving_a_udp_flow_needs_no_memory_for_other_conntrack_entries() {
    let cluster = Topology::web_service("");
    let ([app, near, far], host) = (&cluster.pods, &cluster.nodes[0].namespace);
    let _servers = servers(&cluster);
    let move_to = |backend, name: &str| {
        cluster.set_backends(&[backend]);
        wait_for(name, || datagram(&app.namespace, SERVICE[0]) == name);
        cluster.agents[0].memory("VmHWM")
    };
    move_to(far, "far");
    move_to(near, "near");
    host.run("sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600");
    // All namespaces share one limit, so a quick run leaves room for the other tests.
    let entries = rounds(60_000, 200_000);
    host.enter(|| {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        for n in 0..entries {
            let to = Ipv4Addr::from_bits(0x7f01_0000 + n);
            socket.send_to(b"", (to, 9)).expect("sent");
        }
    });
    let count = host.run("sysctl -n net.netfilter.nf_conntrack_count");
    assert!(
        count.trim().parse::<u32>().expect("a number") >= entries,
        "{count}"
    );
    // Resets the peak.
    fs::write(format!("/proc/{}/clear_refs", cluster.agents[0].pid()), "5").expect("written");
    let before = cluster.agents[0].memory("VmHWM");
    let growth = move_to(far, "far").saturating_sub(before);
    println!("the peak grew by {growth} kB with {entries} entries");
    assert!(growth < 10_000, "{growth} kB");
}

#[test]
fn udp_without_a_backend_is_refused() {
    let cluster = Topology::web_service("");
    cluster.set_backends(&[]);
    let clients = [&cluster.pods[0].namespace, &cluster.nodes[0].namespace];
    for (from, to) in clients
        .into_iter()
        .flat_map(|it| SERVICE.map(|to| (it, to)))
    {
        // The service has no backend, or no such port.
        for port in [80, 81] {
            wait_for(&format!("{to} to refuse port {port}"), || {
                from.is_refused(to, port)
            });
        }
    }
}

/// Sends hand-crafted SCTP packets, because the test kernel might not support SCTP sockets.
#[test]
fn sctp_reaches_a_backend() {
    let cluster = Topology::web_service("");
    let [app, _, far] = &cluster.pods;
    let ports = "[{protocol: SCTP, port: 5001}]";
    cluster.bed.manifest(
        "calls.yaml",
        &format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: calls, namespace: shop}}\n\
             spec: {{clusterIPs: [10.96.0.30, 'fd00:96::30'], ports: [{{protocol: SCTP, port: 5000, nodePort: 5000}}]}}\n{}",
            cluster.bed.slices("calls", ports, &[far.backend()])
        ),
    );
    wait_for("the service", || {
        let (_, output) = cluster.agents[0].command("services calls");
        output.contains(&far.v4())
    });
    // Each INIT is sent once. nftables follows later, with both families in one transaction.
    let (host, element) = (&cluster.nodes[0].namespace, format!("{} . 5001", far.v4()));
    wait_for("the service's rules", || {
        host.agent_table().contains(&element)
    });
    let sctp = script("sctp.py");
    let [v4, v6, node] = ["10.96.0.30", "fd00:96::30", "192.0.2.1"];
    for (from, source, to, backend, seen) in [
        (
            &app.namespace,
            app.v4(),
            v4,
            far.v4(),
            expected_source(app, v4),
        ),
        (
            &app.namespace,
            app.v6(),
            v6,
            far.v6(),
            expected_source(app, v6),
        ),
        (
            &cluster.outside,
            "192.0.2.50".into(),
            node,
            far.v4(),
            "10.244.1.0".into(),
        ),
    ] {
        let mut server = far.namespace.spawn(&format!("{PYTHON} {sctp} {backend}"));
        assert_eq!(server.line(), "ready");
        let reply = from.run(&format!("{PYTHON} {sctp} {source} {to}"));
        assert_eq!(server.line(), format!("5001 {seen}"), "{source} to {to}");
        assert_eq!(reply.trim(), to, "{source}");
    }
}
