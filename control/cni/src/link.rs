//! Requests on interfaces that the plugin makes without the agent, over rtnetlink(7).

use std::io;

use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use viaduct_netlink_client::{Netlink, RawMessage};

const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const IFF_UP: u32 = 1;
/// The offset of `ifi_flags` in `struct ifinfomsg`.
const FLAGS_OFFSET: usize = 8;

/// Deletes the veth interface `name`, which also deletes its peer. A missing interface is not an
/// error.
pub(crate) fn delete(name: &str) -> io::Result<()> {
    let mut netlink = Netlink::route()?;
    match message(&netlink, RTM_DELLINK, name, 0).and_then(|it| netlink.send(it)) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => Ok(()),
        result => result,
    }
}

/// Sets the interface `name` administratively up.
pub(crate) fn set_up(name: &str) -> io::Result<()> {
    let mut netlink = Netlink::route()?;
    netlink.send(message(&netlink, RTM_SETLINK, name, IFF_UP)?)
}

/// Returns whether the interface `name` is administratively up.
pub(crate) fn is_up(name: &str) -> io::Result<bool> {
    let mut netlink = Netlink::route()?;
    let reply = netlink.get(message(&netlink, RTM_GETLINK, name, 0)?)?;
    let flags = reply.get(FLAGS_OFFSET..).and_then(<[u8]>::first_chunk);
    Ok(flags.is_some_and(|it| u32::from_ne_bytes(*it) & IFF_UP != 0))
}

/// Builds a request that sets the interface flags `set`.
fn message(netlink: &Netlink, kind: u16, name: &str, set: u32) -> io::Result<RawMessage> {
    // The family and device type, the index, the flags, and their change mask.
    let fields = [0, name_to_index(netlink, name)?, set, set];
    let payload = fields.map(u32::to_ne_bytes).concat();
    Ok(RawMessage { kind, payload })
}
