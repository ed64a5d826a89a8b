//! Binds AF_XDP sockets to an interface's queues, and assigns their XSKMAP slots.

use std::io;
use std::thread;
use std::time::Duration;

use viaduct_fib::PortId;

use super::{Router, RouterOptions, STARTUP_BUSY_TIMEOUT, WorkerPool};
use crate::error::{RouterError, describe_os_error};
use crate::frame::SINGLE_BUFFER_MTU;
use crate::sys::{self, Channels};
use crate::worker::PortQueues;
use crate::xsk::{FillDepth, MAX_DEPTH, RingSizes, Umem, Xsk};

/// The number of XSKMAP slots that are reserved for each interface.
pub(super) const QUEUES_PER_PORT: u32 = 64;
/// TX ring sizes for the underlay and for a pod.
pub(super) const UNDERLAY_RING: u32 = 2048;
const POD_RING: u32 = 512;

/// The mode in which to bind an interface's sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketMode {
    Copy,
    /// Copy mode, on queues that a zero-copy driver may still be releasing.
    CopyAfterZeroCopy,
    ZeroCopy,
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
    /// Returns whether the interface `port` is attached to the datapath, and its sockets still
    /// suit its number of queues and its MTU.
    pub fn queues_unchanged(&self, port: PortId) -> bool {
        let attached = self.attached(port);
        attached.is_some_and(|it| match sys::channels(&it.interface) {
            _ if it.mode.is_none() => true,
            _ if it
                .bound_with_jumbo_mtu
                .is_some_and(|was| was != has_jumbo_mtu(&it.interface)) =>
            {
                false
            }
            Ok(now) => (now.rx, now.tx) == (it.queues, it.tx_queues),
            // The interface is gone or does not report its queues. Neither is a queue change.
            Err(_) => true,
        })
    }
}

impl RouterOptions {
    /// Returns the interface's queue counts. Fails if the interface has more RX queues than the
    /// workers are allowed to serve.
    pub(super) fn checked_channels(
        &self,
        interface: &str,
        underlay: bool,
    ) -> Result<Channels, RouterError> {
        let doing = || format!("cannot bind to the queues of {interface}");
        let channels =
            sys::channels(interface).map_err(|e| RouterError::new(doing(), e.to_string()))?;
        let queues = channels.rx;
        let max_queues = self
            .max_queues
            .filter(|_| underlay)
            .unwrap_or(QUEUES_PER_PORT)
            .min(QUEUES_PER_PORT);
        if queues > max_queues {
            let why = format!(
                "it has {queues} receive queues but workers would serve at most {max_queues}; the \
                 rest would silently use the kernel fallback. Reduce them (ethtool -L \
                 {interface}) or raise underlay.queues"
            );
            return Err(RouterError::new(doing(), why));
        }
        Ok(channels)
    }
}

impl WorkerPool {
    /// Binds an AF_XDP socket to each RX queue of an interface, and returns the sockets grouped by
    /// the worker that owns them. Each worker that has no TX queue on the interface is assigned one
    /// other worker to transmit on its behalf. The assignment is fixed, which keeps each flow's
    /// packets in order.
    pub(super) fn bind(
        &self,
        port: PortId,
        interface: &str,
        channels: Channels,
        mode: SocketMode,
        busy_timeout: Duration,
    ) -> Result<Vec<Box<PortQueues>>, BindError> {
        let underlay = port == PortId::UNDERLAY;
        let timeout = match mode {
            SocketMode::CopyAfterZeroCopy => STARTUP_BUSY_TIMEOUT,
            _ => busy_timeout,
        };
        let mut links = Vec::new();
        let sending = channels.rx.min(channels.tx).max(1) as usize;
        for (index, worker) in self.iter().enumerate() {
            let own = (0..channels.rx).filter(|q| *q as usize % self.len() == index);
            // A socket on an RX-only queue cannot transmit.
            let senders = own.clone().filter(|q| *q < channels.tx).count();
            let mut depth = FillDepth::new(underlay, self.pod_share(), own.clone().count());
            let mut sizes = RingSizes {
                fill_and_completion: MAX_DEPTH,
                receive: MAX_DEPTH,
                transmit: if underlay { UNDERLAY_RING } else { POD_RING },
            };
            if mode == SocketMode::ZeroCopy {
                // The host's own traffic arrives in these frames too. A small RX ring leaves the
                // NIC half of them if the worker hangs.
                depth = depth.fixed();
                sizes.receive = 1 << (depth.guaranteed() / 2).max(1).ilog2();
            }
            let mut queues = Vec::new();
            for queue in own {
                let bind = || bind_one(&worker.umem, queues.first(), interface, queue, sizes, mode);
                let xsk = retry_while_busy(bind, timeout).map_err(|e| BindError(queue, e))?;
                queues.push(xsk);
            }
            links.push(Box::new(PortQueues {
                port,
                depths: vec![depth; queues.len()],
                queues,
                senders,
                tx_delegate: index % sending,
                uses_upcall: false,
            }));
        }
        Ok(links)
    }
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
        (SocketMode::ZeroCopy, Some(first)) => first.bind_sibling(interface, queue, sizes),
        (SocketMode::ZeroCopy, None) => Xsk::bind_zero_copy(umem, interface, queue, sizes),
        _ => Xsk::bind(umem, interface, queue, sizes),
    }
}

/// Binds a socket, retrying with exponential backoff. A closed socket keeps its queue (`EBUSY`) and
/// its locked memory (`ENOBUFS`) for a few milliseconds.
fn retry_while_busy(bind: impl Fn() -> io::Result<Xsk>, timeout: Duration) -> io::Result<Xsk> {
    let mut wait = Duration::from_millis(16);
    loop {
        match bind() {
            Err(e)
                if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::ENOBUFS))
                    && wait < timeout =>
            {
                thread::sleep(wait);
                wait *= 2;
            }
            result => return result,
        }
    }
}

/// Returns the first XSKMAP slot that is reserved for the interface `port`.
pub(super) fn first_xsk_slot(port: PortId) -> u32 {
    u32::from(port.0).saturating_mul(QUEUES_PER_PORT)
}
