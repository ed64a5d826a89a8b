//! The encryption settings that a node publishes by gossip and on its Node.

use viaduct_wireguard::PublicKey;

/// The information that other nodes need to encrypt their packets for this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Advertisement {
    pub(crate) key: PublicKey,
    /// The hostPorts without a Pod object, in the format of `encryption/host_ports.rs`.
    pub(crate) host_ports: Vec<String>,
}
