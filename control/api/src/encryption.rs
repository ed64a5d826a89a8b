//! The state of the encryption between nodes, in the replies to `status` and `peers`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A node's encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Encryption {
    /// Whether plaintext is dropped.
    pub required: bool,
    /// The configured implementation: `workers` or `kernel`.
    pub engine: String,
    /// Whether pod traffic between nodes continues if the agent stops, which needs the kernel's
    /// WireGuard.
    pub survives_agent: bool,
    /// The WireGuard UDP port.
    pub port: u16,
    /// The node's public key, in Base64.
    pub public_key: String,
    /// The number of other nodes that have a key.
    pub peers: usize,
    /// The number of other nodes that have no usable key.
    pub peers_without_key: usize,
    /// The packets since the agent started, by outcome: `encrypted` and `decrypted` by the workers,
    /// passed `to-kernel` for encryption, and sent as `plaintext`.
    pub packets: BTreeMap<String, u64>,
    /// The packets that each worker has encrypted or decrypted.
    pub worker_packets: Vec<u64>,
    /// The packets dropped since the agent started, by reason.
    pub drops: BTreeMap<String, u64>,
}

/// The encryption of the traffic to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerEncryption {
    /// The state of the session.
    pub state: SessionState,
    /// The node's public key, in Base64, or `None` if it has no usable key.
    pub public_key: Option<String>,
    /// The seconds since the last handshake, or `None` if there is no session.
    pub handshake_age_s: Option<u64>,
    /// The bytes of WireGuard messages received from the node.
    pub rx_bytes: u64,
    /// The bytes of WireGuard messages sent to the node.
    pub tx_bytes: u64,
}

/// The state of the WireGuard session with a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SessionState {
    /// There is a session.
    Established,
    /// There is no session, and the next packet starts one.
    Idle,
    /// Packets wait, because the node does not complete the handshake.
    NoHandshake,
    /// The node has no usable key.
    NoKey,
    /// A state that only another version of Viaduct knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl SessionState {
    /// Returns the state's name, as in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Established => "established",
            Self::Idle => "idle",
            Self::NoHandshake => "no-handshake",
            Self::NoKey => "no-key",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for SessionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The reply to `rotate-wireguard-key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RotatedKey {
    /// The node's new public key, in Base64.
    pub public_key: String,
}
