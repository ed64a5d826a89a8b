//! Detects when a starting node has received the cluster's records. Until then, it cannot know
//! whether another node holds its prefixes. See "Join" in docs/internals/gossip-protocol.md.

use std::mem;
use std::time::Duration;

use super::{Engine, EngineTimer};
use crate::store::TableKind;

/// The interval between the digests that a joining node sends.
const ROUND: Duration = Duration::from_millis(250);
/// The number of successive replies that must bring no further record.
const QUIET_ROUNDS: u32 = 3;
/// The number of rounds after which a node stops waiting, unless it needs a peer. Unlike a deadline,
/// a count cannot expire while the agent is busy starting.
const MAX_ROUNDS: u32 = 40;
/// The number of rounds for which a node waits for ballots. A voter may be down, or never vote.
const BALLOT_ROUNDS: u32 = 8;

/// The progress of a node that is joining the cluster.
#[derive(Debug, Default)]
pub(super) struct Joining {
    rounds: u32,
    quiet_rounds: u32,
    /// Whether a peer has replied to a digest since the last round.
    pub(super) has_reply: bool,
    /// The number of stored records at the last round.
    records: usize,
    /// The rounds without the peer that this node needs. They do not count in `rounds`.
    lone_rounds: u32,
    /// The rounds in which ballots, or a peer to cast them, were missing.
    ballot_rounds: u32,
}

impl Engine {
    /// Returns whether this node is still waiting for the cluster's records.
    pub const fn is_joining(&self) -> bool {
        self.joining.is_some()
    }

    /// Returns whether this node assigns no addresses for as long as no peer responds.
    pub(crate) fn awaits_first_peer(&self) -> bool {
        self.needs_peer && self.is_joining() && !self.has_peer()
    }

    fn has_peer(&self) -> bool {
        self.membership.count() > 0 && self.has_other_records()
    }

    fn has_other_records(&self) -> bool {
        let me = &self.membership.me().name;
        self.store.iter().any(|it| it.record.name != *me)
    }

    /// Returns whether the peers' claims are still unusable. Without a history, this node must have
    /// the rivals' records and the ballots first.
    pub(super) const fn are_peers_pending(&self) -> bool {
        !self.restored && !self.has_released_peers
    }

    fn release_peers(&mut self) {
        if !mem::replace(&mut self.has_released_peers, true) {
            for stored in self.store.iter() {
                self.liveness.mark_changed(&stored.record.name);
            }
        }
    }

    /// Sets whether the join may end only after a peer has responded.
    pub const fn set_needs_peer(&mut self, needs_peer: bool) {
        self.needs_peer = needs_peer;
    }

    /// Returns whether this node has long waited for a peer. Its new claims are then unused, however
    /// old their timestamps are.
    pub(super) fn has_waited_for_peer(&self) -> bool {
        self.joining
            .as_ref()
            .is_some_and(|it| it.lone_rounds >= MAX_ROUNDS)
    }

    pub(super) fn start_joining(&mut self, now: Duration) {
        if self.joining.replace(Joining::default()).is_none() {
            self.timers.schedule(now + ROUND, EngineTimer::Join);
        }
        self.liveness.mark_changed(&self.membership.me().name);
    }

    pub(super) fn continue_joining(&mut self, now: Duration) {
        let table = self.store.table(TableKind::Nodes);
        let has_peer = self.has_peer();
        // Records can outlast their sender, and then no reply or ballot follows them.
        let has_lone_records = !has_peer && self.has_other_records();
        let lacks_ballots = self.lacks_ballots();
        let may_yield = self.may_yield_name();
        let Some(joining) = &mut self.joining else {
            return;
        };
        let is_quiet = has_peer && !may_yield && joining.records == table.len();
        let has_reply = mem::take(&mut joining.has_reply);
        joining.quiet_rounds = if is_quiet {
            joining.quiet_rounds + u32::from(has_reply)
        } else {
            0
        };
        joining.records = table.len();
        if self.needs_peer && !has_peer {
            joining.lone_rounds = joining.lone_rounds.saturating_add(1);
        } else {
            joining.rounds += 1;
        }
        joining.ballot_rounds += u32::from(lacks_ballots || has_lone_records);
        let awaits_ballots = lacks_ballots && joining.ballot_rounds <= BALLOT_ROUNDS;
        let has_records =
            joining.quiet_rounds > 0 || (has_lone_records && joining.ballot_rounds > BALLOT_ROUNDS);
        if (joining.quiet_rounds < QUIET_ROUNDS && joining.rounds < MAX_ROUNDS) || awaits_ballots {
            if awaits_ballots {
                self.review_claims(now);
            } else if has_records {
                self.release_peers();
            }
            self.pull();
            self.timers.schedule(now + ROUND, EngineTimer::Join);
            return;
        }
        self.release_peers();
        self.yield_pending_claims(now);
        self.joining = None;
        self.liveness.mark_changed(&self.membership.me().name);
        self.end_rivals_probation();
    }
}
