//! Publishes the engine's nodes and pods to the watch channels.

use std::sync::Arc;

use super::Gossip;
use crate::engine::NodeSnapshot;
use crate::node::{Exclusion, GossipNodeState};

impl Gossip {
    /// Publishes the changed nodes and pods to the watch channels. The work done depends only on
    /// the size of the changes, not on the size of the cluster.
    pub(super) fn publish(&mut self) {
        self.publish_pods();
        let now = self.now();
        let changed = self.engine.take_changed(now);
        if changed.is_empty() {
            return;
        }
        let known = |name: &String| Some(self.to_node_state(self.engine.node(name, now)?));
        let changed: Vec<_> = changed
            .into_iter()
            .map(|name| (known(&name), name))
            .collect();
        let me = &self.engine.member().name;
        let mut stale_changed = false;
        self.nodes.send_if_modified(|nodes| {
            let mut modified = false;
            for (node, name) in changed {
                let overdue =
                    |node: Option<&GossipNodeState>| node.is_some_and(|node| node.overdue);
                let before = nodes.get(&name).map(|node| &**node);
                stale_changed |= overdue(before) != overdue(node.as_ref());
                modified |= match node {
                    Some(node) if nodes.get(&name).is_some_and(|old| **old == node) => false,
                    Some(node) => {
                        nodes.insert(name, Arc::new(node));
                        true
                    }
                    // The exclusion outlasts this node's tombstone.
                    None if name == *me => false,
                    None => nodes.remove(&name).is_some(),
                };
            }
            modified
        });
        // Staleness must survive a restart.
        if stale_changed {
            self.persist_soon();
        }
    }

    /// Publishes the pods of the nodes whose pod records changed. A pod record is a signed list of
    /// some of a node's pods.
    fn publish_pods(&mut self) {
        let changed = self.engine.take_changed_pods();
        if changed.is_empty() {
            return;
        }
        let engine = &self.engine;
        self.pods.send_if_modified(|all| {
            let mut modified = false;
            for name in changed {
                let pods = match all.get(&name) {
                    Some(before) => engine.store().pods_with_fallback(&name, before),
                    None => engine.store().pods(&name),
                };
                if pods.is_empty() {
                    modified |= all.remove(&name).is_some();
                } else if all.get(&name).is_none_or(|known| **known != pods) {
                    all.insert(name, Arc::new(pods));
                    modified = true;
                }
            }
            modified
        });
    }

    /// Converts an engine snapshot to the published form, which uses `Instant` for times.
    fn to_node_state(&self, snapshot: NodeSnapshot) -> GossipNodeState {
        let me = self.engine.member();
        let is_local = snapshot.record.name == me.name;
        let yielded = self.yielded.as_ref().map(|_| Exclusion::Yielded);
        let left = self.engine.has_left().then_some(Exclusion::Left);
        GossipNodeState {
            exclusion: yielded.or(left).filter(|_| is_local),
            is_joining: is_local && self.engine.is_joining() && self.peers.has_others(me.address),
            ages: Arc::new(snapshot.ages),
            since: self.start + snapshot.since,
            answers: snapshot.answers,
            silent_since: snapshot.silent_since.map(|at| self.start + at),
            overdue: snapshot.overdue,
            heard_from: snapshot.heard_from,
            is_pending: snapshot.is_pending,
            record: snapshot.record,
        }
    }
}
