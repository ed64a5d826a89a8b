//! The UMEM that a worker's sockets share, and the binding of sockets to it.
//!
//! xsk-rs maps and registers the UMEM, and binds its first socket. It can transmit a packet only
//! from its received offset, so this crate drives the rings itself.
//!
//! All sockets of a UMEM have the mode of its first socket, and veth has only copy mode. For a
//! zero-copy socket, the same memory is therefore registered again as another UMEM. A frame has the
//! same address in both, so packets move between the modes without a copy.
//!
//! In zero-copy mode the NIC writes directly to the frames, so:
//!
//! - Frames are 4 KiB instead of 2 KiB, and their number follows the NIC's rings (`budget.rs`).
//! - A closed socket's frames are reused only after a new socket binds to the queue. That proves
//!   the driver has released them.
//! - Without `CAP_IPC_LOCK`, the workers' buffers count twice against the locked memory limit.

use std::ffi::CString;
use std::io;
use std::num::NonZeroU32;
use std::os::fd::AsRawFd;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, PoisonError};

use xsk_rs::config::{
    BindFlags, FrameSize, Interface, LibxdpFlags, QueueSize, SocketConfig, UmemConfig,
};
use xsk_rs::{CompQueue, FillQueue, RxQueue, Socket, TxQueue};

use super::bind::{BoundXsk, UmemSource};
use super::{RingSizes, has_multi_buffer};

/// A reference-counted handle to a worker's UMEM.
#[derive(Clone, Debug)]
pub struct Umem(Arc<UmemInner>);

#[derive(Debug)]
struct UmemInner {
    area: xsk_rs::Umem,
    start: NonNull<u8>,
    /// The mapping and its frame layout, for registering it again.
    layout: libc::xdp_umem_reg,
    /// The socket that owns the UMEM. Other sockets can share the UMEM only while this socket is
    /// open.
    first: Mutex<Option<OwnerSocket>>,
}

/// The xsk-rs queues of the socket that owns the UMEM.
#[derive(Debug)]
struct OwnerSocket {
    tx: TxQueue,
    multi_buffer: bool,
    _others: (RxQueue, FillQueue, CompQueue),
}

// SAFETY: the pointer points into the mapping that `area` keeps alive, and is not tied to a thread.
// `FrameId`s control access to each frame.
unsafe impl Send for UmemInner {}
// SAFETY: this type never dereferences the pointer, and the first socket is behind a lock.
unsafe impl Sync for UmemInner {}

impl Umem {
    /// Maps a UMEM of `frames` frames.
    pub(super) fn new(frames: u32, frame_size: u32, headroom: u32) -> io::Result<Self> {
        let config = UmemConfig::builder()
            .frame_size(FrameSize::new(frame_size).map_err(io::Error::other)?)
            .frame_headroom(headroom)
            .fill_queue_size(queue_size(ANCHOR.fill_and_completion)?)
            .comp_queue_size(queue_size(ANCHOR.fill_and_completion)?)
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
            layout: libc::xdp_umem_reg {
                addr: start.addr().get() as u64,
                len: u64::from(count.get()) * u64::from(frame_size),
                chunk_size: frame_size,
                headroom,
                flags: 0,
                tx_metadata_len: 0,
            },
            first: Mutex::new(None),
        })))
    }

    /// Returns a pointer to the start of the mapping.
    pub(super) fn start(&self) -> NonNull<u8> {
        self.0.start
    }

    /// Binds the anchor socket, which owns the UMEM and receives no traffic. `interface` must
    /// continue to exist for as long as any other socket uses the UMEM. Sockets that share an
    /// anchored UMEM are multi-buffer if the kernel allows.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub fn anchor(&self, interface: &str, queue: u32) -> io::Result<()> {
        let mut first = self.0.first.lock().unwrap_or_else(PoisonError::into_inner);
        *first = Some(self.bind_owner(interface, queue, ANCHOR, has_multi_buffer())?);
        Ok(())
    }

    /// Binds a copy-mode socket to a queue of an interface. If `anchor` was not called, the socket
    /// registers the memory as a UMEM of its own.
    pub(super) fn bind(
        &self,
        interface: &str,
        queue: u32,
        sizes: RingSizes,
    ) -> io::Result<BoundXsk> {
        let first = self.0.first.lock().unwrap_or_else(PoisonError::into_inner);
        let source = match &*first {
            Some(first) => UmemSource::Shared(first.tx.fd().as_raw_fd()),
            None => UmemSource::Register(self.0.layout, libc::XDP_COPY | bind_flags(false)),
        };
        BoundXsk::bind(source, interface, queue, sizes)
    }

    /// Returns whether the sockets from [`bind`](Self::bind) are multi-buffer.
    pub(super) fn is_multi_buffer(&self) -> bool {
        let first = self.0.first.lock().unwrap_or_else(PoisonError::into_inner);
        first.as_ref().is_some_and(|it| it.multi_buffer)
    }

    /// Describes a second registration of this memory, for a zero-copy socket.
    pub(super) fn zero_copy_source(&self) -> UmemSource {
        UmemSource::Register(self.0.layout, libc::XDP_ZEROCOPY | bind_flags(false))
    }

    /// Describes a registration of this memory for one copy-mode socket.
    pub(super) fn private_source(&self) -> UmemSource {
        UmemSource::Register(
            self.0.layout,
            libc::XDP_COPY | bind_flags(has_multi_buffer()),
        )
    }

    fn bind_owner(
        &self,
        interface: &str,
        queue: u32,
        sizes: RingSizes,
        multi_buffer: bool,
    ) -> io::Result<OwnerSocket> {
        let flags = libc::XDP_COPY | bind_flags(multi_buffer);
        let config = SocketConfig::builder()
            .rx_queue_size(queue_size(sizes.receive)?)
            .tx_queue_size(queue_size(sizes.transmit)?)
            .libxdp_flags(LibxdpFlags::XSK_LIBXDP_FLAGS_INHIBIT_PROG_LOAD)
            .bind_flags(BindFlags::from_bits_retain(flags))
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
            multi_buffer,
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

const fn bind_flags(multi_buffer: bool) -> u16 {
    libc::XDP_USE_NEED_WAKEUP | if multi_buffer { libc::XDP_USE_SG } else { 0 }
}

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
