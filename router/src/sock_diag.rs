//! Lists and closes the sockets of a network namespace with sock_diag(7).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;

use viaduct_ir::Protocol;

use crate::netlink::{Netlink, RawMessage};
use crate::netns::run_in_netns;

/// Message types of `include/uapi/linux/sock_diag.h`.
const BY_FAMILY: u16 = 20;
const DESTROY: u16 = 21;
/// The size of `struct inet_diag_sockid`.
const SOCKID_LEN: usize = 48;

/// Masks of TCP states. A connected UDP socket counts as established.
pub(crate) const ESTABLISHED: u32 = 1 << 1;
pub(crate) const HALF_CLOSED: u32 = 1 << 4 | 1 << 5 | 1 << 8 | 1 << 9;
pub(crate) const LISTENING: u32 = 1 << 10;

/// A parsed `struct inet_diag_msg`.
pub(crate) struct SocketInfo {
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) cookie: u64,
    family: u8,
    id: [u8; SOCKID_LEN],
}

impl SocketInfo {
    fn parse(message: &[u8]) -> Option<Self> {
        let (family, id) = (*message.first()?, *message.get(4..)?.first_chunk()?);
        let end = |port: usize, address: usize| {
            let ip = if i32::from(family) == libc::AF_INET {
                IpAddr::from(*id[address..].first_chunk::<4>()?)
            } else {
                IpAddr::from(*id[address..].first_chunk::<16>()?).to_canonical()
            };
            Some((ip, u16::from_be_bytes(*id[port..].first_chunk()?)).into())
        };
        let word = |at: usize| Some(u64::from(u32::from_ne_bytes(*id[at..].first_chunk()?)));
        Some(Self {
            local: end(0, 4)?,
            peer: end(2, 20)?,
            cookie: word(44)? << 32 | word(40)?,
            family,
            id,
        })
    }
}

/// The sockets of one protocol in one network namespace.
pub(crate) struct SockDiag {
    netlink: Netlink,
    protocol: Protocol,
}

impl SockDiag {
    pub(crate) fn open(namespace: BorrowedFd<'_>, protocol: Protocol) -> io::Result<Self> {
        let netlink = run_in_netns(namespace, || Netlink::open(libc::NETLINK_SOCK_DIAG))?;
        Ok(Self { netlink, protocol })
    }

    /// Lists the sockets that are in one of `states`.
    pub(crate) fn list(&mut self, states: u32) -> io::Result<Vec<SocketInfo>> {
        let mut sockets = Vec::new();
        for family in [libc::AF_INET, libc::AF_INET6] {
            let family = u8::try_from(family).unwrap_or_default();
            let request = self.request(BY_FAMILY, family, states, &[0; SOCKID_LEN]);
            let all = self.netlink.dump(request)?;
            sockets.extend(all.iter().filter_map(|it| SocketInfo::parse(it)));
        }
        Ok(sockets)
    }

    /// Closes a connected socket. Returns `false` if it was already gone.
    pub(crate) fn destroy(&mut self, socket: &SocketInfo) -> io::Result<bool> {
        let request = self.request(DESTROY, socket.family, ESTABLISHED, &socket.id);
        match self.netlink.send(request) {
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// Encodes a `struct inet_diag_req_v2` (`include/uapi/linux/inet_diag.h`).
    fn request(&self, kind: u16, family: u8, states: u32, id: &[u8]) -> RawMessage {
        let header = [family, self.protocol.number(), 0, 0];
        let payload = [&header, &states.to_ne_bytes(), id].concat();
        RawMessage { kind, payload }
    }
}
