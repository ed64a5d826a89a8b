//! Finds and closes connected UDP sockets with sock_diag(7).

use std::io;
use std::os::fd::BorrowedFd;

use viaduct_fib::Protocol;

use crate::bpf::{L4Addr, SocketPeerKey, SocketPrograms};
use crate::sock_diag::{ESTABLISHED, SockDiag};

/// Returns the Service address that a socket originally used to reach the backend `peer`. `socket`
/// is the socket's cookie.
pub(super) fn service_of(
    programs: &SocketPrograms,
    socket: u64,
    peer: L4Addr,
) -> io::Result<Option<L4Addr>> {
    programs.answers.get(&SocketPeerKey::new(socket, peer))
}

/// Closes connected UDP sockets in a network namespace. A socket is closed if
/// `is_stale(cookie, peer)` returns true for it. Returns the number of sockets closed.
pub(super) fn close(
    namespace: BorrowedFd<'_>,
    is_stale: impl Fn(u64, L4Addr) -> io::Result<bool>,
) -> io::Result<usize> {
    let mut sockets = SockDiag::open(namespace, Protocol::Udp)?;
    let mut closed = 0;
    for socket in sockets.list(ESTABLISHED)? {
        if is_stale(socket.cookie, L4Addr::new(socket.peer, Protocol::Udp))? {
            closed += usize::from(sockets.destroy(&socket)?);
        }
    }
    Ok(closed)
}
