//! Tests NodePorts and host processes on a node's secondary addresses.

use crate::common::{
    PYTHON, Topology, VtepAnnotation, address_echo_server, probe_addresses, wait_for,
};

const EXTERNAL_IP: &str = "192.0.2.77";
/// An address that no Node object lists.
const FLOATING_IP: &str = "192.0.2.78";

/// A script that connects to an echo server, and injects a segment far ahead of the TCP window. It
/// succeeds if the server replies with a duplicate ACK, and the connection still works.
const OUT_OF_WINDOW: &str = "import socket, struct, sys
to = (sys.argv[1], int(sys.argv[2]))
raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
raw.settimeout(5)
s = socket.create_connection(to, 5)
own, port = s.getsockname()
def echoes():
    s.send(b'?')
    return s.recv(1) == b'?'
def segment():
    while True:
        tcp = raw.recv(999)[20:]
        if struct.unpack('!HH', tcp[:4]) == (to[1], port): return tcp
PSH, ACK = 8, 16
assert echoes()
while not (last := segment())[13] & PSH: pass
seq, ack = struct.unpack('!II', last[4:12])
tcp = struct.pack('!HHIIBBH', port, to[1], (ack + 2**30) % 2**32, (seq + 1) % 2**32, 80, ACK, 512)
words = socket.inet_aton(own) + socket.inet_aton(to[0]) + struct.pack('!HH', 6, 22) + tcp + b'!!'
checksum = -int.from_bytes(words, 'big') % 65535
raw.sendto(tcp + struct.pack('!HH', checksum, 0) + b'!!', (to[0], 0))
assert segment()[13] == ACK and echoes()
";

#[test]
fn secondary_addresses_serve_pods_and_selected_node_ports() {
    let mut cluster = Topology::web_service("");
    let [app, near, far] = &cluster.pods;
    let host = &cluster.nodes[0].namespace;
    let _servers = address_echo_server(host);
    cluster.set_backends(&[near]);
    host.run(&format!("ip address add {EXTERNAL_IP}/24 dev eth0"));
    let [a, b] = [1, 2].map(|n| cluster.bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    let nodes = format!("{a}  - {{type: ExternalIP, address: {EXTERNAL_IP}}}\n---\n{b}");
    cluster.bed.manifest("nodes.yaml", &nodes);

    // Without masquerading, the reply crosses the tunnel with the secondary address as its source.
    wait_for("a reply to another node's pod", || {
        probe_addresses(&far.namespace, EXTERNAL_IP, 8080) == Some((EXTERNAL_IP.into(), far.v4()))
    });

    let node_port = |address: &str| probe_addresses(&cluster.outside, address, 30080);
    // A backend on the receiving node sees the external client's own address.
    let served = Some((near.v4(), "192.0.2.50".to_owned()));
    wait_for("the NodePort", || node_port("192.0.2.1") == served);
    assert_eq!(node_port(EXTERNAL_IP), None, "closed by default");

    let agent = &mut cluster.agents[0];
    agent.stop();
    let keys = "services = true\npolicies = false\nnode_port_addresses = ['192.0.2.76/30']";
    agent.edit_config("services = true", keys);
    agent.start();
    wait_for("the selected address", || node_port(EXTERNAL_IP) == served);
    host.run(&format!("ip address add {FLOATING_IP}/24 dev eth0"));
    wait_for("the new address", || node_port(FLOATING_IP) == served);
    assert_eq!(node_port("192.0.2.1"), served);

    // An agent outside the initial network namespace does not try to resize the conntrack table.
    assert!(!agent.log().contains("nf_conntrack_max"));

    // Without policies too, an out-of-window segment is NATed, so the node does not reset it.
    let _echo = app.namespace.spawn("socat TCP4-LISTEN:8080,fork PIPE");
    cluster.set_backends(&[app]);
    wait_for("a connection to survive an out-of-window segment", || {
        let mut client = cluster.outside.command(PYTHON);
        client.args(["-c", OUT_OF_WINDOW, "192.0.2.1", "30080"]);
        client.output().expect("python3 runs").status.success()
    });
}
