//! Tests that a flow reaches a client on one queue, whichever worker and path its packets take.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use viaduct_router::memif::{Client, ClientOptions};

use super::rig::Path::{self, Leased, Ordinary};
use super::rig::{PORT, Rig, TIMEOUT, addresses, bind, receive};
use crate::common::TestAttachMode;

const QUEUES: u16 = 4;
const FLOWS: u16 = 32;
const ROUND_TRIPS: u16 = 5;

#[test]
fn a_flow_keeps_its_queue_on_a_default_node() {
    check(TestAttachMode::FastPath, Ordinary);
}

#[test]
fn a_flow_keeps_its_queue_in_af_xdp_mode() {
    check(TestAttachMode::AfXdp, Leased);
}

/// `inbound` is the path of established flows from pods without memif.
fn check(mode: TestAttachMode, inbound: Path) {
    let mut rig: Rig = Rig::new(mode, 2);
    rig.disconnect_app();
    let [app, twin, near, far] = &rig.cluster.pods;
    let mut client = app.namespace.memif_client(&ClientOptions {
        queues: QUEUES,
        ..ClientOptions::default()
    });
    for (stack, peer, path) in [
        (&far.namespace, far, inbound),
        (&near.namespace, near, inbound),
        (&rig.apps[1].namespace, twin, Leased),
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
            let on_path = counts[path as usize][1];
            assert!(on_path >= u64::from(FLOWS), "from {from}: {counts:?}");
        }
    }
    rig.agent().assert_no_frame_leaks();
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
