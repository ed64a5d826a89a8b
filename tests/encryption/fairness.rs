//! Checks that a flooding pod cannot starve others. A stopped agent stands for a slow worker.

use std::net::UdpSocket;

use super::rig::{await_drops, fast_path};
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Pod, Topology, TopologyBuilder, Transport, socket_address, wait_for,
};

/// The datagrams that the quiet pod sends behind the flood, in each IP family.
const DATAGRAMS: usize = 20;

fn cluster() -> Topology<3> {
    let mut hosts = TopologyBuilder::new();
    hosts.encrypted = true;
    let setup = AgentSetup {
        workers: LONG_HEARTBEAT,
        ..fast_path()
    };
    let cluster = hosts.start([(1, "loud"), (1, "quiet"), (2, "far")], &setup);
    let [near @ .., far] = &cluster.pods;
    for pod in near {
        pod.namespace.await_ping(&far.v4());
        pod.namespace.await_ping(&far.v6());
    }
    cluster
}

fn bind(pod: &Pod, port: u16) -> UdpSocket {
    (pod.namespace.enter(|| UdpSocket::bind(("::", port)))).expect("a socket")
}

/// Sends `count` datagrams in each IP family.
fn send(from: &Pod, to: &Pod, port: u16, count: usize) {
    let socket = bind(from, 0);
    let targets = [format!("::ffff:{}", to.v4()), to.v6()].map(|it| socket_address(&it, port));
    for to in targets.iter().cycle().take(2 * count) {
        socket.send_to(&[0; 1200], to).expect("sent");
    }
}

/// Runs `flood` while an agent is stopped, and expects all datagrams that the quiet pod sends next.
fn check_flood(cluster: &Topology<3>, agent: usize, flood: impl FnOnce()) {
    let ([_, quiet, far], agent) = (&cluster.pods, &cluster.agents[agent]);
    let (_sink, server) = (bind(far, 9), bind(far, 5000));
    server.set_nonblocking(true).expect("a socket");
    agent.signal("-STOP");
    flood();
    send(quiet, far, 5000, DATAGRAMS);
    agent.signal("-CONT");
    let mut received = 0;
    wait_for("the quiet pod's datagrams", || {
        received += std::iter::from_fn(|| server.recv(&mut [0]).ok()).count();
        received == 2 * DATAGRAMS
    });
    await_drops(agent, "queue-full", 100);
}

#[test]
fn a_flood_leaves_room_in_the_senders_queue() {
    let cluster = cluster();
    let [loud, _, far] = &cluster.pods;
    let _server = far.namespace.serve("far", &[80]);
    // Only the first SYN can open the connection.
    let rule = "tcp flags syn numgen inc mod 100 != 0 drop";
    loud.namespace.run(&format!(
        "nft add table ip t ; add chain ip t out {{ type filter hook output priority 0 ; {rule} ; }}"
    ));
    let mut connection = None;
    check_flood(&cluster, 0, || {
        send(loud, far, 9, 11_000);
        let to = socket_address(&far.v4(), 80);
        connection = loud.namespace.flow(Transport::Tcp, to, 0).ok();
    });
    let socket = connection.expect("a route").socket;
    wait_for("the loud pod's connection", || socket.peer_addr().is_ok());
    loud.namespace.await_ping(&far.v4());
}

#[test]
fn a_congested_receiver_sheds_only_the_flood() {
    let cluster = cluster();
    let [loud, quiet, far] = &cluster.pods;
    let queued_bytes = || -> usize {
        let sockets = cluster.nodes[1].namespace.run("ss -Huan sport = :7960");
        let lines = sockets.lines();
        lines
            .filter_map(|it| it.split_whitespace().nth(1)?.parse::<usize>().ok())
            .sum()
    };
    let fill = |bytes: usize| {
        wait_for("the socket to fill", || {
            send(loud, far, 9, 250);
            queued_bytes() > bytes
        });
    };
    let server = bind(far, 5001);
    server.set_nonblocking(true).expect("a socket");
    check_flood(&cluster, 1, || {
        // The worker reads these datagrams while its socket of 16 MiB is over half full.
        fill(1 << 20);
        send(quiet, far, 5001, DATAGRAMS);
        fill(11 << 20);
    });
    let received = std::iter::from_fn(|| server.recv(&mut [0]).ok()).count();
    let counters = || far.namespace.run("nstat -as Udp*");
    assert_eq!(received, 2 * DATAGRAMS, "{}", counters());
}
