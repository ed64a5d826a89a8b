//! Keeps a clone, which has a running node's name and key, from diverting that node's traffic.
//!
//! A clone's record looks like that of a node that has restarted at another address. A receiver
//! that still sees the node alive therefore defers the record, and forwards it to the known address.
//! A running original refutes it meanwhile, which makes the deferred record obsolete.

use std::net::SocketAddr;
use std::time::Duration;

use super::{Engine, EngineTimer};
use crate::record::{NodeRecord, RecordContent, SignedRecord};
use crate::wire::GossipMessage;

/// The time in which a refutation can be made and spread.
const MOVE_GRACE: Duration = Duration::from_secs(3);

/// A record that moves a live node to another address.
#[derive(Clone, Debug)]
pub(super) struct DeferredMove {
    from: SocketAddr,
    signed: SignedRecord,
    due: Duration,
}

impl Engine {
    /// Returns the address of another instance that has the name and key of `record`, and that seems
    /// to run elsewhere.
    fn original_of(&self, record: &NodeRecord, signed: &SignedRecord) -> Option<SocketAddr> {
        let held = self.store.head(&record.name)?;
        let (RecordContent::Here { gossip: new, .. }, RecordContent::Here { gossip: home, .. }) =
            (&record.content, &held.record.content)
        else {
            return None;
        };
        let is_twin = held.signed.key == signed.key && held.record.instance != record.instance;
        let is_live_peer = record.name != self.member().name && self.is_reachable(&held.record);
        (is_twin && is_live_peer && new != home).then_some(*home)
    }

    /// Defers `record` if it may come from a clone. Returns `false` if it can be stored.
    pub(super) fn defer_move(
        &mut self,
        from: SocketAddr,
        record: &NodeRecord,
        signed: &SignedRecord,
        now: Duration,
    ) -> bool {
        let Some(home) = self.original_of(record, signed) else {
            return false;
        };
        let waiting = self.deferred_moves.get(&record.name).map(|it| it.due);
        let due = waiting.unwrap_or(now + MOVE_GRACE);
        if due <= now {
            return false;
        }
        if waiting.is_none() {
            let timer = EngineTimer::RetryMove(record.name.clone());
            self.timers.schedule(due, timer);
        }
        let signed = signed.clone();
        let message = GossipMessage::Records(vec![signed.clone()]);
        self.channel.send(home, &message);
        let deferred = DeferredMove { from, signed, due };
        self.deferred_moves.insert(record.name.clone(), deferred);
        true
    }

    /// Stores the deferred record of node `name`, unless it has been refuted.
    pub(super) fn retry_deferred_move(&mut self, name: &str, now: Duration) {
        if let Some(deferred) = self.deferred_moves.get(name).cloned() {
            self.handle_record(deferred.from, &deferred.signed, now);
            self.deferred_moves.remove(name);
        }
    }
}
