//! Tests the pods' quota in the conntrack table (`control/reconciler/src/ruleset/conntrack_quota.rs`).

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use etherparse::TcpHeader;
use socket2::{Domain, Protocol, Socket, Type};

use crate::common::{
    AgentSetup, Namespace, Pod, SERVICE, TestAgent, TestAttachMode, Testbed, Topology,
    address_echo_server, kernel_version, probe_addresses, wait_for,
};

const NODE: &str = "192.0.2.1";
/// The number of server ports. Each client port has a flow to every one.
const SERVERS: u16 = 256;
/// The age from which a packet makes an answered UDP flow assured.
const STREAM_AGE: Duration = Duration::from_millis(2100);

/// A segment's sender (0 is the client), sequence and acknowledgement numbers, and FIN flag.
type Segment = (usize, u32, u32, bool);
/// A handshake, and then a close.
const CONNECTION: [Segment; 6] = [
    (0, 1, 0, false),
    (1, 1, 2, false),
    (0, 2, 2, false),
    (0, 2, 2, true),
    (1, 2, 3, true),
    (0, 3, 3, false),
];

fn sysctl(node: &Namespace, name: &str) -> usize {
    let value = node.run(&format!("sysctl -n net.netfilter.nf_conntrack_{name}"));
    value.trim().parse().expect("a number")
}

/// UDP servers on the first node, whose flows do not expire during a test.
struct Load {
    servers: Vec<UdpSocket>,
    table_size: usize,
    /// Returns the source address for a client port.
    source: fn(u16) -> Ipv4Addr,
}

fn bind_servers(at: &Namespace, address: &str) -> Vec<UdpSocket> {
    let bind = |port: u16| {
        let socket = UdpSocket::bind((address, 20_000 + port)).expect("a socket");
        socket.set_nonblocking(true).expect("a flag");
        socket
    };
    at.enter(|| (0..SERVERS).map(bind).collect())
}

impl Load {
    fn new(node: &Namespace) -> Self {
        for name in ["timeout", "timeout_stream"] {
            node.run(&format!(
                "sysctl -qw net.netfilter.nf_conntrack_udp_{name}=900"
            ));
        }
        Self {
            servers: bind_servers(node, NODE),
            table_size: sysctl(node, "max"),
            source: |_| Ipv4Addr::UNSPECIFIED,
        }
    }

    /// Returns the client ports of the flows, which are numbered in percent of the table.
    fn ports(&self, percent: Range<usize>) -> Range<u16> {
        let port = |percent| {
            let ports: usize = self.table_size * percent / 100 / self.servers.len();
            u16::try_from(1024 + ports).expect("a port")
        };
        port(percent.start)..port(percent.end)
    }

    /// Sends `segments` on each of a pod's connections to the node. They have no sockets.
    fn send_tcp(&self, pod: &Pod, node: &Namespace, percent: Range<usize>, segments: &[Segment]) {
        let ips = [&*pod.v4(), NODE].map(|it| it.parse::<Ipv4Addr>().expect("an IP"));
        let sockets = [(&pod.namespace, ips[0]), (node, ips[1])].map(|(at, ip)| {
            at.run(
                "nft add table ip quiet ; add chain ip quiet out { type filter hook output priority raw ; } ; \
                 add rule ip quiet out tcp flags rst drop"
            );
            let open = || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP));
            let socket = at.enter(open).expect("a socket");
            socket.bind(&SocketAddr::from((ip, 0)).into()).expect("a local IP");
            socket
        });
        for ports in self
            .ports(percent)
            .flat_map(|it| (0..SERVERS).map(move |to| [it, 20_000 + to]))
        {
            for &(from, sequence, ack, fin) in segments {
                let mut tcp = TcpHeader::new(ports[from], ports[1 - from], sequence, 512);
                (tcp.syn, tcp.fin) = (sequence == 1, fin);
                (tcp.ack, tcp.acknowledgment_number) = (ack != 0, ack);
                let sum =
                    tcp.calc_checksum_ipv4_raw(ips[from].octets(), ips[1 - from].octets(), &[]);
                tcp.checksum = sum.expect("a checksum");
                // A full table refuses the node's segments.
                let _ = sockets[from].send_to(
                    &tcp.to_bytes(),
                    &SocketAddr::from((ips[1 - from], 0)).into(),
                );
            }
        }
    }

    /// Sends a datagram on each of a pod's flows.
    fn send(&self, pod: &Pod, percent: Range<usize>, is_answered: bool) {
        let node = NODE.parse().expect("an IP");
        pod.namespace.enter(|| {
            for port in self.ports(percent) {
                let client = UdpSocket::bind(((self.source)(port), port)).expect("a socket");
                for server in &self.servers {
                    let port = server.local_addr().expect("an address").port();
                    let to = SocketAddr::new(node, port);
                    client.send_to(&[0], to).expect("a datagram");
                    if let (Ok((_, from)), true) = (server.recv_from(&mut [0]), is_answered) {
                        server.send_to(&[0], from).expect("a reply");
                    }
                }
            }
        });
    }

    #[track_caller]
    fn assert_quota_has_held(&self, node: &Namespace) {
        let assured = node.run("grep -c ASSURED /proc/net/nf_conntrack");
        let percent = assured.trim().parse::<usize>().expect("a count") * 100 / self.table_size;
        assert!((90..98).contains(&percent), "{percent} % are assured");
    }

    /// Opens flows, and then makes them assured.
    fn pin(&self, pod: &Pod, percent: Range<usize>) {
        self.send(pod, percent.clone(), true);
        sleep(STREAM_AGE);
        self.send(pod, percent, false);
    }
}

fn connects(pod: &Pod) -> bool {
    probe_addresses(&pod.namespace, NODE, 8080).is_some()
}

#[track_caller]
fn assert_room_for(pod: &Pod, node: &Namespace) {
    let percent = sysctl(node, "count") * 100 / sysctl(node, "max");
    assert!(percent < 99, "the table is {percent} % full");
    assert!((0..50).all(|_| connects(pod)));
}

/// Sends 20 queries from new sockets to a ClusterIP, and returns how many nftables sees.
fn queries_in_kernel(pod: &Pod, node: &Namespace) -> usize {
    let service = SERVICE[0];
    node.run(&format!(
        "nft add table ip t ; add chain ip t in {{ type filter hook prerouting priority raw ; }} ; \
         flush table ip t ; add rule ip t in ip daddr {service} counter"
    ));
    for _ in 0..20 {
        let socket = pod.namespace.enter(|| UdpSocket::bind("0.0.0.0:0"));
        (socket.and_then(|it| it.send_to(&[0], (service, 80)))).expect("a datagram");
    }
    let rule = node.run("nft list table ip t");
    let mut words = rule.split_whitespace().skip_while(|it| *it != "packets");
    words
        .nth(1)
        .and_then(|it| it.parse().ok())
        .expect("a count")
}

fn has_quota_drops(cluster: &Topology<3>) -> bool {
    let drops = cluster.agents[0].drops().drops;
    drops.iter().any(|it| it.reason == "conntrack-quota")
}

#[test]
fn full_table_of_unanswered_flows_denies_no_pod() {
    let cluster = Topology::web_service("");
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (load, _server) = (Load::new(node), address_echo_server(node));
    wait_for("the pods' network", || connects(app) && connects(near));
    load.send(app, 0..102, false);
    assert!(sysctl(node, "count") > load.table_size * 99 / 100);
    std::thread::scope(|scope| {
        scope.spawn(|| load.send(app, 102..120, false));
        assert!((0..50).all(|_| connects(near) && connects(app)));
    });
    assert!(!has_quota_drops(&cluster));
}

#[test]
fn full_table_of_assured_flows_denies_only_their_pod() {
    let mut cluster = Topology::web_service("");
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (load, _server) = (Load::new(node), address_echo_server(node));
    wait_for("the pods' network", || connects(app) && connects(near));
    let listener = node
        .enter(|| TcpListener::bind((NODE, 9009)))
        .expect("a socket");
    let mut open = app
        .namespace
        .enter(|| TcpStream::connect((NODE, 9009)))
        .expect("a connection");
    load.pin(app, 0..86);
    assert!(connects(app) && !has_quota_drops(&cluster), "there is room");

    // The count survives a restart, and needs no agent. The pod opens all its flows in advance.
    cluster.agents[0].kill();
    cluster.agents[0].start();
    cluster.agents[0].kill();
    load.pin(app, 86..99);
    load.assert_quota_has_held(node);
    assert!(!connects(app));
    assert!((0..50).all(|_| connects(near)));
    let (mut accepted, _) = listener.accept().expect("a connection");
    accepted
        .set_read_timeout(Some(Duration::from_secs(20)))
        .expect("a timeout");
    open.write_all(&[0]).expect("a segment");
    accepted
        .read_exact(&mut [0])
        .expect("an open connection continues");

    cluster.agents[0].start();
    let report = format!("({}) is above its share", app.v4());
    wait_for("the report", || {
        !connects(app) && cluster.agents[0].problems_text().contains(&report)
    });
    assert!(has_quota_drops(&cluster));
    node.run("conntrack -F");
    wait_for("the end of the denial", || {
        connects(app) && !cluster.agents[0].problems_text().contains(&report)
    });
}

/// Puts the pod `other` into one namespace, and the rest into another.
fn assign_namespaces(agent: &mut TestAgent, pods: &[Pod]) {
    agent.reload(|config| {
        pods.iter().fold(config, |config, pod| {
            let line = format!("interface = \"{}\"\n", pod.interface);
            let namespace = if line.contains("other") {
                "shop"
            } else {
                "tenant"
            };
            assert!(config.contains(&line), "{config}");
            config.replace(&line, &format!("{line}namespace = '{namespace}'\n"))
        })
    });
    // A start ends after the table is written.
    agent.stop();
    agent.start();
}

#[test]
fn full_table_of_several_pods_denies_only_their_namespace() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let names = ["heavy", "second", "third", "fourth", "idle", "other"];
    let mut hosts = 2..;
    let pods = names.map(|it| bed.pod(&node, it, hosts.next().expect("a number")));
    let mut agent = bed.agent_with(&node, &pods.each_ref(), &[], &AgentSetup::default());
    assign_namespaces(&mut agent, &pods);
    let ([heavy, second, third, fourth, idle, other], node) = (&pods, &node.namespace);
    let (load, _server) = (Load::new(node), address_echo_server(node));
    wait_for("the pods' network", || pods.iter().all(connects));
    agent.kill();
    load.pin(heavy, 0..86);
    load.pin(second, 0..2);
    assert!(connects(idle), "there is room");
    load.pin(second, 2..14);
    load.pin(third, 0..12);
    load.pin(fourth, 0..12);
    load.assert_quota_has_held(node);
    assert!(!connects(idle));
    assert!((0..50).all(|_| connects(other)));

    agent.start();
    node.run("conntrack -F");
    wait_for("the end of the denial", || connects(idle));
    wait_for("the slots to be freed", || {
        let slots = node.run("nft list set inet viaduct quota_namespace_slots");
        !slots.contains("expires")
    });
}

#[test]
fn full_table_of_dnated_flows_denies_only_their_clients() {
    let mut bed = Testbed::new();
    let (node, outside) = (bed.node(1, 1), bed.node(2, 1));
    let pods = [bed.pod(&node, "server", 2), bed.pod(&node, "other", 3)];
    let mut client = bed.pod(&outside, "client", 2);
    client.namespace = outside.namespace.clone();
    let mut agent = bed.agent_with(&node, &pods.each_ref(), &[], &AgentSetup::default());
    assign_namespaces(&mut agent, &pods);
    let ([server, other], node) = (&pods, &node.namespace);
    node.run(&format!(
        "nft add table ip proxy ; add chain ip proxy in {{ type nat hook prerouting priority dstnat ; }} ; \
         add rule ip proxy in udp dport 20000-20255 dnat to {} ; \
         add rule ip proxy in tcp dport 30080 dnat to {}:8080",
        server.v4(), other.v4()
    ));
    let (mut load, _server) = (Load::new(node), address_echo_server(node));
    let _other = address_echo_server(&other.namespace);
    load.servers = bind_servers(&server.namespace, &server.v4());
    wait_for("the pods' network", || pods.iter().all(connects));
    agent.kill();
    load.pin(&client, 0..88);
    for from in (88..100).step_by(2) {
        load.pin(&client, from..from + 2);
    }
    load.assert_quota_has_held(node);
    assert!((0..50).all(|_| connects(other) && connects(server)));
    assert!(probe_addresses(&client.namespace, NODE, 30080).is_some());
    agent.start();
    let report = format!("({}) is above its share", server.v4());
    wait_for("the report", || {
        load.send(&client, 100..101, false);
        agent.problems_text().contains(&report)
    });
}

#[test]
fn full_table_of_granted_sources_denies_only_their_pod() {
    let cluster = Topology::web_service("");
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (mut load, _server) = (Load::new(node), address_echo_server(node));
    let grant = "[[source_grants]]\npods = ['veth-app']\nprefixes = ['10.8.0.0/16']\n";
    cluster.agents[0].reload(|it| format!("{it}\n{grant}"));
    app.namespace.run("ip route add local 10.8.0.0/16 dev lo");
    node.run(&format!("ip route add 10.8.0.0/16 via {}", app.v4()));
    load.source = |port| Ipv4Addr::from_bits(0x0a08_0000 + u32::from(port));
    wait_for("the grant", || {
        load.send(app, 0..1, true);
        node.run("conntrack -L -s 10.8.4.0").contains("udp")
    });
    load.pin(app, 0..86);
    load.pin(app, 86..99);
    load.assert_quota_has_held(node);
    assert!((0..50).all(|_| connects(near)));
    wait_for("the report", || {
        load.send(app, 99..100, false);
        (cluster.agents[0].problems_text()).contains("veth-app (10.8.0.0) is above its share")
    });
}

#[test]
fn full_table_of_held_back_handshakes_denies_only_their_pod() {
    let mut cluster = Topology::web_service("");
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (load, _server) = (Load::new(node), address_echo_server(node));
    wait_for("the pods' network", || connects(app) && connects(near));
    node.run("sysctl -qw net.netfilter.nf_conntrack_tcp_timeout_syn_recv=900");
    cluster.agents[0].kill();
    load.send_tcp(app, node, 0..100, &CONNECTION[..2]);
    load.send_tcp(app, node, 0..100, &CONNECTION[2..3]);
    load.assert_quota_has_held(node);
    assert!(!connects(app));
    wait_for("another pod's connection", || connects(near));
}

/// Starts a cluster whose first node keeps closed connections for ten minutes.
fn with_long_time_wait() -> Topology<3> {
    let mut cluster = Topology::web_service("");
    let node = &cluster.nodes[0].namespace;
    node.run("sysctl -qw net.netfilter.nf_conntrack_tcp_timeout_time_wait=600");
    cluster.agents[0].stop();
    cluster.agents[0].start();
    cluster
}

#[test]
fn full_table_of_closed_connections_yields_only_the_heaviest_pods() {
    check_eviction(&Topology::web_service(""));
}

#[test]
fn full_table_of_closed_connections_yields_with_a_long_time_wait() {
    check_eviction(&with_long_time_wait());
}

fn check_eviction(cluster: &Topology<3>) {
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (load, _server) = (Load::new(node), address_echo_server(node));
    wait_for("the pods' network", || connects(app) && connects(near));
    load.send_tcp(app, node, 0..2, &CONNECTION[..3]);
    load.send_tcp(app, node, 2..85, &CONNECTION);
    load.send_tcp(near, node, 0..1, &CONNECTION);
    assert!(sysctl(node, "count") > load.table_size * 85 / 100);
    load.send_tcp(app, node, 85..92, &CONNECTION);
    wait_for("room", || sysctl(node, "count") < load.table_size * 3 / 4);
    for (pod, state, percent) in [(near, "TIME_WAIT", 0..1), (app, "ESTABLISHED", 0..2)] {
        let kept = node.run(&format!(
            "conntrack -L -p tcp --state {state} -s {} --dport 20000",
            pod.v4()
        ));
        assert_eq!(kept.lines().count(), load.ports(percent).len(), "{state}");
    }
    assert!(connects(app) && connects(near) && !has_quota_drops(cluster));
}

#[test]
fn full_table_of_closed_connections_denies_only_their_pod_without_the_agent() {
    let mut cluster = Topology::web_service("");
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (load, _server) = (Load::new(node), address_echo_server(node));
    wait_for("the pods' network", || connects(app) && connects(near));
    load.send_tcp(app, node, 0..40, &CONNECTION);
    cluster.agents[0].kill();
    // The agent's last lease may outlast the whole burst.
    node.run("nft flush set inet viaduct quota_lease ; add element inet viaduct quota_lease { 0 timeout 1h }");
    // A reused port replaces its entry, so it must not count twice.
    load.send_tcp(app, node, 0..75, &CONNECTION);
    assert!(sysctl(node, "count") > load.table_size * 74 / 100);
    load.send_tcp(app, node, 75..105, &CONNECTION);
    assert_room_for(near, node);
}

#[test]
fn full_table_of_assured_and_unanswered_flows_denies_only_their_pod() {
    let cluster = Topology::web_service("");
    let ([app, near, _], node) = (&cluster.pods, &cluster.nodes[0].namespace);
    let (load, _server) = (Load::new(node), address_echo_server(node));
    wait_for("the pods' network", || connects(app) && connects(near));
    if TestAttachMode::from_env() == TestAttachMode::FastPath && kernel_version() >= [6, 6] {
        wait_for("the fast path", || queries_in_kernel(app, node) == 0);
    }
    load.pin(app, 0..86);
    wait_for("the quota to see queries to a ClusterIP", || {
        queries_in_kernel(app, node) == 20
    });
    wait_for("the end of the agent's lease", || {
        !node
            .run("nft list set inet viaduct quota_lease")
            .contains("expires")
    });
    load.send(app, 86..110, false);
    assert_room_for(near, node);
    wait_for("the drops", || has_quota_drops(&cluster));
}

#[test]
fn only_the_open_connections_of_existing_pods_count() {
    check_samples(&Topology::web_service(""));
}

#[test]
fn closed_connections_do_not_count_with_a_long_time_wait() {
    check_samples(&with_long_time_wait());
}

fn check_samples(cluster: &Topology<3>) {
    let (app, node) = (&cluster.pods[0], &cluster.nodes[0].namespace);
    let server = node
        .enter(|| TcpListener::bind((NODE, 9009)))
        .expect("a socket");
    let has_samples = || {
        node.run("nft list set inet viaduct quota_samples")
            .contains("expires")
    };
    let open_until_sampled = || {
        let mut open = Vec::new();
        let connect = |_| {
            (
                TcpStream::connect((NODE, 9009)).expect("a connection"),
                server.accept(),
            )
        };
        wait_for("a sample", || {
            open = app.namespace.enter(|| (0..50).map(connect).collect());
            has_samples()
        });
        open
    };
    app.namespace.await_ping(NODE);
    drop(open_until_sampled());
    wait_for("closed connections not to count", || !has_samples());
    let _open = open_until_sampled();
    node.run(&format!("ip link delete {}", app.interface));
    wait_for("a deleted pod not to count", || !has_samples());
}
