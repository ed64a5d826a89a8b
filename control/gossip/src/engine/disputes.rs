//! Keeps a backdated prefix claim from displacing a claim that this node saw first, and finds the
//! conflicts on which the nodes [vote](super::ballots). See "Disputes" in
//! docs/internals/gossip-protocol.md.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Engine;
use crate::claims::overlap;
use crate::identifiers::all_claims;
use crate::record::NodeRecord;
use crate::wire::Claim;

/// The number of enclosing or equal prefixes with which a claim is compared. It keeps the cost
/// linear if many nodes claim one prefix.
const MAX_OVERLAPS: usize = 32;

impl Claim {
    /// Returns whether this claim wins against `other` if only the timestamps count.
    fn is_older(&self, other: &Self) -> bool {
        (self.since, &self.node) < (other.since, &other.node)
    }
}

/// Returns the claims in `record`, sorted. If a prefix is listed twice, the older claim counts.
fn claims_in(record: &NodeRecord) -> Vec<Claim> {
    let claim = |((vni, prefix), since)| Claim {
        vni,
        prefix,
        node: record.name.clone(),
        since,
    };
    let mut all: Vec<_> = all_claims(record).into_iter().map(claim).collect();
    all.sort_unstable();
    all.dedup_by_key(|it| it.key());
    all
}

impl Engine {
    fn claims_of(&self, name: &str) -> Vec<Claim> {
        let head = self.store.head(name);
        head.map_or_else(Vec::new, |it| claims_in(&self.store.merged_record(it)))
    }

    /// Returns the timestamp by which this node ranks `claim` after its probation.
    pub(super) fn age_of(&self, claim: &Claim) -> u64 {
        let seen = self.claim_history.get(&claim.node, claim.key());
        seen.map_or(claim.since, |it| it.settled_age(claim.since))
    }

    /// Ranks each claim that `claimant` has just made or backdated behind those that this node saw
    /// earlier.
    pub(super) fn dispute_backdated_claims(&mut self, claimant: &str, now: Duration) {
        if claimant == self.member().name {
            return self.schedule_review(now);
        }
        let mut has_changed = false;
        for claim in self.claims_of(claimant) {
            let last = (self.claim_history).swap_timestamp(claimant, claim.key(), claim.since);
            // A claim that arrives while this node bootstraps has 0 as its last timestamp.
            has_changed |= last.is_some_and(|it| it == 0 || it != claim.since);
            if last.is_none_or(|it| it <= claim.since) || self.own.is_none() {
                continue;
            }
            let mut earlier = Vec::new();
            for (holder, key) in self.claim_history.predecessors(claimant, claim.key()) {
                let mut held = self.claims_of(holder).into_iter();
                earlier.extend(held.find(|it| it.key() == key));
            }
            let displaced = earlier.iter().filter(|it| claim.is_older(it));
            if let Some(latest) = displaced.map(|it| self.age_of(it)).max() {
                let age = self.age_of(&claim).max(latest.saturating_add(1));
                self.claim_history.count_from(&claim, age);
            }
        }
        if has_changed {
            self.schedule_review(now);
        }
    }

    /// Ranks the claims of node `name` behind all that have been made so far.
    pub(super) fn demote_claims(&mut self, name: &str) {
        for claim in self.claims_of(name) {
            self.claim_history.count_from(&claim, self.clock);
        }
    }

    /// Returns each claim that overlaps other nodes' claims with later timestamps, and those rivals.
    pub(super) fn contested_claims(&self) -> BTreeMap<Claim, Vec<Claim>> {
        let records = self.store.nodes();
        let mut claims: Vec<_> = records.flat_map(|(it, _)| claims_in(&it)).collect();
        // A prefix sorts directly before the prefixes inside it.
        claims.sort_unstable();
        let mut enclosing: Vec<&Claim> = Vec::new();
        let mut contested = BTreeMap::<_, Vec<_>>::new();
        for claim in &claims {
            while (enclosing.last()).is_some_and(|it| !overlap(it.key(), claim.key())) {
                enclosing.pop();
            }
            let others = enclosing.iter().filter(|it| it.node != claim.node);
            for &other in others.take(MAX_OVERLAPS) {
                let (older, younger) = if claim.is_older(other) {
                    (claim, other)
                } else {
                    (other, claim)
                };
                let rivals = contested.entry(older.clone()).or_default();
                rivals.push(younger.clone());
            }
            enclosing.push(claim);
        }
        contested
    }
}
