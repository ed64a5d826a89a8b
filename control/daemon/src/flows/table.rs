//! The table of recent flows, built from the eBPF programs' per-direction counters and the workers'
//! drop samples.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::hash::Hash;

use ahash::HashMap;
use viaduct_fib::InterfaceId;
use viaduct_router::{
    DropReason, DropSample, FiveTuple, FlowCounts, FlowKey, FlowOrigin, WallClock,
};

use super::endpoint::{BiflowKey, ResolvedEndpoints, VerifiedOrigin};
use super::flow::{Flow, FlowDirection};
use super::node_totals::NodeTotals;
use crate::ipcache::IpCache;

/// How long a flow is kept after its last packet.
const IDLE_TIMEOUT_NS: u64 = 300_000_000_000;
/// The number of flows to keep. The oldest are evicted first.
pub(super) const MAX_FLOWS: usize = 4096;
/// How long flow counters from an unknown interface are kept, in nanoseconds, while the agent waits
/// to learn which pod owns that interface.
const RESOLVE_TIMEOUT_NS: u64 = 5_000_000_000;

/// An entry of the flow table: one direction of a flow, since the previous poll.
#[derive(Clone, Copy)]
pub(super) struct FlowMapEntry {
    tuple: FiveTuple,
    sender: FlowOrigin,
    drop_reason: Option<&'static str>,
    counts: FlowCounts,
}

impl FlowMapEntry {
    pub(super) fn new(key: &FlowKey, counts: &FlowCounts) -> Self {
        Self {
            tuple: key.five_tuple(),
            sender: key.sender(),
            drop_reason: key.drop_reason(),
            counts: *counts,
        }
    }
}

/// The traffic of one poll from one address to another, summed over all ports.
#[derive(Default)]
struct PairTraffic {
    /// `None` if the sending interface or the VNI is unknown.
    origin: Option<VerifiedOrigin>,
    packets: u64,
    bytes: u64,
    drops: u64,
}

/// The flows of the last five minutes.
#[derive(Default)]
pub(crate) struct RecentFlows {
    flows: HashMap<u64, Box<Flow>>,
    by_key: HashMap<BiflowKey, u64>,
    /// The IDs of the flows that have a spoofed source address. Each ID is stored under the key
    /// that the flow would have if its source address were not spoofed.
    spoofed: HashMap<BiflowKey, u64>,
    /// The flow counts whose sending interface or VNI is not known yet.
    unresolved: Vec<FlowMapEntry>,
    pub(super) nodes: NodeTotals,
    next_id: u64,
    /// The sequence number of the current poll of the flow counters.
    pub(crate) poll_number: u64,
    /// The total number of flows evicted because the table was full.
    pub(crate) evicted: u64,
    /// The total number of packets whose flow did not fit into the flow table.
    pub(crate) overflow_packets: u64,
}

impl RecentFlows {
    /// Adds the entries of one poll, and those whose sender was unknown in the previous poll.
    /// Leaves `entries` empty, and returns the number of flows that did not fit.
    ///
    /// Only the newest [`MAX_FLOWS`] new flows are resolved and inserted, because the table would
    /// evict the others at the end of this poll. The node totals include every entry.
    pub(super) fn add_entries(
        &mut self,
        entries: &mut Vec<FlowMapEntry>,
        ipcache: &IpCache,
    ) -> u64 {
        entries.splice(..0, std::mem::take(&mut self.unresolved));
        if entries.len() > MAX_FLOWS {
            // A flow has up to two entries. Only the newest ones need to be in order.
            let newest = (2 * MAX_FLOWS).min(entries.len() - 1);
            let (newest, ..) =
                entries.select_nth_unstable_by_key(newest, |it| Reverse(it.counts.last));
            newest.sort_by_cached_key(|it| Reverse(it.counts.last));
        }
        let id_limit = self.next_id + MAX_FLOWS as u64;
        let mut pairs: HashMap<(FiveTuple, FlowOrigin), PairTraffic> = HashMap::default();
        // The key hashes of the flows that are not inserted. Both directions count as one flow.
        let mut skipped: Vec<u64> = Vec::new();
        for entry in entries.drain(..) {
            let addresses = FiveTuple {
                protocol: 0,
                ports: (0, 0),
                ..entry.tuple
            };
            let pair = pairs.entry((addresses, entry.sender));
            let pair = pair.or_insert_with(|| PairTraffic {
                origin: VerifiedOrigin::resolve(&addresses, entry.sender, ipcache),
                ..PairTraffic::default()
            });
            let origin = pair.origin.or_else(|| {
                // The pod was deleted before its interface became known.
                let age = WallClock::monotonic().saturating_sub(entry.counts.first);
                (age > RESOLVE_TIMEOUT_NS).then_some(VerifiedOrigin::unknown())
            });
            let Some(origin) = origin else {
                if self.unresolved.len() < MAX_FLOWS {
                    self.unresolved.push(entry);
                } else {
                    skipped.push(self.by_key.hasher().hash_one(entry.tuple));
                }
                continue;
            };
            pair.packets += entry.counts.packets;
            pair.bytes += entry.counts.bytes;
            if entry.drop_reason.is_some() {
                pair.drops += entry.counts.packets;
            }
            let (key, direction) = origin.flow_key(&entry.tuple);
            let number = match self.by_key.get(&key).copied() {
                Some(number) if self.is_resolved(number, ipcache) => number,
                None if self.next_id >= id_limit => {
                    skipped.push(self.by_key.hasher().hash_one(key));
                    continue;
                }
                _ => self.named(
                    (key, direction),
                    ResolvedEndpoints::resolve(&entry.tuple, origin, ipcache),
                    ipcache.version,
                ),
            };
            if let Some(flow) = self.flows.get_mut(&number) {
                flow.last_active_poll = self.poll_number;
                flow.directions[direction].add(&entry.counts);
                if let Some(reason) = entry.drop_reason {
                    flow.directions[direction].record_drops(entry.counts.packets, reason);
                }
            }
        }
        skipped.sort_unstable();
        skipped.dedup();
        self.evicted += skipped.len() as u64;
        for ((addresses, _), pair) in pairs.iter().filter(|(_, it)| it.packets > 0) {
            self.add_to_node_totals(addresses, pair, ipcache);
        }
        skipped.len() as u64
    }

    fn add_to_node_totals(&mut self, addresses: &FiveTuple, pair: &PairTraffic, ipcache: &IpCache) {
        let origin = pair.origin.unwrap_or(VerifiedOrigin::unknown());
        let resolved = ResolvedEndpoints::resolve(addresses, origin, ipcache);
        let ends = [&resolved.source, &resolved.destination];
        self.nodes
            .count(ends, ipcache.node(), (pair.packets, pair.bytes));
        if pair.drops > 0 {
            self.nodes.count_drops(ends, ipcache.node(), pair.drops);
        }
    }

    /// Returns whether a flow's endpoints were resolved with the current IP cache version.
    fn is_resolved(&self, flow: u64, ipcache: &IpCache) -> bool {
        (self.flows.get(&flow)).is_some_and(|it| it.ipcache_version == ipcache.version)
    }

    /// Updates the endpoints of the flow whose key is `identity`, and returns the flow's ID.
    /// Inserts a new flow instead if the key is unknown, or if the flow's addresses have been
    /// reassigned to different pods.
    fn named(
        &mut self,
        (identity, direction): (BiflowKey, usize),
        named: ResolvedEndpoints,
        version: u64,
    ) -> u64 {
        let number = self.by_key.get(&identity).copied();
        if let Some(number) = number
            && let Some(flow) = self.flows.get_mut(&number)
            && flow.has_same_owners(&named, direction)
        {
            if flow.ipcache_version != version {
                flow.ipcache_version = version;
                flow.policy_enforced = named.policy_enforced;
                flow.policy_verdict = None;
                flow.ends[direction].refresh(named.source);
                flow.ends[1 - direction].refresh(named.destination);
            }
            return number;
        }
        let (number, policed) = (self.next_id, named.policy_enforced);
        self.next_id += 1;
        let mut ends = [named.source, named.destination];
        if direction == 1 {
            ends.reverse();
        }
        let flow = Flow {
            key: identity,
            ends,
            directions: <[FlowDirection; 2]>::default(),
            ipcache_version: version,
            last_active_poll: self.poll_number,
            policy_enforced: policed,
            policy_verdict: None,
            last_evaluated_poll: 0,
        };
        self.flows.insert(number, Box::new(flow));
        self.by_key.insert(identity, number);
        if identity.spoofer.is_some() {
            self.spoofed.insert(without_spoofer(identity), number);
        }
        number
    }

    /// Attributes a sample of a packet that a userspace worker dropped to that packet's flow.
    /// `packets` is the number of packets that the sample represents.
    pub(super) fn add_drop_sample(
        &mut self,
        dropped: &DropSample,
        packets: u64,
        ipcache: &IpCache,
    ) {
        let Some(ends) = dropped.ends() else {
            return;
        };
        let Some((number, direction)) = self.find_dropped_flow(dropped, &ends, ipcache) else {
            return;
        };
        if let Some(flow) = self.flows.get_mut(&number) {
            let reason = dropped.reason.label();
            flow.last_active_poll = self.poll_number;
            if dropped.punted {
                flow.directions[direction].record_punt(reason);
            } else {
                let ends = [&flow.ends[direction], &flow.ends[1 - direction]];
                self.nodes.count_drops(ends, ipcache.node(), packets);
                flow.directions[direction].record_drops(packets, reason);
            }
        }
    }

    fn find_dropped_flow(
        &self,
        dropped: &DropSample,
        ends: &FiveTuple,
        ipcache: &IpCache,
    ) -> Option<(u64, usize)> {
        if dropped.ingress != InterfaceId::UNDERLAY {
            let local = ipcache.pod_by_interface(dropped.ingress.0)?;
            let forged = !local.addresses.contains(&ends.source);
            let sender = local.ifindex.map(FlowOrigin::Pod).filter(|_| forged);
            let (identity, way) = BiflowKey::from_tuple(ends, local.network, sender);
            return Some((*self.by_key.get(&identity)?, way));
        }
        let flows = if dropped.reason == DropReason::UnknownVtep {
            &self.spoofed
        } else {
            &self.by_key
        };
        // The sample does not record the VNI, so try every network.
        (0..ipcache.network_count()).find_map(|network| {
            let (identity, way) = BiflowKey::from_tuple(ends, network, None);
            Some((*flows.get(&identity)?, way))
        })
    }

    /// Returns a packet's flow, and the index of the end that sent the packet.
    pub(super) fn find(&self, tuple: &FiveTuple, network: usize) -> Option<(&Flow, usize)> {
        let (identity, way) = BiflowKey::from_tuple(tuple, network, None);
        let flow = self.flows.get(self.by_key.get(&identity)?)?;
        Some((flow, way))
    }

    /// Removes a flow and its index entries.
    fn remove(&mut self, number: u64) {
        let Some(flow) = self.flows.remove(&number) else {
            return;
        };
        unindex(&mut self.by_key, flow.key, number);
        if flow.key.spoofer.is_some() {
            unindex(&mut self.spoofed, without_spoofer(flow.key), number);
        }
    }

    /// Updates the per-node rates, and removes idle and excess flows.
    pub(super) fn finish_poll(&mut self) {
        self.nodes.finish_poll();
        let oldest = WallClock::monotonic().saturating_sub(IDLE_TIMEOUT_NS);
        let mut times: Vec<(u64, u64)> = (self.flows.iter())
            .map(|(number, it)| (it.last_seen(), *number))
            .collect();
        let recent = times.iter().filter(|(last, _)| *last >= oldest).count();
        self.evicted += recent.saturating_sub(MAX_FLOWS) as u64;
        let excess = times.len() - recent.min(MAX_FLOWS);
        if excess > 0 {
            times.select_nth_unstable(excess - 1);
        }
        for (_, number) in &times[..excess] {
            self.remove(*number);
        }
        shrink_if_sparse(&mut self.flows);
        shrink_if_sparse(&mut self.by_key);
        shrink_if_sparse(&mut self.spoofed);
    }

    pub(crate) fn flows(&self) -> impl Iterator<Item = &Flow> {
        self.flows.values().map(|it| &**it)
    }

    pub(super) fn flows_mut(&mut self) -> impl Iterator<Item = (u64, &mut Flow)> {
        self.flows.iter_mut().map(|(id, it)| (*id, &mut **it))
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.flows.contains_key(&id)
    }
}

/// Removes an index entry, unless a newer flow with the same key has replaced it.
fn unindex(index: &mut HashMap<BiflowKey, u64>, key: BiflowKey, number: u64) {
    if let Entry::Occupied(entry) = index.entry(key)
        && *entry.get() == number
    {
        entry.remove();
    }
}

/// Shrinks a map that a burst of flows has left mostly empty.
pub(super) fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.capacity() > 4 * map.len() + 4096 {
        map.shrink_to(2 * map.len());
    }
}

/// Returns the key that a spoofed flow would have if its source address were genuine.
fn without_spoofer(key: BiflowKey) -> BiflowKey {
    BiflowKey {
        spoofer: None,
        ..key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns both directions of a flow. A higher client port makes the flow newer.
    fn both_directions(port: u16, start: u64) -> [FlowMapEntry; 2] {
        let entry = |from: u8, to: u8, ports: (u16, u16), last: u64| FlowMapEntry {
            tuple: FiveTuple {
                source: [10, 0, 0, from].into(),
                destination: [10, 0, 0, to].into(),
                protocol: 17,
                ports,
            },
            sender: FlowOrigin::Host,
            drop_reason: None,
            counts: FlowCounts {
                packets: 1,
                first: start,
                last,
                ..FlowCounts::default()
            },
        };
        [
            entry(1, 2, (port, 53), start),
            entry(2, 1, (53, port), start + u64::from(port)),
        ]
    }

    #[test]
    fn burst_keeps_both_directions_of_the_newest_flows() {
        let (ipcache, start) = (IpCache::default(), WallClock::monotonic());
        let mut table = RecentFlows::default();
        for ports in [1..=100_u16, 101..=10_000] {
            let entries = ports.flat_map(|port| both_directions(port, start));
            let mut entries: Vec<FlowMapEntry> = entries.collect();
            table.add_entries(&mut entries, &ipcache);
            table.finish_poll();
        }
        assert_eq!(table.flows().count(), MAX_FLOWS);
        assert_eq!(table.by_key.len(), MAX_FLOWS);
        assert_eq!(table.evicted, 10_000 - MAX_FLOWS as u64);
        for flow in table.flows() {
            assert!(usize::from(flow.ends[0].port) > 10_000 - MAX_FLOWS);
            assert!(flow.directions.iter().all(|it| it.packets == 1));
        }
    }
}
