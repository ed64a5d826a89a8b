//! Binds AF_XDP sockets to an interface's queues, and assigns their XSKMAP slots.

use std::io;
use std::thread;
use std::time::Duration;

use viaduct_fib::InterfaceId;

use super::nic::{WatchedSettings, ring_size, usable_channels};
use super::{AttachedInterface, Router, RouterOptions, STARTUP_BUSY_TIMEOUT, WorkerPool};
use crate::error::{RouterError, describe_os_error};
use crate::frame::SINGLE_BUFFER_MTU;
use crate::sys::{self, Channels};
use crate::worker::{InterfaceQueues, PrivateUmem};
use crate::xsk::{FillDepth, MAX_DEPTH, RingSizes, Umem, Xsk, ZeroCopySizes};

/// The number of XSKMAP slots that are reserved for each pod, and for the underlay. The kernel
/// creates no device with more queues than the latter.
const POD_QUEUES: u32 = 64;
const UNDERLAY_QUEUES: u32 = 4096;
/// The most copy-mode queues of the underlay on one worker's UMEM. With more, each would have too
/// few frames for a burst. Further queues get a private UMEM, and only receive.
const SHARED_QUEUES: usize = 4;
/// The size of the TX rings on the worker's own UMEM.
pub(super) const UNDERLAY_RING: u32 = 2048;

/// The mode in which to bind an interface's sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketMode {
    Copy,
    ZeroCopy(ZeroCopySizes),
}

/// The queue that could not be bound, and the kernel's error.
pub(super) struct BindError(u32, pub(super) io::Error);

impl BindError {
    pub(super) fn describe(&self, interface: &str) -> RouterError {
        RouterError::new(
            format!("cannot bind AF_XDP to queue {} of {interface}", self.0),
            describe_os_error(&self.1, 0),
        )
    }
}

impl Router {
    /// Returns whether an interface is attached to the datapath, and its sockets still suit its
    /// queues and its MTU.
    pub fn queues_unchanged(&self, interface: InterfaceId) -> bool {
        self.attached(interface).is_some_and(|it| {
            let name = &it.interface;
            // An interface that is gone has no settings, which is not a change of its queues.
            let has_same_settings = it.watched.is_none_or(|was| {
                let now = self.options.watched_settings(name);
                now.is_none_or(|now| now == was)
            });
            let was_jumbo = it.bound_with_jumbo_mtu;
            has_same_settings && was_jumbo.is_none_or(|was| was == has_jumbo_mtu(name))
        })
    }
}

impl RouterOptions {
    fn queue_limit(&self, underlay: bool) -> u32 {
        match self.max_queues {
            _ if !underlay => POD_QUEUES,
            limit => limit.unwrap_or(u32::MAX).min(UNDERLAY_QUEUES),
        }
    }

    /// Reads the underlay's settings, as far as they matter under these options.
    pub(super) fn watched_settings(&self, interface: &str) -> Option<WatchedSettings> {
        let mut channels = sys::channels(interface).ok()?;
        channels.rx = channels.rx.min(self.queue_limit(true));
        Some(WatchedSettings {
            channels,
            ring_size: self.zero_copy.then(|| ring_size(interface)),
        })
    }

    /// Returns the interface's TX queues, and the RX queues that the workers serve. The tc programs
    /// get the packets of further queues.
    pub(super) fn checked_channels(
        &self,
        interface: &str,
        underlay: bool,
    ) -> Result<Channels, RouterError> {
        let doing = || format!("cannot bind to the queues of {interface}");
        let mut channels =
            usable_channels(interface).map_err(|e| RouterError::new(doing(), e.to_string()))?;
        channels.rx = channels.rx.min(self.queue_limit(underlay));
        Ok(channels)
    }
}

impl WorkerPool {
    /// Binds an AF_XDP socket to each RX queue of an interface, and returns the sockets grouped by
    /// the worker that owns them.
    ///
    /// A worker without a TX queue transmits through its upcall veth.
    pub(super) fn bind(
        &self,
        endpoint: InterfaceId,
        attached: &AttachedInterface,
        mode: SocketMode,
    ) -> Result<Vec<Box<InterfaceQueues>>, BindError> {
        let (underlay, interface) = (endpoint == InterfaceId::UNDERLAY, &attached.interface);
        let (most_shared, most_senders) = match mode {
            _ if !underlay => (0, usize::MAX),
            SocketMode::Copy => (SHARED_QUEUES, SHARED_QUEUES),
            SocketMode::ZeroCopy(_) => (usize::MAX, usize::MAX),
        };
        let mut links = Vec::new();
        for (index, worker) in self.iter().enumerate() {
            let own = attached.queues_of(index, self.len());
            let _visit = own.clone().next().and_then(|_| self.visit_node(index));
            let shared = own.clone().count().min(most_shared);
            let mut depth = FillDepth::new(MAX_DEPTH, shared);
            let mut sizes = RingSizes {
                fill_and_completion: MAX_DEPTH,
                receive: MAX_DEPTH,
                transmit: UNDERLAY_RING,
            };
            if let SocketMode::ZeroCopy(it) = mode {
                depth = FillDepth::fixed(it.queue_frames);
                sizes.fill_and_completion = it.queue_frames.next_power_of_two().max(MAX_DEPTH);
                sizes.receive = it.socket_ring;
            }
            // A socket on an RX-only queue cannot transmit.
            let senders = own.clone().filter(|it| *it < attached.tx_queues);
            let mut link = InterfaceQueues {
                senders: senders.count().min(most_senders),
                ..InterfaceQueues::via_upcall(endpoint)
            };
            for queue in own {
                let mut private = None;
                if link.queues.len() >= shared {
                    // Without locked memory to spare, a queue gets a few of the worker's frames.
                    depth = FillDepth::new(0, 1);
                    if !lacks_private_umems(&link) {
                        let bound = retry_while_busy(|| PrivateUmem::bind(interface, queue));
                        let error = bound.as_ref().err().and_then(io::Error::raw_os_error);
                        private = (!underlay || error != Some(libc::ENOBUFS)).then_some(bound);
                    }
                }
                let first = link.queues.first();
                let bind = || bind_one(&worker.umem, first, interface, queue, sizes, mode);
                let bound = match private {
                    Some(bound) => bound.map(|(xsk, depth, umem)| (xsk, depth, Some(umem))),
                    None => retry_while_busy(bind).map(|xsk| (xsk, depth, None)),
                };
                let (xsk, depth, private) = bound.map_err(|e| BindError(queue, e))?;
                link.queues.push(xsk);
                link.depths.push(depth);
                link.private.push(private);
            }
            links.push(Box::new(link));
        }
        Ok(links)
    }
}

/// Returns whether a further copy-mode queue of the underlay has not got its private UMEM.
pub(super) fn lacks_private_umems(link: &InterfaceQueues) -> bool {
    link.private.iter().skip(SHARED_QUEUES).any(Option::is_none)
}

/// Returns whether an interface's packets may span several frames.
pub(super) fn has_jumbo_mtu(interface: &str) -> bool {
    sys::mtu(interface).is_ok_and(|mtu| mtu > SINGLE_BUFFER_MTU)
}

/// Binds one of a worker's sockets. `first` is its first socket on the same interface.
fn bind_one(
    umem: &Umem,
    first: Option<&Xsk>,
    interface: &str,
    queue: u32,
    sizes: RingSizes,
    mode: SocketMode,
) -> io::Result<Xsk> {
    match (mode, first) {
        (SocketMode::ZeroCopy(_), Some(first)) => first.bind_sibling(interface, queue, sizes),
        (SocketMode::ZeroCopy(_), None) => Xsk::bind_zero_copy(umem, interface, queue, sizes),
        _ => Xsk::bind(umem, interface, queue, sizes),
    }
}

/// Binds a socket, retrying with exponential backoff. A closed socket keeps its queue (`EBUSY`) and
/// its locked memory (`ENOBUFS`) for a few milliseconds. The timeout is long, because an interface
/// that fails stays at tc.
fn retry_while_busy<T>(bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let mut wait = Duration::from_millis(16);
    loop {
        match bind() {
            Err(e)
                if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::ENOBUFS))
                    && wait < STARTUP_BUSY_TIMEOUT =>
            {
                thread::sleep(wait);
                wait *= 2;
            }
            result => return result,
        }
    }
}

/// Returns the first XSKMAP slot that is reserved for the interface `port`.
pub(super) fn first_xsk_slot(interface: InterfaceId) -> u32 {
    let pods_before = u32::from(interface.0).checked_sub(1);
    pods_before.map_or(0, |it| UNDERLAY_QUEUES + it * POD_QUEUES)
}
