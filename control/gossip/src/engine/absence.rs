//! Detects whether this node was absent, that is, removed from the cluster by `forget`. In that case
//! its prefixes may have been reassigned.
//!
//! A node cannot detect this alone. If it was partitioned together with others, it had peers all
//! along. If it was paused, it saw no failures. It therefore polls the peers that it knew before,
//! and a lying member has only one vote.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::IteratorRandom;

use super::own_claims::schedule_claim_checks;
use super::{ABSENCE_WINDOW, Channel, Engine, EngineTimer, TimerQueue};
use crate::record::{NameHash, NodeRecord, RecordContent};
use crate::store::{RecordStore, StoredRecord};
use crate::wire::{AbsenceVote, GossipMessage, Member};

/// The maximum number of peers in a poll. They are chosen at random.
const MAX_VOTERS: usize = 32;
/// The interval at which an unanswered query is repeated.
const POLL_RETRY: Duration = Duration::from_secs(1);
/// The duration of a poll, and the minimum time between the starts of two.
const POLL_DURATION: Duration = Duration::from_secs(3);
/// How long the votes stay valid, from the start of their poll.
const VOTE_TTL: Duration = Duration::from_secs(10);
/// The minimum gap between two timer runs, in seconds, that makes this node conclude that its
/// machine was paused. Timers normally run every second.
const PAUSE_THRESHOLD_SECS: u64 = 30;

/// A polled peer, and its vote once it has replied.
#[derive(Clone, Debug)]
struct Voter {
    name: String,
    vote: Option<AbsenceVote>,
}

/// The peers' recent absences, and the poll on this node's own.
#[derive(Clone, Debug, Default)]
pub(super) struct AbsenceTracker {
    /// The end of each peer's latest absence, by node name.
    absences: HashMap<String, Duration>,
    /// The Unix time at which the timers last ran. The wall clock is used because the monotonic
    /// clock might stop while the machine is paused.
    last_wakeup: Option<u64>,
    /// The start time of the latest poll.
    poll_started: Option<Duration>,
    voters: BTreeMap<SocketAddr, Voter>,
}

impl AbsenceTracker {
    /// Records that peer `name` was absent until `now`.
    pub(super) fn record_absence(&mut self, name: &str, now: Duration) {
        self.absences.insert(name.to_owned(), now);
    }

    /// Moves the end of a recorded absence of peer `name` to `now`.
    fn extend(&mut self, name: &str, now: Duration) {
        if let Some(until) = self.absences.get_mut(name) {
            *until = now;
        }
    }

    /// Deletes the recorded absence of peer `name`. This is called when the tombstone that removed
    /// the peer from the cluster expires.
    pub(super) fn remove(&mut self, name: &str) {
        self.absences.remove(name);
    }

    fn recent_absence(&self, name: &str, now: Duration) -> AbsenceVote {
        match self.absences.get(name) {
            Some(until) if now.saturating_sub(*until) < ABSENCE_WINDOW => AbsenceVote::Forgotten,
            _ => AbsenceVote::No,
        }
    }

    /// Records a peer's vote. Of several replies from one peer, the least severe counts, so that a
    /// spoofed reply cannot override an honest one.
    pub(super) fn record_vote(&mut self, from: SocketAddr, missed: AbsenceVote) {
        if let Some(voice) = self.voters.get_mut(&from) {
            voice.vote = Some(voice.vote.map_or(missed, |said| said.min(missed)));
        }
    }

    /// Returns whether more than half of the voters of a recent poll report that this node was
    /// absent. A peer is left out of the total if it has not replied and is not live.
    pub(super) fn was_forgotten(&self, is_live: impl Fn(&str) -> bool, now: Duration) -> bool {
        let is_recent = (self.poll_started).is_some_and(|at| now.saturating_sub(at) < VOTE_TTL);
        let voices = || self.voters.values();
        let all = voices().filter(|voice| voice.vote.is_some() || is_live(&voice.name));
        let missed = voices().filter(|voice| voice.vote > Some(AbsenceVote::No));
        is_recent && 2 * missed.count() > all.count()
    }

    /// Records a timer run at Unix time `clock`. Returns whether the clock has jumped ahead,
    /// which suggests that the machine was paused. A paused machine notices no failure itself.
    pub(super) fn detect_pause(&mut self, clock: u64) -> bool {
        let before = self.last_wakeup.replace(clock);
        before.is_some_and(|before| clock.saturating_sub(before) >= PAUSE_THRESHOLD_SECS)
    }

    /// Queries each voter that has not replied yet, and schedules a retry.
    pub(super) fn send_queries(
        &self,
        me: &Member,
        channel: &mut Channel,
        timers: &mut TimerQueue,
        now: Duration,
    ) {
        let voices = self.voters.iter();
        let pending = voices.filter(|(_, voice)| voice.vote.is_none());
        let pending: Vec<_> = pending.map(|(at, _)| *at).collect();
        let query = GossipMessage::WasAway(me.name.clone());
        for at in &pending {
            channel.send(*at, &query);
        }
        let next = now.saturating_add(POLL_RETRY);
        let until = self.poll_started.map(|at| at.saturating_add(POLL_DURATION));
        if !pending.is_empty() && until.is_some_and(|until| next < until) {
            timers.schedule(next, EngineTimer::PollAbsence);
        }
    }

    /// Records that a node was absent from the cluster. This applies only if the node's cached
    /// record is a tombstone created by the `forget` command. `name` is the lookup key of the
    /// record that was restored from the cache.
    pub(super) fn restore(&mut self, store: &RecordStore, name: NameHash, now: Duration) {
        if let Some(held) = store.get(name)
            && held.record.content == RecordContent::Forgotten
        {
            self.record_absence(&held.record.name, now);
        }
    }

    /// Updates the history of a node's absence from the cluster. An absence starts if `new` is a
    /// `forget` tombstone, which removes the node. The absence ends at `now` if `new` brings the
    /// node back after such a tombstone. Call this function before storing `new`.
    pub(super) fn note_record(&mut self, store: &RecordStore, new: &NodeRecord, now: Duration) {
        let stored = store.head(&new.name).map(|held| &held.record.content);
        match (stored, &new.content) {
            (Some(RecordContent::Here { .. }), RecordContent::Forgotten) => {
                self.record_absence(&new.name, now);
            }
            (Some(RecordContent::Forgotten), RecordContent::Here { .. }) => {
                self.extend(&new.name, now);
            }
            _ => {}
        }
    }
}

impl Engine {
    /// Asks peers whether this node was absent, because the message that suggested it may be
    /// spoofed. Does nothing if a poll is running.
    pub(super) fn start_absence_poll(&mut self, now: Duration) {
        let asked = self.absence.poll_started;
        if asked.is_some_and(|at| now.saturating_sub(at) < POLL_DURATION) {
            return;
        }
        let me = &self.membership.me().name;
        let known = self.store.iter().filter_map(|held| {
            let RecordContent::Here { gossip, .. } = held.record.content else {
                return None;
            };
            let name = held.record.name.clone();
            let before = self.clock.saturating_sub(ABSENCE_WINDOW.as_secs());
            let known = name != *me
                && self
                    .claim_history
                    .first_seen(&name)
                    .is_some_and(|at| at <= before);
            known.then_some((gossip, Voter { name, vote: None }))
        });
        let voices = known.sample(&mut self.rng, MAX_VOTERS);
        self.absence.voters = voices.into_iter().collect();
        self.absence.poll_started = Some(now);
        self.own_claims.reset_comparisons();
        self.timers.schedule(now, EngineTimer::PollAbsence);
        schedule_claim_checks(&mut self.timers, now);
    }

    /// Replies to a query in which node `name` asks whether it was recently absent.
    pub(super) fn handle_absence_query(&mut self, from: SocketAddr, name: &str, now: Duration) {
        let forgotten = |held: &StoredRecord| held.record.content == RecordContent::Forgotten;
        if self.store.head(name).is_some_and(forgotten) {
            self.absence.extend(name, now);
        }
        self.channel.send(
            from,
            &GossipMessage::Missed(self.absence.recent_absence(name, now)),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn second(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn at(n: u8) -> SocketAddr {
        ([192, 0, 2, n], 1).into()
    }

    #[test]
    fn absence_is_remembered_for_a_limited_time() {
        let mut all = AbsenceTracker::default();
        all.record_absence("a", second(1));
        all.extend("a", second(500));
        all.extend("b", second(500));
        assert_eq!(all.recent_absence("a", second(559)), AbsenceVote::Forgotten);
        assert_eq!(all.recent_absence("b", second(500)), AbsenceVote::No);
        assert_eq!(all.recent_absence("a", second(560)), AbsenceVote::No);
    }

    #[test]
    fn absence_requires_a_majority() {
        let mut all = AbsenceTracker::default();
        for n in 1..=4 {
            let name = n.to_string();
            all.voters.insert(at(n), Voter { name, vote: None });
        }
        all.poll_started = Some(second(0));
        let most = |all: &AbsenceTracker| all.was_forgotten(|name| name != "4", second(1));
        assert!(!most(&all));
        all.record_vote(at(1), AbsenceVote::Forgotten);
        all.record_vote(at(9), AbsenceVote::Forgotten);
        assert!(!most(&all), "one of three that live");
        all.record_vote(at(2), AbsenceVote::Silent);
        assert!(most(&all) && !all.was_forgotten(|name| name != "4", VOTE_TTL));
        all.record_vote(at(4), AbsenceVote::No);
        assert!(!most(&all), "two of four");
        all.record_vote(at(2), AbsenceVote::No);
        all.record_vote(at(2), AbsenceVote::Forgotten);
        assert_eq!(all.voters[&at(2)].vote, Some(AbsenceVote::No), "the least");
    }
}
