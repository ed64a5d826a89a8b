//! SWIM membership through the foca crate, and peer discovery.

use std::mem;
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use foca::{Foca, NoCustomBroadcast, Notification, PostcardCodec, Runtime, Timer};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::isolation::{Isolation, strip_updates};
use super::{Engine, EngineTimer, GossipEvent, SwimTimings};
use crate::record::{NodeRecord, RecordContent};
use crate::wire::{GossipMessage, Member, SMALL_PAYLOAD};

/// The most times that foca sends an update, in a cluster of 100,000 nodes.
const MAX_TRANSMISSIONS: usize = 20;

/// The packets, timers and notifications that one call into foca produces.
#[derive(Default)]
pub(super) struct SwimOutput {
    send: Vec<(SocketAddr, Vec<u8>)>,
    timers: Vec<(Duration, Timer<Member>)>,
    events: Vec<GossipEvent>,
    members: Vec<MembershipChange>,
}

/// A membership change that foca reports.
enum MembershipChange {
    Up(Member),
    Down(Member),
    Renamed(Member, Member),
}

impl Runtime<Member> for SwimOutput {
    fn notify(&mut self, notification: Notification<'_, Member>) {
        match notification {
            Notification::MemberUp(member) => {
                self.events.push(GossipEvent::Up(member.clone()));
                self.members.push(MembershipChange::Up(member.clone()));
            }
            Notification::MemberDown(member) => {
                self.events.push(GossipEvent::Down(member.clone()));
                self.members.push(MembershipChange::Down(member.clone()));
            }
            Notification::Rename(old, new) => {
                let (old, new) = (old.clone(), new.clone());
                self.members.push(MembershipChange::Renamed(old, new));
            }
            _ => {}
        }
    }

    fn send_to(&mut self, to: Member, data: &[u8]) {
        self.send.push((to.address, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Member>, after: Duration) {
        self.timers.push((after, event));
    }
}

type Swim = Foca<Member, PostcardCodec, StdRng, NoCustomBroadcast>;

/// The SWIM member list.
pub struct Membership {
    foca: Swim,
    detection: SwimTimings,
    /// The cluster size, excluding this node, for which the current SWIM timings were computed.
    sized_for: usize,
    /// The addresses of the other live members, copied from foca for random sampling.
    members: Vec<SocketAddr>,
    /// Whether `members` needs to be refreshed from foca.
    members_stale: bool,
    isolation: Isolation,
    /// Whether foca has queued a verdict that this node must not spread.
    has_doubtful_updates: bool,
}

impl Membership {
    pub(super) fn new(me: Member, detection: SwimTimings, rng: StdRng) -> Self {
        Self {
            foca: Foca::new(me, swim_config(detection, 0), rng, PostcardCodec),
            detection,
            sized_for: 0,
            members: Vec::new(),
            members_stale: false,
            isolation: Isolation::default(),
            has_doubtful_updates: false,
        }
    }

    pub(super) fn me(&self) -> &Member {
        self.foca.identity()
    }

    /// Returns the live members, excluding this node.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.foca.iter_members().map(foca::Member::id)
    }

    /// Returns the number of live members, excluding this node.
    pub fn count(&self) -> usize {
        self.foca.num_members()
    }

    /// Returns the other live members' addresses, and adapts the timings to their number.
    pub(super) fn addresses(&mut self) -> &[SocketAddr] {
        if mem::take(&mut self.members_stale) {
            self.members.clear();
            let members = self.foca.iter_members().map(|member| member.id().address);
            self.members.extend(members);
            let count = self.members.len();
            // The time to refute a suspicion grows with the logarithm of the cluster size.
            if count.max(1).ilog2() != self.sized_for.max(1).ilog2() {
                // This fails only if an immutable timing changes, and none depends on the size.
                let _ = self.foca.set_config(swim_config(self.detection, count));
                self.sized_for = count;
            }
        }
        &self.members
    }

    /// Records a received SWIM packet.
    pub(super) fn note_packet(&mut self, packet: &[u8], now: Duration) {
        let config = swim_config(self.detection, self.sized_for);
        self.isolation.note_packet(packet, &config, now);
    }

    /// Asks each new suspect for its identity. A node that has rejoined ignores the probes of a
    /// member that has missed its new one.
    fn greet_suspects(&mut self, output: &mut SwimOutput) {
        let suspects = output.timers.iter().filter_map(|(_, timer)| match timer {
            Timer::ChangeSuspectToDown { member_id, .. } => Some(member_id.clone()),
            _ => None,
        });
        for suspect in suspects.collect::<Vec<_>>() {
            let _ = self.foca.announce(suspect, &mut *output);
        }
    }

    /// Discards the queued updates if they have a verdict that may stem from [`Isolation`].
    fn withhold_doubtful_updates(&mut self, output: &mut SwimOutput, now: Duration) {
        let config = || swim_config(self.detection, self.sized_for);
        let is_down = |it: &MembershipChange| matches!(it, MembershipChange::Down(_));
        self.has_doubtful_updates |=
            output.members.iter().any(is_down) && self.isolation.is_doubtful(&config(), now);
        // foca drops an update only after it has sent it often enough, which takes a member.
        if self.has_doubtful_updates && self.count() > 0 {
            // An update that fits into no packet would stay forever.
            let mut rounds = 0..self.foca.updates_backlog() * MAX_TRANSMISSIONS;
            while self.foca.updates_backlog() > 0 && rounds.next().is_some() {
                let _ = self.foca.gossip(SwimOutput::default());
            }
            (output.send.iter_mut()).for_each(|(_, packet)| strip_updates(packet));
            self.has_doubtful_updates = false;
        }
    }
}

impl Engine {
    /// Sets this node's first gossip address and contacts the seed nodes. This node has sent
    /// nothing yet, so it recreates its SWIM state (the `foca` instance) instead of announcing an
    /// address change.
    pub(super) fn set_initial_address(&mut self, address: SocketAddr) {
        let me = self.membership.me().clone();
        let swim = swim_config(self.membership.detection, 0);
        let rng = StdRng::from_rng(&mut self.rng);
        self.membership.foca = Foca::new(Member { address, ..me }, swim, rng, PostcardCodec);
        self.channel.set_source(address);
        self.seeds.contact(&mut self.membership, &mut self.channel);
    }

    /// Runs a foca operation, then applies its packets, timers and membership changes.
    pub(super) fn run_swim(
        &mut self,
        now: Duration,
        work: impl FnOnce(&mut Swim, &mut SwimOutput) -> Result<(), foca::Error>,
    ) {
        let mut output = SwimOutput::default();
        let alone = self.membership.count() == 0;
        // foca's errors are harmless: they concern late packets or members that have since left.
        let _ = work(&mut self.membership.foca, &mut output);
        self.membership.greet_suspects(&mut output);
        self.membership.withhold_doubtful_updates(&mut output, now);
        self.channel.set_source(self.membership.me().address);
        for (to, data) in output.send {
            self.channel.send(to, &GossipMessage::Swim(data));
        }
        for (after, timer) in output.timers {
            self.timers.schedule(now + after, EngineTimer::Swim(timer));
        }
        self.events.append(&mut output.events);
        self.membership.members_stale |= !output.members.is_empty();
        for change in output.members {
            match change {
                MembershipChange::Up(member) => {
                    let recorded = self.store.head(&member.name).is_some();
                    self.diagnostics.up(&member, recorded, now);
                    self.liveness.up(&member);
                }
                MembershipChange::Down(member) => {
                    self.diagnostics.down(&member);
                    self.acceptance.note_down(member.address);
                    self.liveness.down(&member);
                }
                MembershipChange::Renamed(old, new) => self.liveness.renamed(&old, &new),
            }
        }
        let has_members = self.membership.count() > 0;
        if alone == has_members {
            self.set_has_members(has_members, now);
        }
        if alone && has_members {
            self.pull();
        }
    }

    /// Adds `members` to the SWIM member list as alive. SWIM's probes verify them later. Without
    /// this shortcut, a node in a large cluster would need minutes to learn of all members.
    pub(super) fn add_members(&mut self, members: impl IntoIterator<Item = Member>, now: Duration) {
        let members = members.into_iter().map(foca::Member::alive);
        self.run_swim(now, |foca, wanted| foca.apply_many(members, false, wanted));
    }

    /// Treats every node with a stored record as a live member, until SWIM finds otherwise. Large
    /// simulations start this way, because simulating N nodes that really join takes N² steps per
    /// node.
    pub fn assume_members(&mut self, now: Duration) {
        let records = self.store.iter().map(|held| &*held.record);
        let others = records.filter(|record| record.name != self.member().name);
        let members: Vec<_> = others.filter_map(member_from_record).collect();
        self.add_members(members, now);
    }

    /// Probes one randomly chosen node that has a stored record but is unreachable. These probes
    /// let the cluster rejoin after a network partition.
    pub(super) fn probe_random_unreachable(&mut self) {
        let me = self.membership.me().clone();
        // Match the instance too, because another member may use the same name.
        let live = |record: &NodeRecord| self.liveness.is_up(&record.name, record.instance);
        let unreachable = self
            .store
            .iter()
            .filter_map(|held| match held.record.content {
                RecordContent::Here { gossip, .. } if !live(&held.record) => Some(gossip),
                _ => None,
            });
        let unreachable = unreachable.filter(|address| *address != me.address);
        if let Some(to) = unreachable.choose(&mut self.rng) {
            self.channel.send(to, &GossipMessage::Hello(me));
        }
    }

    /// Replaces the seed addresses, at which this node looks for peers.
    pub fn set_seeds(&mut self, seeds: Vec<SocketAddr>) {
        let changed = self.seeds.replace(seeds);
        if self.membership.count() == 0 || changed {
            self.seeds.contact(&mut self.membership, &mut self.channel);
        }
    }
}

/// Returns the SWIM configuration for a cluster that has `others` nodes in addition to this one.
fn swim_config(detection: SwimTimings, others: usize) -> foca::Config {
    let size = u32::try_from(others).unwrap_or(u32::MAX).saturating_add(1);
    let mut swim = foca::Config::new_lan(NonZeroU32::new(size).unwrap_or(NonZeroU32::MIN));
    if let Some(interval) = detection.probe_interval {
        // Scale the suspicion timeout with the probe interval.
        let times = swim.suspect_to_down_after.as_secs_f64() / swim.probe_period.as_secs_f64();
        swim.suspect_to_down_after = interval.mul_f64(times);
        swim.probe_period = interval;
        swim.probe_rtt = swim.probe_rtt.min(interval / 2);
    }
    swim.probe_rtt = detection.probe_timeout.unwrap_or(swim.probe_rtt);
    swim.suspect_to_down_after = detection.suspicion.unwrap_or(swim.suspect_to_down_after);
    // Membership must work over every path MTU.
    swim.max_packet_size = NonZeroUsize::new(SMALL_PAYLOAD).unwrap_or(NonZeroUsize::MIN);
    swim
}

/// Returns the SWIM identity of the node that `record` describes. Returns `None` if `record` is a
/// tombstone, or is not the first datagram-sized part of the node's signed record of its prefixes
/// and pods.
pub(super) fn member_from_record(record: &NodeRecord) -> Option<Member> {
    let RecordContent::Here { gossip, .. } = record.content else {
        return None;
    };
    Some(Member {
        name: record.name.clone(),
        address: gossip,
        incarnation: record.started,
        instance: record.instance,
        renewal: 0,
    })
}
