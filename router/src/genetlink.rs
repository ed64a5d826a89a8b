//! Generic netlink (Linux `include/uapi/linux/genetlink.h`).

use std::io;

use socket2::{Domain, Protocol, Socket, Type};

use crate::rtnetlink::{GET, RawNetlinkRequest, attribute, nul_terminated};

/// The length of `struct genlmsghdr`: a command, a version and two reserved bytes.
pub(crate) const GENERIC_HEADER_LEN: usize = 4;
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: [u8; GENERIC_HEADER_LEN] = [3, 1, 0, 0];
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// Opens a generic netlink socket in this thread's network namespace.
pub(crate) fn generic_netlink() -> io::Result<Socket> {
    let protocol = Protocol::from(libc::NETLINK_GENERIC);
    Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(protocol))
}

/// Sends a request, and returns the first `N` bytes of the reply's attribute `kind`.
pub(crate) fn query<const N: usize>(request: RawNetlinkRequest, kind: u16) -> io::Result<[u8; N]> {
    let reply = request.query(&mut generic_netlink()?)?;
    let value = attribute(reply.get(GENERIC_HEADER_LEN..).unwrap_or_default(), kind);
    let value = value.and_then(|it| it.first_chunk().copied());
    value.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Resolves a family's name. Fails if the kernel lacks the family.
pub(crate) fn family_id(name: &str) -> io::Result<u16> {
    let request = RawNetlinkRequest::new(CONTROLLER, GET, &GET_FAMILY);
    let request = request.attribute(FAMILY_NAME, &nul_terminated(name));
    query(request, FAMILY_ID).map(u16::from_ne_bytes)
}
