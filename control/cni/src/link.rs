//! Requests on interfaces that the plugin makes without the agent, over rtnetlink(7).

use std::fs::File;
use std::io::{self, Read, Write};

use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use rustix::net::{AddressFamily, SocketType, socket};

const NLMSG_ERROR: u16 = 2;
const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
/// `NLM_F_REQUEST | NLM_F_ACK`.
const FLAGS: u16 = 0x5;
const IFF_UP: u32 = 1;
/// The size of `nlmsghdr` plus `ifinfomsg`.
const REQUEST_SIZE: u32 = 32;

/// Deletes the veth interface `name`, which also deletes its peer. A missing interface is not an
/// error.
pub(crate) fn delete(name: &str) -> io::Result<()> {
    match request(RTM_DELLINK, name, 0) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => Ok(()),
        result => result.map(drop),
    }
}

/// Sets the interface `name` administratively up.
pub(crate) fn set_up(name: &str) -> io::Result<()> {
    request(RTM_SETLINK, name, IFF_UP).map(drop)
}

/// Returns whether the interface `name` is administratively up.
pub(crate) fn is_up(name: &str) -> io::Result<bool> {
    let [.., a, b, c, d] = request(RTM_GETLINK, name, 0)?;
    Ok(u32::from_ne_bytes([a, b, c, d]) & IFF_UP != 0)
}

/// Sends a request that sets the interface flags `set`. Returns the reply up to `ifi_flags`.
fn request(kind: u16, name: &str, set: u32) -> io::Result<[u8; 28]> {
    let netlink = socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    let index = name_to_index(&netlink, name)?;
    let request = [
        &REQUEST_SIZE.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &FLAGS.to_ne_bytes(),
        &[0; 12], // sequence number, port ID, family, device type
        &index.to_ne_bytes(),
        &set.to_ne_bytes(), // flags
        &set.to_ne_bytes(), // change mask
    ];
    let mut netlink = File::from(netlink);
    netlink.write_all(&request.concat())?;
    let mut reply = [0; 28];
    netlink.read_exact(&mut reply)?;
    // An acknowledgement is an `nlmsghdr`, then zero or a negative errno.
    let errno = -i32::from_ne_bytes([reply[16], reply[17], reply[18], reply[19]]);
    if reply[4..6] == NLMSG_ERROR.to_ne_bytes() && errno != 0 {
        return Err(io::Error::from_raw_os_error(errno));
    }
    Ok(reply)
}
