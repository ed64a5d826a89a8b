//! Tests the fast path under network policies: its verdicts, the kernel's takeover of the
//! connections that they opened, and one-way UDP. See `router/bpf/policy/policy.h`.

mod fixture;
mod sockets;

use std::thread::sleep;
use std::time::{Duration, Instant};

use viaduct_api::drops::DropVerdict;

use self::fixture::{
    Cluster, Direction, EXPIRY, IdleConnection, Path, Segment, conntrack, isolating_policies,
};
use self::sockets::{Connection, Received};
use crate::common::Transport::{Tcp, Udp};
use crate::common::{TestAgent, socket_address, wait_for};

#[test]
fn verdicts_forward_only_allowed_connections_with_and_without_agents() {
    let mut cluster = Cluster::isolated();
    first_connections_bypass_conntrack(&cluster);
    verdicts_allow_nothing_else(&cluster, 0);
    cluster
        .agents
        .get_mut()
        .iter_mut()
        .for_each(TestAgent::kill);
    // The kernel has to renew the verdicts.
    sleep(EXPIRY);
    only_the_syn_needs_the_kernel(&cluster);
    verdicts_allow_nothing_else(&cluster, 1);
}

/// Opens the first connection to a port, and uses it after its verdict has expired.
fn first_connections_bypass_conntrack(cluster: &Cluster) {
    let mut ports = 9050..;
    // A starved agent counts as hung, and the kernel then evaluates the packets.
    wait_for("connections that the kernel never sees", || {
        let port = ports.next().expect("a port");
        let connections = cluster.paths(port).map(|it| cluster.sockets.open(Tcp, it));
        sleep(EXPIRY);
        for Connection { client, server, .. } in connections {
            server.transfer(&client, 1);
            client.fin();
        }
        let pattern = format!("port={port} ");
        cluster
            .nodes
            .iter()
            .all(|it| conntrack(it, &pattern).is_empty())
    });
}

fn only_the_syn_needs_the_kernel(cluster: &Cluster) {
    const CONNECTIONS: u64 = 200;
    for (path, port) in cluster.paths(0).into_iter().zip(9001..) {
        let path = path.with_ports(0, port);
        let before = cluster.kernel_packets(&cluster.db);
        cluster.sockets.requests(path, CONNECTIONS);
        let by_kernel = cluster.kernel_packets(&cluster.db) - before;
        assert_eq!(by_kernel / CONNECTIONS, 1, "{path}: {by_kernel} packets");
    }
}

/// Sends each denied SYN right after an allowed connection, whose verdict is then fresh. Each
/// `round` uses its own fixed ports.
fn verdicts_allow_nothing_else(cluster: &Cluster, round: u16) {
    for path in cluster.paths(9000) {
        wait_for("an allowed SYN", || {
            cluster
                .sockets
                .syn_arrives(path, Duration::from_millis(100))
        });
        let other_port = path.with_ports(0, 9100);
        let other_client = Path {
            client: &cluster.other[usize::from(path.client.n) - 1],
            ..path
        };
        // This SYN has the addresses and ports of a reply.
        let from_server_port = path.reversed().with_ports(path.port, 61000);
        for denied in [other_port, other_client, from_server_port] {
            cluster.sockets.requests(path, 1);
            cluster.assert_denied(denied);
        }

        // By their ports, these packets belong to a connection from `db` to `web`.
        let low_port = 900 + round;
        let Connection { client, server, .. } =
            cluster.sockets.open(Tcp, path.with_ports(low_port, 50000));
        client.transfer(&server, 10);
        server.transfer(&client, 10);
        cluster.assert_denied(path.reversed().with_ports(0, low_port));
    }
}

#[test]
fn kernel_takes_over_idle_connections_at_any_segment() {
    let cluster = Cluster::isolated();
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
    cluster.without_verdicts(|| assert_kernel_takes_over(&cluster, &idle));
}

/// Opens a connection for each path, segment and direction.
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
        idle.send_segment();
        let effect = receiver.receive(Duration::from_secs(60));
        assert_eq!(effect, idle.segment.effect(), "{idle}");
        wait_for(&format!("the kernel to count {idle}"), || {
            cluster.kernel_packets(receiving_pod) > before
        });
        if !matches!(idle.segment, Segment::Rst) {
            receiver.transfer(sender, 1);
        }
    }
}

#[test]
fn verdicts_coexist_with_conntrack() {
    let cluster = Cluster::isolated();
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
        let path = path.with_ports(61002, path.port);
        let options = "--state CLOSE_WAIT --status SEEN_REPLY --mark 0x80000000";
        insert_reversed_entry(cluster, path, options);
        cluster.sockets.requests(path, 1);
    }
}

/// Other software keeps conntrack on while the table is missing, and creates such an entry.
fn unmarked_entry_gets_its_direction(cluster: &Cluster, connections: [Connection<'_>; 4]) {
    for connection in connections {
        let Connection {
            path,
            client,
            server,
        } = connection;
        insert_reversed_entry(cluster, path, "--state ESTABLISHED");
        server.transfer(&client, 1);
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
    let dnated = direct.with_ports(61001, direct.port);
    let service = socket_address("10.96.0.1", direct.port);
    let Connection { client, server, .. } = cluster.sockets.open_via(Tcp, dnated, service);
    cluster.sockets.requests(direct, 2);
    cluster
        .sockets
        .syn_arrives(dnated, Duration::from_millis(300));
    server.transfer(&client, 1);
}

fn path_mtu_discovery_works(cluster: &Cluster) {
    let [_, _, paths @ ..] = cluster.paths(9013);
    let connections = paths.map(|it| cluster.open_on_fast_path(it));
    let interface = &cluster.db.interface;
    let node = &cluster.nodes[0].namespace;
    node.run(&format!("ip link set {interface} mtu 1280"));
    for (path, Connection { client, server, .. }) in paths.into_iter().zip(connections) {
        cluster.sockets.requests(path, 1);
        client.send(1350);
        wait_for(&format!("a large segment on {path}"), || {
            cluster.sockets.requests(path, 1);
            matches!(
                server.receive(Duration::from_millis(100)),
                Received::Bytes(_)
            )
        });
    }
}

#[test]
fn one_way_udp_is_offloaded_and_a_policy_change_stops_all_flows() {
    let cluster = Cluster::isolated();
    one_way_udp_is_offloaded(&cluster);
    policy_change_stops_offloaded_traffic(&cluster);
}

fn one_way_udp_is_offloaded(cluster: &Cluster) {
    const BATCH: u64 = 100;
    // The larger reply is fragmented.
    let flows = [100, 4000].map(|reply_size| {
        let paths = cluster.paths(9000);
        paths.map(|path| (cluster.sockets.open(Udp, path), reply_size))
    });
    let flows = flows.as_flattened();
    let counters = || {
        let kernel = cluster.kernel_packets(&cluster.db);
        [cluster.fast_path_packets(), kernel]
    };
    let (before, start, mut sent) = (counters(), Instant::now(), 0);
    wait_for("the verdicts to need renewal", || {
        for (Connection { client, server, .. }, _) in flows {
            client.transfer(server, BATCH);
            sent += BATCH;
        }
        start.elapsed() > EXPIRY
    });
    let after = counters();
    let [fast_path, kernel] = [0, 1].map(|n| after[n] - before[n]);
    assert!(
        fast_path > sent * 9 / 10 && kernel < sent / 10,
        "of {sent}: {fast_path} by the fast path, {kernel} by the kernel"
    );
    for (flow, reply_size) in flows {
        flow.server.send(*reply_size);
        let reply = flow.client.receive(Duration::from_secs(20));
        assert_eq!(reply, Received::Bytes(*reply_size), "{}", flow.path);
    }
}

fn policy_change_stops_offloaded_traffic(cluster: &Cluster) {
    const NEW_PORT: u16 = 9200;
    let traffic = cluster.paths(9000).map(|path| {
        let idle = [Segment::Data, Segment::Fin].map(|segment| {
            Direction::ALL.map(|direction| cluster.idle_connection(path, segment, direction))
        });
        (path, idle, cluster.sockets.open(Udp, path))
    });
    let policies = isolating_policies(&format!("{{port: {NEW_PORT}}}"));
    cluster.bed.manifest("policies.yaml", &policies);
    for (path, idle, udp) in &traffic {
        let newly_allowed = path.with_ports(0, NEW_PORT);
        wait_for("the new policies", || {
            // Keep the entries fresh, so that only their generation invalidates them.
            cluster.sockets.syn_arrives(*path, Duration::ZERO);
            udp.client.send(1);
            udp.server.receive(Duration::ZERO);
            cluster
                .sockets
                .syn_arrives(newly_allowed, Duration::from_millis(50))
        });
        // The fast path accepts this verdict only once it has the new generation.
        cluster.open_on_fast_path(newly_allowed);
        for idle in idle.as_flattened() {
            idle.send_segment();
        }
        udp.client.send(2);
        cluster.assert_denied(*path);
    }
    // TCP retransmits meanwhile.
    sleep(Duration::from_secs(1));
    for (path, idle, udp) in &traffic {
        for idle in idle.as_flattened() {
            assert_eq!(
                idle.ends()[1].receive(Duration::ZERO),
                Received::Nothing,
                "{idle}"
            );
        }
        // Datagrams of one byte predate the change.
        let mut datagrams = std::iter::repeat_with(|| udp.server.receive(Duration::ZERO));
        let late = datagrams.find(|it| *it != Received::Bytes(1));
        assert_eq!(late, Some(Received::Nothing), "UDP on {path}");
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
        cluster.sockets.requests(path, CONNECTIONS);
        opened += CONNECTIONS;
        // A retransmitted SYN counts again.
        wait_for(&format!("the audit to count all of {path}"), || {
            let rows = cluster.agents.borrow()[0].drops().drops.into_iter();
            let audited = rows.filter(|it| it.verdict == DropVerdict::Audit);
            audited.map(|it| it.packets).sum::<u64>() >= opened
        });
    }
}
