//! Socket calls and options that `socket2` lacks.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::{check, ioctl_socket};

/// Sends an Ethernet frame through the interface `ifindex`, on a raw packet socket (packet(7)).
#[expect(clippy::cast_possible_truncation, reason = "both are small constants")]
pub(crate) fn send_frame(socket: &impl AsRawFd, ifindex: u32, frame: &[u8]) -> io::Result<()> {
    let to = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as libc::sa_family_t,
        // The kernel reads the protocol from the frame.
        sll_protocol: 0,
        sll_ifindex: ifindex.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: sendto(2) only reads the frame and the address, whose lengths are given.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const to).cast(),
            size_of_val(&to) as libc::socklen_t,
        )
    };
    if sent < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Returns the cookie (`SO_NETNS_COOKIE`) of this thread's network namespace. Cookies are never
/// reused within a boot.
///
/// # Errors
///
/// Fails before Linux 5.14, which has no such socket option.
pub fn netns_cookie() -> io::Result<u64> {
    /// The socket option that returns a network namespace's cookie, from
    /// `include/uapi/asm-generic/socket.h`.
    const SO_NETNS_COOKIE: libc::c_int = 71;
    let socket = ioctl_socket()?;
    let mut cookie: u64 = 0;
    let mut length = libc::socklen_t::try_from(size_of::<u64>()).map_err(io::Error::other)?;
    // SAFETY: getsockopt(2) writes at most `length` bytes to `cookie`, which has that size, and
    // updates `length`. The descriptor is open.
    check(unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    })?;
    Ok(cookie)
}

/// Returns whether a socket's receive buffer is over half full, and how many packets the socket has
/// dropped (`SO_MEMINFO`).
///
/// # Errors
///
/// Fails if the descriptor is not a socket.
pub fn receive_pressure(socket: BorrowedFd<'_>) -> io::Result<(bool, u32)> {
    /// From `include/uapi/asm-generic/socket.h`.
    const SO_MEMINFO: libc::c_int = 55;
    let mut info = [0_u32; 9];
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).map_err(io::Error::other)?;
    // SAFETY: getsockopt(2) writes at most `length` bytes to `info`, which has that size, and
    // updates `length`. The descriptor is borrowed, so it is open.
    check(unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_MEMINFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    })?;
    let [used, capacity, .., drops] = info;
    Ok((used > capacity / 2, drops))
}

/// Makes a TCP socket sign and verify its segments to and from `peer` with `key` (RFC 2385).
///
/// # Errors
///
/// Fails if the key exceeds 80 bytes, or if the kernel lacks `CONFIG_TCP_MD5SIG`.
pub fn set_tcp_md5_key(socket: BorrowedFd<'_>, peer: IpAddr, key: &[u8]) -> io::Result<()> {
    /// `struct tcp_md5sig` of `include/uapi/linux/tcp.h`.
    #[repr(C)]
    struct TcpMd5Sig {
        address: socket2::SockAddrStorage,
        flags: u8,
        prefix_length: u8,
        key_length: u16,
        ifindex: libc::c_int,
        key: [u8; 80],
    }
    let mut option = TcpMd5Sig {
        address: socket2::SockAddr::from(std::net::SocketAddr::new(peer, 0)).as_storage(),
        flags: 0,
        prefix_length: 0,
        key_length: u16::try_from(key.len()).map_err(io::Error::other)?,
        ifindex: 0,
        key: [0; 80],
    };
    let space = option.key.get_mut(..key.len());
    space
        .ok_or(io::ErrorKind::InvalidInput)?
        .copy_from_slice(key);
    let length = libc::socklen_t::try_from(size_of_val(&option)).map_err(io::Error::other)?;
    // SAFETY: setsockopt(2) reads `length` bytes from `option`, which has that size. The descriptor
    // is borrowed, so it is open.
    check(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_MD5SIG,
            (&raw const option).cast(),
            length,
        )
    })?;
    Ok(())
}
