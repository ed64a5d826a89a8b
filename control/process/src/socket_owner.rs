//! Finds the user of a TCP client on this host, by sock_diag(7).

use std::io;
use std::net::{IpAddr, SocketAddr};

use viaduct_netlink_client::{Netlink, RawMessage, SOCK_DIAG};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
/// The offset in `inet_diag_msg` of `idiag_uid`, which `idiag_inode` follows.
const UID_OFFSET: usize = 64;

/// Returns the UID of the socket that is connected from `client` to `server`.
pub(crate) fn tcp_client_uid(client: SocketAddr, server: SocketAddr) -> io::Result<u32> {
    let [(family, source), (_, destination)] = [client, server].map(family_and_address);
    let request = [
        &[family, IPPROTO_TCP, 0, 0][..],
        &[0xff; 4], // all states
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &source,
        &destination,
        &[0; 4],    // any interface
        &[0xff; 8], // no cookie
    ];
    let reply = Netlink::open(SOCK_DIAG)?.get(RawMessage {
        kind: SOCK_DIAG_BY_FAMILY,
        payload: request.concat(),
    })?;
    match reply.get(UID_OFFSET..).unwrap_or_default().as_chunks().0 {
        // A closed socket has no inode, and may report UID 0.
        [uid, inode, ..] if *inode != [0; 4] => Ok(u32::from_ne_bytes(*uid)),
        _ => Err(io::ErrorKind::NotConnected.into()),
    }
}

fn family_and_address(socket: SocketAddr) -> (u8, [u8; 16]) {
    match socket.ip().to_canonical() {
        IpAddr::V4(it) => (AF_INET, (u128::from(it.to_bits()) << 96).to_be_bytes()),
        IpAddr::V6(it) => (AF_INET6, it.octets()),
    }
}
