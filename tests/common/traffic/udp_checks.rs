//! UDP datagrams of chosen sizes and over many flows, whose every byte is verified.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery as V4, Ipv6PathMtuDiscovery as V6, set_ip_mtu_discover,
    set_ipv6_mtu_discover,
};
use socket2::Socket;

use super::sockets::udp_receiver;
use super::{Background, Server, Transport, bind, is_timeout, socket_address, wildcard};
use crate::common::{Namespace, Pod};

const PORT: u16 = 5001;
const ATTEMPTS: usize = 4;
/// A busy machine can delay a datagram by almost this long.
const STALL: Option<Duration> = Some(Duration::from_secs(4));

/// Whether the sender and routers may fragment a datagram.
#[derive(Clone, Copy)]
pub enum Fragments {
    Allowed,
    Forbidden,
}

impl Fragments {
    fn apply(self, socket: &Socket, address: SocketAddr) {
        let (v4, v6) = match self {
            Self::Allowed => (V4::DONT, V6::DONT),
            Self::Forbidden => (V4::DO, V6::DO),
        };
        let result = match address {
            SocketAddr::V4(_) => set_ip_mtu_discover(socket, v4),
            SocketAddr::V6(_) => set_ipv6_mtu_discover(socket, v6),
        };
        result.expect("a socket option");
    }
}

/// The result of a UDP echo test.
#[derive(Debug, Default)]
pub struct UdpEchoStats {
    pub answered: u64,
    pub lost: u64,
}

/// The result of a one-way UDP test over many flows.
#[derive(Debug)]
pub struct UdpFlowStats {
    pub received: u64,
    pub flows: u64,
    /// Datagrams with a corrupted payload.
    pub bad: u64,
}

fn pattern(size: usize, seed: usize) -> Vec<u8> {
    let byte = |i: usize| (size * 131 + seed * 17 + i * 7 + (i >> 8)) as u8;
    (0..size).map(byte).collect()
}

fn complement(data: &[u8]) -> Vec<u8> {
    data.iter().map(|it| !it).collect()
}

/// Returns the datagram of a round, which starts with the round's number and fits any MTU.
fn round_datagram(round: usize) -> Vec<u8> {
    [&round.to_be_bytes()[..], &pattern(64 + round % 1024, round)].concat()
}

fn send_round(sockets: &[UdpSocket], round: usize) {
    let datagram = round_datagram(round);
    // A longer burst could overflow a ring.
    for some in sockets.chunks(16) {
        for socket in some {
            // An ICMP error fails the next call, whose datagram the receiver then misses.
            let _ = socket.send(&datagram);
        }
        sleep(Duration::from_millis(1));
    }
}

impl Namespace {
    /// Opens a connected UDP socket.
    pub fn udp_client(&self, to: SocketAddr, fragments: Fragments) -> UdpSocket {
        let socket = bind(self, Transport::Udp, wildcard(to, 0)).expect("a socket");
        fragments.apply(&socket, to);
        socket.set_read_timeout(STALL).expect("a socket");
        socket.set_write_timeout(STALL).expect("a socket");
        socket.connect(&to.into()).expect("a route");
        socket.into()
    }

    /// Starts a server that replies to each datagram with its complement.
    pub fn udp_echo_server(&self, address: SocketAddr, fragments: Fragments) -> Server {
        let (mut server, socket) = (Server::default(), udp_receiver(self, address));
        fragments.apply(&socket, address);
        server.add_udp(socket, |request, _| Ok(complement(request)));
        server
    }

    /// Sends one datagram of each size to a [`udp_echo_server`](Self::udp_echo_server), and
    /// verifies the replies. Retries a lost datagram up to three times.
    pub fn udp_echo(&self, to: SocketAddr, sizes: &[usize], fragments: Fragments) -> UdpEchoStats {
        let socket = self.udp_client(to, fragments);
        let (mut stats, mut reply) = (UdpEchoStats::default(), vec![0; 1 << 16]);
        for &size in sizes {
            let request = pattern(size, 0);
            let mut exchange = || {
                socket.send(&request)?;
                // A reply of another size is a late one.
                while socket.recv(&mut reply)? != size {}
                let is_intact = reply[..size] == complement(&request);
                assert!(is_intact, "a corrupted reply of {size} bytes from {to}");
                Ok(())
            };
            for _ in 0..ATTEMPTS {
                let Err(error) = exchange() else {
                    stats.answered += 1;
                    break;
                };
                assert!(is_timeout(&error), "{size} bytes to {to}: {error}");
                stats.lost += 1;
            }
        }
        stats
    }
}

impl Pod {
    /// Runs [`Namespace::udp_echo`] against a server at `address` in the pod `to`.
    pub fn udp(&self, to: &Pod, address: &str, sizes: &[usize]) -> UdpEchoStats {
        self.udp_with(to, address, sizes, Fragments::Forbidden)
    }

    /// Like [`udp`](Self::udp), but may let the datagrams be fragmented.
    pub fn udp_with(
        &self,
        to: &Pod,
        address: &str,
        sizes: &[usize],
        how: Fragments,
    ) -> UdpEchoStats {
        let address = socket_address(address, PORT);
        let _server = to.namespace.udp_echo_server(address, how);
        self.namespace.udp_echo(address, sizes, how)
    }

    fn udp_clients(&self, address: &str, flows: u32) -> Vec<UdpSocket> {
        let to = socket_address(address, PORT);
        let open = |_| self.namespace.udp_client(to, Fragments::Forbidden);
        (0..flows).map(open).collect()
    }

    /// Sends UDP datagrams in one direction, from `flows` source ports. Each port sends `each`
    /// datagrams.
    pub fn udp_flows(&self, to: &Pod, address: &str, flows: u32, each: u32) -> UdpFlowStats {
        let receiver = UdpSocket::from(udp_receiver(&to.namespace, socket_address(address, PORT)));
        // The first datagram may also wait for a neighbour.
        (receiver.set_read_timeout(Some(Duration::from_secs(10)))).expect("a socket");
        let senders = self.udp_clients(address, flows);
        let (mut seen, mut bad, mut buffer) = (BTreeSet::new(), 0, [0; 2048]);
        // One datagram per flow is in flight, so no queue overflows while its reader stalls.
        for round in 0..each as usize {
            send_round(&senders, round);
            let goal = seen.len() + senders.len();
            while seen.len() < goal
                && let Ok((length, from)) = receiver.recv_from(&mut buffer)
            {
                receiver.set_read_timeout(STALL).expect("a socket");
                let round = usize::from_be_bytes(*buffer.first_chunk().expect("a number"));
                bad +=
                    u64::from(round >= each as usize || buffer[..length] != round_datagram(round));
                seen.insert((from.port(), round));
            }
        }
        let ports: BTreeSet<_> = seen.iter().map(|(port, _)| port).collect();
        UdpFlowStats {
            received: seen.len() as u64,
            flows: ports.len() as u64,
            bad,
        }
    }

    /// Keeps sending datagrams to `address` from `flows` source ports. Needs no receiver.
    pub fn udp_flood(&self, address: &str, flows: u32) -> Background {
        let (senders, mut round) = (self.udp_clients(address, flows), 0);
        Background::repeat(move || {
            send_round(&senders, round);
            round += 1;
            Ok(())
        })
    }

    /// Sends a burst of datagrams. Needs no receiver.
    pub fn udp_burst(&self, address: &str, datagrams: usize) {
        let sender = self.udp_clients(address, 1);
        (0..datagrams).for_each(|round| send_round(&sender, round));
    }
}
