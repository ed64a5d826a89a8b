//! Tracks by node name which nodes are reachable, and for how long the others have been
//! unreachable.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use crate::node::STALE_AFTER;
use crate::wire::Member;

/// The maximum number of nodes whose source address is tracked.
const MAX_SOURCES: usize = 8192;
/// How long this node keeps a peer's known source address after the last datagram from that
/// address. During this time, the known address can be replaced only by the address in the peer's
/// signed record.
const SOURCE_TTL: Duration = Duration::from_secs(60);
/// The interval between direct probes of an unreachable node. Probing stops when the node is
/// declared stale.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// The interval between the first few direct probes of an unreachable node. The interval is short
/// because a reply might be lost.
const INITIAL_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node must fail to answer direct probes before the local node accepts a `forget`
/// tombstone, which removes that node from the cluster.
pub(super) const FORGET_GRACE: Duration = Duration::from_secs(3);
/// How long a node counts as alive after it replies to a direct probe. The time is long enough to
/// tolerate one lost reply.
const PROBE_REPLY_TTL: Duration = Duration::from_secs(40);

/// The reachability of each node, based on SWIM and on direct probes.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// The live SWIM members, by node name. Several members can share a name if the node's machine
    /// was cloned or reinstalled.
    live: HashMap<String, Vec<Member>>,
    /// The time at which each unreachable node became unreachable, by node name. Only nodes that
    /// have a gossip record are tracked.
    unreachable: HashMap<String, Duration>,
    /// The nodes that have been unreachable for at least [`STALE_AFTER`]. This includes nodes that
    /// reached that limit before the local process restarted.
    stale: HashSet<String>,
    sources: HashMap<String, (SocketAddr, Duration)>,
    /// The time of the last direct probe reply from each node that SWIM reports as down.
    last_reply: HashMap<String, Duration>,
    /// The names of the nodes whose [`GossipNodeState`](crate::GossipNodeState) needs to be
    /// republished.
    changed: BTreeSet<String>,
}

impl Liveness {
    pub(super) fn up(&mut self, member: &Member) {
        // Almost every name has one member, so allocate room for just one.
        let all = self.live.entry(member.name.clone());
        let all = all.or_insert_with(|| Vec::with_capacity(1));
        if !all.contains(member) {
            all.push(member.clone());
        }
        self.mark_changed(&member.name);
    }

    pub(super) fn down(&mut self, member: &Member) {
        if let Some(all) = self.live.get_mut(&member.name) {
            all.retain(|other| other != member);
            if all.is_empty() {
                self.live.remove(&member.name);
            }
        }
        self.mark_changed(&member.name);
    }

    pub(super) fn renamed(&mut self, old: &Member, new: &Member) {
        let all = self.live.get(&old.name);
        if all.is_some_and(|all| all.contains(old)) {
            self.down(old);
            self.up(new);
        }
    }

    /// Marks node `name` as changed, so that its state is republished.
    pub(super) fn mark_changed(&mut self, name: &str) {
        if !self.changed.contains(name) {
            self.changed.insert(name.to_owned());
        }
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the live SWIM members named `name`.
    pub(super) fn members_named(&self, name: &str) -> &[Member] {
        self.live.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns whether SWIM reports this specific instance of node `name` as up.
    pub(super) fn is_up(&self, name: &str, instance: u64) -> bool {
        self.members_named(name)
            .iter()
            .any(|m| m.instance == instance)
    }

    /// Marks node `name` as unreachable or reachable. If the node has just become unreachable,
    /// returns the time at which to send it the first direct probe.
    pub(super) fn set_unreachable(
        &mut self,
        name: &str,
        unreachable: bool,
        now: Duration,
    ) -> Option<Duration> {
        if !unreachable {
            self.unreachable.remove(name);
            self.last_reply.remove(name);
            self.stale.remove(name);
            return None;
        }
        if self.unreachable.contains_key(name) {
            return None;
        }
        self.unreachable.insert(name.to_owned(), now);
        Some(now)
    }

    /// Returns the time at which to next probe node `name`, which became unreachable at `since`.
    /// Returns `None` if that outage has ended, or has lasted so long that the node is stale.
    ///
    /// SWIM messages are not signed, so a node becomes stale only after it has also left direct
    /// probes unanswered for [`STALE_AFTER`].
    pub(super) fn check_unreachable(
        &mut self,
        name: &str,
        since: Duration,
        now: Duration,
    ) -> Option<Duration> {
        if self.unreachable_since(name) != Some(since) || self.is_stale(name) {
            return None;
        }
        let answered = self.last_reply.get(name).copied();
        let stale_at = since
            .max(answered.unwrap_or_default())
            .saturating_add(STALE_AFTER);
        if now >= stale_at {
            self.stale.insert(name.to_owned());
            self.mark_changed(name);
            return None;
        }
        let first = now.saturating_sub(since) < FORGET_GRACE;
        let wait = if first {
            INITIAL_PROBE_INTERVAL
        } else {
            PROBE_INTERVAL
        };
        Some(stale_at.min(now.saturating_add(wait)))
    }

    /// Records that node `name` replied to a direct probe. The caller must check that the reply
    /// came from the node's gossip address.
    pub(super) fn record_probe_reply(&mut self, name: &str, now: Duration) {
        if self.unreachable.contains_key(name) {
            self.last_reply.insert(name.to_owned(), now);
        }
    }

    /// Returns whether a node is up in SWIM, or has recently replied to a direct probe.
    pub(super) fn is_alive(&self, name: &str, instance: u64, now: Duration) -> bool {
        let answered = self.last_reply.get(name);
        self.is_up(name, instance)
            || answered.is_some_and(|at| now.saturating_sub(*at) < PROBE_REPLY_TTL)
    }

    /// Returns whether a `forget` tombstone, which removes node `name` from the cluster, can be
    /// accepted. The node must have been declared stale, or must have been unreachable and probed
    /// directly for [`FORGET_GRACE`]. Without this check, one spoofed SWIM message would be enough
    /// to have a live node removed.
    pub(super) fn is_past_forget_grace(&self, name: &str, now: Duration) -> bool {
        let long = |since: &Duration| now.saturating_sub(*since) >= FORGET_GRACE;
        self.is_stale(name) || self.unreachable.get(name).is_some_and(long)
    }

    /// Returns whether peer `name` has been unreachable for so long that the local node may have
    /// been forgotten meanwhile.
    pub(super) fn is_long_unreachable(&self, name: &str, now: Duration) -> bool {
        let long = |since: &Duration| now.saturating_sub(*since) >= STALE_AFTER / 2;
        self.is_stale(name) || self.unreachable.get(name).is_some_and(long)
    }

    /// Returns whether node `name` has been unreachable for [`STALE_AFTER`].
    pub(super) fn is_stale(&self, name: &str) -> bool {
        self.stale.contains(name)
    }

    /// Returns the names of the nodes that were declared stale after a long outage, so that the
    /// list can be persisted across restarts.
    pub(super) fn stale_nodes(&self) -> impl Iterator<Item = &String> {
        self.stale.iter()
    }

    /// Restores the list of nodes that were declared stale, after a long outage, before the local
    /// process restarted. Each of these nodes stays stale until it is reachable again.
    pub(super) fn restore(&mut self, stale: Vec<String>) {
        for name in stale {
            self.mark_changed(&name);
            self.stale.insert(name);
        }
    }

    pub(super) fn unreachable_since(&self, name: &str) -> Option<Duration> {
        self.unreachable.get(name).copied()
    }

    /// Records the source address of a datagram that claims to be from node `name`. To prevent
    /// impersonation, a new address is ignored while datagrams still arrive from the known address.
    /// However, the new address is always accepted if `matches_record` is `true`, which means that
    /// the node's record contains that address.
    pub(super) fn record_source(
        &mut self,
        name: &str,
        from: SocketAddr,
        matches_record: bool,
        now: Duration,
    ) {
        let full = self.sources.len() >= MAX_SOURCES;
        match self.sources.get_mut(name) {
            Some((at, when)) if *at == from => *when = now,
            Some((at, when)) if matches_record || now.saturating_sub(*when) >= SOURCE_TTL => {
                (*at, *when) = (from, now);
                self.mark_changed(name);
            }
            Some(_) => {}
            None if full => {}
            None => {
                self.sources.insert(name.to_owned(), (from, now));
                self.mark_changed(name);
            }
        }
    }

    pub(super) fn source_address(&self, name: &str) -> Option<SocketAddr> {
        self.sources.get(name).map(|(from, _)| *from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, instance: u64) -> Member {
        Member {
            name: name.to_owned(),
            address: ([192, 0, 2, 1], 1).into(),
            incarnation: 1,
            instance,
            renewal: 0,
        }
    }

    #[test]
    fn one_name_can_have_several_members() {
        let mut all = Liveness::default();
        all.up(&member("a", 1));
        all.up(&member("a", 2));
        all.up(&member("a", 2));
        assert!(all.is_up("a", 1) && all.is_up("a", 2) && !all.is_up("a", 3));
        all.renamed(&member("a", 2), &member("a", 3));
        all.renamed(&member("a", 9), &member("a", 4));
        all.down(&member("a", 1));
        assert_eq!(all.members_named("a"), [member("a", 3)]);
        all.down(&member("a", 3));
        assert!(all.members_named("a").is_empty());
        assert_eq!(all.take_changed(), ["a".to_owned()].into());
        assert!(all.take_changed().is_empty());
    }

    #[test]
    fn impersonator_does_not_replace_the_source_address() {
        let at = |n: u8| SocketAddr::from(([192, 0, 2, n], 1));
        let mut all = Liveness::default();
        let second = Duration::from_secs;
        all.record_source("a", at(1), true, second(1));
        all.record_source("a", at(9), false, second(2));
        assert_eq!(all.source_address("a"), Some(at(1)));
        all.record_source("a", at(2), true, second(3));
        assert_eq!(all.source_address("a"), Some(at(2)));
        all.record_source("a", at(9), false, second(63));
        assert_eq!(all.source_address("a"), Some(at(9)));
    }

    #[test]
    fn unreachable_time_is_set_only_once() {
        let mut all = Liveness::default();
        let second = Duration::from_secs;
        assert_eq!(all.set_unreachable("a", true, second(5)), Some(second(5)));
        assert_eq!(all.set_unreachable("a", true, second(9)), None);
        assert_eq!(all.unreachable_since("a"), Some(second(5)));
        all.set_unreachable("a", false, second(10));
        assert_eq!(all.unreachable_since("a"), None);
    }

    #[test]
    fn probe_reply_postpones_staleness() {
        let mut all = Liveness::default();
        let second = Duration::from_secs;
        all.record_probe_reply("a", second(1));
        assert!(
            !all.is_alive("a", 1, second(1)),
            "only silent nodes are asked"
        );
        all.set_unreachable("a", true, second(5));
        let look = |all: &mut Liveness, at| all.check_unreachable("a", second(5), second(at));
        assert_eq!(look(&mut all, 7), Some(second(8)), "soon again at first");
        assert!(
            !all.is_past_forget_grace("a", second(7)) && all.is_past_forget_grace("a", second(8))
        );
        assert_eq!(look(&mut all, 20), Some(second(35)));
        all.record_probe_reply("a", second(21));
        assert!(all.is_alive("a", 1, second(60)) && !all.is_alive("a", 1, second(61)));
        assert_eq!(look(&mut all, 70), Some(second(81)));
        assert!(!all.is_stale("a"));
        assert_eq!(all.check_unreachable("a", second(4), second(99)), None);
        assert!(!all.is_stale("a"), "that silence has ended");
        assert_eq!(look(&mut all, 81), None);
        assert!(all.is_stale("a"));
    }
}
