//! Identifies the nodes that speak the obsolete version 1 of the gossip protocol, which cannot join
//! this cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::Engine;
use crate::certificate::is_valid_node_name;
use crate::record::RecordContent;
use crate::wire::{GossipMessage, Member};

/// The maximum number of remote nodes that this node remembers as senders of datagrams in the
/// obsolete version 1 of the gossip protocol. Further senders are not recorded until an entry
/// expires.
const MAX_SENDERS: usize = 256;
/// How long a node that speaks the obsolete version 1 of the gossip protocol is still reported as
/// outdated after its last datagram arrives. Such a node probes its configured peers every 30
/// seconds.
const REPORTED_FOR: Duration = Duration::from_secs(120);

/// A node that speaks the obsolete version 1 of the gossip protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutdatedNode {
    /// The node's name, if known from a record or an authenticated datagram.
    pub node: Option<String>,
    /// The node's gossip address.
    pub address: SocketAddr,
}

/// The nodes that have sent datagrams in the obsolete version 1 of the gossip protocol, by source
/// IP. Each entry includes the time of the node's last such datagram.
#[derive(Default)]
pub(super) struct V1Senders(BTreeMap<IpAddr, (OutdatedNode, Duration)>);

/// Returns the sender's node name from a `Hello`, `Welcome` or `Swim` message. These three messages
/// have the same encoding in protocol versions 1 and 2.
fn sender_name(plaintext: &[u8]) -> Option<String> {
    let member = match GossipMessage::from_bytes(plaintext).ok()? {
        GossipMessage::Hello(member) | GossipMessage::Welcome(member) => member,
        GossipMessage::Swim(bytes) => postcard::take_from_bytes::<Member>(&bytes).ok()?.0,
        _ => return None,
    };
    Some(member.name).filter(|name| is_valid_node_name(name))
}

impl V1Senders {
    /// Records the sender of a datagram that uses the obsolete version 1 of the gossip protocol.
    /// The datagram is not processed any further.
    pub(super) fn insert(&mut self, from: SocketAddr, plaintext: Option<&[u8]>, now: Duration) {
        let name = plaintext.and_then(sender_name);
        let senders = &mut self.0;
        let known = senders.remove(&from.ip()).and_then(|(it, _)| it.node);
        if senders.len() >= MAX_SENDERS {
            senders.retain(|_, (_, last)| now.saturating_sub(*last) < REPORTED_FOR);
        }
        if senders.len() < MAX_SENDERS {
            let node = name.or(known);
            let address = from;
            senders.insert(from.ip(), (OutdatedNode { node, address }, now));
        }
    }

    pub(super) fn remove(&mut self, from: SocketAddr) {
        self.0.remove(&from.ip());
    }
}

impl Engine {
    /// Lists the nodes whose stored record or recent datagrams use the obsolete version 1 of the
    /// gossip protocol.
    pub fn outdated(&self, now: Duration) -> Vec<OutdatedNode> {
        let mut found: BTreeMap<_, _> = (self.v1_senders.0.iter())
            .filter(|(_, (_, last))| now.saturating_sub(*last) < REPORTED_FOR)
            .map(|(ip, (sender, _))| (*ip, sender.clone()))
            .collect();
        for stored in self.store.iter() {
            let RecordContent::Here { gossip, .. } = stored.record.content else {
                continue;
            };
            if stored.v1 || found.contains_key(&gossip.ip()) {
                let entry = found.entry(gossip.ip()).or_insert(OutdatedNode {
                    node: None,
                    address: gossip,
                });
                entry.node.get_or_insert_with(|| stored.record.name.clone());
            }
        }
        // A datagram's source can be spoofed, and a member evidently speaks this version.
        let members = self.membership.members();
        let members: BTreeSet<_> = members.map(|it| it.address.ip()).collect();
        found.retain(|ip, _| !members.contains(ip));
        found.into_values().collect()
    }
}
