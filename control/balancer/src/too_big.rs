//! Captures and resends ICMP "fragmentation needed" (RFC 1191) and "packet too big" (RFC 8201).

use std::io;
use std::net::{IpAddr, SocketAddr};

use etherparse::checksum::Sum16BitWords;
use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::net::UdpSocket;

/// `IPPROTO_RAW`: the sender supplies the IP header.
const RAW: i32 = 255;
const HOP_LIMIT: u8 = 64;
/// The most bytes of the quoted packet that a copy keeps, so that it fits any tunnel.
const MAX_QUOTED: usize = 512;

const FILTER_V4: [SockFilter; 7] = [
    SockFilter::new(0x30, 0, 0, 9),      // ldb protocol
    SockFilter::new(0x15, 0, 4, 1),      // jeq 1
    SockFilter::new(0xb1, 0, 0, 0),      // ldx header length
    SockFilter::new(0x48, 0, 0, 0),      // ldh type and code
    SockFilter::new(0x15, 0, 1, 0x0304), // jeq 3, 4
    SockFilter::new(0x06, 0, 0, 0xffff), // ret all
    SockFilter::new(0x06, 0, 0, 0),      // ret nothing
];
const FILTER_V6: [SockFilter; 6] = [
    SockFilter::new(0x30, 0, 0, 6),      // ldb next header
    SockFilter::new(0x15, 0, 3, 58),     // jeq 58
    SockFilter::new(0x30, 0, 0, 40),     // ldb type
    SockFilter::new(0x15, 0, 1, 2),      // jeq 2
    SockFilter::new(0x06, 0, 0, 0xffff), // ret all
    SockFilter::new(0x06, 0, 0, 0),      // ret nothing
];

/// A captured error.
#[derive(Debug)]
pub struct TooBig {
    /// The sender of the error.
    pub source: IpAddr,
    /// The sender of the packet that was too big.
    pub destination: IpAddr,
    /// The same error from this node's address, as an IP packet.
    copy: Vec<u8>,
}

impl TooBig {
    /// Parses an ICMP error. Returns `None` unless it is intact, and quotes a packet from its own
    /// destination.
    fn parse(packet: &[u8], own: IpAddr) -> Option<Self> {
        let packet = SlicedPacket::from_ip(packet).ok()?;
        let mut copy = Vec::new();
        let (source, destination) = match (packet.net?, packet.transport?, own) {
            (NetSlice::Ipv4(ip), TransportSlice::Icmpv4(icmp), IpAddr::V4(own)) => {
                let (from, to) = (ip.header().source(), ip.header().destination());
                let quoted = icmp.payload().chunks(MAX_QUOTED).next()?;
                let is_intact = Sum16BitWords::new()
                    .add_slice(icmp.slice())
                    .ones_complement()
                    == 0;
                quoted.get(12..16).filter(|it| is_intact && **it == to)?;
                let builder = PacketBuilder::ipv4(own.octets(), to, HOP_LIMIT);
                builder
                    .icmpv4(icmp.icmp_type())
                    .write(&mut copy, quoted)
                    .ok()?;
                (from.into(), to.into())
            }
            (NetSlice::Ipv6(ip), TransportSlice::Icmpv6(icmp), IpAddr::V6(own)) => {
                let (from, to) = (ip.header().source(), ip.header().destination());
                let quoted = icmp.payload().chunks(MAX_QUOTED).next()?;
                let is_intact = icmp.is_checksum_valid(from, to);
                quoted.get(8..24).filter(|it| is_intact && **it == to)?;
                let builder = PacketBuilder::ipv6(own.octets(), to, HOP_LIMIT);
                builder
                    .icmpv6(icmp.icmp_type())
                    .write(&mut copy, quoted)
                    .ok()?;
                (from.into(), to.into())
            }
            _ => return None,
        };
        Some(Self {
            source,
            destination,
            copy,
        })
    }
}

/// Captures the errors of one IP family on all interfaces. The kernel still processes them.
#[derive(Debug)]
pub struct TooBigSocket {
    own: IpAddr,
    capture: UdpSocket,
    raw: Socket,
}

impl TooBigSocket {
    /// Opens the sockets for copies with the source address `own`.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`, or if the host lacks the IP family.
    pub fn open(own: IpAddr) -> io::Result<Self> {
        let (domain, ether_type, filter) = match own {
            IpAddr::V4(_) => (Domain::IPV4, 0x0800_u16, &FILTER_V4[..]),
            IpAddr::V6(_) => (Domain::IPV6, 0x86dd, &FILTER_V6[..]),
        };
        let raw = Socket::new(domain, Type::RAW.nonblocking(), Some(RAW.into()))?;
        let protocol = Protocol::from(i32::from(ether_type.to_be()));
        let capture = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(protocol))?;
        capture.attach_filter(filter)?;
        let capture = UdpSocket::from_std(capture.into())?;
        Ok(Self { own, capture, raw })
    }

    /// Waits for an error. Returns `None` for an invalid one.
    pub async fn receive(&self) -> Option<TooBig> {
        let mut packet = vec![0; 1500];
        let length = self.capture.recv(&mut packet).await.ok()?;
        TooBig::parse(packet.get(..length)?, self.own)
    }

    /// Sends a copy of `error` along the route to `via`. It keeps its destination address.
    pub fn send(&self, error: &TooBig, via: IpAddr) {
        let route = SocketAddr::new(via, 0).into();
        if let Err(why) = self.raw.send_to(&error.copy, &route) {
            tracing::debug!(%via, "cannot relay an ICMP error: {why}");
        }
    }
}
