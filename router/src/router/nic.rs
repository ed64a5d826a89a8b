//! Reads the settings of a NIC on which its AF_XDP sockets depend.

use std::io;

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
}

impl NicProperties {
    /// Reads them from an interface. Those that it lacks, or all if it is missing, stay unknown.
    pub fn read(interface: &str) -> Self {
        let rings = usable_channels(interface).ok().map(|it| NicRings {
            queues: it.rx,
            descriptors: ring_size(interface),
        });
        Self { rings }
    }
}
