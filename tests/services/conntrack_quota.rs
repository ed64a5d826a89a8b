//! Tests the pods' quota in the conntrack table (`control/agent/src/ruleset/conntrack_quota.rs`).

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use crate::common::{Namespace, Pod, Topology, address_echo_server, probe_addresses, wait_for};

const NODE: &str = "192.0.2.1";
/// The number of server ports. Each client port has a flow to every one.
const SERVERS: u16 = 256;
/// The age from which a packet makes an answered UDP flow assured.
const STREAM_AGE: Duration = Duration::from_millis(2100);

fn sysctl(node: &Namespace, name: &str) -> usize {
    let value = node.run(&format!("sysctl -n net.netfilter.nf_conntrack_{name}"));
    value.trim().parse().expect("a number")
}

/// UDP servers on the first node, whose flows do not expire during a test.
struct Load {
    servers: Vec<UdpSocket>,
    table_size: usize,
}

impl Load {
    fn new(node: &Namespace) -> Self {
        for name in ["timeout", "timeout_stream"] {
            node.run(&format!(
                "sysctl -qw net.netfilter.nf_conntrack_udp_{name}=900"
            ));
        }
        let bind = |port: u16| {
            let socket = UdpSocket::bind((NODE, 20_000 + port)).expect("a socket");
            socket.set_nonblocking(true).expect("a flag");
            socket
        };
        Self {
            servers: node.enter(|| (0..SERVERS).map(bind).collect()),
            table_size: sysctl(node, "max"),
        }
    }

    /// Sends a datagram on each of a pod's flows, which are numbered in percent of the table.
    fn send(&self, pod: &Pod, percent: Range<usize>, is_answered: bool) {
        let port = |percent| {
            let ports: usize = self.table_size * percent / 100 / self.servers.len();
            u16::try_from(1024 + ports).expect("a port")
        };
        pod.namespace.enter(|| {
            for port in port(percent.start)..port(percent.end) {
                let client = UdpSocket::bind(("0.0.0.0", port)).expect("a socket");
                for server in &self.servers {
                    let to = server.local_addr().expect("an address");
                    client.send_to(&[0], to).expect("a datagram");
                    if let (Ok((_, from)), true) = (server.recv_from(&mut [0]), is_answered) {
                        server.send_to(&[0], from).expect("a reply");
                    }
                }
            }
        });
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
    let assured = node.run("grep -c ASSURED /proc/net/nf_conntrack");
    let percent = assured.trim().parse::<usize>().expect("a count") * 100 / load.table_size;
    assert!((90..98).contains(&percent), "{percent} % are assured");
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

#[test]
fn only_the_open_connections_of_existing_pods_count() {
    let cluster = Topology::web_service("");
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
