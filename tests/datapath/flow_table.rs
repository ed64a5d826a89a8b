//! Tests the flow table (`router/bpf/flow/flow_table.h`): clashing ports, a full table, expiry, and
//! restarts.

mod capacity;

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;
use socket2::{Socket, TcpKeepalive};
use viaduct_api::flows::Flows;

use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    AgentSetup, Pod, SMALL, TestAttachMode, Topology, TopologyBuilder, Transport, decode, run_ok,
    socket_address, wait_for,
};

const PORT: u16 = 9000;
/// The ClusterIPs of the pods `near` and `far`.
const SERVICES: [[&str; 2]; 2] = [["10.96.0.1", "fd00:96::1"], ["10.96.0.2", "fd00:96::2"]];
const TIMEOUT: Duration = Duration::from_secs(20);
/// More flows than a share of the tests' table holds.
const FLOOD: u16 = 6000;

/// The pods `client`, `other` and `near` on the first node, and `far` on the second.
struct Cluster(Topology<4>);

impl Cluster {
    fn start(program: Option<&str>) -> Self {
        Self::start_with(program, &[])
    }

    fn start_with(program: Option<&str>, environment: &[(&str, &str)]) -> Self {
        let setup = AgentSetup {
            more: "services = true\npolicies = true\nsocket_lb = false",
            attach_mode: Some(TestAttachMode::FastPath),
            program,
            environment,
            ..AgentSetup::default()
        };
        let pods = [(1, "client"), (1, "other"), (1, "near"), (2, "far")];
        let cluster = Self(TopologyBuilder::new().start(pods, &setup));
        let ports =
            format!("[{{name: t, port: {PORT}}}, {{name: u, protocol: UDP, port: {PORT}}}]");
        for (pod, [v4, v6]) in cluster.0.pods[2..].iter().zip(SERVICES) {
            let (bed, name) = (&cluster.0.bed, &pod.interface);
            let service = format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
                 spec: {{clusterIPs: [{v4}, '{v6}'], ports: {ports}}}\n"
            );
            let slices = bed.slices(name, &ports, &[pod.backend()]);
            bed.manifest(&format!("{name}.yaml"), &(service + &slices));
            let _server = pod.namespace.serve("server", &[PORT]);
            wait_for("the Service", || {
                cluster.0.pods[0].namespace.gets_reply(Tcp, v4, PORT)
            });
        }
        cluster
    }

    /// Returns each server with its own address and its ClusterIP, in both families.
    fn targets(&self) -> impl Iterator<Item = (&Pod, [SocketAddr; 2])> {
        (self.0.pods[2..].iter().zip(SERVICES)).flat_map(|(pod, [v4, v6])| {
            let addresses =
                |own: String, service| [&*own, service].map(|it| socket_address(it, PORT));
            [
                (pod, addresses(pod.v4(), v4)),
                (pod, addresses(pod.v6(), v6)),
            ]
        })
    }

    /// Allows only connections to [`PORT`], so that no server can pass for a client.
    fn isolate(&self) {
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: all, namespace: shop}}\n\
             spec: {{podSelector: {{}}, ingress: [{{ports: [{{port: {PORT}}}, {{protocol: UDP, port: {PORT}}}]}}]}}\n"
        );
        self.0.bed.manifest("policy.yaml", &policy);
        for pod in &self.0.pods[2..] {
            wait_for("the policy", || {
                self.0.pods[1].namespace.ping(&pod.v4(), 1, 56) == 0
            });
        }
    }

    /// Opens a direct and a DNATed flow from `client` to each target, from consecutive ports.
    fn open_all(&self, transport: Transport, first_port: u16) -> Vec<Pair> {
        let all = (self.targets()).flat_map(|(pod, both)| both.map(|to| (pod, both[0], to)));
        let pairs = all.zip(first_port..).map(|((server, own, to), port)| {
            Pair::open(transport, (&self.0.pods[0], port), (server, own), to)
        });
        pairs.collect()
    }

    fn table_pin(&self, node: u8) -> PathBuf {
        let pins = self.0.bed.pins().join(self.0.bed.node_name(node));
        pins.join("hooks-map-flow_table-3")
    }

    fn is_in_table(&self, port: u16) -> bool {
        let dump = bpftool("dump", &self.table_pin(1));
        let ports = dump.as_array().unwrap().iter();
        (ports.map(|it| &it["formatted"]["key"]["ports"])).any(|it| it[0] == port || it[1] == port)
    }

    fn is_in_conntrack(&self, client_port: u16) -> bool {
        let table = self.0.nodes[0].namespace.run("cat /proc/net/nf_conntrack");
        table.contains(&format!("sport={client_port} dport={PORT} "))
    }
}

/// The server's and the client's socket of a flow.
struct Pair([Socket; 2]);

impl Pair {
    fn open(
        transport: Transport,
        (client, port): (&Pod, u16),
        (server, own): (&Pod, SocketAddr),
        to: SocketAddr,
    ) -> Self {
        let connect = || client.namespace.flow(transport, to, port).unwrap().socket;
        let pair = if transport == Tcp {
            let listener = Socket::from(listen(server, own));
            listener.set_read_timeout(Some(TIMEOUT)).unwrap();
            let client = connect();
            Self([listener.accept().expect("a connection").0, client])
        } else {
            let peer = if to.is_ipv4() {
                client.v4()
            } else {
                client.v6()
            };
            let server = (server.namespace).flow(Udp, socket_address(&peer, port), PORT);
            Self([server.unwrap().socket, connect()])
        };
        pair.send_from(1);
        pair.check();
        pair
    }

    #[track_caller]
    fn send_from(&self, end: usize) {
        let (mut from, mut to) = (&self.0[end], &self.0[1 - end]);
        let ends = [from.local_addr(), from.peer_addr()].map(|it| it.ok()?.as_socket());
        to.set_read_timeout(Some(TIMEOUT)).unwrap();
        let result = from.write_all(b"x").and_then(|()| to.read_exact(&mut [0]));
        assert!(result.is_ok(), "{:?} {ends:?}: {result:?}", from.r#type());
    }

    /// Sends a byte each way. The server sends first.
    fn check(&self) {
        self.send_from(0);
        self.send_from(1);
    }
}

fn bpftool(verb: &str, pin: &Path) -> Value {
    decode(&run_ok(
        Command::new("bpftool")
            .args(["--json", "map", verb, "pinned"])
            .arg(pin),
    ))
}

fn listen(server: &Pod, address: SocketAddr) -> TcpListener {
    let listener = server.namespace.enter(|| TcpListener::bind(address));
    listener.expect("a free port")
}

#[test]
fn a_direct_and_a_dnated_flow_can_share_a_source_port() {
    let cluster = Cluster::start(None);
    let _servers = [2, 3].map(|it| cluster.0.pods[it].namespace.serve("server", &[PORT]));
    let mut ports = 10_000..;
    for is_isolated in [false, true] {
        if is_isolated {
            cluster.isolate();
        }
        let orders = (cluster.targets()).flat_map(|(_, [own, vip])| [[own, vip], [vip, own]]);
        let mut flows = Vec::new();
        for ((order, transport), port) in
            orders.flat_map(|it| [(it, Tcp), (it, Udp)]).zip(&mut ports)
        {
            for to in order {
                let name = format!("{transport:?} to {to} of {order:?}, isolated: {is_isolated}");
                let mut flow = (cluster.0.pods[0].namespace.flow(transport, to, port)).unwrap();
                let first = flow.exchange([SMALL; 2], TIMEOUT).expect(&name);
                assert_eq!(first.source.port() == port, to == order[0], "{name}");
                flows.push((flow, first, name));
            }
        }
        // The flows become busy enough for NAT offload, outlast a sweep, and have fragments.
        for round in 0..60 {
            for (flow, first, name) in &mut flows {
                let size = if round % 10 == 0 { 4000 } else { SMALL };
                assert_eq!(
                    flow.exchange([size; 2], TIMEOUT).expect(name),
                    *first,
                    "{name}"
                );
            }
            sleep(Duration::from_millis(50));
        }
    }
}

#[test]
fn a_clashing_flow_finds_a_port_when_the_preferred_ones_are_taken() {
    let cluster = Cluster::start_with(None, &[("VIADUCT_TEST_MAP_ENTRIES", "65536")]);
    let [client, _, _, far] = &cluster.0.pods;
    let [own, vip] = [&*far.v4(), SERVICES[1][0]].map(|it| socket_address(it, PORT));
    client.namespace.enter(|| {
        for port in 16_384..32_768 {
            let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
            socket.send_to(b"x", own).unwrap();
        }
    });
    let _server = far.namespace.serve("server", &[PORT]);
    let mut flow = client.namespace.flow(Udp, vip, 32_767).unwrap();
    let reply = flow.exchange([SMALL; 2], TIMEOUT).expect("a reply");
    assert_ne!(reply.source.port(), 32_767);
}

#[test]
fn a_full_table_costs_only_the_speed_of_the_flooding_pod() {
    let cluster = Cluster::start(None);
    let ([client, other, _, far], agent) = (&cluster.0.pods, &cluster.0.agents[0]);
    let mut pairs = cluster.open_all(Tcp, 10_000);
    // Nothing answers at these addresses, so the entries stay until a sweep finds them stale.
    let sweeper = agent.stall_thread("flows");
    client.namespace.enter(|| {
        for (own, absent) in [("0.0.0.0", "10.244.2.99"), ("::", "fd00:10:244:2::99")] {
            let udp = UdpSocket::bind((own, 0)).unwrap();
            for to in (20_000..20_000 + FLOOD).map(|port| socket_address(absent, port)) {
                udp.send_to(b"x", to).unwrap();
                let _ = std::net::TcpStream::connect_timeout(&to, Duration::from_nanos(1));
            }
        }
    });

    pairs.extend(cluster.open_all(Tcp, 11_000));
    pairs.extend(cluster.open_all(Udp, 12_000));
    let to = socket_address(&far.v4(), PORT);
    pairs.push(Pair::open(Tcp, (other, 13_000), (far, to), to));
    pairs.iter().for_each(Pair::check);
    let tracked = [10_000, 11_000, 12_000, 13_000].map(|it| cluster.is_in_conntrack(it));
    assert_eq!(tracked, [false, true, true, false]);
    drop(sweeper);
    wait_for("the overflow", || {
        decode::<Flows>(&agent.command("flows -o json --pod veth-other").1).overflow_packets > 0
    });
    let (_, text) = agent.command("flows --pod veth-other");
    assert!(text.contains("packets were not counted"), "{text}");

    cluster.isolate();
    pairs.iter().for_each(Pair::check);
    let _server = far.namespace.serve("server", &[8080]);
    assert!(!client.namespace.gets_reply(Tcp, &far.v4(), 8080));
}

#[test]
fn closed_connections_leave_the_table_and_idle_ones_stay() {
    let cluster = Cluster::start(None);
    cluster.isolate();
    let idle = cluster.open_all(Tcp, 10_000);
    let has_port = |port| cluster.is_in_table(port);
    let closed = cluster.open_all(Tcp, 11_000);
    assert!(has_port(11_000));
    let node = &cluster.0.nodes[0].namespace;
    node.run("sysctl -w net.netfilter.nf_conntrack_tcp_timeout_time_wait=2");
    drop(closed);
    wait_for("the sweep", || !(11_000..11_008).any(has_port));
    idle.iter().for_each(Pair::check);
    cluster.0.pods[0].namespace.run("ip link delete eth0");
    wait_for("the pod's flows to go", || !(10_000..10_008).any(has_port));
}

#[test]
fn a_half_closed_connection_outlives_the_dnated_one_that_had_its_port() {
    let cluster = Cluster::start(None);
    let ([client, _, _, far], node) = (&cluster.0.pods, &cluster.0.nodes[0].namespace);
    let [own, vip] = [&*far.v4(), SERVICES[1][0]].map(|it| socket_address(it, PORT));
    let open = |port, to| Pair::open(Tcp, (client, port), (far, own), to);
    // The client closes first, so that the server keeps no socket.
    let close = |Pair([server, client]): Pair| {
        drop(client);
        assert_eq!((&server).read(&mut [0]).ok(), Some(0));
    };
    // Conntrack would take a tail loss probe, which repeats the FIN, for the server's FIN.
    (client.namespace).run("sysctl -w net.ipv4.tcp_early_retrans=0");
    let [dnated, direct] = [vip, own].map(|to| open(10_000, to));
    close(dnated);
    direct.0[1].shutdown(Shutdown::Write).unwrap();
    assert_eq!((&direct.0[0]).read(&mut [0]).ok(), Some(0));
    node.run("sysctl -w net.netfilter.nf_conntrack_tcp_timeout_time_wait=2");
    for later in [11_000, 11_001] {
        close(open(later, own));
        wait_for("the sweep", || !cluster.is_in_table(later));
    }

    // A keepalive probe is the only packet that the client can send first.
    let second = Duration::from_secs(1);
    (direct.0[1].set_tcp_keepalive(&TcpKeepalive::new().with_time(second))).unwrap();
    sleep(2 * second);
    direct.send_from(0);
}

/// The server may connect to the client, so its next segment would be allowed as a new flow.
#[test]
fn a_revoked_client_cannot_turn_its_connection_around() {
    let cluster = Cluster::start(None);
    let [client, _, near, _] = &cluster.0.pods;
    let to = socket_address(&near.v4(), PORT);
    let Pair([server, socket]) = Pair::open(Tcp, (client, 10_000), (near, to), to);
    cluster.0.bed.manifest(
        "policy.yaml",
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: near, namespace: shop}\n\
         spec: {podSelector: {matchLabels: {app: near}}}\n",
    );
    wait_for("the policy", || {
        client.namespace.ping(&near.v4(), 1, 56) == 0
    });
    let open = || Socket::new(socket2::Domain::IPV4, socket2::Type::RAW, Some(6.into()));
    let raw = client.namespace.enter(open).unwrap();
    // An RST, and then a SYN.
    for flags in [4, 2] {
        let header = [10_000, PORT, 0, 0, 0, 0, 0x5000 | flags, 0, 0, 0].map(u16::to_be_bytes);
        raw.send_to(header.as_flattened(), &to.into()).unwrap();
    }
    for mut end in [&server, &socket] {
        end.write_all(b"x").unwrap();
    }
    server
        .set_read_timeout(Some(Duration::from_secs(2)))
        .unwrap();
    assert!((&server).read(&mut [0]).is_err());
}

/// Restarts the agents as each of `programs` in turn. `None` is this build.
fn idle_flows_survive(programs: &[Option<&str>]) {
    let mut cluster = Cluster::start(programs[0]);
    cluster.isolate();
    let mut pairs = Vec::new();
    for (program, ports) in programs[1..].iter().zip((0..).step_by(10)) {
        for (transport, first) in [(Tcp, 10_000), (Tcp, 61_000), (Udp, 11_000)] {
            pairs.extend(cluster.open_all(transport, first + ports));
        }
        let listeners = cluster.targets().map(|(pod, [own, _])| listen(pod, own));
        let _listeners: Vec<_> = listeners.collect();
        for agent in &mut cluster.0.agents {
            agent.stop();
            agent.program = program.map(Into::into);
            agent.start();
        }
        pairs.iter().for_each(Pair::check);
    }
}

#[test]
fn idle_flows_survive_a_restart() {
    idle_flows_survive(&[None; 2]);
}

/// Imitates the pins and the conntrack entry that release 0.3.0 leaves when it exits.
#[test]
fn a_start_removes_the_connections_that_a_release_has_exported() {
    let mut cluster = Cluster::start(None);
    cluster.isolate();
    let [client, _, near, _] = &cluster.0.pods;
    let to = socket_address(&near.v4(), PORT);
    let pair = Pair::open(Tcp, (client, 10_000), (near, to), to);
    let flow = format!("-p tcp -s {} -d {}", client.v4(), near.v4());
    cluster.0.agents[0].stop();
    let table = cluster.table_pin(1);
    let pins = ["translated_tcp", "nodeport_conns"];
    let pins = pins.map(|map| table.with_file_name(format!("hooks-map-{map}-1")));
    for pin in &pins {
        fs::hard_link(&table, pin).unwrap();
    }
    if !cluster.is_in_conntrack(10_000) {
        cluster.0.nodes[0].namespace.run(&format!(
            "conntrack -I {flow} --sport 10000 --dport {PORT} --state ESTABLISHED -u SEEN_REPLY -t 86400"
        ));
    }
    assert!(cluster.is_in_conntrack(10_000));
    cluster.0.agents[0].start();
    wait_for("the exported state to go", || {
        !cluster.is_in_conntrack(10_000) && !pins.iter().any(|it| it.exists())
    });
    pair.check();
}

#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn idle_flows_survive_upgrades_and_a_rollback() {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    idle_flows_survive(&[Some(&released), None, Some(&released), None]);
}
