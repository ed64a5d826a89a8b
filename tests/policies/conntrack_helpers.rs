//! Tests the flows that the host's conntrack helpers expect, under a policy that has no rule for them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use crate::common::nat_cluster::{NODE, SERVICES};
use crate::common::{Namespace, Topology, run_ok, wait_for};

const OUTSIDE: &str = "192.0.2.50";
/// The port of the control connections, and the only one that the policy allows.
const PORT: u16 = 8080;
const TIMEOUT: Duration = Duration::from_secs(20);
const DENIAL_TIMEOUT: Duration = Duration::from_millis(200);
const HELPERS: &str = r#"table inet test {
    ct helper tftp { type "tftp" protocol udp; }
    ct helper ftp { type "ftp" protocol tcp; }
    chain helpers {
        type filter hook prerouting priority 0;
        udp dport 8080 ct helper set "tftp"
        tcp dport 8080 ct helper set "ftp"
    }
    chain own {
        type filter hook output priority 0;
        udp dport 8080 ct helper set "tftp"
    }
}"#;

fn socket(at: &Namespace, port: u16) -> UdpSocket {
    let socket = at
        .enter(|| UdpSocket::bind(("0.0.0.0", port)))
        .expect("a socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    socket
}

/// Reads a file by TFTP, whose server replies from a new port (RFC 1350). Returns the server's
/// socket, which is connected, and the client's.
fn assert_tftp(client: &Namespace, server: &Namespace, address: &str) -> [UdpSocket; 2] {
    assert_tftp_to(client, server, (address, PORT))
}

fn assert_tftp_to(client: &Namespace, server: &Namespace, to: (&str, u16)) -> [UdpSocket; 2] {
    let (address, _) = to;
    let (client, control, data) = (socket(client, 0), socket(server, PORT), socket(server, 0));
    (client.send_to(b"\0\x01file\0octet\0", to)).expect("a datagram");
    let (_, source) = control.recv_from(&mut [0]).expect("the request");
    for block in 1..5 {
        data.send_to(&[0, 3, 0, block], source).expect("a datagram");
        let (_, from) = client.recv_from(&mut [0]).expect(address);
        client.send_to(&[0, 4, 0, block], from).expect("a datagram");
        data.recv(&mut [0]).expect(address);
    }
    data.connect(source).expect("a route");
    [data, client]
}

/// Opens the data connection of active FTP, from the server to the client (RFC 2428).
fn assert_active_ftp(client: &Namespace, address: &str, server: &Namespace) {
    let listen = |at: &Namespace, on| at.enter(|| TcpListener::bind(on)).expect("a socket");
    let (control, data) = (
        listen(server, (OUTSIDE, PORT)),
        listen(client, (address, 0)),
    );
    let to: SocketAddr = data.local_addr().expect("an address");
    let connect = |timeout| server.enter(|| TcpStream::connect_timeout(&to, timeout));
    let mut commands = client
        .enter(|| TcpStream::connect((OUTSIDE, PORT)))
        .expect("a connection");
    let mut received = BufReader::new(control.accept().expect("a connection").0).lines();
    assert!(connect(DENIAL_TIMEOUT).is_err(), "not expected yet");
    for command in [
        "USER ftp\r\n",
        &format!("EPRT |1|{address}|{}|\r\n", to.port()),
    ] {
        commands.write_all(command.as_bytes()).expect("a segment");
        received.next().expect("a line").expect("a command");
    }
    let sent = connect(TIMEOUT).and_then(|mut it| it.write_all(b"file"));
    sent.expect("the data connection");
    let (mut file, _) = data.accept().expect("a connection");
    file.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    assert_eq!(file.read_to_end(&mut Vec::new()).ok(), Some(4));
    assert!(connect(DENIAL_TIMEOUT).is_err(), "expected only once");
}

#[test]
fn a_policy_that_denies_the_control_connection_ends_its_expected_flows() {
    let cluster = Topology::nat(&format!("{SERVICES}policies = true\n"));
    cluster.allow_only_port(PORT);
    let (app, node, outside) = (
        &cluster.pods[0],
        &cluster.nodes[0].namespace,
        &cluster.outside,
    );
    run_ok(node.command("nft").arg(HELPERS));
    outside.run("ip route replace 10.244.1.0/24 via 192.0.2.1");
    let kept = [
        assert_tftp(&app.namespace, outside, OUTSIDE),
        assert_tftp(node, &app.namespace, &app.v4()),
    ];
    let [server, client] = assert_tftp(outside, &app.namespace, &app.v4());
    let egress_only = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: one, namespace: shop}}\n\
         spec: {{podSelector: {{}}, egress: [{{ports: [{{protocol: UDP, port: {PORT}}}]}}]}}\n"
    );
    cluster.bed.manifest("policy.yaml", &egress_only);
    client
        .set_read_timeout(Some(DENIAL_TIMEOUT))
        .expect("a timeout");
    wait_for("the end of the flow", || {
        server
            .send(&[0])
            .and_then(|_| client.recv(&mut [0]))
            .is_err()
    });
    for [server, client] in kept {
        server.send(&[0]).expect("a datagram");
        client.recv(&mut [0]).expect("an allowed flow");
    }
}

/// A TFTP transfer does not refresh its control connection, whose entry expires after 30 seconds.
#[test]
fn a_policy_ends_the_expected_flows_of_an_expired_dnated_connection() {
    let cluster = Topology::nat(&format!("{SERVICES}policies = true\n"));
    cluster.allow_only_port(PORT);
    let (backend, node) = (&cluster.pods[1].namespace, &cluster.nodes[0].namespace);
    run_ok(node.command("nft").arg(HELPERS));
    let [denied, allowed] = [&cluster.outside, &cluster.nodes[1].namespace]
        .map(|client| assert_tftp_to(client, backend, (NODE[0], 30081)));
    node.run("conntrack -D -p udp --dport 30081");
    let policy = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: one, namespace: shop}}\n\
         spec: {{podSelector: {{}}, policyTypes: [Ingress, Egress], ingress: [{{ports: [{{protocol: UDP, port: 9}}]}}, \
         {{from: [{{ipBlock: {{cidr: 192.0.2.2/32}}}}], ports: [{{protocol: UDP, port: {PORT}}}]}}]}}\n"
    );
    cluster.bed.manifest("policy.yaml", &policy);
    let delivers = |[server, client]: &[UdpSocket; 2]| {
        let sent = server.send(&[0]);
        sent.and_then(|_| client.recv(&mut [0])).is_ok()
    };
    (denied[1].set_read_timeout(Some(DENIAL_TIMEOUT))).expect("a timeout");
    wait_for("the end of the flow", || !delivers(&denied));
    assert!(delivers(&allowed));
}

#[test]
fn expected_flows_pass_a_policy() {
    let mut cluster = Topology::nat(&format!("{SERVICES}policies = true\n"));
    cluster.allow_only_port(PORT);
    let ([app, near, _], outside) = (&cluster.pods, &cluster.outside);
    for node in &cluster.nodes {
        run_ok(node.namespace.command("nft").arg(HELPERS));
    }
    outside.run("ip route replace 10.244.1.0/24 via 192.0.2.1");
    assert_tftp(&app.namespace, outside, OUTSIDE);
    assert_tftp(outside, &app.namespace, &app.v4());
    assert_tftp(&cluster.nodes[0].namespace, &app.namespace, &app.v4());
    assert_active_ftp(&app.namespace, &app.v4(), outside);
    // Without the agent, conntrack also sees the first packet between pods.
    cluster.agents[0].kill();
    assert_tftp(&app.namespace, &near.namespace, &near.v4());
}
