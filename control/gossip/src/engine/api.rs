//! The gossip engine's options and events, and the snapshot that it provides of each node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::certificate::Certificate;
use crate::cipher::KeyRing;
use crate::datagram_error::DatagramError;
use crate::identifiers::ClaimKey;
use crate::node::ClaimAges;
use crate::record::{NameHash, NodeRecord, RecordError};
use crate::signature_cache::SignatureCache;
use crate::store::StoreError;
use crate::trust::TrustPolicy;
use crate::wire::Member;

/// The options for creating an [`Engine`](super::Engine).
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The cluster name. Nodes with different cluster names cannot communicate.
    pub cluster: String,
    /// This node's SWIM identity.
    pub member: Member,
    /// The timings of failure detection.
    pub detection: SwimTimings,
    /// The policy for trusting other nodes' keys.
    pub trust: TrustPolicy,
    /// This node's certificate, if the cluster has a CA.
    pub certificate: Option<Certificate>,
    /// The cluster keys that encrypt datagrams.
    pub keys: KeyRing,
    /// A signature cache shared with other engines in this process. `None` outside simulations.
    pub verified: Option<SignatureCache>,
    /// The seed for all randomness, including the cipher's session ID.
    pub seed: [u8; 32],
}

/// The timings of SWIM failure detection. If a field is `None`, its value is the default that the
/// memberlist library uses for a LAN cluster of the current size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SwimTimings {
    /// The interval between probes.
    pub probe_interval: Option<Duration>,
    /// How long to wait for the ack of a direct probe before probing through other members. This
    /// timeout must be shorter than the probe interval.
    pub probe_timeout: Option<Duration>,
    /// How long a member stays suspect before it is declared down.
    pub suspicion: Option<Duration>,
}

/// An event that the engine reports for logging, counting and persistence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GossipEvent {
    /// SWIM reports a member as up.
    Up(Member),
    /// SWIM reports a member as down.
    Down(Member),
    /// A node's signed record of its addresses and prefixes has changed.
    Record(NameHash),
    /// A datagram was dropped.
    DatagramDropped {
        /// The source address.
        from: SocketAddr,
        /// The reason for the drop.
        why: DatagramError,
    },
    /// A node's signed record of its prefixes or pods was rejected.
    RecordRejected {
        /// The node name in the record. Empty if the record cannot be decoded.
        node: String,
        /// The peer that sent the record. This peer is not necessarily the node that signed the
        /// record.
        from: SocketAddr,
        /// The reason for the rejection.
        why: StoreError,
    },
    /// Another live node uses the same name and key as this node, so this node stops announcing its
    /// own record.
    Yielded {
        /// The member that keeps the name.
        to: Member,
    },
    /// This node has given way to other nodes' conflicting prefix claims (prefixes advertised as a
    /// node's own). It has re-signed its own claims with these later timestamps, because the older
    /// claim wins a conflict.
    ClaimsYielded(BTreeMap<ClaimKey, u64>),
    /// This node's signed record of its addresses and prefixes could not be built.
    AnnounceFailed(RecordError),
}

/// A node's record and reachability. Each `Duration` is a point in the engine's monotonic time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSnapshot {
    /// The node's signed record of its addresses and prefixes. A large record is gossiped in
    /// several datagram-sized parts, which are merged here.
    pub record: Arc<NodeRecord>,
    /// The time at which the first datagram-sized part of the node's signed record of its addresses
    /// and prefixes was stored.
    pub since: Duration,
    /// Whether the node is reachable.
    pub answers: bool,
    /// The time at which the node became unreachable. `None` while it is reachable.
    pub silent_since: Option<Duration>,
    /// Whether the node is stale, that is, unreachable for [`STALE_AFTER`](crate::STALE_AFTER).
    pub overdue: bool,
    /// The source address of the node's datagrams.
    pub heard_from: Option<SocketAddr>,
    /// Whether the node must get no routes yet, because the local node has started without a
    /// history and does not know the node's rivals.
    pub is_pending: bool,
    /// The Unix timestamps of the node's prefix claims (prefixes advertised as a node's own), as
    /// used to resolve conflicts between claims.
    pub ages: ClaimAges,
}
