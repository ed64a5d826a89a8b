//! Tests of the defaults and habits of VPP, DPDK and other clients.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::fs::FileExt;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use viaduct_router::memif::ClientOptions;

use super::raw_client::{BUFFER, Offer, RX, RawClient, TX};
use super::rig::Path::Leased;
use super::rig::{PORT, Rig, addresses, bind, exchange, open, receive};
use crate::common::{SMALL, TestAttachMode, Transport, wait_for};

const MIB: u32 = 1 << 20;
/// The length of the headers before an IPv4 datagram's payload.
const HEADERS: u32 = 42;

/// Starts a node whose pod `app` has no client.
fn start() -> Rig<1> {
    let mut rig = Rig::new(TestAttachMode::FastPath, 2);
    rig.disconnect_app();
    rig
}

fn connect<const NODES: usize>(rig: &Rig<NODES>, offer: &Offer) -> RawClient {
    let app = &rig.cluster.pods[0];
    let client = RawClient::open(&app.namespace);
    assert!(client.handshake(offer), "{:?}", rig.agent().memif(app));
    client
}

/// Returns a socket of `near`, connected to a memif port of `app`.
fn peer(rig: &Rig<1>) -> UdpSocket {
    let [app, _, near, _] = &rig.cluster.pods;
    let socket = bind(&near.namespace, &near.v4(), 0);
    socket.connect((app.v4(), PORT)).unwrap();
    socket
}

/// Offers a buffer, and waits until a datagram has arrived in it.
fn receive_into(client: &RawClient, region: u16, offset: u32, peer: &UdpSocket) {
    let before = client.tail(RX);
    client.push(RX, &[(0, region, 2048, offset)]);
    peer.send(b"hello").unwrap();
    wait_for("a packet in the ring", || client.tail(RX) == before + 1);
}

fn read<const N: usize>(memory: &File, offset: u32) -> [u8; N] {
    let mut bytes = [0; N];
    memory.read_exact_at(&mut bytes, offset.into()).unwrap();
    bytes
}

fn zero_copy(name: &str, mib: u32, seals: SealFlags) -> Offer {
    let pool = memfd_create("pool", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC);
    let pool = File::from(pool.unwrap());
    pool.set_len((mib * MIB).into()).unwrap();
    fcntl_add_seals(&pool, seals).unwrap();
    Offer {
        name: name.into(),
        pool: Some(pool),
        ..Offer::default()
    }
}

/// Returns an offer whose first region exceeds a pod's share.
fn large_rings(name: &str) -> Offer {
    Offer {
        name: name.into(),
        file_len: (65 * MIB).into(),
        region_len: (65 * MIB).into(),
        ..Offer::default()
    }
}

#[track_caller]
fn assert_refused(rig: &Rig<1>, offer: &Offer, setting: &str) {
    let app = &rig.cluster.pods[0];
    assert!(!RawClient::open(&app.namespace).handshake(offer));
    let reason = rig.agent().memif(app).last_disconnect.unwrap();
    assert!(reason.contains(setting), "{reason}");
}

#[test]
fn vpps_pools_connect_or_the_refusal_names_its_setting() {
    const VPP: &str = "VPP 25.10-release";
    let rig = start();
    // Its default numbers of buffers, with a small page for each.
    for mib in [32, 64] {
        let (offer, offset) = (zero_copy(VPP, mib, SealFlags::SHRINK), mib * MIB - 2048);
        let client = connect(&rig, &offer);
        receive_into(&client, 1, offset, &peer(&rig));
        assert_eq!(&read(&offer.pool.unwrap(), offset + HEADERS), b"hello");
    }
    // It does not seal a pool of huge pages.
    assert_refused(
        &rig,
        &zero_copy(VPP, 40, SealFlags::empty()),
        "no-zero-copy",
    );
    assert_refused(&rig, &zero_copy(VPP, 65, SealFlags::SHRINK), "no-zero-copy");
    assert_refused(&rig, &large_rings(VPP), "ring-size");
}

#[test]
fn dpdks_sixteen_queues_connect_or_the_refusal_names_its_setting() {
    const DPDK: &str = "DPDK 22.11.11";
    let mut rig = start();
    assert_refused(&rig, &large_rings(DPDK), "rsize");
    assert_refused(
        &rig,
        &zero_copy(DPDK, 8, SealFlags::empty()),
        "zero-copy=no",
    );
    rig.apps[0].connect(&ClientOptions {
        queues: 16,
        ..ClientOptions::default()
    });
    let [app, _, near, _] = &rig.cluster.pods;
    assert_eq!(rig.agent().memif(app).tx_workers.len(), 16);
    for _ in 0..32 {
        let mut flow = open(&near.namespace, Transport::Udp, &app.v4(), PORT);
        assert_eq!(exchange(&mut flow, SMALL).server, "app");
    }
}

#[test]
fn a_masked_ring_is_not_signalled() {
    let rig = start();
    let (client, offer) = (
        RawClient::open(&rig.cluster.pods[0].namespace),
        Offer::default(),
    );
    let is_signalled = || {
        let mut files = [PollFd::new(&offer.rx_interrupt, PollFlags::IN)];
        poll(&mut files, Some(&Timespec::default())) == Ok(1)
    };
    let set_mask = |mask: u8| client.write(RX + 4, &[mask]);
    set_mask(1);
    assert!(client.handshake(&offer));
    for _ in 0..2 {
        receive_into(&client, 0, BUFFER, &peer(&rig));
    }
    assert!(!is_signalled());
    set_mask(0);
    receive_into(&client, 0, BUFFER, &peer(&rig));
    wait_for("the interrupt", is_signalled);
}

#[test]
fn a_silent_server_gets_the_mac_of_its_annotation() {
    let mut rig = start();
    rig.annotate_app(&format!("udp:{PORT},mac:02:fe:00:00:00:01"));
    // This waits for the new socket.
    let pod = &rig.cluster.pods[0].namespace;
    drop(pod.memif_client(&ClientOptions::default()));
    let client = connect(&rig, &Offer::default());
    receive_into(&client, 0, BUFFER, &peer(&rig));
    assert_eq!(read(&client.memory, BUFFER), [2, 0xfe, 0, 0, 0, 1]);
}

#[test]
fn a_client_in_ip_mode_exchanges_bare_packets() {
    const BURST: u32 = 8;
    let mut rig: Rig = Rig::new(TestAttachMode::AfXdp, 1);
    rig.disconnect_app();
    let offer = Offer {
        mode: 1,
        ..Offer::default()
    };
    let client = connect(&rig, &offer);
    let [app, twin, _, far] = &rig.cluster.pods;
    for (stack, pod) in [(&far.namespace, far), (&rig.apps[1].namespace, twin)] {
        for (family, header_len) in [(0, 20), (1, 40)] {
            let peer = bind(stack, &addresses(pod)[family], PORT + 1);
            peer.connect((&*addresses(app)[family], PORT)).unwrap();
            // Whole cache lines leave the least room between the packets of a burst.
            let payload = vec![7; 64 - header_len - 8];
            let echo_burst = || {
                let before = client.tail(RX);
                client.push(RX, &[(0, 0, 2048, BUFFER)]);
                peer.send(&payload).unwrap();
                wait_for("a packet in the ring", || client.tail(RX) == before + 1);
                // Swapping the addresses and the ports changes no checksum.
                let mut packet: [u8; 64] = read(&client.memory, BUFFER);
                let address_len = [4, 16][family];
                packet[header_len - 2 * address_len..header_len].rotate_left(address_len);
                packet[header_len..header_len + 4].rotate_left(2);
                client.write(BUFFER, &packet);
                client.push(TX, &[(0, 0, 64, BUFFER); BURST as usize]);
                (0..BURST).for_each(|_| assert_eq!(receive(&peer), payload));
            };
            wait_for("leases in both directions", || {
                let counts = rig
                    .agent()
                    .count_memif(app, || (0..3).for_each(|_| echo_burst()));
                let [sent, received] = counts[Leased as usize];
                sent >= u64::from(2 * BURST) && received >= 2
            });
        }
    }
}
