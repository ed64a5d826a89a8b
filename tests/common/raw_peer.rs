//! Sends crafted IP packets and captures the ones that arrive, for differential tests.

use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::{IpDscp, IpEcn, IpNumber, Ipv4Header, Ipv6FlowLabel, Ipv6Header};
use rand::RngExt;
use rand::rngs::StdRng;
use socket2::{Domain, Protocol, Socket, Type};

use super::Namespace;

/// One end of a connection, which bypasses its namespace's TCP and UDP stacks.
pub struct RawPeer {
    sender: Socket,
    capture: Socket,
}

impl RawPeer {
    /// Opens sockets for the family of `address`, and makes the namespace ignore TCP and UDP.
    pub fn new(at: &Namespace, address: IpAddr) -> Self {
        at.run(
            "nft add table inet raw_peer ; \
             add chain inet raw_peer input { type filter hook input priority 0 ; } ; \
             add rule inet raw_peer input meta l4proto { tcp, udp } drop",
        );
        let (domain, ethertype) = match address {
            IpAddr::V4(_) => (Domain::IPV4, 0x0800_u16),
            IpAddr::V6(_) => (Domain::IPV6, 0x86dd),
        };
        let open = |domain, kind, protocol: i32| {
            at.enter(|| Socket::new(domain, kind, Some(Protocol::from(protocol))))
                .expect("a socket")
        };
        let capture = open(Domain::PACKET, Type::DGRAM, ethertype.to_be().into());
        let timeout = Some(Duration::from_secs(5));
        capture.set_read_timeout(timeout).expect("a timeout");
        // IPPROTO_RAW: the packets include their IP header.
        let sender = open(domain, Type::RAW, 255);
        Self { sender, capture }
    }

    /// Sends `payload` in an IP packet whose other header fields are random.
    pub fn send(
        &self,
        rng: &mut StdRng,
        from: IpAddr,
        to: IpAddr,
        protocol: IpNumber,
        payload: &[u8],
    ) {
        let header = ip_header(rng, from, to, protocol, payload.len());
        let target = SocketAddr::new(to, 0).into();
        let sent = self.sender.send_to(&[&header, payload].concat(), &target);
        sent.expect("a sent packet");
    }

    /// Returns the IP packets that arrive, until none does for five seconds.
    pub fn packets(&self) -> impl Iterator<Item = Vec<u8>> {
        std::iter::from_fn(|| {
            let mut buffer = [0; 2000];
            let length = (&self.capture).read(&mut buffer).ok()?;
            Some(buffer[..length].to_vec())
        })
    }
}

fn ip_header(
    rng: &mut StdRng,
    from: IpAddr,
    to: IpAddr,
    protocol: IpNumber,
    length: usize,
) -> Vec<u8> {
    let length = length.try_into().expect("a small packet");
    let (ttl, tos): (u8, u8) = (rng.random_range(3..=255), rng.random());
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let header = Ipv4Header {
                dscp: IpDscp::try_new(tos >> 2).expect("six bits"),
                ecn: IpEcn::try_new(tos & 3).expect("two bits"),
                // The sender's kernel would replace an ID of 0.
                identification: rng.random_range(1..=u16::MAX),
                dont_fragment: rng.random(),
                ..Ipv4Header::new(length, ttl, protocol, from.octets(), to.octets())
                    .expect("a header")
            };
            header.to_bytes().to_vec()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let header = Ipv6Header {
                traffic_class: tos,
                flow_label: Ipv6FlowLabel::try_new(rng.random_range(0..1 << 20)).expect("20 bits"),
                payload_length: length,
                next_header: protocol,
                hop_limit: ttl,
                source: from.octets(),
                destination: to.octets(),
            };
            header.to_bytes().to_vec()
        }
        _ => unreachable!("one family"),
    }
}
