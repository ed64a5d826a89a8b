//! The `[encryption]` table.

use std::net::IpAddr;
use std::path::PathBuf;

/// The default WireGuard UDP port. It avoids 51820, which a VPN on the host may use.
pub const DEFAULT_ENCRYPTION_PORT: u16 = 7960;

/// The VNI of the placeholder network in which a node's gossip record holds its WireGuard key.
pub const WIREGUARD_KEY_VNI: u32 = 0xff_fffe;

/// The `[encryption]` table: WireGuard between the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptionConfig {
    /// The handling of nodes that have no key.
    pub mode: EncryptionMode,
    /// The WireGuard implementation.
    pub engine: EncryptionEngine,
    /// The UDP port, which is the same on all nodes. It is below 65535.
    pub port: u16,
    /// The absolute path of the directory for this node's private key.
    pub state: PathBuf,
    /// The port numbers that count as hostPorts on all nodes.
    pub host_ports: Vec<u16>,
    /// The configured public keys, each with the VTEP address of its node.
    pub peers: Vec<(IpAddr, [u8; 32])>,
}

impl EncryptionConfig {
    /// Returns the UDP port of the kernel's WireGuard device.
    pub const fn kernel_port(&self) -> u16 {
        match self.engine {
            EncryptionEngine::Workers => self.port + 1,
            EncryptionEngine::Kernel => self.port,
        }
    }
}

/// The handling of nodes that have no WireGuard key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EncryptionMode {
    /// No pod traffic is sent to them, and no plaintext is accepted.
    #[default]
    Required,
    /// Pod traffic to them is plaintext, and plaintext is accepted from every node.
    Optional,
}

/// The WireGuard implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EncryptionEngine {
    /// The agent's threads, with the kernel's WireGuard as a standby if there is one.
    #[default]
    Workers,
    /// The kernel's WireGuard alone.
    Kernel,
}
