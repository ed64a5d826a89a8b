//! Reads the settings of a NIC on which its AF_XDP sockets depend.

use std::io;

use super::numa::parse_cpu_list;
use crate::sys::{self, Channels, DeviceDirectory};
use crate::xsk::NicRings;

/// The size of an RX ring whose driver does not report one.
const ASSUMED_RING: u32 = 1024;

/// Returns the queues to which sockets can bind.
///
/// While an XDP program is attached, such as the previous agent's, virtio_net adds a channel per
/// CPU for `XDP_TX` (`virtnet_xdp_set`). A socket on such a channel never transmits.
pub(super) fn usable_channels(interface: &str) -> io::Result<Channels> {
    let mut channels = sys::channels(interface)?;
    if sys::is_virtio(interface)
        && let Some(usable) = DeviceDirectory::of(interface).tx_queues()
    {
        channels.rx = channels.rx.min(usable);
        channels.tx = channels.tx.min(usable);
    }
    Ok(channels)
}

/// Returns the number of descriptors in each RX ring.
pub(super) fn ring_size(interface: &str) -> u32 {
    sys::rx_ring_size(interface).unwrap_or(ASSUMED_RING)
}

/// Returns whether busy polling can replace a NIC's interrupts. The kernel masks them between two
/// polls only if both of these attributes are set (Documentation/networking/napi.rst).
pub(super) fn defers_interrupts(interface: &str) -> bool {
    let directory = DeviceDirectory::of(interface);
    let is_set = |name| directory.read(name).is_some_and(|it| it.trim() != "0");
    is_set("napi_defer_hard_irqs") && is_set("gro_flush_timeout")
}

/// The settings of the underlay whose change needs new sockets.
///
/// A driver may change them when an XDP program attaches. They are therefore recorded after the
/// attachment, which would otherwise trigger the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WatchedSettings {
    pub(super) channels: Channels,
    /// The size of the RX rings, if zero-copy mode is wanted.
    pub(super) ring_size: Option<u32>,
}

/// The properties of the underlay NIC that are fixed when the workers start.
#[derive(Clone, Debug, Default)]
pub struct NicProperties {
    pub(super) rings: Option<NicRings>,
    /// The CPUs of the NIC's NUMA node.
    pub(super) local_cpus: Vec<usize>,
}

impl NicProperties {
    /// Reads them from an interface. Those that it lacks, or all if it is missing, stay unknown.
    pub fn read(interface: &str) -> Self {
        let rings = usable_channels(interface).ok().map(|it| NicRings {
            queues: it.rx,
            descriptors: ring_size(interface),
        });
        let directory = DeviceDirectory::of(interface);
        // A virtio device is a child of its PCI device.
        let lists = ["device/local_cpulist", "device/../local_cpulist"];
        let list = lists.into_iter().find_map(|it| directory.read(it));
        Self {
            rings,
            local_cpus: parse_cpu_list(&list.unwrap_or_default()),
        }
    }
}
