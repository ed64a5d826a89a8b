//! Keeps a backdated prefix claim from displacing a claim that the cluster saw first. See
//! "Disputes" in docs/internals/gossip-protocol.md.
//!
//! A *witness* is a node that saw the holder's claim before an overlapping claim with an older
//! timestamp. It puts the later claim on probation, and notifies both nodes. After a partition,
//! only one side has witnesses. The two nodes therefore count the witnesses, and the loser raises
//! its timestamp. Unless the holder does so, the witnesses count the later claim as the younger one
//! for good.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::{Engine, EngineTimer, GossipEvent};
use crate::claims::{ClaimKey, PROBATION, overlap};
use crate::record::{NameHash, RecordContent};
use crate::wire::{Dispute, GossipMessage};

/// The delays after which a witness sends its notice. The repetitions cover losses.
const NOTICE_DELAYS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_secs(4),
    Duration::from_secs(8),
];
/// The time for which the witnesses are counted.
const TALLY_DURATION: Duration = Duration::from_secs(20);
/// The time after which a witness looks whether the holder has conceded. It is shorter than the
/// later claim's probation.
const VERDICT_DELAY: Duration = Duration::from_secs(28);

/// A claim that arrived after the overlapping claim `held`, but has an older timestamp.
#[derive(Clone, Copy, Debug)]
pub(super) struct LateClaim {
    claim: ClaimKey,
    held: ClaimKey,
    held_since: u64,
    /// The holder's instance. A holder that restarts loses its count, and does not concede.
    instance: Option<u64>,
}

/// The witnesses of a dispute in which this node is the claimant or the holder.
#[derive(Debug, Default)]
pub(super) struct Tally {
    peers: BTreeSet<SocketAddr>,
    /// Whether this node is a witness itself, and has not yet won the dispute.
    is_witness: bool,
    ends_at: Duration,
}

/// A claim of this node, and an overlapping claim of another node, with their timestamps.
struct Conflict {
    own: ClaimKey,
    own_since: u64,
    rival: ClaimKey,
    rival_since: u64,
}

impl Engine {
    /// Returns the claims in the record of node `name`, with their timestamps.
    fn claims_of(&self, name: &str) -> BTreeMap<ClaimKey, u64> {
        let record = self.store.head(name).map(|it| self.store.merged_record(it));
        let mut all = BTreeMap::new();
        for network in record.iter().flat_map(|it| it.networks()) {
            for claim in &network.prefixes {
                let since = all.entry((network.vni, claim.prefix)).or_insert(u64::MAX);
                *since = claim.since.min(*since);
            }
        }
        all
    }

    /// Returns the gossip addresses of all nodes. Unlike the live members, they are the same for
    /// both parties while a partition heals.
    fn node_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.store.iter().filter_map(|it| match it.record.content {
            RecordContent::Here { gossip, .. } => Some(gossip),
            _ => None,
        })
    }

    fn is_majority(&self, witnesses: usize) -> bool {
        2 * witnesses > self.node_addresses().count()
    }

    fn conflicts_with(&self, name: &str) -> Vec<Conflict> {
        let rivals = self.claims_of(name);
        let mut all = Vec::new();
        for (own, own_since) in self.claims_of(&self.member().name) {
            let overlapping = rivals.iter().filter(|(rival, _)| overlap(own, **rival));
            all.extend(overlapping.map(|(&rival, &rival_since)| Conflict {
                own,
                own_since,
                rival,
                rival_since,
            }));
        }
        all
    }

    /// Disputes each claim that `claimant` has just made or backdated, if its timestamp would
    /// displace a claim that this node saw earlier.
    pub(super) fn dispute_backdated_claims(&mut self, claimant: &str, now: Duration) {
        let me = self.member().name.clone();
        let own = self.claims_of(&me);
        let mut is_threatened = false;
        let mut holders = BTreeMap::<_, Vec<_>>::new();
        for (claim, since) in self.claims_of(claimant) {
            if !self.claim_history.note_timestamp(claimant, claim, since) || self.own.is_none() {
                continue;
            }
            let history = &self.claim_history;
            let mut earlier = history.predecessors(claimant, claim);
            let own = own.keys().filter(|key| overlap(claim, **key));
            earlier.extend(own.map(|key| (me.as_str(), *key)));
            let seen = history.get(claimant, claim);
            let age = seen.map_or(since, |it| it.settled_age(since));
            let mut floor = None;
            for (holder, held) in earlier {
                if let Some(&held_since) = self.claims_of(holder).get(&held)
                    && (since, claimant) < (held_since, holder)
                    && !self.liveness.is_stale(holder)
                {
                    is_threatened |= holder == me && (age, claimant) < (held_since, holder);
                    floor = floor.max(Some(held_since.saturating_add(1)));
                    let late = LateClaim {
                        claim,
                        held,
                        held_since,
                        instance: self.store.head(holder).map(|it| it.record.instance),
                    };
                    holders.entry(holder.to_owned()).or_default().push(late);
                }
            }
            if let Some(floor) = floor {
                let probation = (floor.max(self.clock), now + PROBATION);
                (self.claim_history).suspend(claimant, claim, since, probation);
            }
        }
        for (holder, claims) in holders {
            let dispute = Dispute {
                claimant: claimant.to_owned(),
                holder,
            };
            let verdict = EngineTimer::Verdict(Box::new((dispute.clone(), claims)));
            self.timers.schedule(now + VERDICT_DELAY, verdict);
            let end = EngineTimer::EndProbation(claimant.to_owned());
            self.timers.schedule(now + PROBATION, end);
            if is_threatened && dispute.holder == me {
                self.start_tally(dispute.clone(), now).is_witness = true;
            }
            for delay in NOTICE_DELAYS {
                let jitter = Duration::from_millis(self.rng.random_range(0..1000));
                let timer = EngineTimer::Testify(Box::new(dispute.clone()));
                self.timers.schedule(now + delay + jitter, timer);
            }
        }
    }

    /// Notifies the claimant and the holder that this node is a witness.
    pub(super) fn testify(&mut self, dispute: &Dispute) {
        for name in [&dispute.claimant, &dispute.holder] {
            if *name != self.member().name
                && let Some(head) = self.store.head(name)
                && let RecordContent::Here { gossip, .. } = head.record.content
            {
                let notice = GossipMessage::Backdated(dispute.clone());
                self.channel.send(gossip, &notice);
            }
        }
    }

    /// Makes the late `claims` count as younger than the holder's, unless the holder has conceded or
    /// cannot do so.
    pub(super) fn apply_verdict(&mut self, dispute: &Dispute, claims: &[LateClaim]) {
        let stored = self.store.head(&dispute.holder);
        if !stored.is_some_and(|it| self.is_reachable(&it.record)) {
            return;
        }
        let instance = stored.map(|it| it.record.instance);
        let held = self.claims_of(&dispute.holder);
        for late in claims {
            if held.get(&late.held) == Some(&late.held_since) && instance == late.instance {
                let floor = late.held_since.saturating_add(1);
                (self.claim_history).postpone(&dispute.claimant, late.claim, floor);
            }
        }
        // The event makes the transport persist the history.
        let name = NameHash::of(&dispute.claimant);
        self.events.push(GossipEvent::Record(name));
    }

    /// Starts counting the witnesses of a dispute, or prolongs the count.
    fn start_tally(&mut self, dispute: Dispute, now: Duration) -> &mut Tally {
        let ends_at = now + TALLY_DURATION;
        let timer = EngineTimer::EndTally(Box::new(dispute.clone()));
        self.timers.schedule(ends_at, timer);
        let tally = self.tallies.entry(dispute).or_default();
        tally.ends_at = ends_at;
        tally
    }

    /// Counts the witness `from`. The claimant yields as soon as most nodes are witnesses.
    pub(super) fn count_witness(&mut self, from: SocketAddr, dispute: &Dispute, now: Duration) {
        let me = self.member().name.clone();
        let Dispute { claimant, holder } = dispute;
        let is_party = (*claimant == me) != (*holder == me);
        let is_known = |name: &str| self.store.head(name).is_some();
        let is_relevant = is_party && is_known(claimant) && is_known(holder);
        if !is_relevant || !self.node_addresses().any(|it| it == from) {
            return;
        }
        if !self.tallies.contains_key(dispute) {
            self.start_tally(dispute.clone(), now);
        }
        let witnesses = self.tallies.get_mut(dispute).map_or(0, |tally| {
            tally.peers.insert(from);
            tally.peers.len()
        });
        if *claimant == me && self.is_majority(witnesses) {
            let mut younger = BTreeMap::new();
            for it in self.conflicts_with(holder) {
                if (it.own_since, &me) < (it.rival_since, holder) {
                    let since = younger.entry(it.own).or_insert(0);
                    *since = it.rival_since.saturating_add(1).max(*since);
                }
            }
            self.raise_timestamps(younger, now);
        }
    }

    /// Ends a count. Without a majority, the holder concedes, and the timestamps decide.
    pub(super) fn end_tally(&mut self, dispute: &Dispute, now: Duration) {
        let is_over = |it: &Tally| it.ends_at <= now;
        if !self.tallies.get(dispute).is_some_and(is_over) {
            return;
        }
        let tally = self.tallies.remove(dispute).unwrap_or_default();
        let Dispute { claimant, holder } = dispute;
        let witnesses = tally.peers.len() + usize::from(tally.is_witness);
        if *holder != self.member().name || self.is_majority(witnesses) {
            return;
        }
        let mut younger = BTreeMap::new();
        for it in self.conflicts_with(claimant) {
            // A late notice must not reopen a dispute that this node has won.
            let seen = self.claim_history.get(claimant, it.rival);
            let seen = seen.filter(|_| !tally.is_witness);
            let age = seen.map_or(it.rival_since, |seen| seen.settled_age(it.rival_since));
            if (age, claimant) < (it.own_since, holder) {
                // Any change shows the witnesses that this node concedes.
                younger.insert(it.own, it.own_since.saturating_add(1));
            }
        }
        self.raise_timestamps(younger, now);
    }
}
