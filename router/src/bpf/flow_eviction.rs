//! Selects the flows that yield their entries when the flow table is under pressure.
//!
//! A share is under pressure well before its limit (`router/bpf/flow/flow_table.h`), which leaves
//! room for the flows that open until the next sweep. It gives up only its excess, the oldest flows
//! first. Once the table is half full, the other shares' finished flows yield too.
//!
//! A late packet needs its flow's entry only for a policy's verdict. So a busy share's other finished
//! flows yield in the sweep that finds them, which saves reading them again and again.

use std::time::Duration;

use viaduct_ir::Protocol;

use super::flow_entry::{END_DONE, END_RESET, END_SYN, FlowEntry, FlowTuple, OWNER_FLOW_TABLE};
use super::flow_timeouts::UDP_STREAM_NS;

/// The idle time after which a finished flow may yield. It covers a first retransmission.
const FINISHED_AFTER: Duration = Duration::from_millis(250);
/// The idle time after which a flow without a reply is stale. Resolvers give up by then.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// `STAGE_READY`. An end's `stage` counts its packets up to this number.
const COUNTED_PACKETS: u8 = 8;

/// The reasons for which a flow may yield, in the order in which flows do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// A closed connection, an answered query, or an entry that only counts.
    Finished,
    /// A few answered queries of a client under pressure, which has reused its port.
    Reused,
    Stale,
}

/// The number of entries in the table and in each share.
#[derive(Clone)]
pub(super) struct Occupancy {
    pub(super) capacity: u32,
    pub(super) entries: u32,
    pub(super) shares: Vec<u32>,
}

impl Occupancy {
    pub(super) const fn free(&self) -> u32 {
        self.capacity.saturating_sub(self.entries)
    }

    /// Returns the size at which a share stops growing.
    pub(super) const fn limit(&self) -> u32 {
        self.free()
            / if self.free() < self.capacity / 4 {
                4
            } else {
                1
            }
    }

    /// Returns the largest share and its size.
    pub(super) fn heaviest(&self) -> (u16, u32) {
        let all = (0..).zip(self.shares.iter().copied());
        all.max_by_key(|it| it.1).unwrap_or_default()
    }

    pub(super) fn is_under_pressure(&self, share: u16) -> bool {
        let allowed = self.free() / if self.is_half_full() { 8 } else { 3 };
        (self.shares.get(usize::from(share))).is_some_and(|it| *it > allowed)
    }

    const fn is_half_full(&self) -> bool {
        self.entries > self.capacity / 2
    }

    pub(super) fn remove(&mut self, share: u16) {
        self.entries = self.entries.saturating_sub(1);
        if let Some(entries) = self.shares.get_mut(usize::from(share)) {
            *entries = entries.saturating_sub(1);
        }
    }
}

pub(super) struct Candidate {
    reason: Reason,
    share: u16,
    pub(super) last_active_ns: u64,
    pub(super) key: FlowTuple,
}

/// The evictions of one sweep.
pub(super) struct Eviction {
    pub(super) occupancy: Occupancy,
    now_ns: u64,
    /// The last time at which no share was under pressure.
    calm_ns: u64,
    busy_shares: Vec<u16>,
    candidates: Vec<Candidate>,
}

impl Eviction {
    pub(super) fn new(occupancy: Occupancy, now_ns: u64, calm_ns: u64) -> Self {
        let shares = (0..).zip(&occupancy.shares);
        let busy = shares.filter(|it| *it.1 > occupancy.capacity / 8);
        Self {
            busy_shares: busy.map(|it| it.0).collect(),
            occupancy,
            now_ns,
            calm_ns,
            candidates: Vec::new(),
        }
    }

    /// Returns whether a flow yields at once. Otherwise [`select`](Self::select) may return it.
    pub(super) fn consider(&mut self, key: &FlowTuple, entry: &FlowEntry) -> bool {
        let is_busy = self.busy_shares.contains(&entry.share);
        let may_yield =
            self.occupancy.is_half_full() || self.occupancy.is_under_pressure(entry.share);
        let reason = (is_busy || may_yield).then(|| self.reason(key.protocol, entry));
        let Some(reason) = reason.flatten() else {
            return false;
        };
        let has_verdict = entry.owner == OWNER_FLOW_TABLE && entry.generation != 0;
        if is_busy && reason == Reason::Finished && !has_verdict {
            self.occupancy.remove(entry.share);
            return true;
        }
        self.candidates.extend(may_yield.then(|| Candidate {
            reason,
            share: entry.share,
            last_active_ns: entry.last_active_ns(),
            key: *key,
        }));
        false
    }

    fn reason(&self, protocol: u8, entry: &FlowEntry) -> Option<Reason> {
        let idle = Duration::from_nanos(self.now_ns.saturating_sub(entry.last_active_ns()));
        let shares_tuple = entry.has_alias() || entry.real_port != 0 || entry.direct_state != 0;
        if idle < FINISHED_AFTER || shares_tuple || entry.has_managed_nat() {
            return None;
        }
        let stale = (idle > STALE_AFTER).then_some(Reason::Stale);
        let [requests, replies] = [entry.client, !entry.client]
            .map(|end| entry.ends[usize::from(end & 1)].stage.min(COUNTED_PACKETS));
        let is_tcp = protocol == Protocol::Tcp.number();
        let is_stream = entry.last_active_ns() - entry.opened_ns > UDP_STREAM_NS;
        match entry.states() {
            [_, END_DONE | END_RESET] => Some(Reason::Finished),
            [least, _] if entry.owner == 0 && (least == 0 || !is_tcp) => Some(Reason::Finished),
            [0, _] | [_, END_SYN] => stale,
            _ if protocol != Protocol::Udp.number() => None,
            _ if requests.max(replies) == COUNTED_PACKETS => None,
            _ if is_stream => {
                (replies >= requests && entry.opened_ns > self.calm_ns).then_some(Reason::Reused)
            }
            _ if replies < requests => stale,
            _ => Some(Reason::Finished),
        }
    }

    /// Returns the flows to evict, and takes them out of `occupancy`.
    pub(super) fn select(&mut self) -> Vec<Candidate> {
        let (table, mut flows) = (&mut self.occupancy, std::mem::take(&mut self.candidates));
        flows.sort_unstable_by_key(|it| (it.reason, it.last_active_ns));
        let mut heaviest = None;
        flows.retain(|flow| {
            let has_excess = table.is_under_pressure(flow.share);
            let yields = match flow.reason {
                Reason::Finished => {
                    let is_old =
                        Duration::from_nanos(self.now_ns - flow.last_active_ns) > STALE_AFTER;
                    has_excess || (is_old && table.is_half_full())
                }
                Reason::Reused => has_excess,
                // A client's TCP and UDP shares differ in the last bit.
                Reason::Stale => {
                    let heaviest = *heaviest.get_or_insert_with(|| table.heaviest().0);
                    has_excess && heaviest ^ flow.share <= 1
                }
            };
            if yields {
                table.remove(flow.share);
            }
            yields
        });
        flows
    }
}

#[cfg(test)]
mod tests {
    use super::super::flow_entry::END_OPEN;
    use super::super::flow_timeouts::SECOND_NS;
    use super::*;

    /// A UDP flow's share, its first and last second, and each end's packets.
    type Flow = (u16, [u64; 2], [u8; 2]);

    /// Returns the indices of the flows that yield at second 100. The pressure began at second 50.
    fn evicted(shares: [u32; 3], flows: &[Flow]) -> Vec<u16> {
        let occupancy = Occupancy {
            capacity: 100,
            entries: shares.iter().sum(),
            shares: shares.into(),
        };
        let mut eviction = Eviction::new(occupancy, 100 * SECOND_NS, 50 * SECOND_NS);
        for (index, &(share, [first, last], packets)) in (0..).zip(flows) {
            let mut entry = FlowEntry {
                owner: OWNER_FLOW_TABLE,
                share,
                generation: 1,
                opened_ns: first * SECOND_NS,
                ..FlowEntry::default()
            };
            for (end, packets) in entry.ends.iter_mut().zip(packets).filter(|it| it.1 > 0) {
                (end.state, end.stage, end.last_ns) = (END_OPEN, packets, last * SECOND_NS);
            }
            let key = FlowTuple {
                protocol: Protocol::Udp.number(),
                ports: [index, 0],
                ..FlowTuple::default()
            };
            assert!(!eviction.consider(&key, &entry));
        }
        eviction.select().iter().map(|it| it.key.ports[0]).collect()
    }

    #[test]
    fn finished_flows_yield_first_and_only_as_far_as_needed() {
        let flows = [
            (0, [80, 80], [1, 0]),
            (0, [70, 85], [2, 2]),
            (0, [95, 95], [1, 1]),
            (0, [90, 90], [1, 1]),
            (2, [75, 75], [1, 1]),
        ];
        assert_eq!(evicted([24, 0, 1], &flows), [0_u16; 0]);
        assert_eq!(evicted([25, 0, 1], &flows), [3]);
        assert_eq!(evicted([45, 0, 1], &flows), [3, 2, 1, 0]);
        assert_eq!(evicted([60, 0, 1], &flows), [4, 3, 2, 1, 0]);
    }

    #[test]
    fn streams_and_pending_queries_stay() {
        let flows = [
            (0, [10, 20], [2, 2]),
            (0, [60, 70], [8, 8]),
            (2, [60, 60], [8, 8]),
            (0, [98, 98], [1, 0]),
            (0, [98, 98], [2, 1]),
            (2, [75, 75], [1, 0]),
        ];
        assert_eq!(evicted([60, 0, 39], &flows), [0_u16; 0]);
    }
}
