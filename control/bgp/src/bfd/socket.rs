//! The UDP sockets of single-hop BFD (RFC 5881 sections 4 and 5).

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use nix::libc::SKF_NET_OFF;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};

pub(super) const PORT: u16 = 3784;
const FIRST_SOURCE_PORT: u16 = 49152;
/// The TTL of every packet. It proves that the packet has passed no router.
const TTL: u32 = 255;
/// The DSCP CS6, as a TOS byte.
const NETWORK_CONTROL: u32 = 0xc0;

// The opcodes of classic BPF.
const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

fn open(local: IpAddr) -> io::Result<Socket> {
    let domain = Domain::for_address((local, 0).into());
    let socket = Socket::new(domain, Type::DGRAM.nonblocking(), None)?;
    if local.is_ipv4() {
        socket.set_ttl_v4(TTL)?;
        socket.set_tos_v4(NETWORK_CONTROL)?;
    } else {
        socket.set_only_v6(true)?;
        socket.set_unicast_hops_v6(TTL)?;
        socket.set_tclass_v6(NETWORK_CONTROL)?;
    }
    Ok(socket)
}

/// Admits only packets from `peers` with the right TTL. The kernel drops the rest, so a flood from
/// a pod or from beyond the link cannot fill the queue.
pub(super) fn admit(socket: &SockRef<'_>, peers: &[IpAddr]) -> io::Result<()> {
    let mut program = Vec::new();
    for peer in peers {
        let (ttl_offset, source_offset, octets) = match peer {
            IpAddr::V4(it) => (8_u32, 12_u32, it.octets().to_vec()),
            IpAddr::V6(it) => (7, 8, it.octets().to_vec()),
        };
        let mut checks = vec![(LOAD_BYTE, ttl_offset, TTL)];
        for (word, index) in octets.as_chunks::<4>().0.iter().zip(0_u32..) {
            checks.push((
                LOAD_WORD,
                source_offset + 4 * index,
                u32::from_be_bytes(*word),
            ));
        }
        while let Some((load, offset, value)) = checks.pop() {
            let to_next_peer = u8::try_from(2 * checks.len() + 1).expect("at most five checks");
            program.push(SockFilter::new(
                load,
                0,
                0,
                SKF_NET_OFF.cast_unsigned() + offset,
            ));
            program.push(SockFilter::new(JUMP_IF_EQUAL, 0, to_next_peer, value));
        }
        program.push(SockFilter::new(RETURN, 0, 0, u32::MAX));
    }
    program.push(SockFilter::new(RETURN, 0, 0, 0));
    socket.attach_filter(&program)
}

/// Opens the socket that receives from all `peers`.
pub(super) fn listener(local: IpAddr, peers: &[IpAddr]) -> io::Result<tokio::net::UdpSocket> {
    let socket = open(local)?;
    admit(&SockRef::from(&socket), peers)?;
    socket.bind(&SocketAddr::new(local, PORT).into())?;
    tokio::net::UdpSocket::from_std(socket.into())
}

/// Opens the socket that sends to `peer`. The port is derived from the peer's address, so a
/// resumed session keeps it.
pub(super) fn sender(local: IpAddr, peer: IpAddr) -> io::Result<UdpSocket> {
    let socket = open(local)?;
    let [offset, ..] = crc32c::crc32c(peer.to_string().as_bytes()).to_be_bytes();
    for port in (FIRST_SOURCE_PORT..=u16::MAX).rev().skip(offset.into()) {
        match socket.bind(&SocketAddr::new(local, port).into()) {
            Err(why) if why.kind() == ErrorKind::AddrInUse => {}
            bound => return bound.map(|()| socket.into()),
        }
    }
    Err(ErrorKind::AddrInUse.into())
}
