//! Tracks which peers accept this node's record, and decides whether a rejection is this node's
//! fault.
//!
//! Two nodes with different CAs reject each other, so a rejection alone does not show which one is
//! misconfigured. A node is *excluded* if more peers reject its record than hold it, unless those
//! peers are all newcomers. Of two nodes that have trusted each other, the one whose CA has changed
//! is at fault.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::Engine;
use super::diagnostics::{MAX_ENTRIES, REJECTION_TTL};
use crate::record::{NodeRecord, RecordContent};
use crate::store::StoreError;
use crate::trust::TrustError;

/// The peers that reject this node's record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnRejections {
    /// Each peer's gossip address, with its reason.
    pub peers: Vec<(SocketAddr, StoreError)>,
    /// Whether the cluster rejects this node. If not, the rejecting peers are at fault.
    pub is_excluded: bool,
}

/// Returns the Unix time of a node's oldest prefix claim, which survives its restarts.
fn joined_at(record: &NodeRecord) -> u64 {
    let claims = record.networks().iter().flat_map(|it| &it.prefixes);
    claims.map(|it| it.since).min().unwrap_or(u64::MAX)
}

/// The peers' verdicts on this node's record, by gossip address.
#[derive(Debug, Default)]
pub(super) struct Acceptance {
    holders: BTreeSet<SocketAddr>,
    /// The reason and the time of each peer's last rejection.
    rejections: BTreeMap<SocketAddr, (StoreError, Duration)>,
    /// The peers whose own record this node rejects, and the time of the last such record.
    untrusted: BTreeMap<SocketAddr, (UntrustedPeer, Duration)>,
}

#[derive(Debug)]
struct UntrustedPeer {
    joined_at: u64,
    has_changed_ca: bool,
}

/// Counts the hosts among `peers`, because one host can send from any number of ports.
fn count_hosts<'a>(peers: impl Iterator<Item = &'a SocketAddr>) -> usize {
    peers.map(SocketAddr::ip).collect::<BTreeSet<_>>().len()
}

/// Inserts an entry into a table of at most [`MAX_ENTRIES`]. Expired entries make room.
fn insert_bounded<T>(
    table: &mut BTreeMap<SocketAddr, (T, Duration)>,
    peer: SocketAddr,
    value: T,
    now: Duration,
) {
    if table.len() >= MAX_ENTRIES {
        table.retain(|_, (_, at)| now.saturating_sub(*at) < REJECTION_TTL);
    }
    if table.len() < MAX_ENTRIES || table.contains_key(&peer) {
        table.insert(peer, (value, now));
    }
}

impl Acceptance {
    /// Notes that `peer` has stored this node's current record.
    pub(super) fn note_holder(&mut self, peer: SocketAddr) {
        self.rejections.remove(&peer);
        if self.holders.len() < MAX_ENTRIES {
            self.holders.insert(peer);
        }
    }

    pub(super) fn note_rejection(&mut self, peer: SocketAddr, why: StoreError, now: Duration) {
        self.holders.remove(&peer);
        insert_bounded(&mut self.rejections, peer, why, now);
    }

    /// Notes that this node has rejected the `record` of `peer`.
    pub(super) fn note_untrusted(
        &mut self,
        peer: SocketAddr,
        record: &NodeRecord,
        why: StoreError,
        now: Duration,
    ) {
        let untrusted = UntrustedPeer {
            joined_at: joined_at(record),
            has_changed_ca: why == TrustError::ChangedCa.into(),
        };
        insert_bounded(&mut self.untrusted, peer, untrusted, now);
    }

    pub(super) fn note_down(&mut self, peer: SocketAddr) {
        self.holders.remove(&peer);
    }
}

impl Engine {
    /// Returns the peers that have recently rejected this node's record.
    pub fn own_rejections(&self, now: Duration) -> OwnRejections {
        let recent = (self.acceptance.rejections.iter())
            .filter(|(_, (_, at))| now.saturating_sub(*at) < REJECTION_TTL);
        let peers: Vec<_> = recent.map(|(peer, (why, _))| (*peer, *why)).collect();
        // The oldest node can be misconfigured too, so its age prevails over several peers only if
        // it has seen them arrive, or has a peer on its side.
        let holders = count_hosts(self.acceptance.holders.iter());
        let rejecters = count_hosts(peers.iter().map(|(peer, _)| peer));
        let me = self.membership.me();
        let own = self.store.head(&me.name);
        let mut threshold = own.map_or(u64::MAX, |it| joined_at(&it.record));
        if rejecters > 1 && holders == 0 {
            threshold = threshold.max(self.clock.saturating_sub(now.as_secs()));
        }
        let is_established = |&(peer, why): &(SocketAddr, StoreError)| {
            let untrusted = self.acceptance.untrusted.get(&peer);
            let is_at_fault = rejecters == 1 && untrusted.is_some_and(|(it, _)| it.has_changed_ca);
            !is_at_fault && (self.rejecter_joined_at(peer, why)).is_some_and(|at| at <= threshold)
        };
        let is_outvoted = rejecters > holders && peers.iter().any(is_established);
        let is_misplaced = !peers.is_empty() && !self.may_gossip_at(&me.name, me.address);
        OwnRejections {
            is_excluded: is_outvoted || is_misplaced,
            peers,
        }
    }

    /// Ranks this node against one with another cluster key. The lower number is more established.
    pub(crate) fn standing(&self) -> u64 {
        let me = &self.membership.me().name;
        if self.membership.count() > 0 {
            0
        } else if self.own_claims.has_joined {
            1
        } else if self.restored {
            2
        } else {
            let own = self.store.head(me);
            own.map_or(u64::MAX, |it| joined_at(&it.record).max(3))
        }
    }

    /// Returns the [`joined_at`] of a peer that rejects this node, once its record has arrived.
    fn rejecter_joined_at(&self, peer: SocketAddr, why: StoreError) -> Option<u64> {
        if why == TrustError::ChangedCa.into() {
            return Some(0);
        }
        if let Some((untrusted, _)) = self.acceptance.untrusted.get(&peer) {
            return Some(untrusted.joined_at);
        }
        // The peer has another CA, so a stored record of it is out of date.
        if why == TrustError::BadCertificate.into() {
            return None;
        }
        // With these reasons, the peer knows this node from an earlier run.
        if let StoreError::Implausible
        | StoreError::Trust(TrustError::OldCertificate | TrustError::NotTheFirst) = why
        {
            return Some(0);
        }
        self.store.iter().find_map(|it| match it.record.content {
            RecordContent::Here { gossip, .. } if gossip == peer => Some(joined_at(&it.record)),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_bounded_and_expired_entries_make_room() {
        let at = |port| SocketAddr::from(([192, 0, 2, 1], port));
        let mut all = Acceptance::default();
        for port in 0..1_000 {
            all.note_rejection(at(port), StoreError::Lives, Duration::ZERO);
            all.note_holder(at(port + 1_000));
        }
        assert!(all.rejections.len() <= MAX_ENTRIES && all.holders.len() <= MAX_ENTRIES);
        all.note_rejection(at(2_000), StoreError::Lives, REJECTION_TTL);
        assert!(all.rejections.keys().eq([&at(2_000)]));
    }
}
