//! Reads the settings of a NIC on which its AF_XDP sockets depend.

use std::io;

use crate::sys::{self, Channels, DeviceDirectory};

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

/// The settings of the underlay whose change needs new sockets.
///
/// A driver may change them when an XDP program attaches. They are therefore recorded after the
/// attachment, which would otherwise trigger the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WatchedSettings {
    pub(super) channels: Channels,
}

/// The properties of the underlay NIC that are fixed when the workers start.
#[derive(Clone, Debug, Default)]
pub struct NicProperties {}

impl NicProperties {
    /// Reads them from an interface. Those that it lacks, or all if it is missing, stay unknown.
    pub fn read(_interface: &str) -> Self {
        Self {}
    }
}
