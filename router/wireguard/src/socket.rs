//! A worker's UDP sockets, which send and receive many datagrams per system call (udp(7):
//! `UDP_SEGMENT` and `UDP_GRO`).

use std::cell::Cell;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use socket2::{Domain, Socket, Type};

/// The size of each socket buffer. It holds a TCP flow's whole window, so that a burst is not lost.
const BUFFER_LEN: usize = 8 << 20;
/// The largest UDP payload, which also limits the datagrams of one system call.
pub(crate) const MAX_BATCH_LEN: usize = 65_507;
/// The most datagrams in one system call (`UDP_MAX_SEGMENTS`, before Linux 6.9).
pub(crate) const MAX_BATCH_DATAGRAMS: usize = 64;

/// The source address of each family. With an unspecified one, the kernel's route selects it.
pub(crate) type Sources = (Ipv4Addr, Ipv6Addr);
pub(crate) const ANY_SOURCES: Sources = (Ipv4Addr::UNSPECIFIED, Ipv6Addr::UNSPECIFIED);

/// One non-blocking socket per address family.
#[derive(Debug)]
pub(crate) struct Sockets {
    v4: UdpSocket,
    /// `None` if the kernel has no IPv6.
    v6: Option<UdpSocket>,
    pub(crate) sources: Cell<Sources>,
}

/// Consecutive datagrams from one sender. All but the last have the same size.
pub(crate) struct Received {
    pub(crate) from: SocketAddr,
    pub(crate) length: usize,
    pub(crate) datagram_len: usize,
    pub(crate) tos: u8,
}

fn bind(address: SocketAddr, is_shared: bool) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_port(is_shared)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
        setsockopt(&socket, sockopt::Ipv6RecvTClass, &true)?;
    } else {
        setsockopt(&socket, sockopt::IpRecvTos, &true)?;
    }
    setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
    // These need CAP_NET_ADMIN in the initial user namespace. Smaller buffers cost only speed.
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_LEN);
    let _ = setsockopt(&socket, sockopt::SndBufForce, &BUFFER_LEN);
    socket.bind(&address.into())?;
    Ok(socket.into())
}

impl Sockets {
    /// Binds to `port` on all addresses. With `is_shared`, the kernel spreads the senders over all
    /// sockets that are bound in that way.
    pub(crate) fn bind(port: u16, is_shared: bool) -> io::Result<Self> {
        let v6 = match bind((Ipv6Addr::UNSPECIFIED, port).into(), is_shared) {
            Err(error) if error.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) => None,
            socket => Some(socket?),
        };
        let v4 = bind((Ipv4Addr::UNSPECIFIED, port).into(), is_shared)?;
        let sources = Cell::new(ANY_SOURCES);
        Ok(Self { v4, v6, sources })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &UdpSocket> {
        [&self.v4].into_iter().chain(&self.v6)
    }

    /// Sends `bytes` as datagrams of `datagram_len` bytes. Returns the number that were not sent.
    pub(crate) fn send(&self, bytes: &[u8], datagram_len: usize, to: SocketAddr, tos: u8) -> usize {
        let datagrams = bytes.chunks(datagram_len.max(1));
        let socket = if to.is_ipv4() {
            Some(&self.v4)
        } else {
            self.v6.as_ref()
        };
        let Some(socket) = socket else {
            return datagrams.len();
        };
        let (v4, v6) = self.sources.get();
        let from_v4 = in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: in_addr {
                s_addr: v4.to_bits().to_be(),
            },
            ipi_addr: in_addr { s_addr: 0 },
        };
        let from_v6 = in6_pktinfo {
            ipi6_ifindex: 0,
            ipi6_addr: in6_addr {
                s6_addr: v6.octets(),
            },
        };
        let class = tos.into();
        let [from, tos] = if to.is_ipv4() {
            [
                ControlMessage::Ipv4PacketInfo(&from_v4),
                ControlMessage::Ipv4Tos(&tos),
            ]
        } else {
            [
                ControlMessage::Ipv6PacketInfo(&from_v6),
                ControlMessage::Ipv6TClass(&class),
            ]
        };
        let to = SockaddrStorage::from(to);
        let send = |data: &[u8], control: &[ControlMessage<'_>]| {
            let (fd, data) = (socket.as_raw_fd(), [IoSlice::new(data)]);
            sendmsg(fd, &data, control, MsgFlags::empty(), Some(&to)).is_ok()
        };
        if let Ok(size) = u16::try_from(datagram_len)
            && datagrams.len() > 1
            && send(bytes, &[from, tos, ControlMessage::UdpGsoSegments(&size)])
        {
            return 0;
        }
        // UDP GSO fails for datagrams above the path MTU, which the kernel fragments if sent singly.
        datagrams.filter(|it| !send(it, &[from, tos])).count()
    }
}

/// Receives datagrams into `buffer`. Returns `None` if there are none.
pub(crate) fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> Option<Received> {
    // The array is aligned for `struct cmsghdr`, and has room for two with an int each.
    #[repr(align(8))]
    struct Control([u8; 48]);
    let (mut data, mut control) = ([IoSliceMut::new(buffer)], Control([0; 48]));
    let (fd, flags) = (socket.as_raw_fd(), MsgFlags::empty());
    let message = recvmsg::<SockaddrStorage>(fd, &mut data, Some(&mut control.0), flags).ok()?;
    let (mut datagram_len, mut tos) = (None, 0);
    for control in message.cmsgs().ok()? {
        match control {
            ControlMessageOwned::UdpGroSegments(size) => datagram_len = size.try_into().ok(),
            ControlMessageOwned::Ipv4Tos(value) => tos = value,
            ControlMessageOwned::Ipv6TClass(value) => tos = value.to_le_bytes()[0],
            _ => {}
        }
    }
    let address = message.address?;
    let v4 = address
        .as_sockaddr_in()
        .map(|it| (IpAddr::from(it.ip()), it.port()));
    let v6 = || {
        address
            .as_sockaddr_in6()
            .map(|it| (it.ip().into(), it.port()))
    };
    Some(Received {
        from: v4.or_else(v6)?.into(),
        length: message.bytes,
        datagram_len: datagram_len.unwrap_or(message.bytes).max(1),
        tos,
    })
}
