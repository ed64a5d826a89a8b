//! Requests zero-copy mode for the underlay's AF_XDP sockets, and falls back to copy mode.

use std::io;

use viaduct_fib::InterfaceId;

use super::WorkerPool;
use super::attached::AttachedInterface;
use super::xsk_binding::{SocketMode, has_jumbo_mtu};
use crate::error::RouterError;
use crate::frame::SINGLE_BUFFER_MTU;
use crate::netlink::generic;
use crate::sys::{self};
use crate::worker::InterfaceQueues;
use crate::xsk::{FillDepth, MAX_DEPTH};

/// The fewest frames for a zero-copy queue. Drivers take frames from the fill ring in bulk.
const MIN_QUEUE_FRAMES: u32 = 256;

// From Linux `include/uapi/linux/netdev.h`.
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_XDP_ACT_XSK_ZEROCOPY: u64 = 8;

/// Returns `false` if an interface's driver is known to have no zero-copy mode. Drivers report that
/// since Linux 6.3.
pub fn may_support_zero_copy(interface: &str) -> bool {
    match xdp_features(interface) {
        Ok(features) => features & NETDEV_XDP_ACT_XSK_ZEROCOPY != 0,
        Err(_) => !sys::is_veth(interface),
    }
}

fn xdp_features(interface: &str) -> io::Result<u64> {
    let ifindex = nix::net::if_::if_nametoindex(interface)?;
    let family = generic::family_id(c"netdev")?;
    let device = generic::nla(NETDEV_A_DEV_IFINDEX, &ifindex.to_ne_bytes());
    let request = generic::request(family, NETDEV_CMD_DEV_GET, &[device]);
    generic::query(request, NETDEV_A_DEV_XDP_FEATURES).map(u64::from_ne_bytes)
}

impl WorkerPool {
    /// Binds the underlay's sockets in zero-copy mode if the driver grants it for every queue, and
    /// otherwise in copy mode. Records the reason for copy mode in `attached`.
    pub(super) fn bind_zero_copy_or_copy(
        &self,
        attached: &mut AttachedInterface,
    ) -> Result<Vec<Box<InterfaceQueues>>, RouterError> {
        let jumbo = has_jumbo_mtu(&attached.interface);
        attached.bound_with_jumbo_mtu = Some(jumbo);
        let wanted = attached.clone();
        let interface = &wanted.interface;
        let bind = |mode| self.bind(InterfaceId::UNDERLAY, &wanted, mode);
        let queues = (wanted.queues as usize).div_ceil(self.len());
        let frames = FillDepth::new(MAX_DEPTH, queues).guaranteed();
        attached.not_zero_copy = Some(if jumbo {
            // If the RX ring fills up within a multi-buffer packet, `xsk_rcv_zc` (net/xdp/xsk.c)
            // leaves the packet unterminated, and reuses a frame that it has already delivered.
            format!("its MTU is above {SINGLE_BUFFER_MTU}")
        } else if frames < MIN_QUEUE_FRAMES {
            format!(
                "a worker has too few frames for {queues} zero-copy queues; raise workers.count, \
                 or reduce the queues (ethtool -L {interface})"
            )
        } else {
            match bind(SocketMode::ZeroCopy) {
                Ok(links) => return Ok(links),
                Err(e) => match e.1.raw_os_error() {
                    // The attachment is retried. Copy mode would outlast the cause.
                    Some(libc::EBUSY) => return Err(e.describe(interface)),
                    Some(libc::ENOBUFS) => {
                        "zero-copy needs twice the locked memory (ulimit -l)".to_owned()
                    }
                    _ => format!("its driver refused zero-copy mode: {}", e.1),
                },
            }
        });
        bind(SocketMode::Copy).map_err(|e| e.describe(interface))
    }
}
