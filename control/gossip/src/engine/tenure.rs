//! Ranks *twins*, which are running nodes with the same name and key.
//!
//! The machine that has had the name for longer keeps it. A node's *tenure* is the incarnation of
//! its first start on its machine. A start continues the tenure if the record cache has the node's
//! own record with the same address, so a clone begins a new one. So does a machine that was down
//! until its cache expired, because the node may have moved for good.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::Engine;
use crate::wire::{GossipMessage, Member};

/// The number of unanswered queries after which the order of the starts decides. Release 0.3.0 does
/// not reply.
const MAX_QUERIES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Tenures {
    /// The gossip address of the previous run.
    pub(super) cached_address: Option<SocketAddr>,
    /// The twins' tenures, by instance.
    twins: BTreeMap<u64, u64>,
    queries: u32,
}

impl Engine {
    /// Continues the cached tenure, or begins a new one, for a run that starts at `address`.
    pub(super) fn start_tenure(&mut self, address: SocketAddr) {
        let me = self.membership.me();
        let since = match self.claim_history.first_seen(&me.name) {
            Some(cached) if self.tenures.cached_address == Some(address) => cached,
            // A slow clock must not make a clone senior.
            Some(cached) => me.incarnation.max(cached.saturating_add(1)),
            None => me.incarnation,
        };
        self.claim_history.set_first_seen(&me.name, since);
    }

    fn tenure(&self) -> u64 {
        let since = self.claim_history.first_seen(&self.member().name);
        since.unwrap_or(u64::MAX)
    }

    /// Returns whether `twin` keeps the name, as far as this node knows.
    pub(super) fn is_senior(&self, twin: &Member) -> bool {
        let (me, own) = (self.member(), self.tenure());
        let theirs = self.tenures.twins.get(&twin.instance).map_or(own, |it| *it);
        (theirs, twin.incarnation, twin.instance) < (own, me.incarnation, me.instance)
    }

    /// Asks `twin` for its tenure, unless that is known. Returns whether a reply is worth waiting
    /// for.
    pub(super) fn query_tenure(&mut self, twin: &Member) -> bool {
        if self.tenures.twins.contains_key(&twin.instance) {
            return false;
        }
        self.send_tenure(twin.address, true);
        self.tenures.queries += 1;
        self.tenures.queries <= MAX_QUERIES
    }

    pub(super) fn handle_tenure(&mut self, from: SocketAddr, since: u64, wants_reply: bool) {
        let members = self.liveness.members_named(&self.membership.me().name);
        if let Some(twin) = members.iter().find(|it| it.address == from) {
            self.tenures.twins.insert(twin.instance, since);
            self.tenures.queries = 0;
        }
        if wants_reply {
            self.send_tenure(from, false);
        }
    }

    fn send_tenure(&mut self, to: SocketAddr, wants_reply: bool) {
        let since = self.tenure();
        (self.channel).send(to, &GossipMessage::Tenure { since, wants_reply });
    }
}
