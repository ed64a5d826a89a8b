//! Records the connections of the last eight days, for `viaduct map`, `policy generate` and
//! `policy check --against-traffic`.
//!
//! The history is coarser than the flow table: connections that differ only in their source port,
//! or in the replica of a workload, share one record. [`recorder`] turns flows into records, and
//! [`file`] persists them.

pub(super) mod file;
pub(super) mod recorder;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;

use ahash::{HashMap, RandomState};
use viaduct_api::history::{Coverage, History, HistoryPod, HistoryRecord};
use viaduct_model::workload::{is_revision_label, workload_of};
use viaduct_model::{ObjectName, Pod};

use super::table::shrink_if_sparse;
use crate::table_usage::TableUsage;

const MAX_RECORDS: usize = 4096;
/// How long a record is kept after its last packet. It covers a weekly CronJob.
const RETENTION_S: u64 = 8 * 86_400;
/// An agent's absence counts as a gap if it is longer than a rolling upgrade takes on one node.
const MIN_OUTAGE_S: u64 = 120;

type Record = HistoryRecord<Arc<PodSnapshot>>;

/// Returns a pod in the form of the history.
pub(crate) fn history_pod(name: &ObjectName, pod: &Pod) -> HistoryPod {
    let ports = pod.ports.iter();
    HistoryPod {
        namespace: name.namespace.to_string(),
        name: name.name.to_string(),
        labels: (*pod.labels).clone(),
        ports: ports
            .map(|it| (it.name.clone(), it.protocol.number(), it.port))
            .collect(),
        service_account: pod.service_account.as_deref().map(str::to_owned),
        running: Vec::new(),
    }
}

struct PodSnapshot {
    pod: HistoryPod,
    /// A hash that the replicas of a workload share, unless policies can tell them apart.
    group: u64,
}

impl PodSnapshot {
    fn new(pod: HistoryPod, hasher: &RandomState) -> Arc<Self> {
        let labels = pod
            .labels
            .iter()
            .filter(|it| !is_revision_label(it.0))
            .collect::<Vec<_>>();
        let workload = workload_of(&pod.name, &pod.labels);
        let group = hasher.hash_one((
            &pod.namespace,
            workload,
            labels,
            &pod.ports,
            &pod.service_account,
        ));
        Arc::new(Self { pod, group })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum EndKey {
    Pods { group: u64, is_local: bool },
    Address(IpAddr),
}

impl EndKey {
    fn new(address: IpAddr, pod: Option<&PodSnapshot>, is_local: bool) -> Self {
        let group = pod.map(|it| it.group);
        group.map_or(Self::Address(address), |group| Self::Pods {
            group,
            is_local,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct RecordKey {
    /// The client and the server.
    ends: [EndKey; 2],
    protocol: u8,
    port: Option<u16>,
    answered: bool,
    denied: bool,
}

impl RecordKey {
    fn of(record: &Record) -> Self {
        Self {
            ends: [&record.from, &record.to]
                .map(|it| EndKey::new(it.address, it.pod.as_deref(), it.interface.is_some())),
            protocol: record.protocol,
            port: record.port,
            answered: record.answered,
            denied: !record.denials.is_empty(),
        }
    }
}

/// The recently seen connections, by client, server, port and outcome.
#[derive(Default)]
pub(super) struct ConnectionHistory {
    records: HashMap<RecordKey, Box<Record>>,
    coverage: Coverage,
    /// Whether a record has been added since the history was last persisted.
    has_grown: bool,
}

impl ConnectionHistory {
    /// Continues the history of the previous agent, if there is one.
    pub(super) fn resume(previous: Option<History>, now: u64) -> Self {
        let mut history = Self::default();
        history.coverage.since = now;
        let Some(previous) = previous else {
            return history;
        };
        history.coverage = previous.coverage;
        if now.saturating_sub(previous.now) > MIN_OUTAGE_S {
            history.coverage.outage = Some((previous.now, now));
        }
        let pods = previous.pods.into_iter();
        let pods: Vec<_> = pods
            .map(|it| PodSnapshot::new(it, history.records.hasher()))
            .collect();
        for record in previous.records {
            let record = record.map_pods(|index| pods.get(index).cloned());
            history
                .records
                .insert(RecordKey::of(&record), Box::new(record));
        }
        history.limit(now);
        history
    }

    pub(super) fn count_lost(&mut self, flows: u64, now: u64) {
        if flows > 0 {
            self.coverage.lost = self.coverage.lost.saturating_add(flows);
            self.coverage.lost_at = now;
        }
    }

    fn expire(&mut self, now: u64) {
        let oldest = now.saturating_sub(RETENTION_S);
        self.records.retain(|_, it| it.counters.last >= oldest);
        self.coverage.since = self.coverage.since.max(oldest);
        if self.coverage.lost_at < oldest {
            self.coverage.lost = 0;
        }
    }

    pub(super) fn usage(&self) -> TableUsage {
        TableUsage::new("history", self.records.len(), MAX_RECORDS)
    }

    /// Evicts records if there are more than [`MAX_RECORDS`].
    pub(super) fn limit(&mut self, now: u64) {
        if self.records.len() > MAX_RECORDS {
            self.evict(self.records.len() - MAX_RECORDS / 10 * 9, now, |_| 1);
        }
    }

    /// Evicts `count` records: the oldest of the classes with the greatest total `weight`. A class
    /// is a namespace, an outcome and the kinds of both ends. A port scan, clients on the Internet,
    /// one-off pods or another tenant therefore cannot displace a nightly job.
    fn evict(&mut self, count: usize, now: u64, weight: impl Fn(&Record) -> usize) {
        let mut newest: Vec<_> = self.records.iter().collect();
        newest.sort_unstable_by_key(|(_, it)| Reverse(it.counters.last));
        let mut totals = HashMap::<_, usize>::default();
        let ranked = newest.into_iter().map(|(key, it)| {
            let [from, to] = [&it.from, &it.to].map(|end| end.pod.as_ref());
            let namespace = from.or(to).map(|it| &it.pod.namespace);
            let kinds =
                [from, to].map(|it| it.map(|it| workload_of(&it.pod.name, &it.pod.labels).0));
            let class = (namespace, it.answered, kinds);
            let total = totals.entry(class).or_default();
            *total += weight(it);
            (*total, *key)
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable_by_key(|it| Reverse(it.0));
        for (_, key) in ranked.iter().take(count) {
            self.records.remove(key);
        }
        shrink_if_sparse(&mut self.records);
        self.count_lost(count as u64, now);
    }

    /// Returns the records with a packet in the last `seconds`.
    pub(super) fn snapshot(&self, now: u64, seconds: u64) -> History {
        let oldest = now.saturating_sub(seconds);
        let (mut pods, mut indices) = (Vec::new(), HashMap::default());
        let mut index_of = |it: Arc<PodSnapshot>| {
            Some(*indices.entry(Arc::as_ptr(&it)).or_insert_with(|| {
                pods.push(it.pod.clone());
                pods.len() - 1
            }))
        };
        let recent = self
            .records
            .values()
            .filter(|it| it.counters.last >= oldest);
        let records = recent
            .map(|it| (**it).clone().map_pods(&mut index_of))
            .collect();
        let mut coverage = self.coverage;
        coverage.since = coverage.since.max(oldest);
        History {
            now,
            coverage,
            pods,
            records,
            ..History::default()
        }
    }
}
