//! Tests the life of a lease (`router/bpf/workers/lease.h`).

use std::io::{Read, Write};
use std::net::{Shutdown, UdpSocket};
use std::time::Duration;

use super::mode::cluster;
use super::rig::{
    PORT, await_workers, bind, by_workers, connect_tcp, connect_udp, setup, tcp_round_trip,
    udp_round_trip,
};
use crate::common::{NodePair, TestAgent, TestAttachMode, wait_for};

fn redirected(agent: &TestAgent) -> u64 {
    agent.status().ebpf.redirected
}

fn assert_nothing_arrives(socket: &UdpSocket) {
    let timeout = Some(Duration::from_millis(200));
    socket.set_read_timeout(timeout).unwrap();
    assert!(socket.recv(&mut [0]).is_err());
}

#[test]
fn a_revoked_flow_is_reinjected_and_then_released() {
    let cluster = cluster(TestAttachMode::AfXdp);
    let ([client, near, _], agent) = (&cluster.pods, &cluster.agents[0]);
    cluster.allow_only_port(PORT);
    let (flow, server) = (connect_udp(client, (&near.v4(), PORT)), bind(near, PORT));
    await_workers("UDP", &cluster.agents[..1], || {
        udp_round_trip(&flow, &server);
    });
    cluster.allow_only_port(9191);
    let (steered, forwarded) = (redirected(agent), by_workers(agent));
    wait_for("XDP to pass the flow", || {
        let before = redirected(agent);
        for _ in 0..20 {
            flow.send(b"x").unwrap();
        }
        redirected(agent) == before
    });
    assert!(redirected(agent) > steered, "XDP has evaluated the flow");
    assert_eq!(by_workers(agent), forwarded);
    assert_nothing_arrives(&server);
    agent.assert_no_worker_drops();
}

#[test]
fn another_pod_cannot_use_a_lease() {
    let cluster = cluster(TestAttachMode::AfXdp);
    let ([client, near, far], agent) = (&cluster.pods, &cluster.agents[0]);
    let (flow, server) = (connect_udp(client, (&far.v4(), PORT)), bind(far, PORT));
    let (address, port) = (client.v4(), flow.local_addr().unwrap().port());
    near.namespace
        .run(&format!("ip address add {address}/32 dev lo"));
    let spoofer = near
        .namespace
        .enter(|| UdpSocket::bind((&*address, port)))
        .unwrap();
    await_workers("UDP", &cluster.agents, || udp_round_trip(&flow, &server));
    let sent = agent.interface("underlay").workers.tx_packets;
    for _ in 0..20 {
        spoofer.send_to(b"x", (far.v4(), PORT)).unwrap();
    }
    assert_nothing_arrives(&server);
    assert_eq!(agent.interface("underlay").workers.tx_packets, sent);
    await_workers("UDP again", &cluster.agents, || {
        udp_round_trip(&flow, &server);
    });
}

#[test]
fn a_half_closed_connection_leaves_the_workers() {
    let pair = NodePair::new(&setup());
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let ends = connect_tcp(web, far, (&far.v4(), PORT));
    await_workers("TCP", &pair.agents, || tcp_round_trip(&ends));
    let [mut client, mut server] = ends.each_ref();
    client.shutdown(Shutdown::Write).unwrap();
    wait_for("both directions to be released", || {
        let before = redirected(agent);
        for number in 0..20 {
            server.write_all(&[number]).unwrap();
            let mut byte = [0];
            client.read_exact(&mut byte).unwrap();
            assert_eq!(byte, [number]);
        }
        redirected(agent) == before
    });
    agent.assert_no_worker_drops();
}

#[test]
fn a_capture_gets_both_directions_of_a_leased_flow() {
    let pair = NodePair::new(&setup());
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let (flow, server) = (connect_udp(web, (&far.v4(), PORT)), bind(far, PORT));
    await_workers("UDP", &pair.agents, || udp_round_trip(&flow, &server));
    let file = pair.bed.directory.path().join("flow.pcapng");
    let mut capture = agent.start_watch(&format!("capture -w {} --count 8", file.display()));
    wait_for("the capture", || {
        flow.send(b"request").unwrap();
        let (_, from) = server.recv_from(&mut [0]).unwrap();
        server.send_to(b"response", from).unwrap();
        flow.recv(&mut [0]).unwrap();
        capture.has_exited()
    });
    let bytes = std::fs::read(file).unwrap();
    let text = String::from_utf8_lossy(&bytes);
    assert!(
        text.contains("request") && text.contains("response"),
        "{text}"
    );
    await_workers("UDP again", &pair.agents, || udp_round_trip(&flow, &server));
}
