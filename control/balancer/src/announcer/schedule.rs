//! The IPs for which a node answers ARP and NDP requests, and when it announces them.
//!
//! Three rules keep an IP resolvable while agents restart:
//!
//! - A stopping agent sends a stop notice for each of its IPs. The IP's standby node then stands
//!   in: it answers with the stopped node's MAC. Traffic stays on the node that has its NAT state.
//! - Gossip soon elects another node. That node stands in too, for as long as the stopped node's
//!   kernel answers its probes.
//! - A node that loses the election for an IP keeps answering until the new node announces it.
//!
//! If the host may go down, the stop notice asks for a handover. The next node in the election then
//! adopts the IP at once, and announces it until another node claims it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

use crate::packets::{Mac, solicited_group};

/// The delays before the successive gratuitous ARP or NDP announcements of a new IP. Each delay is
/// measured from the previous announcement. Announcements are repeated because a frame might be
/// lost or a switch might be down.
const ANNOUNCE_DELAYS: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(200),
    Duration::from_millis(800),
    Duration::from_secs(2),
    Duration::from_secs(4),
];
/// The minimum interval between two announcements that defend one of this node's IPs against a
/// conflicting claim by another host (`DEFEND_INTERVAL`, RFC 5227 section 1.1).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node leaves another host's claim unchallenged. Nodes see a change at different times,
/// so the claimant may be the newly elected node.
const CLAIM_GRACE: Duration = Duration::from_secs(1);
/// The number of a new IP's announcements that do not wait for [`CLAIM_GRACE`].
const URGENT_ANNOUNCEMENTS: usize = 3;
/// The minimum interval between two corrective announcements of an IP. This node sends such an
/// announcement when another host wrongly reports that the IP's announcing agent is stopping.
const CORRECTION_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time that a standby node answers ARP and NDP requests on behalf of a node whose
/// agent has stopped. The time is long enough to pull a new agent image.
const STAND_IN_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest time that a node keeps answering ARP and NDP requests for an IP after another node
/// has been elected to announce that IP.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval between probes of a host whose agent has stopped.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// How long that host may be unresponsive before its IPs move.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The load-balancer IPs for which a node is the announcing node or the standby, and the node's
/// ability to forward traffic for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnnouncerRoles {
    /// The IPs that the node announces.
    pub elected: BTreeSet<IpAddr>,
    /// The IPs for which this node answers ARP and NDP requests on behalf of the announcing node if
    /// that node's agent stops.
    pub standby: BTreeSet<IpAddr>,
    /// The elected IPs that belong to a node whose agent has just gone, each with that node's
    /// underlay address.
    pub inherited: BTreeMap<IpAddr, IpAddr>,
    /// The IPs whose traffic the node can deliver to a backend.
    pub reachable: BTreeSet<IpAddr>,
    /// The IPs that this node adopts if the announcing node hands them over.
    pub next_in_line: BTreeSet<IpAddr>,
    /// Whether the agent is stopping, and other nodes should take its IPs over.
    pub hands_over: bool,
}

/// The IPs for which this node answers ARP and NDP requests, and the time at which each IP is next
/// announced.
pub(super) struct AnnouncementSchedule {
    interface: u32,
    mac: Mac,
    announced: BTreeMap<IpAddr, AnnouncedAddress>,
    roles: AnnouncerRoles,
    temporary: BTreeMap<IpAddr, TemporaryAnswer>,
    /// The IPs whose last announcement was a stop notice.
    stopped: BTreeMap<IpAddr, StoppedAgent>,
    next_probe: Option<Instant>,
    /// The IPs that the elected node has handed over to this one.
    pub(super) adopted: BTreeSet<IpAddr>,
}

struct StoppedAgent {
    mac: Mac,
    /// The time of the host's last response, or of the first probe. `None` unless this node has
    /// inherited the IP.
    heard: Option<Instant>,
}

/// The state of an IP for which this node temporarily answers ARP and NDP requests, without sending
/// announcements. The answers stop when another node claims the IP.
struct TemporaryAnswer {
    mac: Mac,
    until: Instant,
    /// The membership of the IP's solicited-node multicast group.
    _group: Option<Socket>,
}

impl TemporaryAnswer {
    fn stand_in(address: IpAddr, mac: Mac, interface: u32, now: Instant) -> Self {
        Self {
            mac,
            until: now + STAND_IN_TIMEOUT,
            _group: join_solicited_group(address, interface),
        }
    }
}

struct AnnouncedAddress {
    /// The number of announcements sent so far.
    count: usize,
    /// The time of the next announcement, if one is scheduled.
    next: Option<Instant>,
    last: Instant,
    /// Whether another host has claimed the IP since the last announcement.
    is_claimed: bool,
    /// A socket that has joined the IP's solicited-node multicast group, so that the NIC accepts
    /// neighbour solicitations for the IP.
    _group: Option<Socket>,
}

impl AnnouncedAddress {
    fn new(address: IpAddr, interface: u32, now: Instant) -> Self {
        Self {
            count: 0,
            next: Some(now),
            last: now,
            is_claimed: false,
            _group: join_solicited_group(address, interface),
        }
    }
}

impl AnnouncementSchedule {
    /// Creates an empty schedule for the interface with this ifindex and MAC.
    pub(super) fn new(interface: u32, mac: Mac) -> Self {
        Self {
            interface,
            mac,
            announced: BTreeMap::new(),
            roles: AnnouncerRoles::default(),
            temporary: BTreeMap::new(),
            stopped: BTreeMap::new(),
            next_probe: None,
            adopted: BTreeSet::new(),
        }
    }

    /// Updates the IPs for which this node is the announcing node or the standby. Schedules an
    /// immediate announcement of each IP that this node is newly elected for.
    pub(super) fn set(&mut self, roles: &AnnouncerRoles, now: Instant) {
        self.roles.clone_from(roles);
        self.adopted
            .retain(|it| roles.reachable.contains(it) && !roles.elected.contains(it));
        let mut roles = self.defer_inherited(now);
        roles.elected.extend(&self.adopted);
        let (interface, own) = (self.interface, self.mac);
        let lost = (self.announced.iter())
            .filter(|(address, it)| !roles.elected.contains(*address) && !it.is_claimed);
        for address in lost.map(|(address, _)| *address) {
            let answer = TemporaryAnswer {
                mac: own,
                until: now + HANDOVER_TIMEOUT,
                _group: join_solicited_group(address, interface),
            };
            self.temporary.insert(address, answer);
        }
        self.announced
            .retain(|address, _| roles.elected.contains(address));
        for address in &roles.elected {
            let new = || AnnouncedAddress::new(*address, interface, now);
            self.announced.entry(*address).or_insert_with(new);
        }
        self.temporary.retain(|address, it| {
            let stands_in = it.mac != own && roles.standby.contains(address);
            !roles.elected.contains(address) && (stands_in || roles.reachable.contains(address))
        });
    }

    /// Returns the roles in effect. This node is only the standby of an inherited IP while the IP's
    /// previous host responds.
    fn defer_inherited(&mut self, now: Instant) -> AnnouncerRoles {
        let mut roles = self.roles.clone();
        self.stopped.retain(|address, it| {
            it.heard = (roles.inherited.contains_key(address)).then(|| it.heard.unwrap_or(now));
            match it.heard {
                Some(heard) => now < heard + PROBE_TIMEOUT,
                None => roles.reachable.contains(address) && !roles.elected.contains(address),
            }
        });
        let mut next_probe = None;
        for (address, stopped) in self.stopped.iter().filter(|(_, it)| it.heard.is_some()) {
            roles.elected.remove(address);
            roles.standby.insert(*address);
            let stand_in = || TemporaryAnswer::stand_in(*address, stopped.mac, self.interface, now);
            self.temporary.entry(*address).or_insert_with(stand_in);
            next_probe = Some(self.next_probe.unwrap_or(now));
        }
        self.next_probe = next_probe;
        roles
    }

    /// Returns the time of the next call of [`Self::take_probes`].
    pub(super) const fn next_probe(&self) -> Option<Instant> {
        self.next_probe
    }

    /// Takes over the IPs of unresponsive hosts. Returns the address and MAC of each other host
    /// whose agent has stopped.
    pub(super) fn take_probes(&mut self, now: Instant) -> BTreeSet<(IpAddr, Mac)> {
        self.next_probe = Some(now + PROBE_INTERVAL);
        self.set(&self.roles.clone(), now);
        let hosts = self.stopped.iter();
        let hosts = hosts.filter_map(|(ip, it)| Some((*self.roles.inherited.get(ip)?, it.mac)));
        hosts.collect()
    }

    /// Records an ARP or NDP message from the host with `mac`.
    pub(super) fn note_sender(&mut self, mac: Mac, now: Instant) {
        for stopped in self.stopped.values_mut().filter(|it| it.mac == mac) {
            stopped.heard = stopped.heard.and(Some(now));
        }
    }

    /// Returns the IPs that need a stop notice, each with whether it asks for a handover.
    pub(super) fn stop_notices(&self) -> impl Iterator<Item = (IpAddr, bool)> {
        self.announced.keys().map(|it| (*it, self.roles.hands_over))
    }

    /// Handles a request for a handover. Returns whether this node adopts `address`.
    pub(super) fn adopt(&mut self, address: IpAddr, now: Instant) -> bool {
        let adopts = self.roles.next_in_line.contains(&address) && !self.roles.hands_over;
        if adopts {
            self.adopted.insert(address);
            let new = AnnouncedAddress::new(address, self.interface, now);
            self.announced.insert(address, new);
        }
        adopts
    }

    /// Returns the MAC with which to answer an ARP or NDP request for `address`. Returns `None` if
    /// the request should be ignored.
    pub(super) fn resolve(&self, address: IpAddr, now: Instant) -> Option<Mac> {
        if self.announced.contains_key(&address) {
            return Some(self.mac);
        }
        let answer = self.temporary.get(&address);
        answer.filter(|it| now < it.until).map(|it| it.mac)
    }

    /// Handles a notice that the agent that announces `address` from `mac` is stopping. If this
    /// node is the standby for `address`, it starts to answer ARP and NDP requests for `address`
    /// with `mac`.
    ///
    /// If this node announces the IP, the notice is stale or spoofed. A prompt announcement then
    /// ends the standby's answers.
    pub(super) fn note_stop(&mut self, address: IpAddr, mac: Mac, now: Instant) {
        if let Some(it) = self.announced.get_mut(&address) {
            let soon = (it.last + CORRECTION_INTERVAL).max(now);
            it.next = Some(it.next.map_or(soon, |next| next.min(soon)));
            return;
        }
        if self.roles.standby.contains(&address) {
            let answer = TemporaryAnswer::stand_in(address, mac, self.interface, now);
            self.temporary.insert(address, answer);
        }
        if self.roles.reachable.contains(&address) {
            self.stopped
                .insert(address, StoppedAgent { mac, heard: None });
        }
    }

    /// Removes the IPs for which this node was only temporarily answering ARP and NDP requests,
    /// once their time limit has passed.
    pub(super) fn expire(&mut self, now: Instant) {
        self.temporary.retain(|_, it| now < it.until);
    }

    /// Returns the time of the earliest scheduled announcement.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.announced.values().filter_map(|it| it.next).min()
    }

    /// Returns the IPs to announce at `now`, and schedules their next announcements.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<IpAddr> {
        let due = |it: &AnnouncedAddress| it.next.is_some_and(|next| next <= now);
        let due = self.announced.iter_mut().filter(|(_, it)| due(it));
        due.map(|(address, it)| {
            it.count += 1;
            it.last = now;
            it.is_claimed = false;
            it.next = ANNOUNCE_DELAYS.get(it.count).map(|pause| now + *pause);
            *address
        })
        .collect()
    }

    /// Handles an ARP or NDP message in which another host claims `address`. If this node was only
    /// temporarily answering requests for `address`, it stops answering.
    ///
    /// If this node announces the IP, it schedules another announcement. The other host might have
    /// taken over the IP while this node was unreachable. It then gives up the IP without sending
    /// any message, so only this node can correct the neighbour caches on the LAN.
    pub(super) fn note_claim(&mut self, address: IpAddr, now: Instant) {
        self.temporary.remove(&address);
        self.stopped.remove(&address);
        if self.adopted.remove(&address) || self.roles.hands_over {
            self.announced.remove(&address);
        }
        if let Some(it) = self.announced.get_mut(&address) {
            let next = it.next.get_or_insert(it.last + DEFEND_INTERVAL);
            if !it.is_claimed && it.count >= URGENT_ANNOUNCEMENTS {
                *next = (*next).max(now + CLAIM_GRACE);
            }
            it.is_claimed = true;
        }
    }
}

/// Returns a socket that has joined the solicited-node group of `address`. Returns `None` for IPv4
/// or on failure.
fn join_solicited_group(address: IpAddr, interface: u32) -> Option<Socket> {
    let IpAddr::V6(address) = address else {
        return None;
    };
    let group = solicited_group(address);
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None);
    let joined = socket.and_then(|it| it.join_multicast_v6(&group, interface).map(|()| it));
    joined
        .inspect_err(|error| tracing::warn!(%address, "neighbour discovery may fail: cannot join {group}: {error}"))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];

    fn ip() -> IpAddr {
        [192, 0, 2, 100].into()
    }

    fn roles([elected, standby, reachable]: [bool; 3]) -> AnnouncerRoles {
        let set = |has: bool| has.then(ip).into_iter().collect::<BTreeSet<_>>();
        AnnouncerRoles {
            elected: set(elected),
            standby: set(standby),
            inherited: BTreeMap::new(),
            reachable: set(reachable),
            next_in_line: set(standby && reachable),
            hands_over: false,
        }
    }

    #[test]
    fn only_the_standby_stands_in_until_a_claim_or_the_timeout() {
        let (mut schedule, now) = (AnnouncementSchedule::new(1, OWN), Instant::now());
        schedule.note_stop(ip(), OTHER, now);
        assert_eq!(schedule.resolve(ip(), now), None);
        schedule.set(&roles([false, true, false]), now);
        schedule.note_stop(ip(), OTHER, now);
        assert_eq!(schedule.resolve(ip(), now), Some(OTHER));
        assert_eq!(schedule.resolve(ip(), now + STAND_IN_TIMEOUT), None);
        assert_eq!(schedule.next_deadline(), None);
        schedule.note_claim(ip(), now);
        assert_eq!(schedule.resolve(ip(), now), None);
    }

    #[test]
    fn the_announcing_node_corrects_a_stop_notice_promptly() {
        let (mut schedule, mut now) = (AnnouncementSchedule::new(1, OWN), Instant::now());
        schedule.set(&roles([true, false, true]), now);
        while let Some(next) = schedule.next_deadline() {
            now = next;
            schedule.take_due(now);
        }
        schedule.note_claim(ip(), now);
        schedule.note_stop(ip(), OTHER, now);
        assert_eq!(schedule.next_deadline(), Some(now + CORRECTION_INTERVAL));
    }

    #[test]
    fn a_claim_is_challenged_only_after_a_grace_that_further_claims_do_not_extend() {
        let (mut schedule, mut now) = (AnnouncementSchedule::new(1, OWN), Instant::now());
        schedule.set(&roles([true, false, true]), now);
        schedule.take_due(now);
        schedule.note_claim(ip(), now);
        assert_eq!(schedule.next_deadline(), Some(now + ANNOUNCE_DELAYS[1]));
        while let Some(next) = schedule.next_deadline() {
            now = next;
            schedule.take_due(now);
        }
        now += DEFEND_INTERVAL;
        schedule.note_claim(ip(), now);
        schedule.note_claim(ip(), now + CLAIM_GRACE / 2);
        assert_eq!(schedule.next_deadline(), Some(now + CLAIM_GRACE));
    }

    #[test]
    fn an_inherited_ip_moves_only_when_its_host_is_gone() {
        let host = IpAddr::from([192, 0, 2, 2]);
        let mut inherited = roles([true, false, true]);
        inherited.inherited.insert(ip(), host);
        let (mut schedule, mut now) = (AnnouncementSchedule::new(1, OWN), Instant::now());
        schedule.set(&roles([false, false, true]), now);
        schedule.note_stop(ip(), OTHER, now);
        schedule.set(&inherited, now);
        for _ in 0..20 {
            now = schedule.next_probe().expect("a probe");
            assert_eq!(schedule.take_probes(now), [(host, OTHER)].into());
            assert_eq!(schedule.resolve(ip(), now), Some(OTHER));
            assert_eq!(schedule.next_deadline(), None);
            schedule.note_sender(OTHER, now);
        }
        now += PROBE_TIMEOUT;
        assert!(schedule.take_probes(now).is_empty() && schedule.next_probe().is_none());
        assert_eq!(schedule.take_due(now), [ip()]);

        // A crashed agent sends no notice.
        let mut schedule = AnnouncementSchedule::new(1, OWN);
        schedule.set(&inherited, now);
        assert_eq!(schedule.take_due(now), [ip()]);
    }

    #[test]
    fn the_next_node_adopts_an_ip_until_a_claim() {
        let (mut schedule, now) = (AnnouncementSchedule::new(1, OWN), Instant::now());
        schedule.set(&roles([false, false, true]), now);
        assert!(!schedule.adopt(ip(), now));
        schedule.set(&roles([false, true, true]), now);
        assert!(schedule.adopt(ip(), now));
        schedule.set(&roles([false, false, true]), now);
        assert_eq!(schedule.take_due(now), [ip()]);
        schedule.note_claim(ip(), now);
        assert_eq!(schedule.resolve(ip(), now), None);
    }

    #[test]
    fn a_lost_ip_is_answered_until_a_claim_if_it_is_still_reachable() {
        let (mut schedule, now) = (AnnouncementSchedule::new(1, OWN), Instant::now());
        let (elected, lost) = (roles([true, false, true]), roles([false, true, true]));
        schedule.set(&elected, now);
        schedule.set(&lost, now);
        assert_eq!(schedule.resolve(ip(), now), Some(OWN));
        assert_eq!(schedule.resolve(ip(), now + HANDOVER_TIMEOUT), None);
        schedule.note_claim(ip(), now);
        assert_eq!(schedule.resolve(ip(), now), None);

        schedule.set(&elected, now);
        schedule.note_claim(ip(), now);
        schedule.set(&lost, now);
        assert_eq!(schedule.resolve(ip(), now), None, "claimed already");

        schedule.set(&elected, now);
        schedule.set(&roles([false, true, false]), now);
        assert_eq!(schedule.resolve(ip(), now), None, "no backend");
    }
}
