//! Requests zero-copy mode for the underlay's AF_XDP sockets, and falls back to copy mode.

use std::io;

use viaduct_fib::InterfaceId;

use super::Router;
use super::attached::AttachedInterface;
use super::nic::ring_size;
use super::xsk_binding::{SocketMode, has_jumbo_mtu};
use crate::error::RouterError;
use crate::frame::SINGLE_BUFFER_MTU;
use crate::netlink::generic;
use crate::sys::{self, Channels};
use crate::worker::InterfaceQueues;
use crate::xsk::{NicRings, ZERO_COPY_BUDGET};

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

impl Router {
    /// Binds the underlay's sockets in zero-copy mode if the driver grants it for every queue, and
    /// otherwise in copy mode. Records the reason for copy mode in `attached`.
    pub(super) fn bind_zero_copy_or_copy(
        &self,
        attached: &mut AttachedInterface,
        channels: Channels,
    ) -> Result<Vec<Box<InterfaceQueues>>, RouterError> {
        let jumbo = has_jumbo_mtu(&attached.interface);
        attached.bound_with_jumbo_mtu = Some(jumbo);
        let wanted = attached.clone();
        let interface = &wanted.interface;
        let bind = |mode| self.workers.bind(InterfaceId::UNDERLAY, &wanted, mode);
        let workers = self.workers.len();
        let rings = NicRings {
            queues: channels.rx,
            descriptors: ring_size(interface),
        };
        let sizes = rings.sizes(workers);
        attached.not_zero_copy = Some(if jumbo {
            // If the RX ring fills up within a multi-buffer packet, `xsk_rcv_zc` (net/xdp/xsk.c)
            // leaves the packet unterminated, and reuses a frame that it has already delivered.
            format!("zero-copy needs an MTU of at most {SINGLE_BUFFER_MTU}")
        } else if !sizes.fits_budget() {
            describe_excess(interface, rings, channels.are_combined, workers)
        } else if sizes.umem_frames > self.options.frames() {
            "zero-copy needs more frames for its current queues: restart the agent".to_owned()
        } else {
            match bind(SocketMode::ZeroCopy(sizes)) {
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

/// Describes rings that exceed the budget, with the commands that would make them fit. The kernel
/// removes no queue that has a socket, so the agent must stop first.
fn describe_excess(interface: &str, rings: NicRings, are_combined: bool, workers: usize) -> String {
    let NicRings {
        queues,
        descriptors,
    } = rings.shrunk_to_fit(workers);
    let mut commands = Vec::new();
    if queues < rings.queues {
        commands.push(if are_combined {
            format!("ethtool -L {interface} combined {queues}")
        } else {
            format!("ethtool -L {interface} rx {queues} tx {queues}")
        });
    }
    if descriptors < rings.descriptors {
        commands.push(format!("ethtool -G {interface} rx {descriptors}"));
    }
    format!(
        "zero-copy needs {} MiB per worker, and its budget is {}: stop the agent and run `{}`",
        rings.sizes(workers).bytes.div_ceil(1 << 20),
        ZERO_COPY_BUDGET >> 20,
        commands.join(" && ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excess_names_the_commands_that_remove_it() {
        for (queues, descriptors, are_combined, commands) in [
            (64, 2048, true, "-L eth0 combined 30"),
            (64, 2048, false, "-L eth0 rx 30 tx 30"),
            (2, 65_536, true, "-G eth0 rx 32768"),
            (
                4,
                65_536,
                true,
                "-L eth0 combined 2 && ethtool -G eth0 rx 32768",
            ),
        ] {
            let rings = NicRings {
                queues,
                descriptors,
            };
            let text = describe_excess("eth0", rings, are_combined, 2);
            assert!(text.ends_with(&format!("`ethtool {commands}`")), "{text}");
        }
    }
}
