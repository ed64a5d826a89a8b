//! Tests that bulk flows move from the workers to the fast path (`router/bpf/workers/flow_handover.h`).

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::thread;

use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};

use super::rig::{
    PORT, await_workers, bind, by_workers, connect_tcp, connect_udp, kernel_counter, setup,
    tcp_round_trip, udp_round_trip,
};
use crate::common::{NodePair, wait_for};

/// Sends one GSO packet of datagrams with `size` bytes. Each is filled with its number.
fn send_segments(socket: &UdpSocket, numbers: std::ops::Range<u8>, size: u16) {
    setsockopt(socket, UdpGsoSegment, &size.into()).unwrap();
    let bytes: Vec<_> = numbers.flat_map(|it| vec![it; size.into()]).collect();
    socket.send(&bytes).unwrap();
}

fn transfer([client, server]: &[TcpStream; 2], len: usize) {
    let (mut client, mut server) = (client, server);
    let (sent, mut received) = (b"0123456".repeat(len / 7), vec![0; len / 7 * 7]);
    thread::scope(|scope| {
        scope.spawn(|| client.write_all(&sent).unwrap());
        server.read_exact(&mut received).unwrap();
    });
    assert!(sent == received);
}

/// Waits until `send` reaches no worker on either node.
fn await_fast_path(pair: &NodePair, send: impl Fn()) {
    let kernel = pair.kernel_packets();
    wait_for("the flow to leave the workers", || {
        let before = pair.agents.each_ref().map(by_workers);
        send();
        pair.agents.each_ref().map(by_workers) == before
    });
    assert_eq!(pair.kernel_packets(), kernel);
}

#[test]
fn gso_datagrams_keep_their_order_and_their_bounds() {
    let pair = NodePair::new(&setup());
    let [web, far] = &pair.pods;
    let server = bind(far, PORT);
    // The first GSO packet is shorter than the MTU.
    for (to, size) in [(far.v4(), 10), (far.v6(), 1200)] {
        let client = connect_udp(web, (&to, PORT));
        await_workers("UDP", &pair.agents, || udp_round_trip(&client, &server));
        let stalled = pair.agents[0].stall_thread("worker-0");
        for numbers in [0..1, 1..2, 2..6, 6..7, 7..10] {
            send_segments(&client, numbers, size);
        }
        drop(stalled);
        for number in 0..10 {
            let mut bytes = [0; 9000];
            let len = server.recv(&mut bytes).unwrap();
            assert_eq!((bytes[0], len), (number, size.into()));
        }
    }
}

#[test]
fn a_connection_that_turns_bulk_moves_in_order_at_both_ends() {
    let pair = NodePair::new(&setup());
    let [web, far] = &pair.pods;
    for (to, agent) in [far.v4(), far.v6()].iter().zip(&pair.agents) {
        let connection = connect_tcp(web, far, (to, PORT));
        await_workers("TCP", &pair.agents, || tcp_round_trip(&connection));
        let [mut client, mut server] = connection.each_ref();
        let reordered = kernel_counter(far, "TcpExtTCPOFOQueue");
        let stalled = agent.stall_thread("worker-0");
        client.write_all(&[1; 100]).unwrap();
        client.write_all(&[2; 8000]).unwrap();
        drop(stalled);
        server.read_exact(&mut [0; 8100]).unwrap();
        assert_eq!(kernel_counter(far, "TcpExtTCPOFOQueue"), reordered);
        await_fast_path(&pair, || {
            transfer(&connection, 1 << 20);
            tcp_round_trip(&connection);
        });
    }
}

#[test]
fn a_connection_that_starts_bulk_never_reaches_a_worker() {
    let pair = NodePair::new(&setup());
    let [web, far] = &pair.pods;
    await_fast_path(&pair, || {
        transfer(&connect_tcp(web, far, (&far.v4(), PORT)), 1 << 20);
    });
}
