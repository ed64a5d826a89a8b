//! A link between two nodes that loses, delays, duplicates and reorders the packets inside VXLAN.

use std::collections::HashMap;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use etherparse::{SlicedPacket, TransportSlice};
use nix::ifaddrs::getifaddrs;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::{Domain, Socket, Type};

use crate::common::Node;

const ETH_P_ALL: u16 = 3;
/// The outer Ethernet, IPv4, UDP and VXLAN headers.
const TUNNEL_HEADERS: usize = 50;
const MAX_DELAY_MS: u64 = 40;
/// The losses in one direction of an exchange. Each can double TCP's retransmission timeout.
const MAX_LOSSES: u8 = 2;

/// One direction of an exchange.
pub(super) struct Direction {
    rng: StdRng,
    losses_left: u8,
    down_until: Instant,
    /// The number of packets that wait in the relay.
    pub(super) delayed: usize,
    /// The sequence and acknowledgement numbers of the last TCP segment with options. A stray
    /// segment has none.
    pub(super) numbers: [u32; 2],
}

impl Direction {
    /// Loses all packets for `duration`, and none afterwards.
    pub(super) fn interrupt(&mut self, duration: Duration) {
        self.down_until = Instant::now() + duration;
        self.losses_left = 0;
    }

    /// Returns the delay of each copy of a packet, in milliseconds.
    fn delays(&mut self, packet: &TransportSlice<'_>) -> Vec<u64> {
        if let TransportSlice::Tcp(tcp) = packet {
            // Nothing retransmits a reset or a stray segment.
            if tcp.rst() || tcp.options().is_empty() {
                return vec![0];
            }
            self.numbers = [tcp.sequence_number(), tcp.acknowledgment_number()];
        }
        let delay = self.rng.random_range(1..MAX_DELAY_MS);
        match self.rng.random_range(0..12) {
            _ if Instant::now() < self.down_until => vec![],
            0 if self.losses_left > 0 => {
                self.losses_left -= 1;
                vec![]
            }
            1 => vec![delay],
            2 => vec![0, delay],
            _ => vec![0],
        }
    }
}

/// The relay between the clients' node, end 0, and the servers' node, end 1.
pub(super) struct Relay {
    seed: u64,
    directions: Mutex<HashMap<(u16, usize), Direction>>,
}

impl Relay {
    /// Takes the nodes off their bridge, and forwards between them until it is dropped.
    pub(super) fn start(nodes: &[Node; 2], seed: u64) -> Arc<Self> {
        let sockets = nodes.each_ref().map(|node| {
            // A packet socket passes on neither GSO nor an unfinished checksum.
            node.namespace.run("ethtool -K eth0 tx off");
            let port = &node.switch_port;
            node.switch.run(&format!("ip link set {port} nomaster"));
            Arc::new(node.switch.enter(|| packet_socket(port)))
        });
        let directions = Mutex::default();
        let relay = Arc::new(Self { seed, directions });
        for end in [0, 1] {
            let (relay, sockets) = (Arc::downgrade(&relay), sockets.clone());
            thread::spawn(move || forward(&relay, end, &sockets[end], &sockets[1 - end]));
        }
        relay
    }

    /// Calls `work` with the direction from `end` of the exchange that has the server port `port`.
    pub(super) fn with<T>(
        &self,
        port: u16,
        end: usize,
        work: impl FnOnce(&mut Direction) -> T,
    ) -> T {
        let mut directions = self.directions.lock().unwrap();
        work(directions.entry((port, end)).or_insert_with(|| Direction {
            rng: StdRng::seed_from_u64((self.seed << 17) + 2 * u64::from(port) + end as u64),
            losses_left: MAX_LOSSES,
            down_until: Instant::now(),
            delayed: 0,
            numbers: [0; 2],
        }))
    }
}

fn packet_socket(interface: &str) -> Socket {
    let protocol = i32::from(ETH_P_ALL.to_be()).into();
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).unwrap();
    let mut addresses = getifaddrs()
        .unwrap()
        .filter(|it| it.interface_name == interface);
    let link = addresses.find_map(|it| it.address?.as_link_addr().copied());
    nix::sys::socket::bind(socket.as_raw_fd(), &link.unwrap()).unwrap();
    set_socket_recv_buffer_size_force(&socket, 16 << 20).unwrap();
    socket
}

/// Returns the server port and the transport header of the inner packet, unless it is a fragment.
fn parse(frame: &[u8], end: usize) -> Option<(u16, TransportSlice<'_>)> {
    let packet = SlicedPacket::from_ethernet(frame.get(TUNNEL_HEADERS..)?)
        .ok()?
        .transport?;
    let ports = match &packet {
        TransportSlice::Tcp(it) => [it.destination_port(), it.source_port()],
        TransportSlice::Udp(it) => [it.destination_port(), it.source_port()],
        _ => return None,
    };
    Some((ports[end], packet))
}

fn forward(relay: &Weak<Relay>, end: usize, mut from: &Socket, to: &Socket) {
    let (mut buffer, mut queue) = ([0; 2048], Vec::new());
    loop {
        let timeout = Duration::from_millis(if queue.is_empty() { 500 } else { 5 });
        from.set_read_timeout(Some(timeout)).unwrap();
        let received = from.read(&mut buffer);
        let Some(relay) = relay.upgrade() else { return };
        let now = Instant::now();
        if let Ok(length) = received {
            let frame = &buffer[..length];
            match parse(frame, end) {
                Some((port, packet)) => relay.with(port, end, |direction| {
                    for delay in direction.delays(&packet) {
                        direction.delayed += 1;
                        queue.push((now + Duration::from_millis(delay), port, frame.to_vec()));
                    }
                }),
                None => drop(to.send(frame)),
            }
        }
        for (_, port, frame) in queue.extract_if(.., |it| it.0 <= now) {
            let _ = to.send(&frame);
            relay.with(port, end, |it| it.delayed -= 1);
        }
    }
}
