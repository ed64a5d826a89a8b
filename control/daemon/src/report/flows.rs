//! The reply to `viaduct flows`.

use std::sync::Arc;

use viaduct_api::flows::{FlowQuery, Flows};
use viaduct_reconciler::AgentStatus;
use viaduct_router::WallClock;

use crate::flows::{Flow, FlowsHandle, filter_matches, unknown_names};
use crate::ipcache::IpCache;
use crate::orchestrator::StateSnapshot;

/// Returns the flows that match a query, ordered by the time of their last packet.
pub(crate) fn flows(
    flows: &FlowsHandle,
    query: &FlowQuery,
    state: &StateSnapshot,
    agent: &Arc<AgentStatus>,
) -> Flows {
    let table = flows.table();
    let (poll_number, evicted) = (table.poll_number, table.evicted);
    let overflow_packets = table.overflow_packets;
    let wanted = table.flows().filter(|flow| {
        flow.was_active_between(query.after, poll_number)
            && filter_matches(&query.filter, flow.ends(), flow.verdict(), flow.reason())
    });
    let mut found: Vec<Flow> = wanted.cloned().collect();
    // Unlock now, so that the flow thread does not wait for the formatting.
    drop(table);
    found.sort_unstable_by_key(Flow::last_seen);
    // Report unknown names only in a client's first query.
    let unknown = if found.is_empty() && query.after == 0 {
        unknown_names(&query.filter, &IpCache::from_state(state, agent))
    } else {
        Vec::new()
    };
    let (clock, config) = (WallClock::now(), state.desired.config());
    let found = found.iter().map(|flow| {
        let network = config.networks.get(flow.network());
        flow.to_reply(network.map_or("", |it| &it.name), clock)
    });
    Flows {
        flows: found.collect(),
        poll_number,
        evicted,
        overflow_packets,
        subscribers: flows.subscriber_count(),
        unknown,
    }
}
