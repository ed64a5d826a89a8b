//! Tracks problems between this node and its peers, with the details that an operator needs to fix
//! them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::liveness::Liveness;
use crate::store::StoreError;
use crate::trust::TrustError;
use crate::wire::Member;

/// The maximum number of entries in each table of peer problems. Further entries are dropped.
pub(super) const MAX_ENTRIES: usize = 256;
/// How long the diagnostics keep reporting that a node's signed record of its prefixes and pods was
/// rejected, counted from the most recent rejection.
pub(super) const REJECTION_TTL: Duration = Duration::from_secs(25);
/// How long the diagnostics keep reporting a peer that does not receive this node's datagrams,
/// counted from the peer's last `Hello` message.
const HELLO_TTL: Duration = Duration::from_secs(60);
/// How long a problem must last before the diagnostics report it. This delay applies to one-way
/// connectivity with a peer, and to a member whose gossip record has not arrived.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// The minimum interval between two messages that notify a node that its gossip record was
/// rejected.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(10);

/// Details of the recently rejected records that have a given node name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedRecord {
    /// The node name that the rejected record contains. The actual signer of the record might be a
    /// different node.
    pub node: String,
    /// The peer that last sent the record.
    pub from: SocketAddr,
    /// The reason for the last rejection.
    pub why: StoreError,
    /// The time of the last rejection.
    pub at: Duration,
    /// The number of rejections.
    pub count: u64,
    last_notified: Duration,
}

/// A peer with one-way connectivity: this node receives the peer's datagrams, but the peer does not
/// receive this node's datagrams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OneWayPeer {
    /// The identity that the peer claims.
    pub member: Member,
    /// The source address of the peer's datagrams.
    pub from: SocketAddr,
    /// The time of the peer's first `Hello`.
    pub since: Duration,
    last: Duration,
}

/// The current problems with peers: rejected records, one-way connectivity and missing records.
#[derive(Debug, Default)]
pub(crate) struct PeerDiagnostics {
    rejected: BTreeMap<String, RejectedRecord>,
    hellos: BTreeMap<SocketAddr, OneWayPeer>,
    /// The members whose gossip record has not been stored. Maps each member's name to the time at
    /// which SWIM reported the member as up.
    missing_records: BTreeMap<String, Duration>,
}

impl PeerDiagnostics {
    /// Notes that a record of `node` was rejected. Returns whether it is time to notify that node
    /// of the rejection.
    pub(super) fn note_rejection(
        &mut self,
        node: &str,
        from: SocketAddr,
        reason: StoreError,
        now: Duration,
    ) -> bool {
        if !self.rejected.contains_key(node) && self.rejected.len() >= MAX_ENTRIES {
            self.rejected
                .retain(|_, old| now.saturating_sub(old.at) < REJECTION_TTL);
            if self.rejected.len() >= MAX_ENTRIES {
                return false;
            }
        }
        let entry = self
            .rejected
            .entry(node.to_owned())
            .or_insert(RejectedRecord {
                node: node.to_owned(),
                from,
                why: reason,
                at: now,
                count: 0,
                last_notified: Duration::ZERO,
            });
        let should_notify =
            entry.count == 0 || now.saturating_sub(entry.last_notified) >= NOTIFY_INTERVAL;
        if should_notify {
            entry.last_notified = now;
        }
        (entry.from, entry.why, entry.at) = (from, reason, now);
        entry.count = entry.count.saturating_add(1);
        should_notify
    }

    /// Returns whether a record of `node` was rejected because its signing key differs from the
    /// first key that was seen for that node.
    pub(super) fn has_other_key(&self, node: &str) -> bool {
        let refused = self.rejected.get(node);
        refused.is_some_and(|entry| entry.why == StoreError::Trust(TrustError::NotTheFirst))
    }

    /// Clears the problems of `node` after one of its records is accepted.
    pub(super) fn note_accepted(&mut self, node: &str) {
        self.rejected.remove(node);
        self.missing_records.remove(node);
    }

    /// Notes a `Hello`, which indicates that its sender does not see this node as a member.
    pub(super) fn note_hello(&mut self, member: Member, from: SocketAddr, now: Duration) {
        if self.hellos.len() >= MAX_ENTRIES {
            self.hellos
                .retain(|_, hello| now.saturating_sub(hello.last) < HELLO_TTL);
        }
        let room = self.hellos.len() < MAX_ENTRIES;
        match self.hellos.get_mut(&from) {
            Some(hello) if hello.member == member => hello.last = now,
            None if !room => {}
            _ => {
                let (since, last) = (now, now);
                self.hellos.insert(
                    from,
                    OneWayPeer {
                        member,
                        from,
                        since,
                        last,
                    },
                );
            }
        }
    }

    /// Records that SWIM reports `member` as up. `has_record` is `true` if a gossip record with the
    /// member's name is stored.
    pub(super) fn up(&mut self, member: &Member, has_record: bool, now: Duration) {
        self.hellos
            .retain(|_, hello| hello.member.name != member.name);
        if !has_record && self.missing_records.len() < MAX_ENTRIES {
            self.missing_records
                .entry(member.name.clone())
                .or_insert(now);
        }
    }

    pub(super) fn down(&mut self, member: &Member) {
        self.missing_records.remove(&member.name);
    }

    /// Returns the recent record rejections, one per node name.
    pub(crate) fn rejected_records(&self, now: Duration) -> Vec<RejectedRecord> {
        let all = self.rejected.values();
        all.filter(|entry| now.saturating_sub(entry.at) < REJECTION_TTL)
            .cloned()
            .collect()
    }

    /// Returns the peers with one-way connectivity. Such a peer keeps sending `Hello` messages to
    /// this node, but does not become a SWIM member.
    pub(super) fn one_way_peers(&self, liveness: &Liveness, now: Duration) -> Vec<OneWayPeer> {
        let all = self.hellos.values().filter(|hello| {
            liveness.members_named(&hello.member.name).is_empty()
                && hello.last.saturating_sub(hello.since) >= REPORT_DELAY
                && now.saturating_sub(hello.last) < HELLO_TTL
        });
        all.cloned().collect()
    }

    /// Returns the names of the members whose record has not arrived, each with the time at which
    /// SWIM reported the member as up.
    pub(crate) fn members_without_record(&self, now: Duration) -> Vec<(String, Duration)> {
        let all = self.missing_records.iter();
        let waiting = all.filter(|(name, since)| {
            now.saturating_sub(**since) >= REPORT_DELAY && !self.rejected.contains_key(*name)
        });
        waiting
            .map(|(name, since)| (name.clone(), *since))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> Member {
        Member {
            name: name.to_owned(),
            address: at(1),
            incarnation: 1,
            instance: 1,
            renewal: 0,
        }
    }

    fn at(n: u16) -> SocketAddr {
        ([192, 0, 2, 1], n).into()
    }

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn rejections_are_reported_until_they_expire() {
        let mut all = PeerDiagnostics::default();
        assert!(all.note_rejection("a", at(1), StoreError::Lives, s(1)));
        assert!(!all.note_rejection("a", at(2), StoreError::Implausible, s(2)));
        assert!(all.note_rejection("a", at(2), StoreError::Implausible, s(11)));
        let seen = &all.rejected_records(s(12))[0];
        assert_eq!(
            (seen.from, seen.why, seen.count),
            (at(2), StoreError::Implausible, 3)
        );
        assert!(all.rejected_records(s(11) + REJECTION_TTL).is_empty());
        all.note_accepted("a");
        assert!(all.rejected_records(s(12)).is_empty());
    }

    #[test]
    fn one_way_peers_and_missing_records_are_reported() {
        let (mut all, liveness) = (PeerDiagnostics::default(), Liveness::default());
        all.note_hello(member("a"), at(1), s(1));
        assert!(all.one_way_peers(&liveness, s(2)).is_empty());
        all.note_hello(member("a"), at(1), s(7));
        assert_eq!(all.one_way_peers(&liveness, s(8)).len(), 1);
        all.up(&member("a"), false, s(9));
        assert!(
            all.one_way_peers(&liveness, s(10)).is_empty()
                && all.members_without_record(s(10)).is_empty()
        );
        assert_eq!(all.members_without_record(s(20)), [("a".to_owned(), s(9))]);
        all.note_accepted("a");
        assert!(all.members_without_record(s(20)).is_empty());
    }

    #[test]
    fn peer_that_stops_while_joining_is_not_one_way() {
        let (mut all, liveness) = (PeerDiagnostics::default(), Liveness::default());
        all.note_hello(member("a"), at(1), s(1));
        assert!(all.one_way_peers(&liveness, s(10)).is_empty());
    }

    #[test]
    fn tables_are_bounded() {
        let mut all = PeerDiagnostics::default();
        for n in 0..2_000 {
            all.note_rejection(&format!("n{n}"), at(1), StoreError::Lives, s(1));
            all.note_hello(member("a"), at(n), s(1));
            all.up(&member(&format!("n{n}")), false, s(1));
        }
        assert!(all.rejected.len() <= MAX_ENTRIES && all.hellos.len() <= MAX_ENTRIES);
        assert!(all.missing_records.len() <= MAX_ENTRIES);
    }
}
