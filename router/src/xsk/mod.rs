//! AF_XDP sockets, their four rings and their UMEM. The rings are implemented here, because
//! encapsulation moves a packet's start and xsk-rs does not support that.
//!
//! Sources: Documentation/networking/af_xdp.rst, include/uapi/linux/if_xdp.h.
#![allow(unsafe_code)]

mod arena;
mod bind;
mod budget;
mod fill_depth;
mod ring;
mod transmit;
mod tuning;
mod umem;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::ptr;

pub(crate) use self::arena::PACKET_OFFSET;
pub use self::arena::{FrameArena, FrameId, UmemPacket};
pub(crate) use self::bind::has_multi_buffer;
use self::bind::{BoundXsk, UmemSource};
pub(crate) use self::budget::{
    NicRings, QUEUE_BYTES_PER_FRAME, ZERO_COPY_BUDGET, ZERO_COPY_FRAME_SIZE, ZeroCopySizes,
};
pub use self::fill_depth::{
    FillDepth, LoanBudget, MAX_DEPTH, QueueSnapshot, TX_RESERVE, UNDERLAY_FRAMES, UPCALL_FRAMES,
};
use self::ring::XskRing;
pub use self::umem::Umem;

/// The socket option that sets the maximum number of packets sent per TX system call (Linux 6.18).
/// On older kernels the limit is always 32.
const XDP_MAX_TX_SKB_BUDGET: libc::c_int = 9;

/// Size of a CPU cache line, in bytes.
pub(crate) const CACHE_LINE: usize = 64;

/// Prefetches a cache line. Does nothing on architectures without a stable intrinsic.
#[inline]
pub(crate) fn prefetch(at: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch is only a hint, and never faults on any address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(at.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = at;
}

/// The mode of a bound socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct XskOptions {
    /// Whether the kernel reports zero-copy mode (`XDP_OPTIONS`) rather than copy mode.
    pub zero_copy: bool,
    /// Whether a packet may span several descriptors.
    pub multi_buffer: bool,
    /// Whether the socket's reader runs the driver's NAPI poll, in place of interrupts.
    pub busy_poll: bool,
}

/// The number of entries in each of a socket's rings. All must be powers of two.
#[derive(Debug, Clone, Copy)]
pub struct RingSizes {
    /// Size of the fill ring and of the completion ring.
    pub fill_and_completion: u32,
    /// Size of the RX ring.
    pub receive: u32,
    /// Size of the TX ring.
    pub transmit: u32,
}

/// An AF_XDP socket that is bound to one queue of an interface.
#[derive(Debug)]
pub struct Xsk {
    // Declared first, so that the rings are unmapped before the socket closes.
    fill: XskRing<u64>,
    completion: XskRing<u64>,
    rx: XskRing<libc::xdp_desc>,
    tx: XskRing<libc::xdp_desc>,
    fd: RawFd,
    options: XskOptions,
    /// Number of descriptors queued for transmission and not yet completed.
    in_flight: u32,
    /// Number of frames put in the fill ring and not yet taken from the RX ring.
    receiving: u32,
    /// Whether the last RX descriptor was followed by more of the same packet.
    mid_packet: bool,
    /// The RX producer index at the time when the current receive round began. The round ends when
    /// the worker has consumed all packets up to this index.
    round_end: u32,
    /// Index of the first TX descriptor that is not yet published to the kernel.
    unpublished_from: u32,
    /// The kernel's TX consumer index after the last `sendto` call. The value is `Some` only if
    /// that call left published descriptors unsent.
    stuck_at: Option<u32>,
    /// Whether the kernel updates the TX consumer index after every `sendto` kick. Kernels with
    /// `XDP_MAX_TX_SKB_BUDGET` do. Older kernels update the index only when they have consumed all
    /// published descriptors.
    reports_progress: bool,
    _socket: OwnedFd,
    umem: Umem,
}

impl Xsk {
    /// Binds a copy-mode socket to a queue of `interface`. Use it only with frames from `umem`.
    ///
    /// # Errors
    /// Returns the kernel's error, which is `EBUSY` if another socket holds the queue.
    pub fn bind(umem: &Umem, interface: &str, queue: u32, sizes: RingSizes) -> io::Result<Self> {
        let bound = umem.bind(interface, queue, sizes)?;
        Self::new(umem, bound, umem.is_multi_buffer())
    }

    /// Binds the only socket of a UMEM, in copy mode.
    pub(crate) fn bind_private(
        umem: &Umem,
        interface: &str,
        queue: u32,
        sizes: RingSizes,
    ) -> io::Result<Self> {
        let bound = BoundXsk::bind(umem.private_source(), interface, queue, sizes)?;
        Self::new(umem, bound, has_multi_buffer())
    }

    /// Binds a zero-copy socket, without multi-buffer. Fails if the driver does not grant that mode.
    pub(crate) fn bind_zero_copy(
        umem: &Umem,
        interface: &str,
        queue: u32,
        sizes: RingSizes,
    ) -> io::Result<Self> {
        let bound = BoundXsk::bind(umem.zero_copy_source(), interface, queue, sizes)?;
        Self::new(umem, bound, false)
    }

    /// Binds a socket that shares this socket's UMEM and mode to another queue.
    pub(crate) fn bind_sibling(
        &self,
        interface: &str,
        queue: u32,
        sizes: RingSizes,
    ) -> io::Result<Self> {
        let bound = BoundXsk::bind(UmemSource::Shared(self.fd), interface, queue, sizes)?;
        Self::new(&self.umem, bound, self.options.multi_buffer)
    }

    fn new(umem: &Umem, bound: BoundXsk, multi_buffer: bool) -> io::Result<Self> {
        let BoundXsk {
            fill,
            completion,
            rx,
            tx,
            fd,
            socket,
        } = bound;
        // Older kernels reject this option, and send 32 packets per call.
        let budget = tx.size.min(256);
        let reports_progress = set_option(fd, XDP_MAX_TX_SKB_BUDGET, &budget).is_ok();
        let options: libc::xdp_options = get_option(fd, libc::XDP_OPTIONS)?;
        Ok(Self {
            fill,
            completion,
            rx,
            tx,
            fd,
            options: XskOptions {
                zero_copy: options.flags & libc::XDP_OPTIONS_ZEROCOPY != 0,
                multi_buffer,
                busy_poll: false,
            },
            in_flight: 0,
            round_end: 0,
            receiving: 0,
            mid_packet: false,
            unpublished_from: 0,
            stuck_at: None,
            reports_progress,
            _socket: socket,
            umem: umem.clone(),
        })
    }

    pub(crate) const fn fd(&self) -> RawFd {
        self.fd
    }

    pub(crate) const fn options(&self) -> XskOptions {
        self.options
    }

    /// Takes the next packet, or the next part of a multi-buffer packet, from the RX ring.
    #[inline]
    pub fn receive(&mut self, area: &FrameArena) -> Option<UmemPacket> {
        let desc = self.rx.take()?;
        self.receiving = self.receiving.wrapping_sub(1);
        self.mid_packet = desc.options & libc::XDP_PKT_CONTD != 0;
        let frame = area.frame_at(desc.addr)?;
        Some(UmemPacket {
            frame,
            address: desc.addr,
            len: desc.len,
        })
    }

    /// Returns whether the next RX descriptor continues the packet that was just received. The
    /// kernel publishes all descriptors of a packet at once.
    #[inline]
    pub(crate) const fn is_mid_packet(&self) -> bool {
        self.mid_packet
    }

    /// Prefetches the headers of the next `count` packets. Another CPU wrote the headers, so
    /// reading them misses the cache. Prefetching lets the misses of a whole batch overlap.
    #[inline]
    pub(crate) fn prefetch(&self, area: &FrameArena, count: u32, tunnelled: bool) {
        for n in 0..count {
            let Some(desc) = self.rx.peek(n) else {
                return;
            };
            area.prefetch(desc.addr, tunnelled);
        }
        // Also prefetch the descriptors of the following batch.
        for n in (count..count.wrapping_mul(2)).step_by(CACHE_LINE / size_of::<libc::xdp_desc>()) {
            self.rx.prefetch(n);
        }
    }

    /// Returns whether the RX ring has a packet.
    #[inline]
    pub(crate) fn has_received(&mut self) -> bool {
        self.rx.has_more() || (self.options.busy_poll && self.poll_driver())
    }

    /// Runs the driver's NAPI poll, and returns whether the RX ring then has a packet.
    #[inline(never)]
    fn poll_driver(&mut self) -> bool {
        self.call_driver();
        self.rx.has_more()
    }

    /// Returns the number of descriptors that wait in the RX ring.
    pub(crate) fn backlog(&self) -> u32 {
        self.rx.produced().wrapping_sub(self.rx.local_index)
    }

    /// Returns the most descriptors that can wait in the RX ring until the next refill.
    pub(crate) fn rx_capacity(&self) -> u32 {
        self.receiving.min(self.rx.size)
    }

    /// Returns the total number of descriptors received, modulo 2^32.
    pub(crate) const fn rx_count(&self) -> u32 {
        self.rx.local_index
    }

    /// Returns whether the caller has taken every packet that was in the RX ring at the last call
    /// of `begin_round`.
    #[inline]
    pub(crate) fn is_round_over(&self) -> bool {
        let left = self.round_end.wrapping_sub(self.rx.local_index);
        !(1..=MAX_DEPTH).contains(&left)
    }

    /// Starts a receive round, which consists of the packets that are in the RX ring at this
    /// moment.
    #[inline]
    pub(crate) fn begin_round(&mut self) {
        self.round_end = self.rx.produced();
    }

    /// Releases the consumed RX descriptors to the kernel.
    #[inline]
    pub fn receive_done(&mut self) {
        self.rx.release();
    }

    /// Returns the number of frames that are in the fill ring or being transmitted.
    pub(crate) fn frames_in_kernel(&mut self) -> u32 {
        // A zero-copy driver moves frames from the fill ring to the NIC's own ring.
        let filled = if self.options.zero_copy {
            self.receiving
        } else {
            self.fill.queued()
        };
        filled.wrapping_add(self.in_flight)
    }

    /// Returns the number of frames that are in the fill ring or waiting in the RX ring.
    pub const fn receiving(&self) -> u32 {
        self.receiving
    }

    /// Returns the number of frames in the fill ring.
    #[inline]
    pub fn filled(&mut self) -> u32 {
        self.fill.queued()
    }

    /// Adds a frame to the fill ring. The ring must have room for the queue's [`FillDepth`].
    #[inline]
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the ring owns the frame from here on"
    )]
    pub fn fill(&mut self, area: &FrameArena, frame: FrameId) {
        self.receiving = self.receiving.wrapping_add(1);
        self.fill
            .put(u64::from(frame.0).wrapping_mul(u64::from(area.frame_size)));
    }

    /// Publishes the frames added by [`fill`](Self::fill) to the kernel.
    #[inline]
    pub fn fill_done(&mut self) {
        self.fill.publish();
        self.wake_receiver();
    }

    /// Kicks a zero-copy driver that has run out of frames, and has stopped polling the fill ring.
    #[inline]
    pub(crate) fn wake_receiver(&mut self) {
        if self.options.zero_copy && self.fill.needs_wakeup() && self.fill.queued() > 0 {
            self.call_driver();
        }
    }

    /// Schedules the driver's NAPI poll, or with busy polling runs it.
    fn call_driver(&self) {
        // SAFETY: recv(2) without a buffer only kicks the driver.
        unsafe { libc::recv(self.fd, ptr::null_mut(), 0, libc::MSG_DONTWAIT) };
    }
}

impl AsRawFd for Xsk {
    fn as_raw_fd(&self) -> RawFd {
        self.fd
    }
}

/// Reads a socket's kernel counters (`XDP_STATISTICS`).
pub(crate) fn statistics(fd: RawFd) -> io::Result<libc::xdp_statistics> {
    get_option(fd, libc::XDP_STATISTICS)
}

fn get_option<T>(fd: RawFd, name: libc::c_int) -> io::Result<T> {
    let mut value = std::mem::MaybeUninit::<T>::zeroed();
    let mut len = libc::socklen_t::try_from(size_of::<T>()).map_err(io::Error::other)?;
    // SAFETY: getsockopt(2) writes at most `len` bytes. `T` is a plain kernel struct, for which
    // every bit pattern is valid.
    unsafe {
        if libc::getsockopt(
            fd,
            libc::SOL_XDP,
            name,
            value.as_mut_ptr().cast(),
            &raw mut len,
        ) != 0
        {
            return Err(io::Error::last_os_error());
        }
        Ok(value.assume_init())
    }
}

fn set_option<T>(fd: RawFd, name: libc::c_int, value: &T) -> io::Result<()> {
    set_option_at(fd, libc::SOL_XDP, name, value)
}

fn set_option_at<T>(fd: RawFd, level: libc::c_int, name: libc::c_int, value: &T) -> io::Result<()> {
    let length = libc::socklen_t::try_from(size_of::<T>()).map_err(io::Error::other)?;
    let value = ptr::from_ref(value);
    // SAFETY: setsockopt(2) reads `length` bytes, which is the size of `value`.
    let result = unsafe { libc::setsockopt(fd, level, name, value.cast(), length) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
