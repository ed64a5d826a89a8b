//! Deletes a container's veth pair without the agent, over rtnetlink(7).

use std::fs::File;
use std::io::{self, Read, Write};

use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use rustix::net::{AddressFamily, SocketType, socket};

const RTM_DELLINK: u16 = 17;
/// `NLM_F_REQUEST | NLM_F_ACK`.
const FLAGS: u16 = 0x5;
/// The size of `nlmsghdr` plus `ifinfomsg`.
const REQUEST_SIZE: u32 = 32;

/// Deletes the veth interface `name`, which also deletes its peer. A missing interface is not an
/// error.
pub(crate) fn delete(name: &str) -> io::Result<()> {
    let netlink = socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    let index = match name_to_index(&netlink, name) {
        Err(Errno::NODEV) => return Ok(()),
        index => index?,
    };
    let request = [
        &REQUEST_SIZE.to_ne_bytes()[..],
        &RTM_DELLINK.to_ne_bytes(),
        &FLAGS.to_ne_bytes(),
        &[0; 12], // sequence number, port ID, family, device type
        &index.to_ne_bytes(),
        &[0; 8], // flags, change mask
    ];
    let mut netlink = File::from(netlink);
    netlink.write_all(&request.concat())?;
    // The acknowledgement is an `nlmsghdr`, then zero or a negative errno.
    let mut reply = [0; 20];
    netlink.read_exact(&mut reply)?;
    let [.., a, b, c, d] = reply;
    match -i32::from_ne_bytes([a, b, c, d]) {
        errno if errno == 0 || errno == Errno::NODEV.raw_os_error() => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}
