//! Tests Service edge cases: unusual connections and specs, source ranges, and the exhaustion
//! of SNAT ports and of conntrack.

use crate::common::{
    PYTHON, Pod, Process, SERVICE, Topology, probe_addresses, run_ok, script, wait_for,
};

/// Checks that `viaduct drops` counts packets under the reason `conntrack` when SNAT has no free
/// source port. Connections from external clients to a backend on another node are SNATed to the
/// receiving node's address, so the clients share its 64,512 source ports.
#[test]
fn clients_without_a_free_source_port_are_counted() {
    let cluster = Topology::web_service("");
    let [app, _, far] = &cluster.pods;
    let node = &cluster.nodes[0].namespace;
    set_only_backend(&cluster, far);
    let dropped = || {
        let mut drops = cluster.agents[0].drops().drops.into_iter();
        drops
            .find(|it| it.reason == "conntrack")
            .map(|it| it.packets)
    };
    assert_eq!(dropped(), None);
    // Half-open connections keep their ports, however slow the machine is.
    node.run("sysctl -qw net.netfilter.nf_conntrack_tcp_timeout_syn_sent=900");
    drop_incoming(far, "ip saddr 10.244.1.0");
    let (flood, mac) = (script("flood.py"), node.mac("eth0"));
    cluster.outside.run(&format!(
        "{PYTHON} {flood} eth0 {mac} 192.0.2.1 30080 70000"
    ));
    assert!(dropped() > Some(1000), "{:?}", dropped());
    // Pod traffic keeps its source address, so it needs no SNAT port.
    wait_for("a reply to a pod", || {
        probe_addresses(&app.namespace, SERVICE[0], 80).is_some()
    });
}

/// A script that adds assured UDP entries to conntrack until the table is full. The kernel never
/// evicts those. Each run needs another number as its argument.
const FILL_CONNTRACK: &str = "import errno, itertools, socket, struct, sys
def attribute(kind, *parts):
    data = b''.join(parts)
    return struct.pack('HH', 4 + len(data), kind) + data + bytes(-len(data) % 4)
def nested(kind, *parts):
    return attribute(kind | 0x8000, *parts)
def flow(kind, source, destination):
    ports = attribute(1, b'\\x11'), attribute(2, b'ab'), attribute(3, b'ab')
    return nested(kind, nested(1, attribute(1, source), attribute(2, destination)), nested(2, *ports))
status, timeout = attribute(3, struct.pack('!I', 14)), attribute(7, struct.pack('!I', 900))
body = bytes([2, 0, 0, 0]) + flow(1, b'XXXX', b'host') + flow(2, b'host', b'XXXX') + status + timeout
request = struct.pack('IHHII', 16 + len(body), 0x100, 0x601, 0, 0) + body
netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 12)
for first in itertools.count(int(sys.argv[1]) << 20, 50):
    netlink.send(b''.join(request.replace(b'XXXX', it.to_bytes(4, 'big')) for it in range(first, first + 50)))
    try:
        error = -struct.unpack_from('i', netlink.recv(999), 16)[0]
    except BlockingIOError:
        continue
    assert error == errno.ENOMEM, error
    break";

#[test]
fn a_full_conntrack_table_denies_only_new_connections() {
    let cluster = Topology::web_service("");
    let [app, _, far] = &cluster.pods;
    set_only_backend(&cluster, far);
    let (node, outside) = (&cluster.nodes[0].namespace, &cluster.outside);
    let connects = || probe_addresses(outside, "192.0.2.1", 30080).is_some();
    // The stream is DNATed, so it needs its conntrack entry.
    node.run("nft add table ip test");
    node.run("nft add chain ip test in { type nat hook prerouting priority -100 ; }");
    node.run(&format!(
        "nft add rule ip test in tcp dport 81 dnat to {}:8081",
        far.v4()
    ));
    let stream = app.tcp_stream_via(("192.0.2.1", 81), far, 8081);
    wait_for("a connection", connects);
    // A new connection can replace a closed one's entry.
    let mut round = 0;
    wait_for("a denied connection", || {
        round += 1;
        run_ok((node.command(PYTHON)).args(["-c", FILL_CONNTRACK, &round.to_string()]));
        !connects() && (cluster.agents[0].drops().drops.iter()).any(|it| it.reason == "conntrack")
    });
    stream.await_progress();
}

/// A script that connects from a given source port, sends that port number, and prints the peer's
/// reply.
const OPEN: &str = "import select, socket, sys
own, address, port = sys.argv[1:]
s = socket.socket()
s.bind(('', int(own)))
s.setblocking(False)
s.connect_ex((address, int(port)))
print('sent', flush=True)
select.select([], [s], [], 60)
s.settimeout(60)
s.sendall(own.encode())
print(s.recv(9).decode(), flush=True)
sys.stdin.read()
";

/// Checks that a TCP simultaneous open works through a Service's NAT. In a simultaneous open, both
/// ends send a SYN and neither listens (RFC 9293, section 3.5; RFC 5382, REQ-2).
#[test]
fn a_simultaneous_open_is_translated() {
    let cluster = Topology::web_service("");
    let [app, _, far] = &cluster.pods;
    set_only_backend(&cluster, far);
    let slices = cluster.bed.manifests().join("slices.yaml");
    let slices = std::fs::read_to_string(slices).expect("the endpoints");
    cluster
        .bed
        .manifest("slices.yaml", &slices.replace("8080", "8081"));
    let node = &cluster.nodes[0].namespace;
    let backend = format!("{} . 8081", far.v4());
    wait_for("the port", || node.agent_table().contains(&backend));
    // The backend would refuse the client's SYN before it has sent its own.
    drop_incoming(far, "tcp flags == syn");
    let open = |pod: &Pod, args: [&str; 3]| {
        let mut command = pod.namespace.command(PYTHON);
        command.args(["-c", OPEN]).args(args);
        let mut process = Process::start_with_input(command);
        assert_eq!(process.line(), "sent");
        process
    };
    let mut client = open(app, ["5555", SERVICE[0], "80"]);
    wait_for("the client's SYN", || {
        !far.namespace.run("nft list ruleset").contains("packets 0 ")
    });
    let mut backend = open(far, ["8081", &app.v4(), "5555"]);
    assert_eq!([client.line(), backend.line()], ["8081", "5555"]);
}

/// Makes a pod the Service's only backend, and waits until that takes effect.
fn set_only_backend(cluster: &Topology<3>, pod: &Pod) {
    cluster.set_backends(&[pod]);
    let client = &cluster.pods[0];
    let ends = Some((pod.v4(), client.v4()));
    wait_for("the backend", || {
        (0..20).all(|_| probe_addresses(&client.namespace, SERVICE[0], 80) == ends)
    });
}

/// Adds an nftables rule in the pod that counts and drops matching incoming packets.
fn drop_incoming(pod: &Pod, matches: &str) {
    for command in [
        "add table ip test",
        "add chain ip test in { type filter hook input priority 0 ; }",
        &format!("add rule ip test in {matches} counter drop"),
    ] {
        pod.namespace.run(&format!("nft {command}"));
    }
}

#[test]
fn a_load_balancer_admits_only_its_source_ranges() {
    let mut cluster = Topology::web_service("");
    let denied_client = cluster.bed.node(51, 1).namespace;
    cluster.bed.manifest(
        "service.yaml",
        "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: shop}\n\
         spec: {type: LoadBalancer, clusterIP: 10.96.0.10, loadBalancerSourceRanges: [192.0.2.48/31, 192.0.2.50/32], \
         ports: [{name: tcp, port: 80, nodePort: 30080}]}\nstatus: {loadBalancer: {ingress: [{ip: 198.51.100.7}]}}\n",
    );
    for client in [&cluster.outside, &denied_client] {
        client.run("ip route add 198.51.100.7 via 192.0.2.1");
    }
    wait_for("a reply", || {
        probe_addresses(&cluster.outside, "198.51.100.7", 80).is_some()
    });
    assert_eq!(probe_addresses(&denied_client, "198.51.100.7", 80), None);
    // As in kube-proxy, source ranges do not apply to the NodePort.
    wait_for("the node port", || {
        probe_addresses(&denied_client, "192.0.2.1", 30080).is_some()
    });
}

/// Checks that an unusual Service does not block the others. An nftables transaction is all or
/// nothing, so one Service whose rules are rejected would block updates of all Services and
/// policies.
#[test]
fn unusual_services_do_not_block_the_others() {
    let ranges = |all: &str| format!("loadBalancerSourceRanges: [{all}]");
    let sticky = |seconds: i32| {
        format!(
            "sessionAffinity: ClientIP, sessionAffinityConfig: {{clientIP: {{timeoutSeconds: {seconds}}}}}"
        )
    };
    let odd = [
        ranges("10.0.0.0/8, 10.1.0.0/16"),
        ranges("10.1.2.3/16, 10.1.0.0/16, 10.0.0.0/8, 11.0.0.0/8"),
        ranges("0.0.0.0/0, 192.0.2.7/32, '::/0', 'fd00::/8', '::ffff:192.0.2.0/120'"),
        ranges("255.255.255.255/32, 0.0.0.0/32, nonsense"),
        sticky(0),
        sticky(i32::MAX),
        format!("externalTrafficPolicy: Local, {}", sticky(86_400)),
        "externalIPs: [10.96.0.10, 0.0.0.0, 127.0.0.1, 224.0.0.1]".to_owned(),
    ];
    let cluster = Topology::web_service("");
    let [app, near, far] = &cluster.pods;
    let endpoints = [
        near.v4(),
        near.v4(),
        far.v4(),
        near.v6(),
        "0.0.0.0".to_owned(),
    ];
    let endpoints = endpoints.map(|it| {
        format!(
            "{{addresses: ['{it}'], nodeName: {}}}",
            cluster.agents[0].name
        )
    });
    let service = |n: usize, spec: &str| {
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: odd-{n}, namespace: shop}}\n\
             spec: {{type: LoadBalancer, clusterIP: 10.96.1.{n}, ports: [{{name: a, port: 80}}, {{name: b, port: 65535, protocol: SCTP}}], {spec}}}\n\
             status: {{loadBalancer: {{ingress: [{{ip: 198.51.100.{n}}}, {{ip: 198.51.100.200}}, {{ip: '2001:db8::{n}'}}]}}}}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: odd-{n}, namespace: shop, labels: {{kubernetes.io/service-name: odd-{n}}}}}\n\
             ports: [{{name: a, port: 8080}}, {{name: b, port: 1, protocol: SCTP}}, {{port: 70000}}, {{name: c, port: -1}}]\nendpoints: [{}]\n---\n",
            endpoints.join(", ")
        )
    };
    // In the second round each service takes the next one's settings, so that elements replace
    // others that they overlap.
    for round in 0..2 {
        let specs = odd.iter().cycle().skip(round).take(odd.len());
        let mut all: Vec<_> = (1..).zip(specs).map(|(n, it)| service(n, it)).collect();
        all.push(service(100 + round, "sessionAffinity: None"));
        cluster.bed.manifest("odd.yaml", &all.concat());
        wait_for("the ordinary service", || {
            probe_addresses(&app.namespace, &format!("10.96.1.{}", 100 + round), 80).is_some()
        });
    }
    let log = cluster.agents[0].log();
    assert!(!log.contains("the kernel rejected"), "{log}");
}
