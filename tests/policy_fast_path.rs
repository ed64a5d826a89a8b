//! Tests the fast path under network policies: its verdicts, the kernel's takeover of the
//! connections that they opened, and one-way UDP. See `router/bpf/policy.h`.

use std::cell::RefCell;
use std::fmt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use viaduct_api::drops::DropVerdict;
use viaduct_api::ports::PortState;

use crate::common::{
    Node, PYTHON, Pod, Process, TestAgent, TestAttachMode, Testbed, VtepAnnotation, script,
    wait_for,
};

/// A time after which an idle verdict has expired (`OFFLOAD_EXPIRY_NS`).
const EXPIRY: Duration = Duration::from_millis(3200);
/// The ports of `db` that the policies allow at first.
const ALLOWED_PORTS: &str =
    "{port: 9000, endPort: 9099}, {port: 50000}, {protocol: UDP, port: 9000}";

/// A client, a server, an address family and ports. Displays as a `PATH` of `socket_pairs.py`.
#[derive(Clone, Copy)]
struct Path<'a> {
    client: &'a Pod,
    server: &'a Pod,
    is_ipv6: bool,
    /// 0 selects an unused high port.
    client_port: u16,
    port: u16,
}

impl Path<'_> {
    fn with_ports(mut self, client_port: u16, port: u16) -> Self {
        (self.client_port, self.port) = (client_port, port);
        self
    }

    /// Returns the path on which the server is the client.
    fn reversed(mut self) -> Self {
        (self.client, self.server) = (self.server, self.client);
        self
    }

    fn address(self, pod: &Pod) -> String {
        if self.is_ipv6 { pod.v6() } else { pod.v4() }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [client, server] = [self.client, self.server].map(|pod| &pod.namespace.name);
        let (client_port, address, port) = (self.client_port, self.address(self.server), self.port);
        write!(f, "{client} {client_port} {server} {address} {port}")
    }
}

/// A TCP connection or a UDP flow. `client` and `server` are sockets of `socket_pairs.py`.
#[derive(Clone, Copy)]
struct Connection<'a> {
    path: Path<'a>,
    client: u16,
    server: u16,
}

/// One direction of a connection.
#[derive(Clone, Copy, Debug)]
enum Direction {
    FromClient,
    FromServer,
}

impl Direction {
    const ALL: [Self; 2] = [Self::FromClient, Self::FromServer];

    /// Orders a client and a server as `[sender, receiver]`.
    fn order<T>(self, client: T, server: T) -> [T; 2] {
        match self {
            Self::FromClient => [client, server],
            Self::FromServer => [server, client],
        }
    }
}

/// A TCP segment that one end of an idle connection sends.
#[derive(Clone, Copy, Debug)]
enum Segment {
    Data,
    Fin,
    Rst,
}

impl Segment {
    /// Returns the result of the peer's `receive` command if the segment arrives.
    fn effect(self) -> &'static str {
        match self {
            Self::Data => "1 bytes",
            Self::Fin => "eof",
            Self::Rst => "reset",
        }
    }
}

/// A connection that the fast path has opened, and the next segment on it.
struct IdleConnection<'a> {
    connection: Connection<'a>,
    segment: Segment,
    direction: Direction,
}

impl IdleConnection<'_> {
    /// Returns the sockets as `[sender, receiver]`.
    fn ends(&self) -> [u16; 2] {
        self.direction
            .order(self.connection.client, self.connection.server)
    }
}

impl fmt::Display for IdleConnection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (segment, direction, path) = (self.segment, self.direction, self.connection.path);
        write!(f, "{segment:?} {direction:?} on {path}")
    }
}

/// Two nodes. The server `db` is on the first, and each node has a pod `web` and a pod `other`.
struct Cluster {
    // Field order is drop order: the agents log to the testbed's directory.
    sockets: RefCell<Process>,
    agents: RefCell<[TestAgent; 2]>,
    nodes: [Node; 2],
    db: Pod,
    web: [Pod; 2],
    other: [Pod; 2],
    bed: Testbed,
}

impl Cluster {
    /// Builds the cluster with the NetworkPolicy objects in `policies`.
    fn new(policies: &str) -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let [a, b] = &nodes;
        let db = bed.pod(a, "db", 2);
        let web = [bed.pod(a, "web1", 3), bed.pod(b, "web2", 3)];
        let other = [bed.pod(a, "other1", 4), bed.pod(b, "other2", 4)];
        let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let objects = [
            bed.pod_object(&db, "db"),
            bed.pod_object(&web[0], "web"),
            bed.pod_object(&web[1], "web"),
            bed.pod_object(&other[0], "other"),
            bed.pod_object(&other[1], "other"),
        ];
        bed.manifest("pods.yaml", &objects.concat());
        bed.manifest("policies.yaml", policies);
        let agents = [
            bed.service_agent_with(a, &[&db, &web[0], &other[0]], "policies = true\n"),
            bed.service_agent_with(b, &[&web[1], &other[1]], "policies = true\n"),
        ];
        let mut python = db.namespace.command(PYTHON);
        python.arg(script("socket_pairs.py"));
        let cluster = Self {
            sockets: RefCell::new(Process::start_with_input(python)),
            agents: RefCell::new(agents),
            nodes,
            db,
            web,
            other,
            bed,
        };
        cluster.await_routes();
        cluster.await_selected(&cluster.db);
        cluster
    }

    /// Builds a cluster in which `db` and `web` are isolated, and `web` may reach
    /// [`ALLOWED_PORTS`]. Returns `None` if the attach mode has no fast path.
    fn isolated() -> Option<Self> {
        TestAttachMode::from_env().has_fast_path().then(|| {
            let cluster = Self::new(&isolating_policies(ALLOWED_PORTS));
            cluster.await_isolation();
            cluster
        })
    }

    /// Suspends the agents until the verdicts have expired, so that the kernel evaluates `traffic`.
    fn without_verdicts(&self, traffic: impl FnOnce()) {
        let signal = |name| self.agents.borrow().iter().for_each(|it| it.signal(name));
        signal("-STOP");
        sleep(EXPIRY);
        traffic();
        signal("-CONT");
    }

    fn await_routes(&self) {
        let agents = self.agents.borrow();
        agents[0].await_routes(&[2]);
        agents[1].await_routes(&[1]);
    }

    /// Waits until the pod's agent reports that a policy selects the pod.
    fn await_selected(&self, pod: &Pod) {
        let agent = &self.agents.borrow()[usize::from(pod.n) - 1];
        wait_for(&format!("a policy to select {}", pod.interface), || {
            let mut ports = agent.ports().ports.into_iter();
            ports.any(|it| {
                it.interface.as_ref() == Some(&pod.interface) && it.state == PortState::Kernel
            })
        });
    }

    /// Waits until both nodes enforce the policies and cache their verdicts.
    fn await_isolation(&self) {
        for pod in [&self.db, &self.web[0], &self.web[1]] {
            self.await_selected(pod);
        }
        for path in self.paths(9000) {
            self.open_on_fast_path(path);
        }
    }

    /// Returns the paths from `web` to a port of `db`: same-node and cross-node, IPv4 and IPv6.
    fn paths(&self, port: u16) -> [Path<'_>; 4] {
        [(0, false), (0, true), (1, false), (1, true)].map(|(node, is_ipv6)| Path {
            client: &self.web[node],
            server: &self.db,
            is_ipv6,
            client_port: 0,
            port,
        })
    }

    /// Runs a command of `socket_pairs.py`, and returns its result.
    fn query(&self, command: &str) -> String {
        let mut sockets = self.sockets.borrow_mut();
        sockets.write(&format!("{command}\n"));
        sockets.line()
    }

    #[track_caller]
    fn run(&self, command: &str) {
        assert_eq!(self.query(command), "ok", "{command}");
    }

    /// Opens a `tcp` connection or a `udp` flow.
    fn open<'a>(&self, protocol: &str, path: Path<'a>) -> Connection<'a> {
        let reply = self.query(&format!("{protocol} {path}"));
        let numbers: Vec<u16> = reply.split(' ').map_while(|it| it.parse().ok()).collect();
        let [client, server, client_port] = numbers[..] else {
            panic!("{protocol} {path}: {reply}");
        };
        Connection {
            path: path.with_ports(client_port, path.port),
            client,
            server,
        }
    }

    /// Opens a TCP connection that has no conntrack entry on either node. Its verdict is fresh.
    fn open_on_fast_path<'a>(&self, path: Path<'a>) -> Connection<'a> {
        let mut untracked = None;
        wait_for(&format!("the fast path to open {path}"), || {
            self.run(&format!("requests {path} 1"));
            let connection = self.open("tcp", path);
            let port = format!("port={} ", connection.path.client_port);
            let is_untracked = self.nodes.iter().all(|it| conntrack(it, &port).is_empty());
            untracked = is_untracked.then_some(connection);
            is_untracked
        });
        untracked.expect("a connection")
    }

    fn idle_connection<'a>(
        &self,
        path: Path<'a>,
        segment: Segment,
        direction: Direction,
    ) -> IdleConnection<'a> {
        IdleConnection {
            connection: self.open_on_fast_path(path),
            segment,
            direction,
        }
    }

    fn send_segment(&self, idle: &IdleConnection<'_>) {
        let [sender, _] = idle.ends();
        self.run(&match idle.segment {
            Segment::Data => format!("send {sender} 1"),
            Segment::Fin => format!("fin {sender}"),
            Segment::Rst => format!("rst {sender}"),
        });
    }

    /// Returns whether a SYN reaches the server. Only a positive result is conclusive under load.
    fn syn_arrives(&self, path: Path<'_>, seconds: f32) -> bool {
        match self.query(&format!("syn {path} {seconds}")).as_str() {
            "arrived" => true,
            "nothing" => false,
            error => panic!("{path}: {error}"),
        }
    }

    #[track_caller]
    fn assert_denied(&self, path: Path<'_>) {
        assert!(!self.syn_arrives(path, 0.1), "a SYN arrived on {path}");
    }

    /// Returns the number of packets that the kernel has delivered to a pod. The fast path bypasses
    /// the counters of the host-side veth.
    fn kernel_packets(&self, pod: &Pod) -> u64 {
        let host = &self.nodes[usize::from(pod.n) - 1].namespace;
        host.device_packets(&pod.interface)[0]
    }

    /// Returns the number of packets that the fast path has delivered to `db`.
    fn fast_path_packets(&self) -> u64 {
        let port = self.agents.borrow()[0].port(&self.db.interface);
        port.fast_path.forwarded.tx_packets
    }
}

/// Returns the node's conntrack entries that contain `pattern`.
fn conntrack(node: &Node, pattern: &str) -> Vec<String> {
    let table = node.namespace.run("cat /proc/net/nf_conntrack");
    let entries = table.lines().filter(|it| it.contains(pattern));
    entries.map(str::to_owned).collect()
}

/// Returns policies that isolate `db` and `web` in both directions, and allow only connections from
/// `web` to `ports` of `db`.
fn isolating_policies(ports: &str) -> String {
    let rules = [
        ("db", "ingress: [{from", "web"),
        ("web", "egress: [{to", "db"),
    ];
    let policies = rules.map(|(app, rule, peer)| {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: {app}, namespace: shop}}\n\
             spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, policyTypes: [Ingress, Egress], \
             {rule}: [{{podSelector: {{matchLabels: {{app: {peer}}}}}}}], ports: [{ports}]}}]}}\n"
        )
    });
    policies.join("---\n")
}

#[test]
fn verdicts_forward_only_allowed_connections_with_and_without_agents() {
    let Some(mut cluster) = Cluster::isolated() else {
        return;
    };
    first_connections_bypass_conntrack(&cluster);
    verdicts_allow_nothing_else(&cluster, 0);
    cluster
        .agents
        .get_mut()
        .iter_mut()
        .for_each(TestAgent::kill);
    // The kernel has to renew the verdicts.
    sleep(EXPIRY);
    short_connections_bypass_conntrack(&cluster);
    verdicts_allow_nothing_else(&cluster, 1);
}

/// Opens the first connection to a port, and uses it after its verdict has expired.
fn first_connections_bypass_conntrack(cluster: &Cluster) {
    let mut ports = 9050..;
    // A starved agent counts as hung, and the kernel then evaluates the packets.
    wait_for("connections that the kernel never sees", || {
        let port = ports.next().expect("a port");
        let connections = cluster.paths(port).map(|it| cluster.open("tcp", it));
        sleep(EXPIRY);
        for Connection { client, server, .. } in connections {
            cluster.run(&format!("transfer {server} {client} 1"));
            cluster.run(&format!("fin {client}"));
        }
        let pattern = format!("port={port} ");
        cluster
            .nodes
            .iter()
            .all(|it| conntrack(it, &pattern).is_empty())
    });
}

fn short_connections_bypass_conntrack(cluster: &Cluster) {
    const CONNECTIONS: u64 = 200;
    for (path, port) in cluster.paths(0).into_iter().zip(9001..) {
        let path = path.with_ports(0, port);
        let (start, before) = (Instant::now(), cluster.kernel_packets(&cluster.db));
        cluster.run(&format!("requests {path} {CONNECTIONS}"));
        // About one connection per second revalidates the verdict.
        let limit = 5 + 2 * usize::try_from(start.elapsed().as_secs()).expect("a short time");
        let by_kernel = cluster.kernel_packets(&cluster.db) - before;
        assert!(by_kernel < CONNECTIONS, "{path}: {by_kernel} packets");
        let pattern = format!("dport={port} ");
        for node in &cluster.nodes[..usize::from(path.client.n)] {
            let entries = conntrack(node, &pattern);
            assert!((1..=limit).contains(&entries.len()), "{path}: {entries:#?}");
            wait_for(&format!("conntrack to see {path} close"), || {
                let entries = conntrack(node, &pattern);
                !entries.iter().any(|it| it.contains("ESTABLISHED"))
            });
        }
    }
}

/// Sends each denied SYN right after an allowed connection, whose verdict is then fresh. Each
/// `round` uses its own fixed ports.
fn verdicts_allow_nothing_else(cluster: &Cluster, round: u16) {
    for path in cluster.paths(9000) {
        cluster.open_on_fast_path(path);
        wait_for("an allowed SYN", || cluster.syn_arrives(path, 0.1));
        let other_port = path.with_ports(0, 9100);
        let other_client = Path {
            client: &cluster.other[usize::from(path.client.n) - 1],
            ..path
        };
        // This SYN has the addresses and ports of a reply.
        let from_server_port = path.reversed().with_ports(path.port, 45000);
        for denied in [other_port, other_client, from_server_port] {
            cluster.run(&format!("requests {path} 1"));
            cluster.assert_denied(denied);
        }

        // By their ports, these packets belong to a connection from `db` to `web`.
        let low_port = 900 + round;
        let Connection { client, server, .. } =
            cluster.open("tcp", path.with_ports(low_port, 50000));
        cluster.run(&format!("transfer {client} {server} 10"));
        cluster.run(&format!("transfer {server} {client} 10"));
        cluster.assert_denied(path.reversed().with_ports(0, low_port));
    }
}

#[test]
fn kernel_takes_over_idle_connections_at_any_segment() {
    let Some(cluster) = Cluster::isolated() else {
        return;
    };
    println!("while the agents hang");
    let idle = idle_connections(&cluster);
    cluster.without_verdicts(|| assert_kernel_takes_over(&cluster, &idle));

    println!("with a firewall that drops invalid packets");
    for node in &cluster.nodes {
        node.namespace.run(
            "nft add table inet foreign ; \
             add chain inet foreign forward { type filter hook forward priority 0 ; } ; \
             add rule inet foreign forward ct state invalid drop",
        );
    }
    let idle = idle_connections(&cluster);
    cluster.without_verdicts(|| assert_kernel_takes_over(&cluster, &idle));

    println!("after the agents restart");
    let idle = idle_connections(&cluster);
    for agent in &mut *cluster.agents.borrow_mut() {
        agent.stop();
        agent.start();
    }
    cluster.await_routes();
    cluster.await_isolation();
    assert_kernel_takes_over(&cluster, &idle);
}

/// Opens a connection for each path, segment and direction. Connections on one path have different
/// server ports, because the first segment through the kernel renews the port's verdict.
fn idle_connections(cluster: &Cluster) -> Vec<IdleConnection<'_>> {
    let segments = [Segment::Data, Segment::Fin, Segment::Rst].into_iter();
    let cases = segments.flat_map(|segment| Direction::ALL.map(|direction| (segment, direction)));
    let connections = cases.zip(9010..).flat_map(|((segment, direction), port)| {
        let paths = cluster.paths(port);
        paths.map(|path| cluster.idle_connection(path, segment, direction))
    });
    connections.collect()
}

fn assert_kernel_takes_over(cluster: &Cluster, idle: &[IdleConnection<'_>]) {
    for idle in idle {
        let Path { client, server, .. } = idle.connection.path;
        let [_, receiving_pod] = idle.direction.order(client, server);
        let [sender, receiver] = idle.ends();
        let before = cluster.kernel_packets(receiving_pod);
        cluster.send_segment(idle);
        let effect = cluster.query(&format!("receive {receiver} 60"));
        assert_eq!(effect, idle.segment.effect(), "{idle}");
        wait_for(&format!("the kernel to count {idle}"), || {
            cluster.kernel_packets(receiving_pod) > before
        });
        if !matches!(idle.segment, Segment::Rst) {
            cluster.run(&format!("transfer {receiver} {sender} 1"));
        }
    }
}

#[test]
fn verdicts_coexist_with_conntrack() {
    let Some(cluster) = Cluster::isolated() else {
        return;
    };
    let idle = cluster.paths(9011).map(|it| cluster.open_on_fast_path(it));
    cluster.without_verdicts(|| {
        stale_entry_does_not_block_a_syn(&cluster);
        unmarked_entry_gets_its_direction(&cluster, idle);
    });
    direct_connection_spares_a_dnated_one(&cluster);
    path_mtu_discovery_works(&cluster);
}

/// Gives the first node a conntrack entry for `path` that has the server as its originator.
fn insert_reversed_entry(cluster: &Cluster, path: Path<'_>, options: &str) {
    let (from, to) = (path.address(path.server), path.address(path.client));
    cluster.nodes[0].namespace.run(&format!(
        "conntrack -I -p tcp -s {from} -d {to} --sport {} --dport {} -t 600 {options}",
        path.port, path.client_port
    ));
}

/// Such an entry is left over if the server spoke first, and the fast path forwarded one FIN.
fn stale_entry_does_not_block_a_syn(cluster: &Cluster) {
    for path in cluster.paths(9010) {
        let path = path.with_ports(45002, path.port);
        let options = "--state CLOSE_WAIT --status SEEN_REPLY --mark 0x80000000";
        insert_reversed_entry(cluster, path, options);
        cluster.run(&format!("requests {path} 1"));
    }
}

/// Other software keeps conntrack on while the table is missing, and creates such an entry.
fn unmarked_entry_gets_its_direction(cluster: &Cluster, connections: [Connection<'_>; 4]) {
    for connection in connections {
        let Connection { client, server, .. } = connection;
        insert_reversed_entry(cluster, connection.path, "--state ESTABLISHED");
        cluster.run(&format!("transfer {server} {client} 1"));
    }
}

fn direct_connection_spares_a_dnated_one(cluster: &Cluster) {
    let [_, _, direct, _] = cluster.paths(9012);
    let backend = cluster.db.v4();
    cluster.nodes[1].namespace.run(&format!(
        "nft add table ip proxy ; \
         add chain ip proxy services {{ type nat hook prerouting priority dstnat ; }} ; \
         add rule ip proxy services ip daddr 10.96.0.1 dnat to {backend}"
    ));
    let dnated = direct.with_ports(45001, direct.port);
    let service = dnated.to_string().replace(&backend, "10.96.0.1");
    let ends = cluster.query(&format!("tcp {service}"));
    let ends: Vec<_> = ends.split(' ').collect();
    cluster.run(&format!("requests {direct} 2"));
    cluster.syn_arrives(dnated, 0.3);
    cluster.run(&format!("transfer {} {} 1", ends[1], ends[0]));
}

/// Other connections keep the verdict fresh, so no retransmission reaches the kernel by expiry.
fn path_mtu_discovery_works(cluster: &Cluster) {
    let [_, _, paths @ ..] = cluster.paths(9013);
    let connections = paths.map(|it| cluster.open_on_fast_path(it));
    let interface = &cluster.db.interface;
    let node = &cluster.nodes[0].namespace;
    node.run(&format!("ip link set {interface} mtu 1280"));
    for (path, Connection { client, server, .. }) in paths.into_iter().zip(connections) {
        cluster.run(&format!("requests {path} 1"));
        cluster.run(&format!("send {client} 1350"));
        wait_for(&format!("a large segment on {path}"), || {
            cluster.run(&format!("requests {path} 1"));
            cluster
                .query(&format!("receive {server} 0.1"))
                .ends_with(" bytes")
        });
    }
}

#[test]
fn one_way_udp_is_offloaded_and_a_policy_change_stops_all_flows() {
    let Some(cluster) = Cluster::isolated() else {
        return;
    };
    one_way_udp_is_offloaded(&cluster);
    policy_change_stops_offloaded_traffic(&cluster);
}

fn one_way_udp_is_offloaded(cluster: &Cluster) {
    const BATCH: u64 = 100;
    const CONNTRACK_TIMEOUT_S: u64 = 3;
    for node in &cluster.nodes {
        node.namespace.run(&format!(
            "sysctl -qw net.netfilter.nf_conntrack_udp_timeout={CONNTRACK_TIMEOUT_S}"
        ));
    }
    // The larger reply is fragmented.
    let flows = [100, 4000].map(|reply_size| {
        let paths = cluster.paths(9000);
        paths.map(|path| (cluster.open("udp", path), reply_size))
    });
    let flows = flows.as_flattened();
    let counters = || {
        let kernel = cluster.kernel_packets(&cluster.db);
        [cluster.fast_path_packets(), kernel]
    };
    let (before, start, mut sent) = (counters(), Instant::now(), 0);
    // The flows outlast their conntrack entries, unless revalidation refreshes those.
    wait_for("the conntrack timeout to pass", || {
        for (Connection { client, server, .. }, _) in flows {
            cluster.run(&format!("transfer {client} {server} {BATCH}"));
            sent += BATCH;
        }
        start.elapsed().as_secs() > CONNTRACK_TIMEOUT_S
    });
    let after = counters();
    let [fast_path, kernel] = [0, 1].map(|n| after[n] - before[n]);
    assert!(
        fast_path > sent * 9 / 10 && kernel < sent / 10,
        "of {sent}: {fast_path} by the fast path, {kernel} by the kernel"
    );
    for (flow, reply_size) in flows {
        let (client, server) = (flow.client, flow.server);
        // A stall lets the conntrack entry expire, so each attempt starts with a datagram.
        wait_for(&format!("a reply of {reply_size} on {}", flow.path), || {
            cluster.run(&format!("transfer {client} {server} 1"));
            cluster.run(&format!("send {server} {reply_size}"));
            cluster.query(&format!("receive {client} 1")) == format!("{reply_size} bytes")
        });
    }
}

fn policy_change_stops_offloaded_traffic(cluster: &Cluster) {
    const NEW_PORT: u16 = 9200;
    let traffic = cluster.paths(9000).map(|path| {
        let idle = [Segment::Data, Segment::Fin].map(|segment| {
            Direction::ALL.map(|direction| cluster.idle_connection(path, segment, direction))
        });
        (path, idle, cluster.open("udp", path))
    });
    let policies = isolating_policies(&format!("{{port: {NEW_PORT}}}"));
    cluster.bed.manifest("policies.yaml", &policies);
    for (path, idle, udp) in &traffic {
        let newly_allowed = path.with_ports(0, NEW_PORT);
        wait_for("the new policies", || {
            // Keep the entries fresh, so that only their generation invalidates them.
            cluster.syn_arrives(*path, 0.0);
            cluster.run(&format!("send {} 1", udp.client));
            cluster.query(&format!("receive {} 0", udp.server));
            cluster.syn_arrives(newly_allowed, 0.05)
        });
        // The fast path accepts this verdict only once it has the new generation.
        cluster.open_on_fast_path(newly_allowed);
        for idle in idle.as_flattened() {
            cluster.send_segment(idle);
        }
        cluster.run(&format!("send {} 2", udp.client));
        cluster.assert_denied(*path);
    }
    // TCP retransmits meanwhile.
    sleep(Duration::from_secs(1));
    for (path, idle, udp) in &traffic {
        let receive = |end: u16| cluster.query(&format!("receive {end} 0"));
        for idle in idle.as_flattened() {
            assert_eq!(receive(idle.ends()[1]), "nothing", "{idle}");
        }
        // Datagrams of one byte predate the change.
        let mut datagrams = std::iter::repeat_with(|| receive(udp.server));
        let late = datagrams.find(|it| it != "1 bytes");
        assert_eq!(late.as_deref(), Some("nothing"), "UDP on {path}");
    }
}

#[test]
fn audit_counts_every_connection() {
    const CONNECTIONS: u64 = 50;
    let cluster = Cluster::new(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
         metadata: {name: db, namespace: shop, annotations: {viaduct/audit: \"true\"}}\n\
         spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress]}\n",
    );
    let mut opened = 0;
    for path in cluster.paths(9000) {
        cluster.run(&format!("requests {path} {CONNECTIONS}"));
        opened += CONNECTIONS;
        // A retransmitted SYN counts again.
        wait_for(&format!("the audit to count all of {path}"), || {
            let rows = cluster.agents.borrow()[0].drops().drops.into_iter();
            let audited = rows.filter(|it| it.verdict == DropVerdict::Audit);
            audited.map(|it| it.packets).sum::<u64>() >= opened
        });
    }
}
