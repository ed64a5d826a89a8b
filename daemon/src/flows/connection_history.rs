//! Records the connections of the last 24 hours, so that policies can be checked against real
//! traffic before they are applied.
//!
//! The history is coarser than the flow table: connections that differ only in their source port
//! share one record.

use std::net::IpAddr;
use std::sync::Arc;

use ahash::HashMap;
use viaduct_api::policy::{RecordedConnection, RecordedPeer};
use viaduct_ir::Protocol;
use viaduct_model::{Cluster, ObjectName, Pod};
use viaduct_policy::{Connection, ConnectionEnd};
use viaduct_router::WallClock;

use super::domain_names::MAX_NAMES;
use super::endpoint;
use super::flow::Flow;
use super::policy_verdict::policy_port;
use super::table::shrink_if_sparse;

/// The number of records to keep. The oldest are evicted first.
const MAX_RECORDS: usize = 4096;
/// How long a record is kept after its last packet.
const RETENTION_NS: u64 = 24 * 3_600_000_000_000;

/// Identifies one end of a connection. A pod is identified by its name, regardless of its
/// addresses. Any other end is identified by its address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum HistoryPeerId {
    Pod(ObjectName),
    Address(IpAddr),
}

/// The key of a record: client, server, and destination protocol and port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct HistoryKey {
    from: HistoryPeerId,
    to: HistoryPeerId,
    port: Option<(Protocol, u16)>,
}

/// One end of a connection, with a snapshot of its pod. The pod might have been deleted or
/// relabelled after the snapshot was taken.
#[derive(Clone, Debug)]
struct HistoryPeer {
    address: IpAddr,
    pod: Option<(ObjectName, Arc<Pod>)>,
    /// The domain names that the client has resolved to this address, the newest first.
    names: Vec<Arc<str>>,
}

/// A summary of the connections from one client to one server port.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionRecord {
    from: HistoryPeer,
    to: HistoryPeer,
    port: Option<(Protocol, u16)>,
    connections: u64,
    /// The time of the last packet, in nanoseconds of `CLOCK_MONOTONIC`.
    last: u64,
}

impl ConnectionRecord {
    /// Converts this connection record to the type that control socket replies use. The list of
    /// policies in the result is empty.
    pub(crate) fn to_reply(&self) -> RecordedConnection {
        let end = |it: &HistoryPeer, port| RecordedPeer {
            address: it.address.to_string(),
            pod: it.pod.as_ref().map(|(name, _)| name.to_string()),
            domains: it.names.iter().map(ToString::to_string).collect(),
            port,
        };
        let (protocol, port) = self.port.unzip();
        RecordedConnection {
            from: end(&self.from, None),
            to: end(&self.to, port),
            protocol: protocol.map(|it| it.to_string()),
            connections: self.connections,
            idle_s: WallClock::monotonic().saturating_sub(self.last) / 1_000_000_000,
            policies: Vec::new(),
        }
    }

    /// Converts this history record to a connection for policy evaluation. One of the `clusters`
    /// might lack a pod of the connection, for example because the pod was deleted. The record's
    /// snapshot of the pod is then inserted into that cluster.
    pub(crate) fn connection(&self, clusters: [&mut Cluster; 2]) -> Connection {
        for cluster in clusters {
            for (name, pod) in [&self.from, &self.to]
                .into_iter()
                .filter_map(|it| it.pod.as_ref())
            {
                if !cluster.pods.contains_key(name) {
                    cluster.pods.insert(name.clone(), Arc::clone(pod));
                }
            }
        }
        let end = |it: &HistoryPeer| ConnectionEnd {
            address: it.address,
            pod: it.pod.as_ref().map(|(name, _)| name.clone()),
        };
        Connection {
            from: end(&self.from),
            to: end(&self.to),
            port: self.port,
            names: self.to.names.clone(),
        }
    }
}

/// The recently seen connections, by client, server and port.
#[derive(Default)]
pub(super) struct ConnectionHistory(HashMap<HistoryKey, ConnectionRecord>);

impl ConnectionHistory {
    /// Adds a flow that has new packets to the connection history. If `is_new` is set, the flow is
    /// counted as a new connection.
    pub(super) fn record(&mut self, flow: &Flow, is_new: bool, cluster: Option<&Cluster>) {
        let [from, to] = flow.ends();
        if from.spoofed {
            return;
        }
        let (names, to) = (&to.names, to.policy_target());
        let peer_id = |end: &endpoint::FlowEndpoint| match &end.owner.pod {
            Some(pod) => HistoryPeerId::Pod(pod.clone()),
            None => HistoryPeerId::Address(end.address),
        };
        let peer = |end: &endpoint::FlowEndpoint| HistoryPeer {
            address: end.address,
            names: Vec::new(),
            pod: end.owner.pod.as_ref().and_then(|name| {
                let pod = cluster?.pods.get(name)?;
                Some((name.clone(), Arc::clone(pod)))
            }),
        };
        let port = policy_port(flow.protocol(), to.port);
        let key = HistoryKey {
            from: peer_id(from),
            to: peer_id(to),
            port,
        };
        if self.0.len() >= MAX_RECORDS + MAX_RECORDS / 8 && !self.0.contains_key(&key) {
            // A burst this large is not traffic that a policy is meant to allow.
            return;
        }
        let record = self.0.entry(key).or_insert_with(|| ConnectionRecord {
            from: peer(from),
            to: peer(to),
            port,
            connections: 0,
            last: 0,
        });
        let known = &mut record.to.names;
        if !known.starts_with(names) {
            known.retain(|it| !names.contains(it));
            known.splice(..0, names.iter().cloned());
            known.truncate(MAX_NAMES);
        }
        record.connections += u64::from(is_new);
        record.last = record.last.max(flow.last_seen());
    }

    /// Evicts the oldest records and the expired records, if the history holds more than
    /// [`MAX_RECORDS`] records.
    pub(super) fn evict(&mut self) {
        if self.0.len() <= MAX_RECORDS {
            return;
        }
        let mut times: Vec<u64> = self.0.values().map(|it| it.last).collect();
        let many = times.len() - MAX_RECORDS / 10 * 9;
        let (_, time, _) = times.select_nth_unstable(many);
        let oldest = (*time).max(WallClock::monotonic().saturating_sub(RETENTION_NS));
        self.0.retain(|_, it| it.last >= oldest);
        shrink_if_sparse(&mut self.0);
    }

    pub(super) fn all(&self) -> Vec<ConnectionRecord> {
        let now = WallClock::monotonic();
        let records = self.0.values();
        let recent = records.filter(|it| now.saturating_sub(it.last) < RETENTION_NS);
        recent.cloned().collect()
    }
}
