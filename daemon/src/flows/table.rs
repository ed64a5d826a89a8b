//! The table of recent flows, built from the eBPF programs' per-direction counters and the workers'
//! drop samples.

use std::hash::Hash;

use ahash::HashMap;
use viaduct_fib::PortId;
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
const MAX_FLOWS: usize = 4096;
/// The number of flows by which the table is allowed to exceed [`MAX_FLOWS`] temporarily, so that
/// flows can be evicted in batches.
const EVICTION_SLACK: usize = MAX_FLOWS / 8;
/// How long flow counters from an unknown interface are kept, in nanoseconds, while the agent waits
/// to learn which pod owns that interface.
const RESOLVE_TIMEOUT_NS: u64 = 5_000_000_000;

/// The flows of the last five minutes.
#[derive(Default)]
pub(crate) struct RecentFlows {
    flows: HashMap<u64, Box<Flow>>,
    by_key: HashMap<BiflowKey, u64>,
    /// The IDs of the flows that have a spoofed source address. Each ID is stored under the key
    /// that the flow would have if its source address were not spoofed.
    spoofed: HashMap<BiflowKey, u64>,
    /// The flow counts whose sending interface or VNI is not known yet.
    unresolved: Vec<(FlowKey, FlowCounts)>,
    pub(super) nodes: NodeTotals,
    next_id: u64,
    /// The sequence number of the current poll of the flow counters.
    pub(crate) poll_number: u64,
    /// The total number of flows evicted because the table was full.
    pub(crate) evicted: u64,
}

impl RecentFlows {
    /// Adds the counters of one direction of a flow to the flow table. `counts` covers the traffic
    /// since the previous poll of the flow counters.
    pub(super) fn add_counts(&mut self, key: &FlowKey, counts: &FlowCounts, ipcache: &IpCache) {
        let (ends, sender) = (key.five_tuple(), key.sender());
        let origin = VerifiedOrigin::resolve(&ends, sender, ipcache).or_else(|| {
            // The pod was deleted before its interface became known.
            let is_old = WallClock::monotonic().saturating_sub(counts.first) > RESOLVE_TIMEOUT_NS;
            is_old.then_some(VerifiedOrigin::unknown())
        });
        let Some(origin) = origin else {
            if self.unresolved.len() < MAX_FLOWS {
                self.unresolved.push((*key, *counts));
            }
            return;
        };
        let (identity, direction) = origin.flow_key(&ends);
        let number = match self.by_key.get(&identity) {
            Some(number) if self.is_resolved(*number, ipcache) => *number,
            _ => self.named(
                (identity, direction),
                ResolvedEndpoints::resolve(&ends, origin, ipcache),
                ipcache.version,
            ),
        };
        let Some(flow) = self.flows.get_mut(&number) else {
            return;
        };
        flow.last_active_poll = self.poll_number;
        flow.directions[direction].add(counts);
        let ends = [&flow.ends[direction], &flow.ends[1 - direction]];
        self.nodes
            .count(ends, ipcache.node(), (counts.packets, counts.bytes));
        if let Some(reason) = key.drop_reason() {
            self.nodes.count_drops(ends, ipcache.node(), counts.packets);
            flow.directions[direction].record_drops(counts.packets, reason);
        }
    }

    /// Tries again to add the flow counters that were set aside in the previous poll because the
    /// sender of their packets could not be identified.
    pub(super) fn retry_unresolved(&mut self, ipcache: &IpCache) {
        for (key, counts) in std::mem::take(&mut self.unresolved) {
            self.add_counts(&key, &counts, ipcache);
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
        if self.flows.len() >= MAX_FLOWS + EVICTION_SLACK {
            self.evict_oldest();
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
            in_history: false,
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
        if dropped.ingress != PortId::UNDERLAY {
            let local = ipcache.pod_by_port(dropped.ingress.0)?;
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

    /// Evicts the oldest flows until the number of flows is [`EVICTION_SLACK`] below the table's
    /// limit.
    fn evict_oldest(&mut self) {
        let mut times: Vec<(u64, u64)> = (self.flows.iter())
            .map(|(number, it)| (it.last_seen(), *number))
            .collect();
        let more = times.len().saturating_sub(MAX_FLOWS - EVICTION_SLACK);
        self.evicted += more as u64;
        if more > 0 {
            times.select_nth_unstable(more - 1);
        }
        for (_, number) in times.iter().take(more) {
            self.flows.remove(number);
        }
        self.prune_indexes();
    }

    /// Removes the index entries of deleted flows.
    fn prune_indexes(&mut self) {
        let flows = &self.flows;
        self.by_key.retain(|_, it| flows.contains_key(it));
        self.spoofed.retain(|_, it| flows.contains_key(it));
    }

    /// Updates the per-node rates, and removes idle and excess flows.
    pub(super) fn finish_poll(&mut self) {
        self.nodes.finish_poll();
        let oldest = WallClock::monotonic().saturating_sub(IDLE_TIMEOUT_NS);
        let before = self.flows.len();
        self.flows.retain(|_, flow| flow.last_seen() >= oldest);
        if self.flows.len() < before {
            self.prune_indexes();
        }
        if self.flows.len() > MAX_FLOWS {
            self.evict_oldest();
        }
        shrink_if_sparse(&mut self.flows);
        shrink_if_sparse(&mut self.by_key);
        shrink_if_sparse(&mut self.spoofed);
    }

    pub(crate) fn flows(&self) -> impl Iterator<Item = &Flow> {
        self.flows.values().map(|it| &**it)
    }

    pub(super) fn flows_mut(&mut self) -> impl Iterator<Item = &mut Flow> {
        self.flows.values_mut().map(|it| &mut **it)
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
