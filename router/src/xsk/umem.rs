//! The UMEM that a worker's sockets share, and the binding of sockets to it.
//!
//! xsk-rs maps and registers the UMEM, and binds its first socket. It can transmit a packet only
//! from its received offset, so this crate drives the rings itself. Before Linux 6.4, rings must be
//! mapped before their socket is bound, so this module also sets up the other sockets
//! (Documentation/networking/af_xdp.rst).

use std::ffi::CString;
use std::io;
use std::num::NonZeroU32;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, PoisonError};

use socket2::{Domain, Type};
use xsk_rs::config::{
    BindFlags, FrameSize, Interface, LibxdpFlags, QueueSize, SocketConfig, UmemConfig,
};
use xsk_rs::{CompQueue, FillQueue, RxQueue, Socket, TxQueue};

use super::ring::XskRing;
use super::{RingSizes, get_option, set_option};

/// A reference-counted handle to a worker's UMEM.
#[derive(Clone, Debug)]
pub struct Umem(Arc<UmemInner>);

#[derive(Debug)]
struct UmemInner {
    area: xsk_rs::Umem,
    start: NonNull<u8>,
    /// The number of entries in the fill and completion rings of the first socket that is bound to
    /// this UMEM.
    ring: u32,
    /// The socket that owns the UMEM. Other sockets can share the UMEM only while this socket is
    /// open.
    first: Mutex<Option<OwnerSocket>>,
}

/// The xsk-rs queues of the socket that owns the UMEM.
#[derive(Debug)]
struct OwnerSocket {
    tx: TxQueue,
    _others: (RxQueue, FillQueue, CompQueue),
}

// SAFETY: the pointer points into the mapping that `area` keeps alive, and is not tied to a thread.
// `FrameId`s control access to each frame.
unsafe impl Send for UmemInner {}
// SAFETY: this type never dereferences the pointer, and the first socket is behind a lock.
unsafe impl Sync for UmemInner {}

/// A bound AF_XDP socket and its mapped rings.
pub(super) struct BoundXsk {
    pub(super) fill: XskRing<u64>,
    pub(super) completion: XskRing<u64>,
    pub(super) rx: XskRing<libc::xdp_desc>,
    pub(super) tx: XskRing<libc::xdp_desc>,
    pub(super) fd: RawFd,
    /// The socket's file descriptor. It is `None` for the first socket of a UMEM, because the UMEM
    /// owns that socket's descriptor.
    pub(super) socket: Option<OwnedFd>,
}

impl Umem {
    /// Maps a UMEM of `frames` frames. The first socket's fill and completion rings get `ring`
    /// entries.
    pub(super) fn new(frames: u32, frame_size: u32, headroom: u32, ring: u32) -> io::Result<Self> {
        let config = UmemConfig::builder()
            .frame_size(FrameSize::new(frame_size).map_err(io::Error::other)?)
            .frame_headroom(headroom)
            .fill_queue_size(queue_size(ring)?)
            .comp_queue_size(queue_size(ring)?)
            .build()
            .map_err(io::Error::other)?;
        let count = NonZeroU32::new(frames).ok_or(io::ErrorKind::InvalidInput)?;
        let (memory, mut frames) = xsk_rs::Umem::new(config, count, false).map_err(source_error)?;
        let first = frames.first_mut().ok_or(io::ErrorKind::InvalidInput)?;
        let address = first.addr();
        // SAFETY: the descriptor belongs to this UMEM, and is not in any ring yet.
        let data = unsafe { memory.data_mut(first) }
            .contents()
            .as_ptr()
            .cast_mut();
        // SAFETY: the frame's data is at offset `address` in the mapping, so the result is the
        // mapping's first byte.
        let start = NonNull::new(unsafe { data.sub(address) }).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self(Arc::new(UmemInner {
            area: memory,
            start,
            ring,
            first: Mutex::new(None),
        })))
    }

    /// Returns a pointer to the start of the mapping.
    pub(super) fn start(&self) -> NonNull<u8> {
        self.0.start
    }

    /// Binds the anchor socket, which owns the UMEM and receives no traffic. `interface` must
    /// continue to exist for as long as any other socket uses the UMEM.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub fn anchor(&self, interface: &str, queue: u32) -> io::Result<()> {
        let mut first = self.0.first.lock().unwrap_or_else(PoisonError::into_inner);
        *first = Some(self.bind_owner(interface, queue, ANCHOR)?);
        Ok(())
    }

    /// Binds an AF_XDP socket to a queue of an interface. If `anchor` was not called, the first
    /// socket that this function binds becomes the owner of the UMEM. Binding without an anchor
    /// socket requires Linux 6.4.
    pub(super) fn bind(
        &self,
        interface: &str,
        queue: u32,
        sizes: RingSizes,
    ) -> io::Result<BoundXsk> {
        let mut first = self.0.first.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(first) = &*first {
            return bind_shared(first.tx.fd().as_raw_fd(), interface, queue, sizes);
        }
        let own = self.bind_owner(interface, queue, sizes)?;
        let area = self.0.ring;
        let bound = BoundXsk::map(
            own.tx.fd().as_raw_fd(),
            None,
            RingSizes {
                fill_and_completion: area,
                ..sizes
            },
        )?;
        *first = Some(own);
        Ok(bound)
    }

    fn bind_owner(&self, interface: &str, queue: u32, sizes: RingSizes) -> io::Result<OwnerSocket> {
        let config = SocketConfig::builder()
            .rx_queue_size(queue_size(sizes.receive)?)
            .tx_queue_size(queue_size(sizes.transmit)?)
            .libxdp_flags(LibxdpFlags::XSK_LIBXDP_FLAGS_INHIBIT_PROG_LOAD)
            // Always use copy mode. A shared UMEM has the mode of its first socket, and veth
            // supports no other.
            .bind_flags(BindFlags::XDP_USE_NEED_WAKEUP | BindFlags::XDP_COPY)
            .build();
        let name = Interface::new(CString::new(interface)?);
        // SAFETY: libxdp loads no program (INHIBIT_PROG_LOAD), as xsk-rs requires for a shared
        // UMEM.
        let (tx, rx, rings) =
            unsafe { Socket::new(config, &self.0.area, &name, queue) }.map_err(source_error)?;
        let (fill, completion) =
            rings.ok_or_else(|| io::Error::other("the queue is bound already"))?;
        Ok(OwnerSocket {
            tx,
            _others: (rx, fill, completion),
        })
    }
}

/// Ring sizes for the anchor socket, which only owns the UMEM and receives no traffic.
const ANCHOR: RingSizes = RingSizes {
    fill_and_completion: 64,
    receive: 64,
    transmit: 64,
};

fn queue_size(entries: u32) -> io::Result<QueueSize> {
    QueueSize::new(entries).map_err(io::Error::other)
}

fn source_error(e: impl std::error::Error) -> io::Error {
    // Preserve the errno, because callers match on it.
    match e
        .source()
        .and_then(|s| s.downcast_ref::<io::Error>())
        .and_then(io::Error::raw_os_error)
    {
        Some(number) => io::Error::from_raw_os_error(number),
        None => io::Error::other(e.to_string()),
    }
}

/// Binds a socket that shares the UMEM and mode of the socket `owner`.
fn bind_shared(
    owner: RawFd,
    interface: &str,
    queue: u32,
    sizes: RingSizes,
) -> io::Result<BoundXsk> {
    let ifindex = nix::net::if_::if_nametoindex(interface)?;
    let socket = socket2::Socket::new(Domain::from(libc::AF_XDP), Type::RAW, None)?;
    let fd = socket.as_raw_fd();
    for (ring, entries) in [
        (libc::XDP_UMEM_FILL_RING, sizes.fill_and_completion),
        (libc::XDP_UMEM_COMPLETION_RING, sizes.fill_and_completion),
        (libc::XDP_RX_RING, sizes.receive),
        (libc::XDP_TX_RING, sizes.transmit),
    ] {
        set_option(fd, ring, &entries)?;
    }
    let bound = BoundXsk::map(fd, Some(socket.into()), sizes)?;
    let address = libc::sockaddr_xdp {
        sxdp_family: u16::try_from(libc::AF_XDP).map_err(io::Error::other)?,
        sxdp_flags: libc::XDP_SHARED_UMEM,
        sxdp_ifindex: ifindex,
        sxdp_queue_id: queue,
        sxdp_shared_umem_fd: owner.unsigned_abs(),
    };
    let length = libc::socklen_t::try_from(size_of_val(&address)).map_err(io::Error::other)?;
    // SAFETY: bind(2) reads `length` bytes, which is the size of `address`.
    let result = unsafe { libc::bind(fd, (&raw const address).cast(), length) };
    if result == 0 {
        Ok(bound)
    } else {
        Err(io::Error::last_os_error())
    }
}

impl BoundXsk {
    /// Maps a socket's rings.
    fn map(fd: RawFd, socket: Option<OwnedFd>, sizes: RingSizes) -> io::Result<Self> {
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
