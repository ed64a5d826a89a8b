//! A bidirectional flow, with its counters and verdict.

use std::sync::Arc;
use std::time::Duration;

use viaduct_api::flows::{Datapath, FlowRecord, FlowVerdict};
use viaduct_api::history::protocol_name;
use viaduct_router::{FlowCounts, PacketHandler, WallClock};

use super::endpoint::{BiflowKey, FlowEndpoint, ResolvedEndpoints};
use super::policy_verdict::FlowPolicyVerdict;
use crate::ipcache::{AddressLocation, IpCache};

/// Flags of TCP (RFC 9293, section 3.1).
const FIN: u8 = 1;
const SYN: u8 = 2;
const RST: u8 = 4;
const PSH: u8 = 8;
const ICMP: u8 = 1;
const TCP: u8 = 6;
const ICMPV6: u8 = 58;

/// The threshold, in nanoseconds, for treating a flow as unanswered. A flow is unanswered if the
/// client's last packet came more than this long after the server's last packet.
const UNANSWERED_AFTER_NS: u64 = 5_000_000_000;

/// For this many polls after its last packet, a flow without a policy verdict is evaluated again.
const PENDING_POLLS: u64 = 10;
/// The limit for a flow that seems allowed but has no reply. nftables enforces a new policy shortly
/// before the flow thread has it.
const UNANSWERED_POLLS: u64 = 3;

/// The counters and state of one direction of a flow.
#[derive(Clone, Debug, Default)]
pub(super) struct FlowDirection {
    pub(super) packets: u64,
    pub(super) bytes: u64,
    /// The time of the first packet, in nanoseconds of `CLOCK_MONOTONIC`.
    pub(super) first: u64,
    pub(super) last: u64,
    flags: u8,
    /// Whether the flow table had the other end as the client when this end was first counted.
    is_reply: bool,
    round_trip: Option<Duration>,
    datapath: PacketHandler,
    /// The number of packets known to have been dropped.
    pub(super) dropped: u64,
    reason: Option<&'static str>,
}

impl FlowDirection {
    /// Adds the packets and bytes that were counted since the flow counters were last polled.
    pub(super) fn add(&mut self, counts: &FlowCounts) {
        if self.packets == 0 || counts.first < self.first {
            (self.first, self.is_reply) = (counts.first, counts.is_reply);
        }
        self.packets += counts.packets;
        self.bytes += counts.bytes;
        // The fast path and the kernel count a NATed flow's packets in different entries.
        if counts.last >= self.last {
            (self.last, self.datapath) = (counts.last, counts.carrier);
        }
        self.flags |= counts.flags;
        self.round_trip = counts.round_trip.or(self.round_trip);
    }

    pub(super) fn record_drops(&mut self, packets: u64, reason: &'static str) {
        self.dropped += packets;
        self.reason = Some(reason);
    }

    /// Records that a worker passed packets to the kernel.
    pub(super) fn record_punt(&mut self, reason: &'static str) {
        self.datapath = PacketHandler::Kernel;
        self.reason = Some(reason);
    }
}

/// The traffic between two endpoints, in both directions.
#[derive(Clone, Debug)]
pub(crate) struct Flow {
    pub(super) key: BiflowKey,
    /// The two endpoints of the flow, in the same order as in the flow's key.
    pub(super) ends: [FlowEndpoint; 2],
    /// The traffic that each endpoint has sent.
    pub(super) directions: [FlowDirection; 2],
    /// The version of the IP cache that was used to resolve the flow's addresses to pods, nodes and
    /// Services.
    pub(super) ipcache_version: u64,
    /// The number of the most recent poll that found new packets for this flow. A poll is one
    /// periodic read of the flow counters, and polls are numbered in sequence.
    pub(super) last_active_poll: u64,
    pub(super) policy_enforced: bool,
    pub(super) policy_verdict: Option<Arc<FlowPolicyVerdict>>,
    /// The number of the poll in which network policies were last evaluated for this flow. A poll
    /// is one periodic read of the flow counters, and polls are numbered in sequence.
    pub(super) last_evaluated_poll: u64,
}

impl Flow {
    /// Returns whether the flow's addresses still belong to the same pods and pod interfaces,
    /// according to the newer lookup result `resolved`. The name of a pod or interface is compared
    /// only if both the flow and `resolved` have it.
    pub(super) fn has_same_owners(&self, resolved: &ResolvedEndpoints, direction: usize) -> bool {
        let same = |old: &FlowEndpoint, new: &FlowEndpoint| {
            let pod = old.owner.pod.as_ref().zip(new.owner.pod.as_ref());
            let interface = old
                .owner
                .interface
                .as_ref()
                .zip(new.owner.interface.as_ref());
            pod.is_none_or(|(old, new)| old == new) && interface.is_none_or(|(old, new)| old == new)
        };
        same(&self.ends[direction], &resolved.source)
            && same(&self.ends[1 - direction], &resolved.destination)
    }

    /// Returns the index of the end that initiated the flow. If several entries of the flow table
    /// disagree, the oldest decides.
    fn initiator(&self) -> usize {
        let [one, other] = &self.directions;
        let oldest = one.packets == 0 || (other.packets > 0 && other.first < one.first);
        usize::from(oldest != self.directions[usize::from(oldest)].is_reply)
    }

    pub(super) fn is_initiated_by(&self, end: usize) -> bool {
        self.initiator() == end
    }

    /// Returns the initiator and the responder, in that order.
    pub(crate) fn ends(&self) -> [&FlowEndpoint; 2] {
        let initiator = self.initiator();
        [&self.ends[initiator], &self.ends[1 - initiator]]
    }

    pub(super) fn responder_mut(&mut self) -> &mut FlowEndpoint {
        &mut self.ends[1 - self.initiator()]
    }

    pub(super) fn request_and_reply(&self) -> [&FlowDirection; 2] {
        let initiator = self.initiator();
        [&self.directions[initiator], &self.directions[1 - initiator]]
    }

    pub(crate) fn protocol(&self) -> u8 {
        self.key.protocol
    }

    /// Returns the index of the flow's network in the configuration.
    pub(crate) fn network(&self) -> usize {
        self.key.network
    }

    /// Returns whether the last poll that found new packets for this flow has a number greater than
    /// `after` and at most `last`. A poll is one periodic read of the flow counters.
    pub(crate) fn was_active_between(&self, after: u64, last: u64) -> bool {
        after < self.last_active_poll && self.last_active_poll <= last
    }

    /// Returns the time of the last packet, in nanoseconds of `CLOCK_MONOTONIC`.
    pub(crate) fn last_seen(&self) -> u64 {
        self.directions[0].last.max(self.directions[1].last)
    }

    /// Returns whether the flow's responder has replied, and the responder's last packet is not
    /// much older than the initiator's last packet.
    pub(super) fn is_answered(&self) -> bool {
        let [request, reply] = self.request_and_reply();
        reply.packets > 0 && reply.last.saturating_add(UNANSWERED_AFTER_NS) >= request.last
    }

    pub(super) const fn awaits_verdict(&self) -> bool {
        self.policy_enforced && self.policy_verdict.is_none()
    }

    /// Returns whether a poll has to evaluate and record the flow.
    pub(super) fn is_due(&self, poll: u64) -> bool {
        let idle = poll - self.last_active_poll;
        let is_unexplained = || !self.is_answered() && self.verdict() == FlowVerdict::Forwarded;
        idle == 0
            || (idle <= PENDING_POLLS && self.awaits_verdict())
            || (idle <= UNANSWERED_POLLS && is_unexplained())
    }

    /// Checks whether a policy has selected a local end since the last packet.
    pub(super) fn notice_policies(&mut self, ipcache: &IpCache) {
        self.policy_enforced |= self.ipcache_version != ipcache.version
            && self.ends.iter().any(|end| {
                let location = ipcache.locate(self.key.network, end.address);
                matches!(location, AddressLocation::LocalPod(it) if it.policy_enforced)
            });
    }

    /// Returns whether this is a TCP flow whose start was not seen.
    pub(super) fn lacks_handshake(&self) -> bool {
        self.protocol() == TCP && self.directions.iter().all(|it| it.flags & SYN == 0)
    }

    /// Returns whether the initiator may really be the server of an older connection.
    pub(super) fn may_be_reversed(&self) -> bool {
        self.lacks_handshake() || self.request_and_reply()[1].packets == 0
    }

    pub(super) fn round_trip_us(&self) -> Option<u64> {
        self.request_and_reply()[0]
            .round_trip?
            .as_micros()
            .try_into()
            .ok()
    }

    /// Returns whether the server has accepted the connection, and the policy verdict that explains
    /// it. An accepted connection has a denial only from policies in audit mode.
    pub(super) fn outcome(&self) -> (bool, Option<&FlowPolicyVerdict>) {
        let [_, reply] = self.request_and_reply();
        let is_reset = reply.flags & (RST | SYN | PSH) == RST;
        let verdict = self.policy_verdict.as_deref();
        if self.verdict() == FlowVerdict::Denied {
            return (false, verdict);
        }
        let allowed = verdict.filter(|it| !it.denied);
        if reply.packets == 0 || is_reset {
            return (false, allowed);
        }
        (true, allowed.map(|it| it.audit.as_deref().unwrap_or(it)))
    }

    /// Returns the denial by policies in audit mode, if the flow delivers data without any reply.
    pub(super) fn one_way_audit(&self) -> Option<&FlowPolicyVerdict> {
        // TCP needs a handshake, and an ICMP error passes with the connection that it is about.
        let is_one_way = ![TCP, ICMP, ICMPV6].contains(&self.protocol())
            && self.request_and_reply()[1].packets == 0
            && self.verdict() == FlowVerdict::Forwarded;
        let audit = self.policy_verdict.as_ref()?.audit.as_deref();
        audit.filter(|_| is_one_way)
    }

    pub(crate) fn verdict(&self) -> FlowVerdict {
        let denied = self.policy_verdict.as_ref().is_some_and(|it| it.denied);
        if denied && !self.is_answered() {
            return FlowVerdict::Denied;
        }
        let sum = |count: fn(&FlowDirection) -> u64| self.directions.iter().map(count).sum::<u64>();
        let (dropped, packets) = (sum(|it| it.dropped), sum(|it| it.packets));
        if dropped > 0 && 2 * dropped >= packets {
            FlowVerdict::Dropped
        } else {
            FlowVerdict::Forwarded
        }
    }

    /// Returns the reason why this flow's packets were dropped or passed to the kernel, if there is
    /// one.
    pub(crate) fn reason(&self) -> Option<&'static str> {
        let [request, reply] = self.request_and_reply();
        request.reason.or(reply.reason)
    }

    /// Converts this flow to the type that control socket replies use. `network` is the name of the
    /// flow's overlay network.
    pub(crate) fn to_reply(&self, network: &str, clock: WallClock) -> FlowRecord {
        let [from, to] = self.ends();
        let [request, reply] = self.request_and_reply();
        let now = WallClock::monotonic();
        let first = self.directions.iter().filter(|it| it.packets > 0);
        let first = first.map(|it| it.first).min().unwrap_or(0);
        let denied = self.verdict() == FlowVerdict::Denied;
        let policy_verdict = self
            .policy_verdict
            .as_ref()
            .filter(|it| it.denied == denied);
        let last = if request.packets > 0 { request } else { reply };
        let is_closed = [request, reply].iter().all(|it| it.flags & FIN != 0)
            || (request.flags | reply.flags) & RST != 0;
        FlowRecord {
            node: None,
            from: from.to_reply(),
            to: to.to_reply(),
            network: network.to_owned(),
            protocol: protocol_name(self.key.protocol),
            packets: request.packets,
            bytes: request.bytes,
            reply_packets: reply.packets,
            reply_bytes: reply.bytes,
            round_trip_us: self.round_trip_us(),
            verdict: self.verdict(),
            reason: self.reason().map(str::to_owned),
            dropped: request.dropped + reply.dropped,
            policies: policy_verdict.map_or_else(Vec::new, |it| it.policies.clone()),
            datapath: datapath_of(last.datapath),
            first_ms: clock.to_unix_nanos(first) / 1_000_000,
            last_ms: clock.to_unix_nanos(self.last_seen()) / 1_000_000,
            idle_s: now.saturating_sub(self.last_seen()) / 1_000_000_000,
            closed: is_closed,
        }
    }
}

/// Converts `handler`, which identifies the datapath that handled a packet, to the type that
/// control socket replies use.
pub(super) const fn datapath_of(handler: PacketHandler) -> Datapath {
    match handler {
        PacketHandler::FastPath => Datapath::FastPath,
        PacketHandler::Workers => Datapath::Workers,
        PacketHandler::Kernel => Datapath::Kernel,
    }
}
