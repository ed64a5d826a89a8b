//! Merges the nodes' connection histories.
//!
//! The client's node and the server's node both report a connection, and each knows only its own
//! policy verdict. So the two sides are summed separately: one supplies the counters, and either
//! can supply a denial.

mod coverage;
pub(crate) mod directory;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use viaduct_api::history::{Denial, History, HistoryRecord, protocol_name};

use self::directory::{Directory, Endpoint};
pub use self::services::Service;

/// Records whose last packets are at most this many seconds apart count as simultaneous.
const SKEW_S: u64 = 3;

/// The input of a map or of generated policies.
#[derive(Debug, Default)]
pub struct Observations {
    /// The history of each node that responded.
    pub histories: BTreeMap<String, History>,
    /// The error of each other node.
    pub unresponsive: BTreeMap<String, String>,
    /// The cluster's Services, or `None` without an API server.
    pub services: Option<Vec<Service>>,
    /// Further gaps in the data.
    pub warnings: Vec<String>,
}

impl Observations {
    /// Replaces a node's history or error.
    pub fn set(&mut self, node: String, reply: Result<History, String>) {
        self.histories.remove(&node);
        self.unresponsive.remove(&node);
        match reply {
            Ok(history) => drop(self.histories.insert(node, history)),
            Err(error) => drop(self.unresponsive.insert(node, error)),
        }
    }
}

/// A client, a server and a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Edge<'a> {
    pub(crate) from: Endpoint<'a>,
    pub(crate) to: Endpoint<'a>,
    pub(crate) protocol: u8,
    pub(crate) port: Option<u16>,
}

impl fmt::Display for Edge<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port.map(|it| format!("{it}/")).unwrap_or_default();
        write!(
            f,
            "{} -> {} {port}{}",
            self.from,
            self.to,
            protocol_name(self.protocol)
        )
    }
}

/// A record, with the time on its node.
#[derive(Clone, Copy)]
pub(crate) struct Report<'a> {
    pub(crate) record: &'a HistoryRecord,
    pub(crate) now: u64,
    /// Whether policies deny the connections, or would if they were enforced.
    is_denied: bool,
}

impl Report<'_> {
    pub(crate) const fn idle_s(&self) -> u64 {
        self.now.saturating_sub(self.record.counters.last)
    }
}

fn idle_s(reports: &[Report<'_>]) -> u64 {
    reports.iter().map(Report::idle_s).min().unwrap_or(u64::MAX)
}

/// The answered connections of an edge, or its unanswered ones.
#[derive(Default)]
pub(crate) struct Connections<'a> {
    /// The reports of the clients' nodes, and those of the servers' nodes.
    sides: [Vec<Report<'a>>; 2],
    /// Whether a node has identified the server. A pod IP alone may have been another pod's.
    pub(crate) is_confirmed: bool,
    /// Whether the client is a node that may have SNATed external clients.
    pub(crate) is_exposed: bool,
}

impl<'a> Connections<'a> {
    pub(crate) fn records(&self) -> impl Iterator<Item = &'a HistoryRecord> {
        self.sides.iter().flatten().map(|it| it.record)
    }

    pub(crate) fn server_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.records().map(|it| it.to.address)
    }

    pub(crate) fn idle_s(&self) -> u64 {
        idle_s(&self.sides[0]).min(idle_s(&self.sides[1]))
    }

    /// Returns reports that count each connection once. The servers' nodes know a Service's exact
    /// backend, but only the clients' nodes see every failed attempt.
    pub(crate) fn counted(&self) -> &[Report<'a>] {
        let [clients, servers] = &self.sides;
        let is_current = idle_s(servers) <= idle_s(clients).saturating_add(SKEW_S);
        let has_counts = |it: &Report<'_>| it.record.answered && it.record.counters.connections > 0;
        if clients.is_empty() || (is_current && servers.iter().any(has_counts)) {
            servers
        } else {
            clients
        }
    }

    fn latest(&self) -> impl Iterator<Item = &Report<'a>> + Clone {
        let newest = self.idle_s().saturating_add(SKEW_S);
        let all = self.sides.iter().flatten();
        all.filter(move |it| it.idle_s() <= newest)
    }

    /// Returns the causes and the policies, if an audit would deny the latest one-way datagrams.
    pub(crate) fn one_way_audit(&self) -> Option<(BTreeSet<Denial>, BTreeSet<&'a str>)> {
        let records = self.latest().map(|it| it.record);
        let audited = records.filter(|it| !it.one_way_audit.is_empty());
        audited.clone().next()?;
        let denials = audited.clone().flat_map(|it| &it.one_way_audit);
        let policies = audited.flat_map(|it| &it.policies).map(String::as_str);
        Some((denials.copied().collect(), policies.collect()))
    }

    /// Returns the causes of the latest denial, if any, and the deciding policies.
    pub(crate) fn verdict(&self) -> (BTreeSet<Denial>, BTreeSet<&'a str>) {
        let latest = self.latest();
        let is_denied = latest.clone().any(|it| it.is_denied);
        let deciding =
            latest.filter(|it| it.is_denied || (!is_denied && it.record.denials.is_empty()));
        let denials = deciding.clone().flat_map(|it| &it.record.denials);
        let policies = deciding.flat_map(|it| &it.record.policies);
        (
            denials.copied().collect(),
            policies.map(String::as_str).collect(),
        )
    }
}

/// The connections of a cluster, by workload.
pub struct Traffic<'a> {
    pub(crate) observations: &'a Observations,
    pub(crate) directory: Directory<'a>,
    /// By edge, and by whether the server responded.
    pub(crate) connections: BTreeMap<(Edge<'a>, bool), Connections<'a>>,
}

impl<'a> Traffic<'a> {
    /// Merges the histories.
    pub fn new(observations: &'a Observations) -> Self {
        let histories = &observations.histories;
        let services = observations.services.as_deref().unwrap_or_default();
        let mut traffic = Self {
            observations,
            directory: Directory::new(histories.values(), services),
            connections: BTreeMap::new(),
        };
        let mut unnamed = Vec::new();
        for history in histories.values() {
            for record in &history.records {
                match (
                    traffic.directory.endpoint(history, &record.from),
                    &record.from.node,
                ) {
                    (Endpoint::PodAddress(_), Some(node)) if histories.contains_key(node) => {
                        unnamed.push((history, record));
                    }
                    (from, _) => traffic.add(from, history, record, true),
                }
            }
        }
        // The nodes of these clients have reported them by name.
        for (history, record) in unnamed {
            if let Some(from) = traffic.directory.running.get(&record.from.address) {
                traffic.add(Endpoint::Workload(*from), history, record, false);
            }
        }
        traffic
    }

    fn add(
        &mut self,
        from: Endpoint<'a>,
        history: &'a History,
        record: &'a HistoryRecord,
        may_add_edge: bool,
    ) {
        let directory = &self.directory;
        let HistoryRecord {
            protocol, answered, ..
        } = *record;
        let [is_client, is_server] =
            [&record.from, &record.to].map(|it| it.node.as_ref() == Some(&history.node));
        let backend = directory.backend(record);
        let (mut to, port) =
            backend.unwrap_or_else(|| (directory.server(history, record), record.port));
        let is_confirmed = !matches!(to, Endpoint::PodAddress(_));
        if !is_confirmed && let Some(workload) = directory.running.get(&record.to.address) {
            to = Endpoint::Workload(*workload);
        }
        let pod = record.to.pod.and_then(|it| history.pods.get(it));
        let is_exposed =
            record.from.host && pod.is_some_and(|it| directory.is_exposed(it, protocol, port));
        // The kubelet's probes need no rule, and would put an arrow on every box.
        let is_probe = record.from.host && is_client && is_server && !is_exposed;
        let key = (
            Edge {
                from,
                to,
                protocol,
                port,
            },
            answered,
        );
        if (is_probe && self.observations.services.is_some())
            || !(may_add_edge || self.connections.contains_key(&key))
        {
            return;
        }
        let report = Report {
            record,
            now: history.now,
            // No rule matches a ClusterIP, so an audit of one is meaningless.
            is_denied: !(record.denials.is_empty() || answered && backend.is_some()),
        };
        let connections = self.connections.entry(key).or_default();
        connections.is_confirmed |= is_confirmed;
        connections.is_exposed |= is_exposed;
        connections.sides[0].extend((is_client || !is_server).then_some(report));
        connections.sides[1].extend(is_server.then_some(report));
    }
}
