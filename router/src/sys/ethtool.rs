//! Ethtool ioctls: a device's queues, driver and offloads.

use std::fmt;
use std::io;
use std::os::fd::AsRawFd;

use super::{check, interface_request, ioctl_socket};

/// Runs an ethtool command on an interface.
///
/// # Safety
///
/// `T` must have the kernel's layout for the command in its first field.
unsafe fn ethtool<T>(interface: &str, mut command: T) -> io::Result<T> {
    let fd = ioctl_socket()?;
    let mut request = interface_request(interface);
    request.ifr_ifru.ifru_data = (&raw mut command).cast();
    // SAFETY: the request points to `command`, whose layout the caller guarantees.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) })?;
    Ok(command)
}

/// The numbers of receive and transmit queues of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Channels {
    pub(crate) rx: u32,
    pub(crate) tx: u32,
    /// Whether the driver counts them as combined channels.
    pub(crate) are_combined: bool,
}

/// Returns a device's current queue counts, like `ethtool -l`.
pub(crate) fn channels(interface: &str) -> io::Result<Channels> {
    const ETHTOOL_GCHANNELS: u32 = 0x3c;
    /// `struct ethtool_channels` of `include/uapi/linux/ethtool.h`.
    #[repr(C)]
    #[derive(Default)]
    struct EthtoolChannels {
        cmd: u32,
        max: [u32; 4],
        rx: u32,
        tx: u32,
        other: u32,
        combined: u32,
    }
    let command = EthtoolChannels {
        cmd: ETHTOOL_GCHANNELS,
        ..EthtoolChannels::default()
    };
    // SAFETY: this is the layout of `struct ethtool_channels`.
    match unsafe { ethtool(interface, command) } {
        Ok(channels) => Ok(Channels {
            rx: (channels.rx + channels.combined).max(1),
            tx: (channels.tx + channels.combined).max(1),
            are_combined: channels.combined > 0,
        }),
        // A device without channels has one queue.
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(Channels {
            rx: 1,
            tx: 1,
            are_combined: false,
        }),
        Err(e) => Err(e),
    }
}

/// Returns the number of descriptors in each RX ring, like `ethtool -g`, if the driver reports it.
pub(crate) fn rx_ring_size(interface: &str) -> Option<u32> {
    const ETHTOOL_GRINGPARAM: u32 = 0x10;
    // SAFETY: `struct ethtool_ringparam` is the command, four maximums and four current sizes.
    let rings = unsafe { ethtool(interface, [ETHTOOL_GRINGPARAM, 0, 0, 0, 0, 0, 0, 0, 0]) };
    let [.., rx, _mini, _jumbo, _tx] = rings.ok()?;
    (rx > 0).then_some(rx)
}

/// The driver name and queue count of a network device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceDriverInfo {
    /// The name of the driver.
    pub driver: String,
    /// The number of receive queues.
    pub queues: u32,
}

/// Returns the driver and queue count of a device in this thread's network namespace. Returns
/// `None` if the device does not exist or reports no driver.
pub fn device_driver_info(interface: &str) -> Option<DeviceDriverInfo> {
    let driver = driver(interface)?;
    let queues = channels(interface).ok()?.rx;
    Some(DeviceDriverInfo { driver, queues })
}

/// Returns whether a device's driver is `veth`.
pub(crate) fn is_veth(interface: &str) -> bool {
    driver(interface).is_some_and(|it| it == "veth")
}

/// Returns whether a device's driver is `virtio_net`.
pub(crate) fn is_virtio(interface: &str) -> bool {
    driver(interface).is_some_and(|it| it == "virtio_net")
}

/// Returns the name of a device's driver, like `ethtool -i`.
fn driver(interface: &str) -> Option<String> {
    const ETHTOOL_GDRVINFO: u32 = 3;
    /// `struct ethtool_drvinfo` of `include/uapi/linux/ethtool.h`: 196 bytes.
    #[repr(C)]
    struct EthtoolDrvinfo {
        cmd: u32,
        driver: [u8; 32],
        rest: [u32; 40],
    }
    let command = EthtoolDrvinfo {
        cmd: ETHTOOL_GDRVINFO,
        driver: [0; 32],
        rest: [0; 40],
    };
    // SAFETY: this is the layout of `struct ethtool_drvinfo`.
    let info = unsafe { ethtool(interface, command) }.ok()?;
    let name = info.driver.split(|byte| *byte == 0).next()?;
    Some(String::from_utf8_lossy(name).into_owned())
}

/// A receive offload that changes frames before XDP or the kernel's stack sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offload {
    /// Large receive offload: the device coalesces a flow's packets.
    Lro,
    /// The device strips VLAN tags and reports them as metadata.
    RxVlan,
}

impl fmt::Display for Offload {
    /// Writes the feature's ethtool(8) name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lro => "large-receive-offload",
            Self::RxVlan => "rx-vlan-offload",
        })
    }
}

/// Returns whether a device strips VLAN tags, and cannot stop (`rx-vlan-offload: on [fixed]`).
pub(crate) fn always_strips_vlan_tags(interface: &str) -> bool {
    const ETHTOOL_GFEATURES: u32 = 0x3a;
    // SAFETY: this is the layout of `struct ethtool_gfeatures` with one block, as its size says.
    let features = unsafe { ethtool(interface, [ETHTOOL_GFEATURES, 1, 0, 0, 0, 0]) };
    features.is_ok_and(has_fixed_rx_vlan)
}

/// Returns whether an `ETHTOOL_GFEATURES` reply with one block has `rxvlan` fixed on.
const fn has_fixed_rx_vlan(reply: [u32; 6]) -> bool {
    const NETIF_F_HW_VLAN_CTAG_RX: u32 = 1 << 8;
    let [_, _, changeable, _, active, _] = reply;
    active & !changeable & NETIF_F_HW_VLAN_CTAG_RX != 0
}

/// Makes a device write VLAN tags into the frames that it sends. Generic XDP at a veth's other end
/// cannot see an offloaded tag.
///
/// # Errors
/// Returns the ioctl's error.
pub fn disable_tx_vlan_offload(interface: &str) -> io::Result<()> {
    const ETHTOOL_GSTRINGS: u32 = 0x1b;
    const ETHTOOL_SFEATURES: u32 = 0x3b;
    const ETH_SS_FEATURES: u32 = 4;
    const NAMES: [&[u8]; 2] = [b"tx-vlan-hw-insert\0", b"tx-vlan-stag-hw-insert\0"];
    const MAX_FEATURES: usize = 256;
    /// `struct ethtool_gstrings` or `struct ethtool_sfeatures`: a header and an array.
    #[repr(C)]
    struct Command<H, T>(H, [T; MAX_FEATURES]);
    // The features' bits differ between kernels.
    let query = Command(
        [ETHTOOL_GSTRINGS, ETH_SS_FEATURES, 0],
        [[0u8; 32]; MAX_FEATURES],
    );
    // SAFETY: the kernel writes one name for each bit of `netdev_features_t`, which has 64.
    let Command([.., count], names) = unsafe { ethtool(interface, query) }?;
    let mut change = Command(
        [ETHTOOL_SFEATURES, count.div_ceil(32)],
        [[0u32; 2]; MAX_FEATURES],
    );
    for (bit, name) in names.iter().enumerate() {
        let [mask, _value] = &mut change.1[bit / 32];
        *mask |= u32::from(NAMES.iter().any(|it| name.starts_with(it))) << (bit % 32);
    }
    // SAFETY: the kernel reads as many blocks as the header says.
    unsafe { ethtool(interface, change) }.map(drop)
}

/// Turns an offload on or off, like `ethtool -K`. Returns whether the offload was on before the
/// call. An unsupported offload counts as off.
pub(crate) fn set_offload(interface: &str, offload: Offload, on: bool) -> io::Result<bool> {
    /// The commands that get and set a device's flags (`include/uapi/linux/ethtool.h`).
    const GET: u32 = 0x25;
    const SET: u32 = 0x26;
    const LRO: u32 = 1 << 15;
    const RX_VLAN: u32 = 1 << 8;
    /// `struct ethtool_value` of `include/uapi/linux/ethtool.h`.
    #[repr(C)]
    struct EthtoolValue {
        cmd: u32,
        data: u32,
    }
    let bit = match offload {
        Offload::Lro => LRO,
        Offload::RxVlan => RX_VLAN,
    };
    // SAFETY: all of these commands take a `struct ethtool_value`.
    let run = |cmd, data| unsafe { ethtool(interface, EthtoolValue { cmd, data }) };
    let current = match run(GET, 0) {
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => return Ok(false),
        now => now?.data,
    };
    let was = current & bit != 0;
    if was != on {
        let data = if on { current | bit } else { current & !bit };
        run(SET, data)?;
    }
    Ok(was)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_and_unchangeable_rxvlan_is_fixed_on() {
        const RX: u32 = 0x100;
        for (state, available, requested, active, expected) in [
            ("on [fixed]", !RX, 0, RX, true),
            ("on", RX, RX, u32::MAX, false),
            ("off", RX, 0, !RX, false),
            ("off [fixed]", 0, RX, !RX, false),
        ] {
            let reply = [0x3a, 2, available, requested, active, 0];
            assert_eq!(has_fixed_rx_vlan(reply), expected, "{state}");
        }
    }
}
