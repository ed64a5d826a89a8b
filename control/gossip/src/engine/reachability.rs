//! Combines each node's record with its reachability, and probes unreachable nodes until they are
//! declared stale. A record is a node's signed advertisement of its prefixes or pods.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::{ABSENCE_WINDOW, Engine, EngineTimer, NodeSnapshot};
use crate::record::{NodeRecord, RecordContent};
use crate::wire::{GossipMessage, Member};

impl Engine {
    /// Returns the names of the nodes whose record or reachability changed since the last call. For
    /// each node whose reachability changed, it also records `now` as the time of that change.
    pub fn take_changed(&mut self, now: Duration) -> BTreeSet<String> {
        let changed = self.liveness.take_changed();
        let mut has_new_outage = false;
        for name in &changed {
            let head = self.store.head(name);
            let unreachable = head.is_some_and(|held| !self.is_reachable(&held.record));
            if !unreachable && self.may_have_been_absent(name, now) {
                self.start_absence_poll(now);
            }
            if let Some(at) = self.liveness.set_unreachable(name, unreachable, now) {
                self.timers
                    .schedule(at, EngineTimer::ProbeUnreachable(name.clone(), now));
                has_new_outage = true;
            }
        }
        if has_new_outage {
            self.track_awareness(now);
        }
        changed
    }

    /// Returns whether the apparent outage of peer `name`, which is reachable again, could mean
    /// that the local node itself was cut off. This is possible after a long outage. It is also
    /// possible after any outage soon after the local node joined, because the outage's length is
    /// then unknown.
    fn may_have_been_absent(&self, name: &str, now: Duration) -> bool {
        let started = now.saturating_sub(self.joined_at) < ABSENCE_WINDOW;
        self.liveness.is_long_unreachable(name, now)
            || started && self.liveness.unreachable_since(name).is_some()
    }

    pub(super) fn is_reachable(&self, record: &NodeRecord) -> bool {
        let me = self.membership.me();
        record.name == me.name || self.liveness.is_up(&record.name, record.instance)
    }

    /// Returns the record and reachability of node `name`, or `None` if it has no record.
    pub fn node(&self, name: &str, now: Duration) -> Option<NodeSnapshot> {
        let stored = self.store.head(name)?;
        let record = self.store.merged_record(stored);
        let silent_since = self.liveness.unreachable_since(name);
        Some(NodeSnapshot {
            since: stored.since,
            answers: self.is_reachable(&record),
            silent_since,
            overdue: self.liveness.is_stale(name),
            heard_from: self.liveness.source_address(name),
            is_pending: self.are_peers_pending() && name != self.member().name,
            ages: self.claim_history.ages(&record, now),
            record,
        })
    }

    /// Records the source address of a datagram that names `member` as its sender.
    pub(super) fn note_source_address(&mut self, member: &Member, from: SocketAddr, now: Duration) {
        let Some(stored) = self.store.head(&member.name) else {
            return;
        };
        let matches_record = match stored.record.content {
            RecordContent::Here { gossip, .. } => gossip.ip() == from.ip(),
            _ => false,
        };
        self.liveness
            .record_source(&member.name, from, matches_record, now);
    }

    /// Records a reply to a direct probe, if the reply's instance ID and source address match the
    /// stored record of the probed node. The reply can be trusted because only that node receives
    /// the probe, and faking the reply requires spoofing the node's address.
    pub(super) fn note_probe_reply(&mut self, member: &Member, from: SocketAddr, now: Duration) {
        if let Some(stored) = self.store.head(&member.name)
            && stored.record.instance == member.instance
            && matches!(stored.record.content, RecordContent::Here { gossip, .. } if gossip == from)
        {
            self.liveness.record_probe_reply(&member.name, now);
        }
    }

    /// Probes an unreachable node directly and schedules the next probe, until the node returns or
    /// becomes stale.
    pub(super) fn probe_unreachable(&mut self, name: String, since: Duration, now: Duration) {
        let Some(next_probe) = self.liveness.check_unreachable(&name, since, now) else {
            return;
        };
        if let Some(stored) = self.store.head(&name)
            && let RecordContent::Here { gossip, .. } = stored.record.content
        {
            self.channel
                .send(gossip, &GossipMessage::Hello(self.membership.me().clone()));
        }
        self.timers
            .schedule(next_probe, EngineTimer::ProbeUnreachable(name, since));
    }
}
