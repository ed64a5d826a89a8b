//! Computes the effective age of other nodes' prefix claims (prefixes advertised as a node's own).
//! See "Claim age" in docs/internals/gossip-protocol.md.
//!
//! A claim's timestamp comes from its node's clock, which may be wrong. The time at which this node
//! first saw the claim therefore bounds its age. A new claim is also on probation, during which it
//! loses to known claims. That gives an honest node time to learn of an older claim and to re-sign
//! its own as the younger one.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::identifiers::{ClaimKey, all_claims, is_identifier};
use crate::node::ClaimAges;
use crate::record::{NodeRecord, RecordContent};
use crate::wire::Claim;

/// The length of the probation period that starts when this node first sees another node's claim to
/// a prefix. During this period, the new claim loses any conflict with claims that were already
/// known.
pub(super) const PROBATION: Duration = Duration::from_secs(30);
/// The limit on how far a node can backdate its claim to a prefix, in seconds. The claim's
/// effective timestamp is at most this much earlier than the time at which the local node first saw
/// the claim.
const MAX_BACKDATING_SECS: u64 = 24 * 3600;

/// The VNI of a dummy claim that persists a node as [`Awareness::Unaware`]. No record can have it.
const UNAWARE_VNI: u32 = u32::MAX;

impl Claim {
    pub(super) const fn key(&self) -> ClaimKey {
        (self.vni, self.prefix)
    }
}

/// Returns whether two claims have an address in common.
pub(super) fn overlap((vni, prefix): ClaimKey, (other_vni, other): ClaimKey) -> bool {
    vni == other_vni && (prefix.contains(&other) || other.contains(&prefix))
}

/// This node's observations about one prefix claim that another node has made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SeenClaim {
    /// The Unix time at which this node first saw the prefix claim. `None` if the claim arrived
    /// just after this node had joined the cluster without cached records. A dispute
    /// [changes](ClaimHistory::count_from) it.
    pub(super) first_seen: Option<u64>,
    /// The timestamp that the prefix claim stated when this node first saw the claim.
    pub(super) since: u64,
    /// The timestamp in the claim's last record, or `u64::MAX` before the first check for disputes.
    last_since: u64,
    /// The prefix claim's probation period, as `(start, end)`. During this period, conflicts are
    /// resolved as if the claim had been made no earlier than `start`. `start` is a Unix time, and
    /// `end` is a point in the gossip engine's monotonic time.
    probation: Option<(u64, Duration)>,
}

/// This node's observations about one prefix claim of another node, in the form that is persisted
/// across restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PersistedClaim {
    vni: u32,
    prefix: IpNet,
    first: Option<u64>,
    since: u64,
}

/// This node's observations about all prefix claims of one other node, in the form that is
/// persisted across restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PersistedNode {
    name: String,
    first: u64,
    claims: Vec<PersistedClaim>,
}

/// Whether another node has seen this node's claims before making a rival one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Awareness {
    /// The node is new, or was unreachable when this node made a claim.
    #[default]
    Unaware,
    ConnectedSince(Duration),
    Aware,
}

#[derive(Clone, Debug, Default)]
struct SeenNode {
    /// The Unix time at which the node's signed record of its addresses and prefixes was first
    /// stored.
    first_seen: u64,
    /// The node's prefix claims (prefixes advertised as a node's own), sorted by key. A slice uses
    /// less memory than a `BTreeMap`, because most nodes have two claims and a `BTreeMap` allocates
    /// room for eleven.
    claims: Box<[(ClaimKey, SeenClaim)]>,
    awareness: Awareness,
}

/// The times at which this node first saw each prefix claim of each other node, by node name.
#[derive(Clone, Debug, Default)]
pub(super) struct ClaimHistory {
    nodes: BTreeMap<String, SeenNode>,
    /// The nodes that this node has seen forgotten. Their claims are new when they return, even
    /// if this node is bootstrapping.
    forgotten: BTreeSet<String>,
}

/// The time at which a node's signed record of its addresses and prefixes is observed, and whether
/// the local node has only just joined the cluster without cached records.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObservationTime {
    /// The wall clock, in Unix seconds.
    pub(super) clock: u64,
    /// The monotonic time since the engine started.
    pub(super) now: Duration,
    /// Whether this node has just joined the cluster without cached records. Such a node assumes
    /// that all claims were made before it joined, and trusts their timestamps.
    pub(super) bootstrapping: bool,
}

impl ClaimHistory {
    /// Updates the history of prefix claims from a node's signed record of its addresses and
    /// prefixes. Each new claim starts a probation period, during which it loses conflicts with
    /// claims that were already known. Returns the end of that period, or `None` if no probation
    /// period starts.
    pub(super) fn observe(
        &mut self,
        record: &NodeRecord,
        mut at: ObservationTime,
    ) -> Option<Duration> {
        if record.content == RecordContent::Forgotten {
            self.forgotten.insert(record.name.clone());
        } else if !at.bootstrapping {
            self.forgotten.remove(&record.name);
        }
        at.bootstrapping &= !self.forgotten.contains(&record.name);
        if matches!(
            record.content,
            RecordContent::Gone | RecordContent::Forgotten
        ) {
            // A node that returns under this name starts with no history.
            self.nodes.remove(&record.name);
            return None;
        }
        let node = self.nodes.entry(record.name.clone()).or_insert(SeenNode {
            first_seen: at.clock,
            ..SeenNode::default()
        });
        let mut claims = BTreeMap::new();
        let mut probation_end = None;
        for (key, since) in all_claims(record) {
            let is_prefix = !is_identifier(key);
            let inherited = || is_prefix.then(|| node.covering(key)).flatten();
            let seen = node.get(key).copied().or_else(inherited);
            let seen = seen.unwrap_or_else(|| {
                let until = at.now.saturating_add(PROBATION);
                let settles = (is_prefix && !at.bootstrapping).then_some((at.clock, until));
                probation_end = probation_end.max(settles.map(|(_, until)| until));
                let first = (!at.bootstrapping).then_some(at.clock);
                SeenClaim {
                    first_seen: first,
                    since,
                    last_since: if at.bootstrapping { 0 } else { u64::MAX },
                    probation: settles,
                }
            });
            claims.insert(key, seen);
        }
        node.claims = claims.into_iter().collect();
        probation_end
    }

    /// Records `since` as the timestamp of the claim `key` of node `name`, and returns the previous
    /// one.
    pub(super) fn swap_timestamp(&mut self, name: &str, key: ClaimKey, since: u64) -> Option<u64> {
        Some(mem::replace(
            &mut self.get_mut(name, key)?.last_since,
            since,
        ))
    }

    /// Returns the other nodes' claims that overlap the claim `key` of node `name`, and that this
    /// node saw earlier. Claims that arrived together count by their first timestamps.
    pub(super) fn predecessors(&self, name: &str, key: ClaimKey) -> Vec<(&str, ClaimKey)> {
        let order = |it: &SeenClaim| (it.first_seen, it.since);
        let arrival = self.get(name, key).map(order);
        let mut all = Vec::new();
        for (holder, node) in &self.nodes {
            for (held, earlier) in &node.claims {
                if Some(order(earlier)) < arrival && overlap(key, *held) && holder != name {
                    all.push((holder.as_str(), *held));
                }
            }
        }
        all
    }

    pub(super) fn awareness_mut(&mut self) -> impl Iterator<Item = (&String, &mut Awareness)> {
        (self.nodes.iter_mut()).map(|(name, node)| (name, &mut node.awareness))
    }

    pub(super) fn is_aware(&self, name: &str) -> bool {
        (self.nodes.get(name)).is_some_and(|it| it.awareness == Awareness::Aware)
    }

    /// Returns whether release 0.3.0 wrote the history of node `name`, which then lacks its MACs.
    pub(super) fn lacks_identifiers(&self, name: &str) -> bool {
        let mut claims = self.nodes.get(name).into_iter().flat_map(|it| &it.claims);
        !claims.any(|(key, _)| is_identifier(*key))
    }

    pub(super) fn end_probation(&mut self, name: &str, key: ClaimKey) {
        if let Some(seen) = self.get_mut(name, key) {
            seen.probation = None;
        }
    }

    /// Makes `claim` count from `floor` at the earliest. It does so through the limit on backdating,
    /// which survives a restart.
    pub(super) fn count_from(&mut self, claim: &Claim, floor: u64) {
        if let Some(seen) = self.get_mut(&claim.node, claim.key()) {
            seen.first_seen = Some(floor.saturating_add(MAX_BACKDATING_SECS));
            seen.since = seen.since.min(claim.since);
        }
    }

    /// Sets the time that [`first_seen`](Self::first_seen) returns for node `name`.
    pub(super) fn set_first_seen(&mut self, name: &str, at: u64) {
        self.nodes.entry(name.to_owned()).or_default().first_seen = at;
    }

    fn get_mut(&mut self, name: &str, key: ClaimKey) -> Option<&mut SeenClaim> {
        let claims = &mut self.nodes.get_mut(name)?.claims;
        let index = claims.binary_search_by_key(&key, |(key, _)| *key).ok()?;
        claims.get_mut(index).map(|(_, seen)| seen)
    }

    /// Drops the last trace of node `name`, whose tombstone has expired.
    pub(super) fn expire(&mut self, name: &str) {
        self.forgotten.remove(name);
    }

    /// Returns the effective timestamp of each prefix claim in `record`. This is the timestamp that
    /// the claim states, but with a lower bound that depends on when the local node first saw the
    /// claim.
    pub(super) fn ages(&self, record: &NodeRecord, now: Duration) -> ClaimAges {
        let node = self.nodes.get(&record.name);
        let mut ages = ClaimAges::new();
        for (key, since) in all_claims(record) {
            let seen = node.and_then(|node| node.get(key));
            let age = seen.map_or(since, |seen| seen.age(since, now));
            // If a prefix is listed twice, the older claim counts, regardless of order.
            let known = ages.entry(key).or_insert(age);
            *known = age.min(*known);
        }
        ages
    }

    /// Returns the Unix time at which the record of node `name` was first stored.
    pub(super) fn first_seen(&self, name: &str) -> Option<u64> {
        self.nodes.get(name).map(|node| node.first_seen)
    }

    pub(super) fn get(&self, name: &str, key: ClaimKey) -> Option<&SeenClaim> {
        self.nodes.get(name)?.get(key)
    }

    /// Returns the history in the form that is persisted across restarts.
    pub(super) fn to_persisted(&self) -> Vec<PersistedNode> {
        let kept = |(name, node): (&String, &SeenNode)| PersistedNode {
            name: name.clone(),
            first: node.first_seen,
            claims: (node.claims.iter())
                .map(|((vni, prefix), seen)| PersistedClaim {
                    vni: *vni,
                    prefix: *prefix,
                    first: seen.first_seen,
                    since: seen.since,
                })
                .chain(
                    (node.awareness != Awareness::Aware).then(|| PersistedClaim {
                        vni: UNAWARE_VNI,
                        prefix: IpNet::default(),
                        first: None,
                        since: 0,
                    }),
                )
                .collect(),
        };
        self.nodes.iter().map(kept).collect()
    }

    /// Loads the history that an earlier run persisted.
    pub(super) fn restore(&mut self, persisted: Vec<PersistedNode>) {
        for mut node in persisted {
            let awareness = match node.claims.pop_if(|it| it.vni == UNAWARE_VNI) {
                Some(_) => Awareness::Unaware,
                None => Awareness::Aware,
            };
            let claims = node.claims.into_iter().map(|claim| {
                let seen = SeenClaim {
                    first_seen: claim.first,
                    since: claim.since,
                    last_since: 0,
                    probation: None,
                };
                ((claim.vni, claim.prefix), seen)
            });
            // Sort the claims, since the file may list them in any order.
            let claims: BTreeMap<_, _> = claims.collect();
            let (first, claims) = (node.first, claims.into_iter().collect());
            self.nodes.insert(
                node.name,
                SeenNode {
                    first_seen: first,
                    claims,
                    awareness,
                },
            );
        }
    }
}

impl SeenNode {
    fn get(&self, key: ClaimKey) -> Option<&SeenClaim> {
        let index = self.claims.binary_search_by_key(&key, |(key, _)| *key);
        Some(&self.claims.get(index.ok()?)?.1)
    }

    /// Finds the widest prefix that the node has claimed and that contains `prefix`, and returns
    /// the history of that claim. A new claim to `prefix` inherits the age of that wider claim.
    fn covering(&self, (vni, prefix): ClaimKey) -> Option<SeenClaim> {
        let around = std::iter::successors(prefix.supernet(), IpNet::supernet);
        around
            .filter_map(|wide| self.get((vni, wide)))
            .last()
            .copied()
    }
}

impl SeenClaim {
    /// Returns the effective value of the timestamp `since` after the claim's probation.
    pub(super) fn settled_age(&self, since: u64) -> u64 {
        self.first_seen.map_or(since, |first| {
            since.max(first.saturating_sub(MAX_BACKDATING_SECS))
        })
    }

    fn age(&self, since: u64, now: Duration) -> u64 {
        let bounded = self.settled_age(since);
        match self.probation {
            Some((at, until)) if now < until => bounded.max(at),
            _ => bounded,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::{claim, record};

    const NOW: u64 = 1_800_000_000;

    fn at(seconds: u64, bootstrapping: bool) -> ObservationTime {
        ObservationTime {
            clock: NOW + seconds,
            now: Duration::from_secs(seconds),
            bootstrapping,
        }
    }

    fn record_with_claims(claims: &[(&str, u64)]) -> NodeRecord {
        let mut claimant = record("a", 1, 1);
        if let RecordContent::Here { networks, .. } = &mut claimant.content {
            networks[0].prefixes = claims.iter().map(|(p, since)| claim(p, *since)).collect();
        }
        claimant
    }

    fn age(seen: &ClaimHistory, claimant: &NodeRecord, prefix: &str, seconds: u64) -> u64 {
        let ages = seen.ages(claimant, Duration::from_secs(seconds));
        ages[&(1, prefix.parse().expect("one"))]
    }

    #[test]
    fn claim_age_is_bounded_by_first_seen_time() {
        let prefix = "10.244.1.0/24";
        for (since, expected) in [
            (86_400, NOW - MAX_BACKDATING_SECS),
            (4_000_000_000, 4_000_000_000),
            (NOW - 5, NOW - 5),
        ] {
            let mut seen = ClaimHistory::default();
            let claimant = record_with_claims(&[(prefix, since)]);
            assert_eq!(seen.observe(&claimant, at(0, false)), Some(PROBATION));
            assert_eq!(
                age(&seen, &claimant, prefix, 29),
                expected.max(NOW),
                "it settles"
            );
            assert_eq!(age(&seen, &claimant, prefix, 30), expected);
            // Neither seeing the claim again nor a restart makes it new.
            assert_eq!(seen.observe(&claimant, at(900, false)), None);
            let mut after = ClaimHistory::default();
            after.restore(seen.to_persisted());
            assert_eq!(age(&after, &claimant, prefix, 0), expected);
            // A bootstrapping node has to trust the timestamp.
            let mut young = ClaimHistory::default();
            assert_eq!(young.observe(&claimant, at(0, true)), None);
            assert_eq!(age(&young, &claimant, prefix, 0), since);
        }
    }

    #[test]
    fn claims_of_a_forgotten_node_count_as_new() {
        let prefix = "10.244.1.0/24";
        let claimant = record_with_claims(&[(prefix, NOW - 9)]);
        let mut seen = ClaimHistory::default();
        seen.observe(&claimant, at(0, true));
        assert_eq!(age(&seen, &claimant, prefix, 1), NOW - 9);
        let mut gone = claimant.clone();
        gone.content = RecordContent::Forgotten;
        seen.observe(&gone, at(200, false));
        seen.observe(&claimant, at(300, false));
        assert_eq!(age(&seen, &claimant, prefix, 301), NOW + 300);
        assert_eq!(seen.first_seen("a"), Some(NOW + 300));
    }

    #[test]
    fn bootstrapping_node_distrusts_a_forgotten_node_until_its_tombstone_expires() {
        let claimant = record_with_claims(&[("10.244.1.0/24", NOW - 9)]);
        let mut tombstone = claimant.clone();
        tombstone.content = RecordContent::Forgotten;
        let mut seen = ClaimHistory::default();
        seen.observe(&tombstone, at(0, true));
        let mut expired = seen.clone();
        expired.expire("a");
        assert_eq!(seen.observe(&claimant, at(0, true)), Some(PROBATION));
        assert_eq!(expired.observe(&claimant, at(0, true)), None);
    }

    #[test]
    fn smaller_prefix_inherits_claim_age() {
        let mut seen = ClaimHistory::default();
        seen.observe(
            &record_with_claims(&[("10.244.0.0/21", NOW - 9)]),
            at(0, true),
        );
        let claimant =
            record_with_claims(&[("10.244.3.0/24", NOW - 9), ("10.245.0.0/24", NOW + 50)]);
        seen.observe(&claimant, at(50, false));
        assert_eq!(age(&seen, &claimant, "10.244.3.0/24", 51), NOW - 9);
        assert_eq!(age(&seen, &claimant, "10.245.0.0/24", 51), NOW + 50);
    }
}
