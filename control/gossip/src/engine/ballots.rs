//! Makes all nodes rank a contested prefix claim as most of them saw it arrive. See "Disputes" in
//! docs/internals/gossip-protocol.md.
//!
//! A node that has a conflict among its records asks a panel of voters from which time they count
//! the claim with the older timestamp, and adopts the median. It asks until each voter has replied,
//! so an outage only delays the result. The parties to the conflict keep asking, so that they count
//! the same ballots.

use std::collections::BTreeMap;
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IteratorRandom;

use super::{Engine, EngineTimer, GossipEvent};
use crate::identifiers::is_identifier;
use crate::record::{NameHash, RecordContent};
use crate::wire::{Ballot, Claim, GossipMessage};

/// The size of the panel.
const MAX_VOTERS: usize = 32;
/// The number of polls that send their queries in one review.
const POLLS_PER_REVIEW: usize = 8;
/// The delay between a changed claim and the review, in which further changes can arrive.
const REVIEW_DELAY: Duration = Duration::from_millis(100);
/// The seconds by which its own claim must precede a rival before a claimant knows that it was
/// first. The rival's record may have been on its way.
const HEAD_START_SECS: u64 = 10;
/// The time after which a voter is not expected to reply. One that is down has long been stale.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum Reply {
    AwaitedSince(Duration),
    Voted(Ballot),
}

#[derive(Clone, Copy, Debug)]
struct Voter {
    /// The ballot must repeat this nonce, so that no other member can spoof it.
    nonce: u64,
    reply: Reply,
}

/// The vote on one claim.
#[derive(Debug, Default)]
struct Poll {
    /// The overlapping claims that have later timestamps.
    rivals: Vec<Claim>,
    voters: BTreeMap<SocketAddr, Voter>,
}

impl Poll {
    fn reply_of(&self, voter: SocketAddr) -> Option<Reply> {
        self.voters.get(&voter).map(|it| it.reply)
    }

    fn has_voted(&self, voter: SocketAddr) -> bool {
        matches!(self.reply_of(voter), Some(Reply::Voted(_)))
    }

    fn has_rival(&self, name: &str) -> bool {
        self.rivals.iter().any(|it| it.node == name)
    }
}

/// The polls on all contested claims.
#[derive(Debug, Default)]
pub(super) struct Polls {
    by_claim: BTreeMap<Claim, Poll>,
    /// Whether a claim has changed since the last review.
    is_outdated: bool,
}

impl Polls {
    /// Returns whether `claimant` has a claim with an older timestamp than one of `holder`.
    pub(super) fn is_claimant_against(&self, claimant: &str, holder: &str) -> bool {
        (self.by_claim.iter()).any(|(claim, poll)| claim.node == claimant && poll.has_rival(holder))
    }
}

impl Engine {
    /// Returns whether ballots are missing on a conflict that this node has no history for.
    pub(super) fn lacks_ballots(&self) -> bool {
        self.polls.is_outdated
            || self.polls.by_claim.iter().any(|(claim, poll)| {
                self.own_ballot(claim, &poll.rivals).is_none()
                    && (self.panel().into_iter())
                        .any(|it| it != self.member().address && !poll.has_voted(it))
            })
    }

    pub(super) fn schedule_review(&mut self, now: Duration) {
        if !mem::replace(&mut self.polls.is_outdated, true) {
            (self.timers).schedule(now + REVIEW_DELAY, EngineTimer::ReviewClaims);
        }
    }

    /// Opens and closes polls as the records require, and asks for the missing ballots.
    pub(super) fn review_claims(&mut self, now: Duration) {
        if !mem::take(&mut self.polls.is_outdated) && self.polls.by_claim.is_empty() {
            return;
        }
        let me = self.membership.me();
        let mut panel = self.panel();
        panel.retain(|it| *it != me.address);
        let mut before = mem::take(&mut self.polls.by_claim);
        for (claim, rivals) in self.contested_claims() {
            let same = before.remove(&claim).filter(|it| it.rivals == rivals);
            let mut voters = same.unwrap_or_default().voters;
            voters.retain(|it, _| panel.contains(it));
            self.polls.by_claim.insert(claim, Poll { rivals, voters });
        }
        let is_due = |claim: &Claim, poll: &Poll, voter| {
            claim.node == me.name || poll.has_rival(&me.name) || !poll.has_voted(voter)
        };
        let open = (self.polls.by_claim.iter_mut())
            .filter(|(claim, poll)| panel.iter().any(|it| is_due(claim, poll, *it)));
        for (claim, poll) in open.sample(&mut self.rng, POLLS_PER_REVIEW) {
            for &to in &panel {
                let asked = Voter {
                    nonce: self.rng.random(),
                    reply: Reply::AwaitedSince(now),
                };
                let nonce = poll.voters.entry(to).or_insert(asked).nonce;
                if is_due(claim, poll, to) {
                    let claim = claim.clone();
                    (self.channel).send(to, &GossipMessage::ClaimQuery { claim, nonce });
                }
            }
        }
        for claim in self.polls.by_claim.keys().cloned().collect::<Vec<_>>() {
            self.apply_verdict(&claim, now);
        }
    }

    /// Returns the gossip addresses of the voters. All nodes choose the same ones.
    fn panel(&self) -> Vec<SocketAddr> {
        let voters = self.store.iter().filter_map(|it| match it.record.content {
            RecordContent::Here { gossip, .. } if !self.liveness.is_stale(&it.record.name) => {
                Some(gossip)
            }
            _ => None,
        });
        voters.take(MAX_VOTERS).collect()
    }

    fn own_ballot(&self, claim: &Claim, rivals: &[Claim]) -> Ballot {
        let history = &self.claim_history;
        let first_seen = |it: &Claim| history.get(&it.node, it.key())?.first_seen;
        if claim.node == self.member().name {
            let arrival = |it: &Claim| first_seen(it).or_else(|| history.first_seen(&it.node));
            let known_by = Some(claim.since.saturating_add(HEAD_START_SECS));
            // Without a cache, this node cannot rule out that it was forgotten and replaced.
            let is_witnessed = |it: &Claim| self.restored || it.since >= self.own_claims.started_at;
            let is_later = |it: &Claim| arrival(it) > known_by && is_witnessed(it);
            return rivals.iter().all(is_later).then_some(0);
        }
        let rank = (self.age_of(claim), &claim.node);
        let ahead = rivals
            .iter()
            .filter(|it| (self.age_of(it), &it.node) < rank);
        let knows_order = rivals.iter().all(|it| first_seen(it) != first_seen(claim));
        let behind = ahead.map(|it| it.since.saturating_add(1)).max();
        behind.or(knows_order.then_some(0))
    }

    /// Replies with this node's ballot, once it has the conflicting records too.
    pub(super) fn handle_claim_query(&mut self, from: SocketAddr, claim: Claim, nonce: u64) {
        let Some(poll) = self.polls.by_claim.get(&claim) else {
            return;
        };
        let reply = GossipMessage::ClaimBallot {
            ballot: self.own_ballot(&claim, &poll.rivals),
            claim: claim.clone(),
            nonce,
        };
        self.channel.send(from, &reply);
        // The sender may have lacked the records when this node asked it.
        if let Some(&Voter {
            nonce,
            reply: Reply::AwaitedSince(_),
        }) = poll.voters.get(&from)
        {
            (self.channel).send(from, &GossipMessage::ClaimQuery { claim, nonce });
        }
    }

    pub(super) fn handle_ballot(
        &mut self,
        from: SocketAddr,
        claim: &Claim,
        nonce: u64,
        ballot: Ballot,
        now: Duration,
    ) {
        let poll = self.polls.by_claim.get_mut(claim);
        if let Some(voter) = poll.and_then(|it| it.voters.get_mut(&from))
            && voter.nonce == nonce
        {
            voter.reply = Reply::Voted(ballot);
            self.apply_verdict(claim, now);
        }
    }

    /// Adopts the median of the ballots. A voter that has not replied counts as agreeing with this
    /// node, so no later ballot can reverse a change. After [`REPLY_TIMEOUT`], both parties count it
    /// as agreeing with the claimant, so that they reach one verdict.
    fn apply_verdict(&mut self, claim: &Claim, now: Duration) {
        let poll = self.polls.by_claim.get(claim);
        let Some(poll) = poll.filter(|_| !self.polls.is_outdated) else {
            return;
        };
        let me = self.member();
        let own = self.own_ballot(claim, &poll.rivals);
        let current = own.unwrap_or(0);
        let claimant = self.store.head(&claim.node).map(|it| &it.record.content);
        let claimants_reply = match claimant {
            _ if claim.node == me.name => Some(Reply::Voted(own)),
            Some(RecordContent::Here { gossip, .. }) => poll.reply_of(*gossip),
            _ => None,
        };
        let is_holder = poll.has_rival(&me.name);
        // A claimant that has seen the holder's claim knows that it was not first.
        let distrusts_claimant = is_holder && self.claim_history.is_aware(&claim.node);
        let follows_claimant = claim.node == me.name || (is_holder && !distrusts_claimant);
        let ballot_of = |voter| match (poll.reply_of(voter), claimants_reply) {
            _ if voter == me.address => own,
            (Some(Reply::Voted(ballot)), _) => ballot,
            (Some(Reply::AwaitedSince(at)), Some(Reply::Voted(ballot)))
                if follows_claimant && now >= at + REPLY_TIMEOUT =>
            {
                ballot
            }
            _ => Some(current),
        };
        let mut votes: Vec<_> = self.panel().into_iter().filter_map(ballot_of).collect();
        votes.sort_unstable();
        let Some(&verdict) = votes.get(votes.len().saturating_sub(1) / 2) else {
            return;
        };
        // A holder does not give way to such a claimant's word alone.
        let has_claimant_voted = matches!(claimant,
            Some(RecordContent::Here { gossip, .. }) if ballot_of(*gossip).is_some());
        let is_unopposed = distrusts_claimant && has_claimant_voted && votes.len() == 2;
        let ahead = || poll.rivals.iter().filter(|it| it.since < verdict);
        let since = ahead().map(|it| it.since + 1).max().unwrap_or(0);
        if since == current || is_unopposed {
            return;
        }
        if claim.node == me.name && !is_identifier(claim.key()) {
            self.raise_timestamps([(claim.key(), since)].into(), now);
            return;
        }
        let age = ahead().map(|it| self.age_of(it).saturating_add(1)).max();
        // Probation would rank claims that arrived together by name.
        for rival in ahead() {
            self.claim_history.end_probation(&rival.node, rival.key());
            self.liveness.mark_changed(&rival.node);
        }
        let before = self.age_of(claim);
        self.claim_history.count_from(claim, age.unwrap_or(0));
        if self.age_of(claim) == before {
            return;
        }
        self.liveness.mark_changed(&claim.node);
        // The event makes the transport persist the history.
        let name = NameHash::of(&claim.node);
        self.events.push(GossipEvent::Record(name));
    }
}
