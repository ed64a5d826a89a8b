//! Accepts, defers or rejects the records that peers send, and reports the rejections. A record is
//! a node's signed advertisement of its prefixes or pods.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::liveness::FORGET_GRACE;
use super::own_record::{ConflictingRecord, NameState};
use super::swim::member_from_record;
use super::{Engine, EngineTimer, GossipEvent, OneWayPeer};
use crate::certificate::public_key;
use crate::record::{NodeRecord, RecordContent, SignedRecord};
use crate::store::{OfferOutcome, StoreError};
use crate::trust::{GossipAddresses, TrustError};
use crate::wire::GossipMessage;

/// The maximum number of deferred `forget` tombstones. Such a tombstone removes a node from the
/// cluster, and is deferred while that node is probed. Tombstones beyond the limit are dropped, and
/// peers must send them again.
const MAX_DEFERRED_FORGETS: usize = 256;

impl Engine {
    /// Validates a record that was received from a peer. If the record is new, stores it and queues
    /// it to be pushed to other peers.
    pub(super) fn handle_record(&mut self, from: SocketAddr, signed: &SignedRecord, now: Duration) {
        // A peer that stores a record pushes it to other members, including its signer.
        let own = self.store.head(&self.membership.me().name);
        if own.is_some_and(|it| it.signed == *signed) {
            return self.acceptance.note_holder(from);
        }
        let may_live = |stored: &NodeRecord| self.may_be_alive(stored, now);
        let new = match self.store.validate(signed, may_live, self.clock) {
            Ok(Some(new)) => new,
            Ok(None) => return,
            Err(StoreError::Lives) if !self.is_confirmed_alive(signed, now) => {
                return self.defer_forget(from, signed, now);
            }
            Err(why) => return self.reject_record(from, signed, why, now),
        };
        if self.is_impostor(new.record(), signed) {
            return self.reject_record(from, signed, TrustError::OtherAddress.into(), now);
        }
        if self.takes_held_name(from, new.record(), signed, now) {
            return self.reject_record(from, signed, TrustError::NotTheFirst.into(), now);
        }
        if self.defer_move(from, new.record(), signed, now) {
            return;
        }
        let (record, me) = (new.record(), self.membership.me());
        let uses_own_name = record.name == me.name && record.instance != me.instance;
        let is_head = record.part == 0;
        let member = is_head.then(|| member_from_record(record)).flatten();
        if uses_own_name && self.name_state != NameState::Yielded {
            // Refute a record issued in this node's name, and never store it.
            if record.content == RecordContent::Forgotten {
                self.start_absence_poll(now);
            }
            if is_head && signed.key == public_key(&self.key) {
                self.supersede_identity(record, now);
            }
            self.schedule_refutation(ConflictingRecord::from_record(record), now);
        } else {
            let node = record.name.clone();
            self.diagnostics.note_accepted(&node);
            self.absence.note_record(&self.store, record, now);
            let OfferOutcome::Accepted { name, replaced } = self.store.accept(new, now) else {
                return;
            };
            self.queue_push(name, replaced, now);
            if is_head {
                self.request_missing_pods(from, &node, now);
            }
        }
        self.add_members(member, now);
    }

    /// Restricts the addresses at which nodes may gossip. Stored records are kept.
    pub fn set_allowed_addresses(&mut self, allowed: Arc<GossipAddresses>) {
        if self.allowed_addresses != allowed {
            self.allowed_addresses = allowed;
            // A record may have arrived before the Node object's new address.
            self.pull();
        }
    }

    pub(super) fn may_gossip_at(&self, name: &str, address: SocketAddr) -> bool {
        let allowed = self.allowed_addresses.get(name);
        allowed.is_none_or(|list| list.iter().any(|it| it.contains(&address.ip())))
    }

    /// Returns whether `record` comes from another machine than the one that has its name. If every
    /// node has the CA key, a certificate does not show that.
    fn is_impostor(&self, record: &NodeRecord, signed: &SignedRecord) -> bool {
        match record.content {
            RecordContent::Here { gossip, .. } => !self.may_gossip_at(&record.name, gossip),
            RecordContent::Gone if self.allowed_addresses.contains_key(&record.name) => {
                let stored = self.store.head(&record.name);
                stored.is_some_and(|it| it.signed.key != signed.key)
            }
            _ => false,
        }
    }

    /// Returns whether `record` uses a shared CA key to take the name of another node.
    fn takes_held_name(
        &self,
        from: SocketAddr,
        record: &NodeRecord,
        signed: &SignedRecord,
        now: Duration,
    ) -> bool {
        let holder = (self.store.head(&record.name))
            .filter(|it| self.store.is_ca_shared() && it.signed.key != signed.key);
        let Some(holder) = holder else {
            return false;
        };
        let RecordContent::Here { gossip: home, .. } = holder.record.content else {
            return false;
        };
        match record.content {
            RecordContent::Forgotten => false,
            _ if record.name == self.membership.me().name => true,
            _ if !self.may_gossip_at(&record.name, home) => false,
            // A reinstalled machine sends its new key from its old address.
            RecordContent::Here { gossip, .. } if gossip == home => {
                from != home && self.may_be_alive(&holder.record, now)
            }
            // This node may have missed the `forget`. A peer relays only a record that it has accepted.
            RecordContent::Here { gossip, .. } => {
                from == gossip || !self.liveness.is_stale(&record.name)
            }
            _ => true,
        }
    }

    /// Postpones handling a `forget` tombstone, which would remove a node from the cluster, until
    /// direct probes show whether that node is alive.
    ///
    /// The tombstone must be kept. By then peers may have replaced it with a successor's record,
    /// which this node cannot accept without the tombstone.
    fn defer_forget(&mut self, from: SocketAddr, signed: &SignedRecord, now: Duration) {
        let Some((name, ..)) = signed.peek() else {
            return;
        };
        if self.deferred_forgets.len() < MAX_DEFERRED_FORGETS
            && !self.deferred_forgets.contains_key(name)
        {
            let name = name.to_owned();
            self.timers.schedule(
                now.saturating_add(FORGET_GRACE),
                EngineTimer::RetryForget(name.clone()),
            );
            self.deferred_forgets.insert(name, (from, signed.clone()));
        }
    }

    pub(super) fn retry_deferred_forget(&mut self, name: &str, now: Duration) {
        if let Some((from, signed)) = self.deferred_forgets.remove(name) {
            self.handle_record(from, &signed, now);
        }
    }

    /// Returns whether the node whose current record is `stored` might still be alive. This is
    /// checked before accepting a `forget` tombstone that would remove the node. Returns `false`
    /// for the local node, which refutes such a tombstone instead.
    fn may_be_alive(&self, stored: &NodeRecord, now: Duration) -> bool {
        stored.name != self.membership.me().name
            && matches!(stored.content, RecordContent::Here { .. })
            && (self.liveness.is_alive(&stored.name, stored.instance, now)
                || !self.liveness.is_past_forget_grace(&stored.name, now))
    }

    /// Returns whether SWIM or a recent probe reply confirms that the record's node is alive.
    fn is_confirmed_alive(&self, signed: &SignedRecord, now: Duration) -> bool {
        let stored = signed.peek().and_then(|(name, ..)| self.store.head(name));
        stored.is_some_and(|held| {
            (self.liveness).is_alive(&held.record.name, held.record.instance, now)
        })
    }

    /// Reports that a record was rejected. If the record describes the node that sent it, also
    /// notifies that node of the rejection.
    pub(super) fn reject_record(
        &mut self,
        from: SocketAddr,
        signed: &SignedRecord,
        reason: StoreError,
        now: Duration,
    ) {
        let decoded = signed.decode().ok();
        let node = decoded
            .as_ref()
            .map_or_else(String::new, |r| r.name.clone());
        let should_notify = self.diagnostics.note_rejection(&node, from, reason, now);
        self.events.push(GossipEvent::RecordRejected {
            node: node.clone(),
            from,
            why: reason,
        });
        let Some(record) = decoded else {
            return;
        };
        let from_owner =
            matches!(record.content, RecordContent::Here { gossip, .. } if gossip == from);
        if from_owner {
            self.acceptance.note_untrusted(from, &record, reason, now);
        }
        if node == self.membership.me().name {
            if signed.verify(&self.cluster).is_ok() {
                self.handle_unusable_own_record(from, &record, reason, now);
            }
        } else if from_owner && should_notify {
            self.channel
                .send(from, &GossipMessage::NotTaken { node, why: reason });
        }
    }

    /// Handles a `record` in this node's name that the peer `from` holds, and this node rejects.
    fn handle_unusable_own_record(
        &mut self,
        from: SocketAddr,
        record: &NodeRecord,
        reason: StoreError,
        now: Duration,
    ) {
        // A running node with this name would raise its version in turn, for ever.
        let is_relayed =
            !matches!(record.content, RecordContent::Here { gossip, .. } if gossip == from);
        match reason {
            StoreError::Trust(TrustError::NotTheFirst) => {
                self.acceptance.note_rejection(from, reason, now);
                if is_relayed {
                    self.supersede_version(record.version, now);
                }
            }
            StoreError::Trust(TrustError::OldCertificate) | StoreError::Implausible
                if is_relayed =>
            {
                let is_superseded = self.supersede_version(record.version, now);
                // The peer ignores this node's record without a notice, because it seems older.
                if !is_superseded {
                    (self.acceptance).note_rejection(from, StoreError::Implausible, now);
                }
            }
            _ => {}
        }
    }

    /// Returns the peers with one-way connectivity: this node receives their datagrams, but they do
    /// not receive this node's datagrams.
    pub fn one_way_peers(&self, now: Duration) -> Vec<OneWayPeer> {
        self.diagnostics.one_way_peers(&self.liveness, now)
    }
}
