//! Lists the abstract Unix socket names of the thread's network namespace, by sock_diag(7).
//!
//! Any user can bind any abstract name, so a name counts only if its socket has a trusted owner.

use std::fs::{self, File};
use std::io::{self, Read, Write};

use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

use crate::util::files::is_trusted;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLMSG_DONE: u16 = 3;
/// The flags of the netlink request: `NLM_F_REQUEST | NLM_F_DUMP`.
const FLAGS: u16 = 0x301;
/// The `unix_diag` flags that request each socket's name and owner:
/// `UDIAG_SHOW_NAME | UDIAG_SHOW_UID`.
const SHOW: u32 = 0x41;
const UNIX_DIAG_NAME: u16 = 0;
const UNIX_DIAG_UID: u16 = 7;
/// The size of `nlmsghdr` plus `unix_diag_req`.
const REQUEST_SIZE: u32 = 40;
/// The size of `nlmsghdr` plus `unix_diag_msg`, after which the attributes start.
const REPLY_HEADERS: usize = 32;

/// Returns the abstract Unix socket names that root or the agent's user has bound. A kernel without
/// `unix_diag` does not report who owns a socket, so on such a kernel all names are returned.
pub(super) fn trusted() -> Vec<String> {
    dump().unwrap_or_else(|error| {
        tracing::debug!("cannot list the owners of Unix sockets: {error}");
        let table = fs::read("/proc/thread-self/net/unix").unwrap_or_default();
        let table = String::from_utf8_lossy(&table);
        let names = table.lines().filter_map(|line| line.split_once(" @"));
        names.map(|(_, name)| name.to_owned()).collect()
    })
}

fn dump() -> io::Result<Vec<String>> {
    let mut socket = File::from(socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?);
    let request = [
        &REQUEST_SIZE.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &FLAGS.to_ne_bytes(),
        &[0; 8],       // sequence number, port ID
        &[1, 0, 0, 0], // AF_UNIX
        &[0xff; 4],    // all states
        &[0; 4],       // any inode
        &SHOW.to_ne_bytes(),
        &[0; 8], // cookie
    ];
    socket.write_all(&request.concat())?;
    let mut names = Vec::new();
    let mut buffer = vec![0; 1 << 15];
    loop {
        let length = socket.read(&mut buffer)?;
        let mut rest = &buffer[..length];
        while let Some(&[a, b, c, d, e, f]) = rest.first_chunk::<6>() {
            let size = u32::from_ne_bytes([a, b, c, d]) as usize;
            let message = take(&mut rest, size).ok_or(io::ErrorKind::InvalidData)?;
            match u16::from_ne_bytes([e, f]) {
                SOCK_DIAG_BY_FAMILY => names.extend(trusted_name(message)),
                // It holds the errno of a dump that failed.
                NLMSG_DONE if message.ends_with(&[0; 4]) => return Ok(names),
                _ => return Err(io::ErrorKind::Unsupported.into()),
            }
        }
    }
}

fn trusted_name(message: &[u8]) -> Option<String> {
    let mut rest = message.get(REPLY_HEADERS..)?;
    let (mut name, mut owner) = (None, None);
    while let Some(&[a, b, c, d]) = rest.first_chunk::<4>() {
        let value = take(&mut rest, u16::from_ne_bytes([a, b]).into())?.get(4..)?;
        match u16::from_ne_bytes([c, d]) {
            UNIX_DIAG_NAME => name = value.strip_prefix(b"\0"),
            UNIX_DIAG_UID => owner = value.try_into().ok().map(u32::from_ne_bytes),
            _ => {}
        }
    }
    let name = name.filter(|_| owner.is_none_or(is_trusted))?;
    Some(String::from_utf8_lossy(name).into_owned())
}

/// Splits a netlink message or attribute of `size` bytes off the front of `rest`, and skips the
/// padding that follows it.
fn take<'a>(rest: &mut &'a [u8], size: usize) -> Option<&'a [u8]> {
    let all = *rest;
    let item = all.get(..size).filter(|it| !it.is_empty())?;
    *rest = all.get(size.next_multiple_of(4)..).unwrap_or_default();
    Some(item)
}
