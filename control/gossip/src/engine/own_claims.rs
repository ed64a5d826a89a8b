//! Makes this node's prefix claims yield to overlapping claims of other nodes, if they are new or
//! if this node was removed from the cluster. See rules 5 and 6 of "Claim age" in
//! docs/internals/gossip-protocol.md. A claim is a prefix that a node advertises as its own.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use super::parts::Announcement;
use super::{Engine, EngineTimer, GossipEvent, OwnRecord, TimerQueue};
use crate::claims::{ObservationTime, overlap};
use crate::identifiers::ClaimKey;
use crate::node::STALE_AFTER;

/// The two delays, measured from joining the cluster, after which this node compares its prefix
/// claims with those of its peers. The first delay gives the peers' records time to arrive. The
/// comparison is repeated after the second delay.
const CHECK_DELAYS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(8)];
/// The maximum age, in seconds, at which one of this node's prefix claims counts as recently made.
const NEW_CLAIM_SECS: u64 = 60;
/// The maximum difference, in seconds, that is expected between the clocks of two nodes if both
/// clocks are set correctly.
const MAX_SKEW_SECS: u64 = 10;

/// Tracks which of this node's claims to IP prefixes might have to yield to conflicting claims of
/// other nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnClaims {
    /// This node's prefix claims that still have to be compared with other nodes' claims. The value
    /// is `true` if the claim was made recently.
    pending: BTreeMap<ClaimKey, bool>,
    /// All prefix claims that this node has made since it started.
    known: BTreeSet<ClaimKey>,
    /// The Unix time at which this node started.
    pub(super) started_at: u64,
    /// Whether the claims are being checked after a removal from the cluster. They then also yield
    /// to the claims that this node knew before.
    is_forgotten: bool,
    compared: BTreeSet<(String, ClaimKey, ClaimKey)>,
    /// The minimum timestamp to advertise for each of this node's prefix claims that has yielded to
    /// another node's claim. The older claim wins a conflict, so a claim yields by taking a later
    /// timestamp.
    min_timestamps: BTreeMap<ClaimKey, u64>,
    alone_since: Option<Duration>,
    /// Whether this node has seen any other cluster member since it started.
    pub(super) has_joined: bool,
}

fn claim_timestamps(announcement: &Announcement) -> impl Iterator<Item = (ClaimKey, u64)> {
    announcement.networks.iter().flat_map(|part| {
        let claims = part.prefixes.iter();
        claims.map(|claim| ((part.vni, claim.prefix), claim.since))
    })
}

pub(super) fn schedule_claim_checks(timers: &mut TimerQueue, now: Duration) {
    for (delay, last) in CHECK_DELAYS.into_iter().zip([false, true]) {
        timers.schedule(now + delay, EngineTimer::CompareClaims { last });
    }
}

impl OwnClaims {
    /// Raises the timestamp of each prefix claim in `announcement` that has yielded to another
    /// node's claim. This function also queues recently made claims to be checked for conflicts
    /// with other nodes' claims. If `start` is set, older claims are queued too. Returns whether
    /// any claim was queued.
    pub(super) fn adjust(
        &mut self,
        announcement: &mut Announcement,
        start: bool,
        clock: u64,
    ) -> bool {
        let mut queued = false;
        for (key, since) in claim_timestamps(announcement) {
            let new = since.saturating_add(NEW_CLAIM_SECS) >= clock;
            if self.known.insert(key) && (start || new) {
                self.pending.insert(key, new);
                queued = true;
            }
        }
        for part in &mut announcement.networks {
            for claim in &mut part.prefixes {
                if let Some(least) = self.min_timestamps.get(&(part.vni, claim.prefix)) {
                    claim.since = claim.since.max(*least);
                }
            }
        }
        queued
    }

    /// Forgets which of the advertised prefixes have been checked for conflicts, so that they can
    /// be checked again.
    pub(super) fn reset_comparisons(&mut self) {
        self.compared.clear();
    }

    /// Queues all of this node's prefix claims to be checked for conflicts, because other nodes may
    /// have taken the prefixes after this node was removed from the cluster.
    pub(super) fn mark_forgotten(&mut self) {
        self.pending
            .extend(self.known.iter().map(|it| (*it, false)));
        self.is_forgotten = true;
    }
}

impl Engine {
    /// Handles the member list becoming empty or non-empty. If this node finds members again after
    /// being alone for at least [`STALE_AFTER`], it counts as having newly joined the cluster.
    pub(super) fn set_has_members(&mut self, has_members: bool, now: Duration) {
        let alone = self.own_claims.alone_since.take();
        if has_members && !mem::replace(&mut self.own_claims.has_joined, true) {
            self.joined_at = now;
        }
        if !has_members {
            self.own_claims.alone_since = alone.or(Some(now));
            return;
        }
        if alone.is_some_and(|since| now.saturating_sub(since) >= STALE_AFTER) {
            self.joined_at = now;
        }
        self.schedule_pending_claim_checks(now);
    }

    pub(super) fn schedule_pending_claim_checks(&mut self, now: Duration) {
        if self.membership.count() > 0 && !self.own_claims.pending.is_empty() {
            schedule_claim_checks(&mut self.timers, now);
        }
    }

    /// Evaluates the absence poll, and checks the queued claims. The `last` check empties the queue.
    pub(super) fn compare_claims(&mut self, last: bool, now: Duration) {
        if self
            .own
            .as_ref()
            .and_then(OwnRecord::announcement)
            .is_none()
        {
            return;
        }
        let is_live = |name: &str| {
            let head = self.store.head(name);
            head.is_some_and(|held| self.is_reachable(&held.record))
        };
        if self.absence.was_forgotten(is_live, now) {
            self.own_claims.mark_forgotten();
        }
        self.yield_pending_claims(now);
        if last && self.is_joining() {
            // The check may date from before this join, and the rivals' records are still missing.
            let timer = EngineTimer::CompareClaims { last };
            self.timers.schedule(now + CHECK_DELAYS[0], timer);
        } else if last {
            self.own_claims.pending.clear();
            self.own_claims.is_forgotten = false;
            self.establish_claims(now);
        }
    }

    /// Enters this node's claims in the history, ahead of all later ones, if a peer has had time to
    /// see them. A claim that no peer has seen gives this node no right to dispute another.
    fn establish_claims(&mut self, now: Duration) {
        let head = self.store.head(&self.membership.me().name);
        if let Some(head) = head.filter(|_| self.membership.count() > 0) {
            let record = self.store.merged_record(head);
            let at = ObservationTime {
                bootstrapping: true,
                ..self.observation_time(now)
            };
            self.claim_history.observe(&record, at);
            // The event makes the transport persist the history.
            self.events.push(GossipEvent::Record(record.id()));
        }
    }

    /// Checks this node's queued prefix claims for conflicts with newly seen claims of reachable
    /// nodes. If one of this node's claims has to yield, it is re-signed with a later timestamp
    /// than the other node's claim, because the older claim wins.
    ///
    /// Each pair is compared once, using the other claim's original timestamp, so that two nodes do
    /// not yield to each other forever.
    pub(super) fn yield_pending_claims(&mut self, now: Duration) {
        let Some(announcement) = self.own.as_ref().and_then(OwnRecord::announcement) else {
            return;
        };
        let me = self.membership.me().name.clone();
        let mut younger = BTreeMap::new();
        for (own, mut since) in claim_timestamps(&announcement) {
            let Some(new) = self.own_claims.pending.get(&own).copied() else {
                continue;
            };
            for (name, other, (first, theirs)) in self.overlapping_claims(own) {
                let keeps_age = if new {
                    // If the clocks are plausible, the timestamps alone decide.
                    theirs.max(first) <= self.clock.saturating_add(MAX_SKEW_SECS)
                        && !self.has_waited_for_peer()
                } else {
                    !self.own_claims.is_forgotten
                };
                if keeps_age {
                    continue;
                }
                if self.own_claims.compared.insert((name.clone(), own, other))
                    && (since, &me) < (first, &name)
                {
                    since = theirs.max(first).saturating_add(1);
                    younger.insert(own, since);
                    self.claim_history.end_probation(&name, other);
                    self.liveness.mark_changed(&name);
                }
            }
        }
        self.raise_timestamps(younger, now);
    }

    /// Ends the probation of the claims that compete with this node's new or yielded ones. They are
    /// new only to this node, which would otherwise take itself for the holder.
    pub(super) fn end_rivals_probation(&mut self) {
        let claims = &self.own_claims;
        let unsettled = (claims.pending.iter()).filter(|(key, is_new)| {
            **is_new || claims.is_forgotten || claims.min_timestamps.contains_key(*key)
        });
        let rivals = unsettled.flat_map(|(key, _)| self.overlapping_claims(*key));
        for (name, key, _) in rivals.collect::<Vec<_>>() {
            self.claim_history.end_probation(&name, key);
            self.liveness.mark_changed(&name);
        }
    }

    /// Announces this node's claims again, with the later timestamps in `younger`.
    pub(super) fn raise_timestamps(&mut self, younger: BTreeMap<ClaimKey, u64>, now: Duration) {
        if younger.is_empty() {
            return;
        }
        let Some(announcement) = self.own.as_ref().and_then(OwnRecord::announcement) else {
            return;
        };
        self.own_claims.min_timestamps.extend(younger.clone());
        self.events.push(GossipEvent::ClaimsYielded(younger));
        if let Err(error) = self.announce(announcement, now) {
            self.events.push(GossipEvent::AnnounceFailed(error));
        }
    }

    /// Returns the newly seen prefix claims of other reachable nodes that overlap the prefix `own`
    /// in network `vni`. Each returned entry holds the claiming node's name, the claim's key, and
    /// the claim's original and current timestamps.
    fn overlapping_claims(&self, (vni, own): ClaimKey) -> Vec<(String, ClaimKey, (u64, u64))> {
        let mut all = Vec::new();
        for stored in self.store.iter().filter(|held| held.record.part == 0) {
            let record = self.store.merged_record(stored);
            // A node that returns has the records before SWIM tells it which nodes are up.
            let may_be_up = self.is_reachable(&record)
                || (self.own_claims.is_forgotten && !self.liveness.is_stale(&record.name));
            if record.name == self.membership.me().name || !may_be_up {
                continue;
            }
            for part in record.networks().iter().filter(|part| part.vni == vni) {
                for claim in &part.prefixes {
                    let key = (vni, claim.prefix);
                    let overlaps = overlap((vni, own), key);
                    let Some(seen) = self
                        .claim_history
                        .get(&record.name, key)
                        .filter(|_| overlaps)
                    else {
                        continue;
                    };
                    let old = seen
                        .first_seen
                        .is_some_and(|first| first < self.own_claims.started_at);
                    if self.own_claims.is_forgotten || !old {
                        all.push((record.name.clone(), key, (seen.since, claim.since)));
                    }
                }
            }
        }
        all
    }
}
