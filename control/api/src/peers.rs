//! The reply to `viaduct peers`: the nodes that this node knows, and the state of gossip with them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::encryption::PeerEncryption;
use crate::problem::Problem;
use crate::routes::Rejection;

/// The reply to `viaduct peers`. It lists the known nodes, and also reports the announcements and
/// gossip messages that this node rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peers {
    /// Where the list of nodes comes from.
    pub source: PeerSource,
    /// The known nodes, including this one.
    pub peers: Vec<Peer>,
    /// The gossip problems between this node and others.
    pub problems: Vec<Problem>,
    /// The peers that this node contacts to join the cluster.
    pub configured: Vec<ConfiguredPeer>,
    /// The routes and pods that were configured or announced, but rejected.
    pub rejected: Vec<Rejection>,
    /// The number of gossip datagrams rejected since the agent started, by reason.
    pub rejected_datagrams: BTreeMap<String, u64>,
    /// The number of gossip records rejected since the agent started, by reason.
    pub rejected_records: BTreeMap<String, u64>,
    /// A one-sentence description of each reason in `rejected_datagrams` and `rejected_records`.
    pub descriptions: BTreeMap<String, String>,
    /// The gossip address of another node that has the same name as this node. It is set only if
    /// this node has stopped announcing itself because of that name conflict.
    pub yielded_to: Option<String>,
}

/// Where a node's list of peers comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerSource {
    /// The gossip membership.
    Gossip,
    /// The list is derived from the node's routes, because the node does not use gossip.
    Routes,
    /// A source that only another version of Viaduct knows.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A node of the cluster, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// The node's name, or its VTEP address if the name is not known.
    pub node: String,
    /// Whether the node is reachable.
    pub state: PeerState,
    /// The node's gossip address and port. If gossip is off, this is the node's underlay address.
    /// `None` if the address is unknown, for example because the node has left the cluster.
    pub address: Option<String>,
    /// The node's prefixes, in CIDR notation.
    pub prefixes: Vec<String>,
    /// The seconds since gossip discovered the node. `None` without gossip.
    pub age_s: Option<u64>,
    /// Whether the local node uses a route that this peer announced. Always `true` if gossip is
    /// off.
    pub used: bool,
    /// The encryption of the traffic to the node. `None` if encryption is off, or if there is no
    /// route to the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<PeerEncryption>,
    /// The fields that depend on whether the peer is known from gossip or from routes. `None` if
    /// gossip is off and the peer is not in the `Unreachable` state.
    #[serde(flatten)]
    pub details: Option<PeerDetails>,
}

impl Peer {
    /// Returns the reason why the peer is unreachable, or a remark that its gossip protocol version
    /// is outdated. Returns `None` if neither applies.
    pub fn reason(&self) -> Option<&str> {
        match self.details.as_ref()? {
            PeerDetails::Gossip { reason, .. } => reason.as_deref(),
            PeerDetails::Unresolved { reason, .. } => Some(reason),
        }
    }

    /// Returns the suggested fix, if a route to the node is unresolved.
    pub fn fix(&self) -> Option<&str> {
        match self.details.as_ref()? {
            PeerDetails::Gossip { .. } => None,
            PeerDetails::Unresolved { fix, .. } => fix.as_deref(),
        }
    }
}

/// The fields of a [`Peer`] that depend on whether it is known from gossip or from routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PeerDetails {
    /// The node is known from its gossip record.
    Gossip {
        /// A number that increases with each start of the node's agent.
        incarnation: u64,
        /// The version of the node's gossip record. It increases each time the record changes
        /// during one run of the node's agent.
        change: u64,
        /// A remark, if the node speaks an old version of the gossip protocol.
        reason: Option<String>,
    },
    /// The node is known only from routes, and one of them is unresolved.
    Unresolved {
        /// The reason why the route is unresolved.
        reason: String,
        /// The suggested fix, if one is known.
        fix: Option<String>,
    },
}

/// The state of a node, according to gossip or, without gossip, according to the routes to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerState {
    /// The node is the one that sent this reply.
    #[serde(rename = "this node")]
    ThisNode,
    /// The node responds to gossip.
    Alive,
    /// The node does not respond to gossip.
    Unresponsive,
    /// The node does not respond to gossip. In addition, a gossip record with the same node name
    /// but a different key was rejected.
    #[serde(rename = "key changed")]
    KeyChanged,
    /// The node has left the cluster.
    Gone,
    /// The node was removed with `viaduct forget`.
    Forgotten,
    /// Gossip is off, and all routes to the node are resolved.
    Routed,
    /// Gossip is off, and a route to the node is unresolved.
    Unreachable,
    /// A state that only another version of Viaduct knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl PeerState {
    /// Returns the state's name in JSON, in text output and in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ThisNode => "this node",
            Self::Alive => "answers",
            Self::Unresponsive => "silent",
            Self::KeyChanged => "key changed",
            Self::Gone => "gone",
            Self::Forgotten => "forgotten",
            Self::Routed => "routed",
            Self::Unreachable => "unreachable",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for PeerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A gossip peer that this node contacts to join the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfiguredPeer {
    /// The peer's host name or IP address, and its UDP port.
    pub peer: String,
    /// The addresses and ports at which the peer is probed. Empty until its name resolves.
    pub addresses: Vec<String>,
    /// The seconds since the last datagram from the peer. `None` if it has never responded.
    pub last_received_s: Option<u64>,
    /// The seconds since this node started probing the peer.
    pub probed_for_s: u64,
    /// The last DNS or send error, if any.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn peer_details_keep_their_fields_in_a_round_trip() {
        for details in [
            json!({}),
            json!({ "incarnation": 1, "change": 2, "reason": null }),
            json!({ "reason": "no route", "fix": "add one" }),
        ] {
            let mut wire = serde_json::to_value(Peer::default()).expect("JSON");
            for (key, value) in details.as_object().expect("an object") {
                wire[key] = value.clone();
            }
            let peer: Peer = serde_json::from_value(wire.clone()).expect("a peer");
            assert_eq!(serde_json::to_value(peer).expect("JSON"), wire);
        }
    }
}
