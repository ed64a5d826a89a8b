//! Tracks which peers must have seen this node's claims. Only another peer can have made a rival
//! claim in good faith. See "Disputes" in docs/internals/gossip-protocol.md.

use std::time::Duration;

use super::{Engine, GossipEvent};
use crate::claims::Awareness;
use crate::identifiers::{all_claims, is_identifier};
use crate::record::NameHash;

/// The age in seconds up to which a peer that turns out unreachable may have missed a claim.
const RECENT_SECS: u64 = 30;
/// How long a peer must be connected until both nodes have each other's claims.
const EXCHANGE_TIME: Duration = Duration::from_secs(15);

impl Engine {
    pub(super) fn track_awareness(&mut self, now: Duration) {
        let me = &self.membership.me().name;
        let Some(own) = self.store.head(me) else {
            return;
        };
        let claims = all_claims(&self.store.merged_record(own));
        let has_recent_claim = claims.iter().any(|(key, since)| {
            !is_identifier(*key) && since.saturating_add(RECENT_SECS) >= self.clock
        });
        for (name, awareness) in self.claim_history.awareness_mut() {
            let was_aware = *awareness == Awareness::Aware;
            if name == me || (was_aware && !has_recent_claim) {
                continue;
            }
            let is_reachable = self.liveness.unreachable_since(name).is_none();
            *awareness = match *awareness {
                _ if !is_reachable => Awareness::Unaware,
                Awareness::Aware => Awareness::Aware,
                _ if self.polls.is_claimant_against(name, me) => Awareness::Unaware,
                Awareness::Unaware => Awareness::ConnectedSince(now),
                Awareness::ConnectedSince(at) if now >= at + EXCHANGE_TIME => Awareness::Aware,
                connected @ Awareness::ConnectedSince(_) => connected,
            };
            if was_aware != (*awareness == Awareness::Aware) {
                // The event makes the transport persist the history.
                self.events.push(GossipEvent::Record(NameHash::of(name)));
            }
        }
    }
}
