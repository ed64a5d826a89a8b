//! `AF_PACKET` sockets that send and capture Ethernet frames (packet(7)).

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

/// Matches all protocols.
const ETH_P_ALL: u16 = 3;

/// Opens a send-only packet socket on an interface.
///
/// # Errors
/// Fails without `CAP_NET_RAW`, or if the interface does not exist.
pub(super) fn sender(ifindex: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
    bind(socket.as_raw_fd(), &address(ifindex)?)?;
    Ok(socket)
}

/// Opens a packet socket on an interface. The socket captures only frames whose length is one of
/// the two `lengths`, and sees each frame before any tc program runs.
///
/// # Errors
/// Fails without `CAP_NET_RAW`, or if the interface does not exist.
pub(super) fn listener(ifindex: u32, lengths: [u32; 2]) -> io::Result<Socket> {
    let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    let [one, other] = lengths;
    socket.attach_filter(&[
        SockFilter::new(0x80, 0, 0, 0),      // ld the length
        SockFilter::new(0x15, 1, 0, one),    // jeq
        SockFilter::new(0x15, 0, 1, other),  // jeq
        SockFilter::new(0x06, 0, 0, 0xffff), // ret all
        SockFilter::new(0x06, 0, 0, 0),      // ret nothing
    ])?;
    bind(socket.as_raw_fd(), &address(ifindex)?)?;
    Ok(socket)
}

fn address(ifindex: u32) -> io::Result<LinkAddr> {
    let mut all = getifaddrs()?.filter_map(|it| it.address?.as_link_addr().copied());
    let found = all.find(|it| u32::try_from(it.ifindex()) == Ok(ifindex));
    found.ok_or_else(|| ErrorKind::NotFound.into())
}
