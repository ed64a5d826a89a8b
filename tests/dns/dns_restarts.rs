//! Tests of DNS while the node's agent is down.

use crate::common::{
    PYTHON, Process, RequestStream, TestAgent, Topology, TopologyBuilder, wait_for,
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

/// Also checks that a clean restart loses no query to 169.254.20.10, from a pod or from the host.
#[test]
fn open_udp_sockets_fall_back_to_another_node_and_return() {
    let hosts = TopologyBuilder::new().without_ipv6_internal_ips();
    hosts.bed.manifest(
        "dns.yaml",
        "apiVersion: v1\nkind: Service\nmetadata: {name: kube-dns, namespace: kube-system}\n\
         spec: {clusterIP: 10.96.0.10, ports: [{name: dns, protocol: UDP, port: 53}]}\n",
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
}
