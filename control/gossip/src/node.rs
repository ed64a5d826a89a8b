//! The view of each node that gossip publishes, from which the control plane derives routes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::record::NodeRecord;

/// How long a node must be unreachable before it is declared stale. A stale node keeps its name and
/// prefixes, but is neither probed often nor asked for ballots.
pub const STALE_AFTER: Duration = Duration::from_secs(60);

/// The Unix timestamps of a node's prefix claims (prefixes advertised as a node's own), by VNI and
/// prefix. These timestamps decide which claim wins a conflict.
pub type ClaimAges = BTreeMap<(u32, IpNet), u64>;

/// The reason why the local node announces nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// The node has left the cluster.
    Left,
    /// The node has given up its name to a machine that has the same key.
    Yielded,
}

impl Exclusion {
    /// Returns the reason as a sentence.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Left => "this node has left the cluster",
            Self::Yielded => "another node has the same name as this one",
        }
    }
}

/// A cluster node's record and reachability, as seen by the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct GossipNodeState {
    /// The node's signed record of its addresses and prefixes. A large record is gossiped in
    /// several datagram-sized parts, which are merged here.
    pub record: Arc<NodeRecord>,
    /// The time at which the local node stored the first datagram-sized part of this node's signed
    /// record of its addresses and prefixes.
    pub since: Instant,
    /// Whether the node is reachable. Always true for the local node.
    pub answers: bool,
    /// The time at which the node became unreachable. `None` while it is reachable.
    pub silent_since: Option<Instant>,
    /// Whether the node is stale, which means that it has been unreachable for at least
    /// [`STALE_AFTER`]. Watchers are notified when this flag changes.
    pub overdue: bool,
    /// Whether this is the local node, and it is still waiting for its peers' records.
    pub is_joining: bool,
    /// Set if this is the local node, and it announces nothing.
    pub exclusion: Option<Exclusion>,
    /// The source address of the datagrams that name this node as their sender. If such datagrams
    /// come from several addresses, the address in the node's signed record of its addresses and
    /// prefixes is preferred, so that another member cannot override it by impersonating the node.
    pub heard_from: Option<SocketAddr>,
    /// Whether the node must get no routes yet, because the local node has started without a
    /// history and does not know the node's rivals.
    pub is_pending: bool,
    /// The timestamps of the node's prefix claims (prefixes advertised as a node's own), as used to
    /// resolve conflicts. Each timestamp is bounded according to the time at which the local node
    /// first saw the claim.
    pub ages: Arc<ClaimAges>,
}

/// All nodes that have a record, including the local node, by name.
pub type GossipNodes = BTreeMap<String, Arc<GossipNodeState>>;
