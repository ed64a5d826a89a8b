//! Creates an AF_XDP socket, maps its rings and binds it to a queue.
//!
//! Before Linux 6.4, rings must be mapped before their socket is bound
//! (Documentation/networking/af_xdp.rst).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::LazyLock;

use socket2::{Domain, Socket, Type};

use super::ring::XskRing;
use super::{RingSizes, get_option, set_option};

/// A bound AF_XDP socket and its mapped rings.
pub(super) struct BoundXsk {
    pub(super) fill: XskRing<u64>,
    pub(super) completion: XskRing<u64>,
    pub(super) rx: XskRing<libc::xdp_desc>,
    pub(super) tx: XskRing<libc::xdp_desc>,
    pub(super) fd: RawFd,
    pub(super) socket: OwnedFd,
}

/// The source of a new socket's UMEM.
#[derive(Clone, Copy)]
pub(super) enum UmemSource {
    /// Shares the UMEM of another socket, and inherits its bind flags.
    Shared(RawFd),
    /// Registers memory as a new UMEM, and binds with these flags.
    Register(libc::xdp_umem_reg, u16),
}

impl BoundXsk {
    /// Binds a new socket to a queue of `interface`.
    pub(super) fn bind(
        umem: UmemSource,
        interface: &str,
        queue: u32,
        sizes: RingSizes,
    ) -> io::Result<Self> {
        let ifindex = nix::net::if_::if_nametoindex(interface)?;
        let socket = open()?;
        let fd = socket.as_raw_fd();
        let (flags, owner) = match umem {
            UmemSource::Shared(owner) => (libc::XDP_SHARED_UMEM, owner),
            UmemSource::Register(memory, flags) => {
                set_option(fd, libc::XDP_UMEM_REG, &memory)?;
                (flags, 0)
            }
        };
        for (ring, entries) in [
            (libc::XDP_UMEM_FILL_RING, sizes.fill_and_completion),
            (libc::XDP_UMEM_COMPLETION_RING, sizes.fill_and_completion),
            (libc::XDP_RX_RING, sizes.receive),
            (libc::XDP_TX_RING, sizes.transmit),
        ] {
            set_option(fd, ring, &entries)?;
        }
        let bound = Self::map(fd, socket.into(), sizes)?;
        bind_to_queue(fd, flags, ifindex, queue, owner)?;
        Ok(bound)
    }

    /// Maps a socket's rings.
    fn map(fd: RawFd, socket: OwnedFd, sizes: RingSizes) -> io::Result<Self> {
        let at: libc::xdp_mmap_offsets = get_option(fd, libc::XDP_MMAP_OFFSETS)?;
        let offset = |o: u64| libc::off_t::try_from(o).map_err(io::Error::other);
        let fill = offset(libc::XDP_UMEM_PGOFF_FILL_RING)?;
        let completion = offset(libc::XDP_UMEM_PGOFF_COMPLETION_RING)?;
        Ok(Self {
            fill: XskRing::map(fd, fill, &at.fr, sizes.fill_and_completion)?,
            completion: XskRing::map(fd, completion, &at.cr, sizes.fill_and_completion)?,
            rx: XskRing::map(fd, libc::XDP_PGOFF_RX_RING, &at.rx, sizes.receive)?,
            tx: XskRing::map(fd, libc::XDP_PGOFF_TX_RING, &at.tx, sizes.transmit)?,
            fd,
            socket,
        })
    }
}

fn open() -> io::Result<Socket> {
    Socket::new(Domain::from(libc::AF_XDP), Type::RAW, None)
}

fn bind_to_queue(fd: RawFd, flags: u16, ifindex: u32, queue: u32, owner: RawFd) -> io::Result<()> {
    let address = libc::sockaddr_xdp {
        sxdp_family: u16::try_from(libc::AF_XDP).map_err(io::Error::other)?,
        sxdp_flags: flags,
        sxdp_ifindex: ifindex,
        sxdp_queue_id: queue,
        sxdp_shared_umem_fd: owner.unsigned_abs(),
    };
    let length = libc::socklen_t::try_from(size_of_val(&address)).map_err(io::Error::other)?;
    // SAFETY: bind(2) reads `length` bytes, which is the size of `address`.
    let result = unsafe { libc::bind(fd, (&raw const address).cast(), length) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Returns whether the kernel has multi-buffer AF_XDP (Linux 6.6).
pub(crate) fn has_multi_buffer() -> bool {
    // The kernel rejects an unknown flag (EINVAL) before it looks up the interface (ENODEV).
    static SUPPORTED: LazyLock<bool> = LazyLock::new(|| {
        let bound = open().and_then(|it| bind_to_queue(it.as_raw_fd(), libc::XDP_USE_SG, 0, 0, 0));
        bound.is_err_and(|e| e.raw_os_error() == Some(libc::ENODEV))
    });
    *SUPPORTED
}
