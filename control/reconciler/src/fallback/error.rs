//! The error type of the kernel fallback.

use viaduct_netlink::KernelError;
use viaduct_nftables::UnsupportedName;

/// An error that prevents setting up the kernel fallback.
#[derive(Debug, thiserror::Error)]
pub enum FallbackError {
    /// A VXLAN device that another program created already uses the network's VNI and UDP port.
    /// That device's settings are incompatible with the settings that Viaduct needs.
    #[error(
        "cannot use VXLAN device {device}, which has VNI {vni} and port {port} already: {misfits}; \
         correct it, remove it (ip link delete {device}), or choose another VNI or port"
    )]
    IncompatibleDevice {
        /// The name of the other program's device.
        device: String,
        /// The network's VNI.
        vni: u32,
        /// The UDP port.
        port: u16,
        /// The mismatched settings, separated by semicolons.
        misfits: String,
    },
    /// An interface that Viaduct did not create already has the name intended for the VXLAN device.
    #[error(
        "cannot create VXLAN device {device}: another interface has this name; remove it, or set \
         kernel_fallback.device"
    )]
    NameTaken {
        /// The interface name.
        device: String,
    },
    /// The network's VXLAN UDP port is already in use, either by a process or by a VXLAN device
    /// that has different options.
    #[error(
        "cannot set up VXLAN device {device}: UDP port {port} is in use, so the kernel forwards \
         nothing between nodes; stop the program that uses it (ss -ulpn), remove any VXLAN device \
         with that port and different options (ip -details link show type vxlan), or change the \
         network's port on all nodes"
    )]
    PortTaken {
        /// The device's name.
        device: String,
        /// The UDP port.
        port: u16,
    },
    /// The underlay interface is new, and does not encrypt yet.
    #[error("cannot set up the VXLAN device before the underlay has the programs for encryption")]
    AwaitsEncryption,
    /// The underlay MTU is too small for a VXLAN device.
    #[error(
        "cannot set up VXLAN device {device}: the underlay's MTU leaves {mtu} bytes for pod \
         packets, and the minimum MTU is 68; set a larger MTU on the underlay"
    )]
    Mtu {
        /// The device's name.
        device: String,
        /// The underlay MTU minus the VXLAN overhead, in bytes.
        mtu: u32,
    },
    /// The underlay or a VXLAN device has a name that nftables cannot match.
    #[error("{0}; give the interface another name")]
    Name(#[from] UnsupportedName),
    /// A netlink request failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
}

impl FallbackError {
    /// Returns whether this error means that the configuration conflicts with the host's existing
    /// interfaces. If so, the agent must not start anything that could break the traffic on those
    /// interfaces.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(
            self,
            Self::IncompatibleDevice { .. } | Self::NameTaken { .. } | Self::Name(_)
        )
    }
}
