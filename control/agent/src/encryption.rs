//! The effects of encryption on the reconciler and the kernel fallback. The encryption itself
//! happens on the underlay interface, behind both.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The properties of the encryption between nodes.
#[derive(Clone, Debug)]
pub struct EncryptionOptions {
    /// The WireGuard UDP port.
    pub port: u16,
    /// The port of the kernel's standby device, if there is one. The host's firewall sees it.
    pub standby_port: Option<u16>,
    /// The bytes that encryption adds to a VXLAN packet.
    pub overhead: u16,
    /// Whether plaintext is forbidden.
    pub required: bool,
    /// The interface on which packets are encrypted. No VXLAN is sent through any other, such as an
    /// underlay that has just been recreated.
    pub interface: EncryptingInterface,
}

/// The ifindex of the interface that has the encryption programs, or 0. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct EncryptingInterface(Arc<AtomicU32>);

impl EncryptingInterface {
    /// Records the interface's ifindex, or 0 if no interface has the programs.
    pub fn set(&self, index: u32) {
        self.0.store(index, Ordering::Release);
    }

    pub(crate) fn is(&self, index: u32) -> bool {
        self.0.load(Ordering::Acquire) == index
    }
}
