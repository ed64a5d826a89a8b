//! Binds AF_XDP sockets to an interface's queues, and assigns their XSKMAP slots.

use std::io;
use std::thread;
use std::time::Duration;

use viaduct_fib::PortId;

use super::Router;
use crate::error::{RouterError, describe_os_error};
use crate::sys::{self, Channels};
use crate::worker::PortQueues;
use crate::xsk::{FillDepth, MAX_DEPTH, RingSizes, Umem, Xsk, pod_share};

/// The number of XSKMAP slots that are reserved for each interface.
pub(super) const QUEUES_PER_PORT: u32 = 64;
/// TX ring sizes for the underlay and for a pod.
pub(super) const UNDERLAY_RING: u32 = 2048;
const POD_RING: u32 = 512;

impl Router {
    /// Returns whether the interface `port` is attached to the datapath, and its number of queues
    /// has not changed since attachment.
    pub fn queues_unchanged(&self, port: PortId) -> bool {
        let attached = self.attached(port);
        attached.is_some_and(|it| match sys::channels(&it.interface) {
            _ if it.mode.is_none() => true,
            Ok(now) => (now.rx, now.tx) == (it.queues, it.tx_queues),
            // The interface is gone or does not report its queues. Neither is a queue change.
            Err(_) => true,
        })
    }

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
            .options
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

    /// Binds an AF_XDP socket to each RX queue of an interface, and returns the sockets grouped by
    /// the worker that owns them. Each worker that has no TX queue on the interface is assigned one
    /// other worker to transmit on its behalf. The assignment is fixed, which keeps each flow's
    /// packets in order.
    pub(super) fn bind(
        &self,
        port: PortId,
        interface: &str,
        channels: Channels,
        underlay: bool,
    ) -> Result<Vec<Box<PortQueues>>, RouterError> {
        let sizes = RingSizes {
            fill_and_completion: MAX_DEPTH,
            receive: MAX_DEPTH,
            transmit: if underlay { UNDERLAY_RING } else { POD_RING },
        };
        let mut links = Vec::new();
        let sending = channels.rx.min(channels.tx).max(1) as usize;
        for (index, worker) in self.workers.iter().enumerate() {
            let own = (0..channels.rx).filter(|q| *q as usize % self.workers.len() == index);
            // A socket on an RX-only queue cannot transmit.
            let senders = own.clone().filter(|q| *q < channels.tx).count();
            let sockets = own.map(|queue| {
                bind_with_retry(&worker.umem, interface, queue, sizes, self.busy_timeout).map_err(
                    |e| {
                        RouterError::new(
                            format!("cannot bind AF_XDP to queue {queue} of {interface}"),
                            describe_os_error(&e, 0),
                        )
                    },
                )
            });
            let queues = sockets.collect::<Result<Vec<_>, _>>()?;
            links.push(Box::new(PortQueues {
                port,
                depths: vec![
                    FillDepth::new(
                        underlay,
                        pod_share(self.options.max_ports),
                        queues.len()
                    );
                    queues.len()
                ],
                queues,
                senders,
                tx_delegate: index % sending,
                uses_upcall: false,
            }));
        }
        Ok(links)
    }
}

/// Binds a socket, retrying on `EBUSY` with exponential backoff. A queue stays busy for a few
/// milliseconds after its previous socket closes.
fn bind_with_retry(
    umem: &Umem,
    interface: &str,
    queue: u32,
    sizes: RingSizes,
    timeout: Duration,
) -> io::Result<Xsk> {
    let mut wait = Duration::from_millis(16);
    loop {
        match Xsk::bind(umem, interface, queue, sizes) {
            Err(e) if e.raw_os_error() == Some(libc::EBUSY) && wait < timeout => {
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
