//! Captures frames, and crafts TCP segments.

use std::io::Read;
use std::net::{IpAddr, SocketAddr};

use etherparse::{LaxNetSlice, LaxSlicedPacket, TcpHeader, TransportSlice};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::{Domain, Protocol, Socket, Type};

use crate::common::Namespace;

const ETH_P_ALL: u16 = 3;

/// A capture on all interfaces of a namespace.
pub(super) struct Capture(Socket);

/// A captured IP packet.
#[derive(Debug)]
pub(super) struct Packet {
    pub(super) macs: [[u8; 6]; 2],
    /// The port is 0 in a packet without one, here and in `to`.
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) tcp_flags: Option<u8>,
    pub(super) ttl: u8,
    /// The tag in the traffic peer's padding, if that is readable.
    pub(super) tag: Option<String>,
}

impl Capture {
    pub(super) fn start(namespace: &Namespace) -> Self {
        let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
        let open = || Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol));
        let socket = namespace.enter(open).expect("a packet socket");
        set_socket_recv_buffer_size_force(&socket, 512 << 20).expect("a buffer");
        Self(socket)
    }

    pub(super) fn finish(mut self) -> Vec<Packet> {
        let (mut packets, mut frame) = (Vec::new(), [0; 512]);
        while let Ok(length) = self.0.read(&mut frame) {
            packets.extend(parse(&frame[..length]));
        }
        packets
    }
}

fn parse(frame: &[u8]) -> Option<Packet> {
    let sliced = LaxSlicedPacket::from_ethernet(frame).ok()?;
    let (from, to): (IpAddr, IpAddr) = match sliced.net? {
        LaxNetSlice::Ipv4(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        LaxNetSlice::Ipv6(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        LaxNetSlice::Arp(_) => return None,
    };
    let (source, destination, tcp_flags) = match sliced.transport {
        Some(TransportSlice::Tcp(it)) => (
            it.source_port(),
            it.destination_port(),
            Some(it.slice()[13]),
        ),
        Some(TransportSlice::Udp(it)) => (it.source_port(), it.destination_port(), None),
        _ => (0, 0, None),
    };
    // Two equal units of padding do not occur in ciphertext.
    let tail = str::from_utf8(&frame[frame.len() - 30..]).unwrap_or_default();
    let mut units = tail.split("><").skip(1);
    let unit = units.next().filter(|it| Some(*it) == units.next());
    Some(Packet {
        macs: [frame[..6].try_into().ok()?, frame[6..12].try_into().ok()?],
        from: (from, source).into(),
        to: (to, destination).into(),
        tcp_flags,
        ttl: frame[14 + if to.is_ipv4() { 8 } else { 7 }],
        tag: unit.and_then(|it| it.get(1..)).map(str::to_owned),
    })
}

/// Sends a TCP segment with each combination of FIN, SYN, RST and ACK. `ports` returns the source
/// and destination port of the nth segment. Returns the number of segments.
pub(super) fn send_all_flags(
    namespace: &Namespace,
    [from, to]: [IpAddr; 2],
    ports: impl Fn(u16) -> [u16; 2],
) -> usize {
    let address = SocketAddr::new(to, 0);
    let open = || Socket::new(Domain::for_address(address), Type::RAW, Some(Protocol::TCP));
    let socket = namespace.enter(open).expect("a raw socket");
    let all = 0..16;
    for flags in all.clone() {
        let [source, destination] = ports(flags);
        let mut tcp = TcpHeader::new(source, destination, 1, 1000);
        [tcp.fin, tcp.syn, tcp.rst, tcp.ack] = [1, 2, 4, 8].map(|bit| flags & bit != 0);
        let checksum = match (from, to) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                tcp.calc_checksum_ipv4_raw(a.octets(), b.octets(), &[])
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                tcp.calc_checksum_ipv6_raw(a.octets(), b.octets(), &[])
            }
            _ => panic!("two families"),
        };
        tcp.checksum = checksum.expect("a checksum");
        socket
            .send_to(&tcp.to_bytes(), &address.into())
            .expect("sent");
    }
    all.len()
}
