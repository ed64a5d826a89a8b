//! Generic netlink (Linux `include/uapi/linux/genetlink.h`).

use std::ffi::CStr;
use std::io;

use netlink_packet_core::{DefaultNla, NLA_F_NESTED};

use super::{Netlink, RawMessage, attribute, encode};

/// The length of `struct genlmsghdr`: a command, a version and two reserved bytes.
pub(crate) const HEADER_LEN: usize = 4;
const VERSION: u8 = 1;
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// Opens a generic netlink socket.
pub(crate) fn socket() -> io::Result<Netlink> {
    Netlink::open(viaduct_netlink_client::GENERIC)
}

/// Builds an attribute.
pub(crate) fn nla(kind: u16, value: &[u8]) -> DefaultNla {
    DefaultNla::new(kind, value.to_vec())
}

/// Builds an attribute that contains others.
pub(crate) fn nested(kind: u16, attributes: &[DefaultNla]) -> DefaultNla {
    DefaultNla::new(kind | NLA_F_NESTED, encode(&attributes))
}

/// Builds a request for a family's command.
pub(crate) fn request(family: u16, command: u8, attributes: &[DefaultNla]) -> RawMessage {
    RawMessage {
        kind: family,
        payload: [vec![command, VERSION, 0, 0], encode(&attributes)].concat(),
    }
}

/// Sends a request, and returns the first `N` bytes of the reply's attribute `kind`.
pub(crate) fn query<const N: usize>(request: RawMessage, kind: u16) -> io::Result<[u8; N]> {
    let reply = socket()?.get(request)?;
    let value = attribute(reply.get(HEADER_LEN..).unwrap_or_default(), kind);
    let value = value.and_then(|it| it.first_chunk().copied());
    value.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Resolves a family's name. Fails if the kernel lacks the family.
pub(crate) fn family_id(name: &CStr) -> io::Result<u16> {
    let name = nla(FAMILY_NAME, name.to_bytes_with_nul());
    query(request(CONTROLLER, GET_FAMILY, &[name]), FAMILY_ID).map(u16::from_ne_bytes)
}
