//! Adds flows to the connection history.
//!
//! A flow is counted at its first poll, when its outcome or its pods may not be known yet. If they
//! change, the count moves to another record.

use std::sync::Arc;

use ahash::{HashMap, RandomState};
use viaduct_api::history::{Counters, HistoryEnd};
use viaduct_model::{ObjectName, Pod};

use super::{ConnectionHistory, EndKey, PodSnapshot, Record, RecordKey, history_pod};
use crate::flows::domain_names::MAX_NAMES;
use crate::flows::endpoint::FlowEndpoint;
use crate::flows::flow::Flow;
use crate::flows::policy_verdict::{FlowPolicyVerdict, policy_port};
use crate::orchestrator::StateSnapshot;

/// How long an idle pod's snapshot is cached. Packets can follow the deletion of the Pod object.
const POD_CACHE_S: u64 = 300;
/// The start of Linux's default `ip_local_port_range`.
const EPHEMERAL: u16 = 32_768;
const MAX_POLICIES: usize = 8;

/// The part of a flow that the history has counted.
#[derive(Clone, Copy)]
struct Counted {
    key: RecordKey,
    connections: i64,
    bytes: u64,
}

/// The flow thread's state for recording.
#[derive(Default)]
pub(in crate::flows) struct Recorder {
    /// Each pod's object, its snapshot, and the time of its last flow.
    pods: HashMap<ObjectName, (Arc<Pod>, Arc<PodSnapshot>, u64)>,
    /// By flow ID.
    counted: HashMap<u64, Counted>,
}

impl Recorder {
    /// Forgets idle pods, and the flows that have left the flow table.
    pub(in crate::flows) fn finish_poll(&mut self, now: u64, has_flow: impl Fn(u64) -> bool) {
        self.pods.retain(|_, it| now < it.2 + POD_CACHE_S);
        self.counted.retain(|id, _| has_flow(*id));
        super::shrink_if_sparse(&mut self.counted);
    }

    fn pod(
        &mut self,
        name: &ObjectName,
        state: &StateSnapshot,
        hasher: &RandomState,
        now: u64,
    ) -> Arc<PodSnapshot> {
        let in_cluster = || state.cluster.as_ref()?.cluster.pods.get(name);
        let object = state.pods.get(name).or_else(in_cluster);
        if let Some((known, snapshot, used)) = self.pods.get_mut(name)
            && object.is_none_or(|it| Arc::ptr_eq(it, known))
        {
            *used = now;
            return Arc::clone(snapshot);
        }
        let object = object.cloned().unwrap_or_default();
        let snapshot = PodSnapshot::new(history_pod(name, &object), hasher);
        self.pods
            .insert(name.clone(), (object, Arc::clone(&snapshot), now));
        snapshot
    }

    /// Counts the new packets of the flow with this ID.
    pub(in crate::flows) fn record(
        &mut self,
        history: &mut ConnectionHistory,
        (id, flow): (u64, &Flow),
        state: &StateSnapshot,
        now: u64,
    ) {
        let [mut client, mut frontend] = flow.ends();
        if client.spoofed || frontend.spoofed {
            return;
        }
        let (answered, mut verdict) = flow.outcome();
        // The first packet seen of an older connection can be the server's.
        if answered
            && flow.lacks_handshake()
            && client.port < EPHEMERAL
            && EPHEMERAL <= frontend.port
        {
            (client, frontend, verdict) = (frontend, client, None);
        }
        let before = self.counted.get(&id).copied();
        let is_pending = flow.awaits_verdict();
        let was_denied = before.is_some_and(|it| it.key.denied && it.key.answered == answered);
        let ends = [client, frontend.policy_target()];
        let hasher = history.records.hasher();
        let pods = ends.map(|it| Some(self.pod(it.owner.pod.as_ref()?, state, hasher, now)));
        let port = |end: &FlowEndpoint| policy_port(flow.protocol(), end.port).map(|it| it.1);
        let key = RecordKey {
            ends: [0, 1].map(|n| {
                EndKey::new(
                    ends[n].address,
                    pods[n].as_deref(),
                    ends[n].owner.interface.is_some(),
                )
            }),
            protocol: flow.protocol(),
            port: port(ends[1]),
            answered,
            denied: verdict.map_or(is_pending && was_denied, |it| it.denied),
        };
        let [request, reply] = flow.request_and_reply();
        // The replies of a DNATed connection form a second flow, which proves only its backend.
        let bytes = u64::from(request.packets > 0) * (request.bytes + reply.bytes);
        let connections = i64::from(request.packets > 0 && !flow.lacks_handshake());
        let new_bytes = bytes.saturating_sub(before.map_or(0, |it| it.bytes));
        if before.is_none()
            && flow.may_be_reversed()
            && history.refresh_reversed(key, port(client), now)
        {
            return;
        }
        let audit = flow.one_way_audit();
        if !answered && !is_attempt(flow, key.denied || audit.is_some()) {
            return;
        }
        let counted = Counted {
            key,
            connections,
            bytes,
        };
        self.counted.insert(id, counted);
        let counted = before.map_or(0, |it| history.move_count(&it, key));
        let end = |n: usize| HistoryEnd {
            address: ends[n].address,
            pod: pods[n].clone(),
            interface: ends[n].owner.interface.as_deref().map(str::to_owned),
            node: ends[n].owner.node.as_deref().map(str::to_owned),
            host: ends[n].is_host,
        };
        let record = history.records.entry(key).or_insert_with(|| {
            history.has_grown = true;
            Box::new(Record {
                from: end(0),
                to: end(1),
                protocol: key.protocol,
                port: key.port,
                answered,
                denials: [].into(),
                one_way_audit: [].into(),
                policies: Vec::new(),
                domains: Vec::new(),
                counters: Counters::default(),
            })
        });
        if record.counters.last != now {
            (record.from, record.to) = (end(0), end(1));
        }
        let is_stale = record.counters.last != now || record.policies.is_empty();
        if !is_pending && (is_stale || audit.is_some()) {
            set_verdict(record, verdict, audit);
        }
        add_names(&mut record.domains, &frontend.names);
        record.counters.add(now, connections - counted, new_bytes);
        if let Some(sample) = flow.round_trip_us().filter(|_| answered) {
            // RFC 6298, section 2.
            let smoothed = record.counters.round_trip_us.get_or_insert(sample);
            *smoothed = *smoothed - *smoothed / 8 + sample / 8;
        }
    }
}

fn set_verdict(
    record: &mut Record,
    verdict: Option<&FlowPolicyVerdict>,
    one_way_audit: Option<&FlowPolicyVerdict>,
) {
    let deciding = one_way_audit.or(verdict);
    let policies = deciding.iter().flat_map(|it| &it.policies);
    record.policies = policies.take(MAX_POLICIES).cloned().collect();
    [record.denials, record.one_way_audit] =
        [verdict, one_way_audit].map(|it| it.map(|it| it.denials.clone()).unwrap_or_default());
}

/// Returns whether an unanswered flow is a failed attempt to connect.
fn is_attempt(flow: &Flow, is_denied: bool) -> bool {
    // A remote pod's requests to this host are not counted here, but their replies are.
    let has_local_pod = flow.ends().iter().any(|it| it.owner.interface.is_some());
    // Flows do not tell an ICMP error from an echo request.
    let has_ports = policy_port(flow.protocol(), 0).is_some();
    // Without a SYN, it may be a late segment of a closed connection.
    has_local_pod && (is_denied || (has_ports && !flow.lacks_handshake()))
}

fn add_names(known: &mut Vec<String>, names: &[Arc<str>]) {
    if !known
        .iter()
        .take(names.len())
        .map(String::as_str)
        .eq(names.iter().map(|it| &**it))
    {
        known.retain(|it| !names.iter().any(|name| **name == **it));
        known.splice(..0, names.iter().map(ToString::to_string));
        known.truncate(MAX_NAMES);
    }
}

impl ConnectionHistory {
    /// Refreshes the record that has the ends of `key` swapped. Returns whether there is one.
    fn refresh_reversed(&mut self, mut key: RecordKey, client_port: Option<u16>, now: u64) -> bool {
        // With equal ports, each end can open flows to the other.
        if client_port == key.port {
            return false;
        }
        key.ends.reverse();
        (key.port, key.answered) = (client_port, true);
        [false, true].into_iter().any(|denied| {
            let record = self.records.get_mut(&RecordKey { denied, ..key });
            record.map(|it| it.counters.add(now, 0, 0)).is_some()
        })
    }

    /// Takes a flow out of its previous record, unless that is `key`. Returns the number of its
    /// connections that the record `key` has.
    fn move_count(&mut self, counted: &Counted, key: RecordKey) -> i64 {
        if counted.key == key {
            return counted.connections;
        }
        // A connection that a new policy cuts has still been answered.
        if (key.answered || !counted.key.answered)
            && let Some(record) = self.records.get_mut(&counted.key)
        {
            record.counters.add(0, -counted.connections, 0);
            if record.counters.connections == 0 {
                self.records.remove(&counted.key);
            }
        }
        0
    }
}
