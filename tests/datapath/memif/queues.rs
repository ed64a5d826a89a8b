//! Tests that a flow reaches a client on one queue, whichever worker and path its packets take.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use viaduct_router::memif::{Client, ClientOptions};

use super::rig::Path::Leased;
use super::rig::{PORT, Rig, TIMEOUT, addresses, bind, receive};
use crate::common::TestAttachMode;

const QUEUES: u16 = 4;
const FLOWS: u16 = 32;
const ROUND_TRIPS: u16 = 5;

#[test]
fn a_flow_keeps_its_queue_on_a_default_node() {
    check(TestAttachMode::FastPath);
}

#[test]
fn a_flow_keeps_its_queue_in_af_xdp_mode() {
    check(TestAttachMode::AfXdp);
}

fn check(mode: TestAttachMode) {
    let mut rig: Rig = Rig::new(mode, 2);
    rig.disconnect_app();
    let [app, twin, near, far] = &rig.cluster.pods;
    let mut client = app.namespace.memif_client(&ClientOptions {
        queues: QUEUES,
        ..ClientOptions::default()
    });
    for (stack, peer) in [
        (&far.namespace, far),
        (&near.namespace, near),
        (&rig.apps[1].namespace, twin),
    ] {
        for (from, to) in addresses(peer).iter().zip(addresses(app)) {
            let mut used = BTreeSet::new();
            let counts = rig.agent().count_memif(app, || {
                for port in PORT + 1..=PORT + FLOWS {
                    let socket = bind(stack, from, port);
                    socket.connect((&*to, PORT)).unwrap();
                    let trips = (0..ROUND_TRIPS).map(|_| round_trip(&socket, &mut client));
                    let queues: BTreeSet<_> = trips.collect();
                    assert_eq!(queues.len(), 1, "{socket:?}: {queues:?}");
                    used.extend(queues);

                    socket.send(&[0; 3000]).unwrap();
                    let fragments = [(); 3].map(|()| next_frame(&mut client).0);
                    assert_eq!(fragments, [fragments[0]; 3], "{socket:?}");
                }
            });
            assert_eq!(used.len(), usize::from(QUEUES), "from {from}: {used:?}");
            let on_path = counts[Leased as usize][1];
            assert!(on_path >= u64::from(FLOWS), "from {from}: {counts:?}");
        }
    }
    rig.agent().assert_no_frame_leaks();
}

/// The burst exceeds the worker's upcall queue, but not the TAP device's.
#[test]
fn a_burst_for_a_delayed_worker_is_not_lost() {
    const BURST: u16 = 2_000;
    let mut rig: Rig = Rig::new(TestAttachMode::FastPath, 1);
    rig.disconnect_app();
    let [app, _, near, far] = &rig.cluster.pods;
    let mut client = app.namespace.memif_client(&ClientOptions {
        queues: QUEUES,
        log2_ring_size: 12,
        ..ClientOptions::default()
    });
    for peer in [near, far] {
        let socket = bind(&peer.namespace, &peer.v4(), PORT + 1);
        socket.connect((app.v4(), PORT)).unwrap();
        round_trip(&socket, &mut client);
        let [leased, ordinary] = rig.agent().count_memif(app, || {
            rig.agent().signal("-STOP");
            for number in 0..BURST {
                socket.send(&number.to_be_bytes()).unwrap();
            }
            rig.agent().signal("-CONT");
            let frames = (0..BURST).map(|_| next_frame(&mut client).1);
            let payloads: BTreeSet<_> = frames.map(|it| it[42..].to_vec()).collect();
            assert_eq!(payloads.len(), usize::from(BURST));
        });
        assert!(
            leased[1] > 500 && ordinary[1] > 500,
            "{leased:?} {ordinary:?}"
        );
    }
}

/// Has the client echo a datagram, and returns the queue on which it arrived.
fn round_trip(socket: &UdpSocket, client: &mut Client) -> usize {
    socket.send(b"echo").unwrap();
    let (queue, mut frame) = next_frame(client);
    // Swapping the MACs, the addresses and the ports changes no checksum.
    let (addresses, ports) = match frame[12] {
        0x86 => (22..54, 54..58),
        _ => (26..34, 34..38),
    };
    for pair in [0..12_usize, addresses, ports] {
        let half = pair.len() / 2;
        frame[pair].rotate_left(half);
    }
    assert!(client.send(queue, &frame));
    client.flush();
    assert_eq!(receive(socket), b"echo");
    queue
}

fn next_frame(client: &mut Client) -> (usize, Vec<u8>) {
    let (deadline, mut buffer) = (Instant::now() + TIMEOUT, [0; 2048]);
    loop {
        for queue in 0..usize::from(QUEUES) {
            if let Some(length) = client.receive(queue, &mut buffer) {
                client.flush();
                return (queue, buffer[..length].to_vec());
            }
        }
        assert!(Instant::now() < deadline, "no frame arrives");
        client.wait(Duration::from_millis(100));
    }
}
