//! The configuration of gossip: peer discovery, trust and failure detection.

use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;

/// The default UDP port for gossip. IANA has not assigned this port, and it does not conflict with
/// other software that commonly runs on nodes. The ports of that software are listed in
/// docs/internals/gossip-protocol.md.
pub const DEFAULT_GOSSIP_PORT: u16 = 7950;

/// The `[gossip]` table: node discovery without an API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipConfig {
    /// The name of the cluster, which must follow the same syntax rules as a node name. Gossip
    /// ignores nodes that have a different cluster name.
    pub cluster: String,
    /// The absolute path of the file that holds the cluster's shared keys. Each key is written as
    /// 64 hexadecimal digits.
    pub key_file: PathBuf,
    /// The seed peers, each a host name or IP address with a UDP port.
    pub peers: Vec<(String, u16)>,
    /// The UDP port to listen on. Never 0.
    pub port: u16,
    /// The absolute path of the directory that stores this node's private key and SWIM incarnation
    /// number. The directory must survive a reboot.
    pub state: PathBuf,
    /// How node names are bound to public keys.
    pub trust: GossipTrust,
    /// The default list of prefixes that a node is allowed to announce. It applies to every node
    /// that has no list of its own in [`nodes`](Self::nodes). `None` if the configuration file
    /// omits this key.
    pub allowed_prefixes: Option<Vec<IpNet>>,
    /// The extra underlay addresses that any node is allowed to announce, besides its own gossip
    /// address. A node cannot announce an address that already belongs to another node.
    pub allowed_addresses: Vec<IpNet>,
    /// The `[[gossip.nodes]]` tables. Their names are unique.
    pub nodes: Vec<GossipNode>,
    /// The failure detection timers.
    pub detection: FailureDetectionConfig,
}

/// The method by which gossip binds a node's name to its public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipTrust {
    /// Trust on first use: the first public key that is seen for a node name is accepted. This is
    /// the least secure mode.
    Tofu,
    /// Every node's key is listed in [`GossipConfig::nodes`].
    Configured,
    /// Every node needs a certificate that the cluster's CA has signed.
    Ca {
        /// The CA's Ed25519 public key.
        key: [u8; 32],
        /// The absolute path of this node's certificate.
        certificate: PathBuf,
    },
    /// Every node has the CA's private key, and signs its own certificate.
    SharedCa {
        /// The absolute path of the CA's private key.
        key_file: PathBuf,
    },
}

/// A `[[gossip.nodes]]` table, which pins the key, prefixes or addresses of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipNode {
    /// The node's name.
    pub name: String,
    /// The node's Ed25519 public key. Always set with [`GossipTrust::Configured`].
    pub key: Option<[u8; 32]>,
    /// The prefixes that are reserved for this node, so that no other node is allowed to announce
    /// them. The prefixes have no host bits set. If `None`, nothing is reserved, and the node is
    /// allowed to announce prefixes that no other node has claimed.
    pub allowed_prefixes: Option<Vec<IpNet>>,
    /// The underlay addresses that only this node is allowed to announce. If `None`, no addresses
    /// are reserved for the node.
    pub allowed_addresses: Option<Vec<IpNet>>,
}

/// The timers of SWIM failure detection. A timer that is `None` gets a default that suits a LAN and
/// the size of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FailureDetectionConfig {
    /// The interval between probes, 50 ms to 60 s.
    pub probe_interval: Option<Duration>,
    /// How long to wait for a probe's reply before probing through other nodes. The value is
    /// between 50 ms and half the probe interval.
    pub probe_timeout: Option<Duration>,
    /// How long a node stays in the suspected state before it is declared unreachable. The value is
    /// between 50 ms and 10 min.
    pub suspicion: Option<Duration>,
}
