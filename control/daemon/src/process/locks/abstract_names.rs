//! Lists the abstract Unix socket names of the thread's network namespace, by sock_diag(7).
//!
//! Any user can bind any abstract name, so a name counts only if its socket has a trusted owner.

use std::{fs, io};

use viaduct_netlink_client::{Netlink, RawMessage, SOCK_DIAG, attribute};

use crate::util::files::is_trusted;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The `unix_diag` flags that request each socket's name and owner:
/// `UDIAG_SHOW_NAME | UDIAG_SHOW_UID`.
const SHOW: u32 = 0x41;
const UNIX_DIAG_NAME: u16 = 0;
const UNIX_DIAG_UID: u16 = 7;
/// The size of `unix_diag_msg`, after which the attributes start.
const REPLY_HEADER_LEN: usize = 16;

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
    let request = [
        &[1, 0, 0, 0][..], // AF_UNIX
        &[0xff; 4],        // all states
        &[0; 4],           // any inode
        &SHOW.to_ne_bytes(),
        &[0; 8], // cookie
    ];
    let sockets = Netlink::open(SOCK_DIAG)?.dump(RawMessage {
        kind: SOCK_DIAG_BY_FAMILY,
        payload: request.concat(),
    })?;
    Ok(sockets.iter().filter_map(|it| trusted_name(it)).collect())
}

fn trusted_name(reply: &[u8]) -> Option<String> {
    let attributes = reply.get(REPLY_HEADER_LEN..)?;
    let name = attribute(attributes, UNIX_DIAG_NAME)?.strip_prefix(b"\0")?;
    let owner = attribute(attributes, UNIX_DIAG_UID).and_then(<[u8]>::first_chunk);
    let is_owner_trusted = owner.is_none_or(|it| is_trusted(u32::from_ne_bytes(*it)));
    is_owner_trusted.then(|| String::from_utf8_lossy(name).into_owned())
}
