//! Tests that a misbehaving client in `app` loses only its own packets or connection, while the
//! same worker keeps forwarding for `twin`.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use etherparse::{IpNumber, Ipv4Header};
use rustix::fs::SealFlags;
use viaduct_router::memif::ClientOptions;

use super::raw_client::{BUFFER, Offer, REGION_LEN, RX, RawClient, TX};
use super::rig::Path::Leased;
use super::rig::{PORT, Rig, bind, open, receive};
use crate::common::{Pod, TestAgent, TestAttachMode, Transport, wait_for};

const PEER_PORT: u16 = 7000;
const FRAME_LEN: u32 = 44;
/// The flag of a descriptor whose packet continues in the next one.
const NEXT: u16 = 1;

struct Scene {
    /// A socket of `near`, connected to a memif port of `app`.
    peer: UdpSocket,
    rig: Rig<1>,
}

#[test]
fn a_client_harms_only_itself() {
    let mut rig = Rig::<1>::new(TestAttachMode::FastPath, 1);
    rig.apps[0].disconnect();
    let [app, _, near, _] = &rig.cluster.pods;
    let peer = bind(&near.namespace, &near.v4(), PEER_PORT);
    peer.connect((app.v4(), PORT)).unwrap();
    let scene = Scene { peer, rig };
    wait_for("the first client to go", || {
        scene.disconnects("closed") == 1
    });
    let agent = scene.rig.agent();
    let files = client_files(agent);
    scene.check_offers();
    scene.check_messages();
    scene.check_sent_descriptors();
    scene.check_kept_memory();
    scene.check_receive_ring();
    scene.check_flood();
    assert!(
        agent
            .memif(&scene.rig.cluster.pods[1])
            .disconnects
            .values()
            .all(|it| *it == 0)
    );
    wait_for("the clients' files to be closed", || {
        client_files(agent) <= files
    });
    assert_eq!(agent.memif(scene.app()).region_bytes, 0);
    agent.assert_no_frame_leaks();
}

/// Counts the agent's open files of the kinds that a connection brings.
fn client_files(agent: &TestAgent) -> usize {
    let files = std::fs::read_dir(format!("/proc/{}/fd", agent.pid())).unwrap();
    let names = files.filter_map(|it| it.ok()?.path().read_link().ok());
    let kinds = ["memfd", "eventfd", "pipe", "net/tun"];
    names
        .filter(|name| kinds.iter().any(|it| name.to_string_lossy().contains(it)))
        .count()
}

impl Scene {
    const fn app(&self) -> &Pod {
        &self.rig.cluster.pods[0]
    }

    fn open(&self) -> RawClient {
        RawClient::open(&self.app().namespace)
    }

    fn connect(&self, offer: &Offer) -> RawClient {
        let client = self.open();
        assert!(client.handshake(offer));
        client
    }

    /// Returns a valid frame for `peer`, with the payload `ok`.
    fn frame(&self) -> Vec<u8> {
        let address = |it: usize| {
            self.rig.cluster.pods[it]
                .v4()
                .parse::<Ipv4Addr>()
                .unwrap()
                .octets()
        };
        let mut ip = Ipv4Header::new(10, 64, IpNumber::UDP, address(0), address(2)).unwrap();
        ip.header_checksum = ip.calc_header_checksum();
        let udp = [PORT, PEER_PORT, 10, 0].map(u16::to_be_bytes).concat();
        [&[2; 12][..], &[8, 0], &ip.to_bytes()[..], &udp[..], b"ok"].concat()
    }

    fn check_neighbour(&self) {
        let [_, twin, _, far] = &self.rig.cluster.pods;
        let mut flow = open(&self.rig.apps[1].namespace, Transport::Udp, &far.v4(), PORT);
        self.rig.await_paths(twin, &mut flow, [Leased; 2]);
    }

    fn disconnects(&self, reason: &str) -> u64 {
        let counts = self.rig.agent().memif(self.app()).disconnects;
        counts.get(reason).copied().unwrap_or(0)
    }

    /// Checks that `action` ends one connection for `reason`. Its result lives until then.
    fn expect_disconnect<T>(&self, reason: &str, action: impl FnOnce() -> T) {
        let before = self.disconnects(reason);
        let _held = action();
        self.check_neighbour();
        let what = format!("{reason} number {}", before + 1);
        wait_for(&what, || self.disconnects(reason) == before + 1);
    }

    /// Checks that `action` costs one packet for `reason`.
    fn expect_drop<T>(&self, reason: &str, action: impl FnOnce() -> T) {
        let before = self.rig.agent().dropped(reason);
        action();
        let what = format!("{reason} number {}", before + 1);
        wait_for(&what, || self.rig.agent().dropped(reason) == before + 1);
    }

    fn check_offers(&self) {
        let refuse = |reason, change: fn(&mut Offer)| {
            let mut offer = Offer::default();
            change(&mut offer);
            self.expect_disconnect(reason, || assert!(!self.open().handshake(&offer)));
        };
        refuse("bad-region", |it| it.seals = SealFlags::empty());
        refuse("bad-region", |it| it.file_len /= 2);
        refuse("over-budget", |it| {
            (it.file_len, it.region_len) = (65 << 20, 65 << 20);
        });
        refuse("bad-ring", |it| it.rx_offset = REGION_LEN - 128);
        refuse("bad-ring", |it| {
            it.rx_interrupt = std::io::pipe().unwrap().1.into();
        });
    }

    fn check_messages(&self) {
        self.expect_disconnect("bad-message", || {
            let client = self.open();
            client.socket.send(b"short").unwrap();
            client
        });
        self.expect_disconnect("bad-message", || {
            let client = self.connect(&Offer::default());
            client.request(99, &[&[0xff; 126]], &[client.memory.as_raw_fd(); 20])
        });
        self.expect_disconnect("timeout", || self.open());
    }

    fn check_sent_descriptors(&self) {
        let client = self.connect(&Offer::default());
        self.expect_disconnect("busy", || self.open());
        client.write(BUFFER, &self.frame());
        let valid = (0, 0, FRAME_LEN, BUFFER);
        for chain in [
            vec![(0, 1, FRAME_LEN, BUFFER)],
            vec![(0, 0, FRAME_LEN, REGION_LEN - 1)],
            vec![(0, 0, FRAME_LEN, u32::MAX)],
            vec![(0, 0, u32::MAX, BUFFER)],
            vec![(NEXT, 7, 1, BUFFER), valid],
        ] {
            self.expect_drop("memif-bad-descriptor", || client.push(TX, &chain));
            client.push(
                TX,
                &[(NEXT, 0, 5, BUFFER), (0, 0, FRAME_LEN - 5, BUFFER + 5)],
            );
            assert_eq!(receive(&self.peer), b"ok");
        }
        self.expect_disconnect("bad-ring", || client.set_head(TX, 200));
    }

    /// The agent is charged for the pages that it touched first, for as long as their file exists.
    fn check_kept_memory(&self) {
        let offer = Offer {
            file_len: 24 << 20,
            region_len: 24 << 20,
            ..Offer::default()
        };
        let connect_and_keep = || {
            let RawClient { socket, memory, .. } = self.connect(&offer);
            let own = b"own data".repeat(23 << 17);
            memory.write_all_at(&own, 1 << 20).unwrap();
            self.expect_disconnect("closed", || drop(socket));
            memory
        };
        let kept = [connect_and_keep(), connect_and_keep()];
        self.expect_disconnect("over-budget", || assert!(!self.open().handshake(&offer)));
        for memory in kept {
            let mut own = [0; 8];
            memory.read_exact_at(&mut own, 1 << 20).unwrap();
            assert_eq!(&own, b"own data");
        }
        connect_and_keep();
    }

    /// The client's interrupt is a blocking eventfd that cannot count higher.
    fn check_receive_ring(&self) {
        let offer = Offer::default();
        rustix::io::write(&offer.rx_interrupt, &(u64::MAX - 1).to_ne_bytes()).unwrap();
        let client = self.connect(&offer);
        let send = || self.peer.send(b"x").unwrap();
        for count in 1..4 {
            client.push(RX, &[(0, 0, 2048, BUFFER)]);
            send();
            wait_for("a packet in the ring", || client.tail(RX) == count);
        }
        self.expect_drop("memif-ring-full", send);
        self.check_neighbour();
        client.push(RX, &[(0, 0, 2048, REGION_LEN - 1)]);
        self.expect_drop("memif-bad-descriptor", send);
        // A client that dies sends no message.
        self.expect_disconnect("closed", || drop(client));
    }

    /// The client keeps its ring full, and leaves with packets in it.
    fn check_flood(&self) {
        let mut client = self.app().namespace.memif_client(&ClientOptions::default());
        let (frame, mut sent) = (self.frame(), 0);
        thread::scope(|scope| {
            let neighbour = scope.spawn(|| {
                let received = || self.rig.agent().memif(self.app()).rx_packets;
                wait_for("the flood", || received() > 3000);
                self.check_neighbour();
            });
            while !neighbour.is_finished() {
                sent += (0..1024).take_while(|_| client.send(0, &frame)).count();
                client.flush();
                thread::sleep(Duration::from_millis(1));
            }
        });
        assert!(client.is_connected(), "after {sent} packets");
        self.expect_disconnect("closed", || drop(client));
    }
}
