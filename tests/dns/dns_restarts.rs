//! Tests of DNS while the node's agent is down.

use std::net::UdpSocket;
use std::time::Duration;

use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    Namespace, PYTHON, Process, RequestStream, TestAgent, Topology, TopologyBuilder,
    socket_address, wait_for,
};

/// A DNS client script that keeps one UDP socket per server. For each input line, the script sends
/// one query on every socket and prints the number of positive responses.
const CLIENT: &str = r#"
import socket, sys
name = b"\x08kube-dns\x0bkube-system\x03svc\x07cluster\x05local\0"
def connect(server):
    client = socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(3)
    client.connect((server, 53))
    return client
def resolves(client, number):
    id = number.to_bytes(2, "big")
    try:
        client.send(id + b"\1\0\0\1\0\0\0\0\0\0" + name + b"\0\1\0\1")
        while (response := client.recv(1500))[:2] != id: pass
        return response[7] > 0
    except OSError:
        return False
clients = [connect(server) for server in sys.argv[1:]]
for number, _ in enumerate(sys.stdin):
    print(sum(resolves(client, number) for client in clients), flush=True)
"#;

const SERVERS: [&str; 3] = ["169.254.20.10", "fd56:6961:6475::53", "10.96.0.10"];

fn answered(agent: &TestAgent) -> u64 {
    agent.status().dns.expect("a DNS server").queries["cluster"]
}

/// Keeps the last heartbeat from expiring first on a slow machine.
fn prolong_heartbeat(node: &Namespace, set: &str) {
    node.run(&format!("nft flush set inet viaduct {set}"));
    node.run(&format!(
        "nft add element inet viaduct {set} {{ 0 timeout 1h }}"
    ));
}

/// Queries `server` after a crash, while the node's heartbeat `set` still has its element.
pub(super) fn assert_first_retry_is_answered(
    node: &Namespace,
    set: &str,
    client: &Namespace,
    server: &str,
) {
    println!("from {} to {server}", client.name);
    prolong_heartbeat(node, set);
    let tcp = client.flow(Tcp, socket_address(server, 53), 0);
    let tcp = tcp.expect("no refusal").socket;
    let lookup = || client.lookup(Udp, server, "kube-dns.kube-system.svc.cluster.local");
    let error = lookup().expect_err("an ICMP error");
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    lookup().expect("a response");
    wait_for("the retransmitted SYN to reach the server", || {
        let error = tcp.take_error().expect("a socket");
        assert!(error.is_none(), "{error:?}");
        tcp.peer_addr().is_ok()
    });
}

/// Also checks that a clean restart loses no query to 169.254.20.10, from a pod or from the host.
#[test]
fn open_udp_sockets_fall_back_to_another_node_and_return() {
    let hosts = TopologyBuilder::new().without_ipv6_internal_ips();
    hosts.bed.manifest(
        "dns.yaml",
        "apiVersion: v1\nkind: Service\nmetadata: {name: kube-dns, namespace: kube-system}\n\
         spec: {clusterIP: 10.96.0.10, ports: [{name: dns, protocol: UDP, port: 53}, \
         {name: tcp, port: 53}]}\n",
    );
    let keys = "services = true\n[dns]\nupstreams = [\"192.0.2.250\"]\n";
    let mut cluster: Topology<1> = hosts.start_with_keys([(1, "app")], keys);
    let ([agent, other], [app], nodes) = (&mut cluster.agents, &cluster.pods, &cluster.nodes);
    app.namespace.await_ping("10.244.2.0");
    app.namespace.await_ping("fd00:10:244:2::");
    let mut clients = [&app.namespace, &nodes[0].namespace].map(|at| {
        let mut command = at.command(PYTHON);
        command.args(["-c", CLIENT]).args(SERVERS);
        Process::start_with_input(command)
    });
    let mut all_resolve = || {
        clients.iter_mut().all(|client| {
            client.write("now\n");
            client.line() == SERVERS.len().to_string()
        })
    };

    wait_for("responses", &mut all_resolve);
    let mut streams =
        [&app.namespace, &nodes[0].namespace].map(|at| RequestStream::dns(at, SERVERS[0]));
    agent.stop();
    assert!(all_resolve(), "the first queries after a clean stop");
    for stream in &mut streams {
        stream.assert_no_loss("after the stop");
    }
    agent.start();
    wait_for("the other node to get no more queries", || {
        let before = answered(other);
        all_resolve() && answered(other) == before
    });
    for mut stream in streams {
        stream.assert_no_loss("after the start");
    }
    agent.kill();
    wait_for("responses after a crash", &mut all_resolve);
    let host = &nodes[0].namespace;
    host.run("sysctl -qw net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0");
    for client in [&app.namespace, host] {
        for server in SERVERS {
            assert_first_retry_is_answered(host, "dns_alive", client, server);
        }
    }
}

/// A client's source port can be 53, so the ICMP error about a response can quote that port too.
#[test]
fn an_undeliverable_response_or_a_rejected_query_is_no_crash() {
    let keys = "[dns]\nupstreams = [\"192.0.2.250\"]\n";
    let mut cluster: Topology<1> = TopologyBuilder::new().start_with_keys([(1, "app")], keys);
    let host = &cluster.nodes[0].namespace;
    let list = |set: &str| host.run(&format!("nft list set inet viaduct {set}"));
    wait_for("the fallback", || {
        list("dns_addresses_ip").contains(SERVERS[0])
    });
    cluster.agents[0].kill();
    prolong_heartbeat(host, "dns_alive");
    let [server, client] = [SERVERS[0], "192.0.2.1"]
        .map(|it| host.enter(|| UdpSocket::bind((it, 53))).expect("a socket"));
    (server.set_read_timeout(Some(Duration::from_secs(10)))).expect("a timeout");
    client.send_to(b"query", (SERVERS[0], 53)).expect("sent");
    let (_, source) = server.recv_from(&mut [0]).expect("the query");
    // The client's port now refuses the server's datagrams.
    client.connect("127.0.0.1:9").expect("a route");
    server.connect(source).expect("a route");
    server.send(b"response").expect("sent");
    let error = server.recv(&mut [0]).expect_err("an ICMP error");
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    assert!(list("dns_alive").contains("elements"));

    host.run(
        "nft add table inet host ; \
         add chain inet host in { type filter hook input priority 10 ; } ; \
         add rule inet host in udp dport 53 reject",
    );
    for server in &SERVERS[..2] {
        let response = host.lookup(Udp, server, "example.org");
        let error = response.expect_err("an ICMP error");
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
        assert!(list("dns_alive").contains("elements"), "{server}");
    }
}
