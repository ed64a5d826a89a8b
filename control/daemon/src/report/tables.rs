//! The use and capacity of the node's bounded tables, for the metrics and the status.
//!
//! A report reads only counters. [`TableSample`] has the figures that need a scan or a busy lock.
//! These problems leave the node ready, because its load would fill other nodes' tables too.

use std::net::IpAddr;

use tokio::task::spawn_blocking;
use viaduct_netlink::heaviest_conntrack_client;
use viaduct_nftables::query::dynamic_sets;
use viaduct_policy::ruleset::UNTRACKED_FLOWS;
use viaduct_reconciler::AgentStatus;
use viaduct_router::MapGauge;

use super::{ConntrackUsage, ReportView};
use crate::flows::FlowsHandle;
use crate::ipcache::PodLookup;
use crate::problem::{NodeProblem, Subject};
use crate::table_usage::{Advice, TableUsage};

/// The usage at which a table counts as full. Expiry and eviction keep it just below its capacity.
const FULL_PERCENT: usize = 98;
/// Smaller maps and sets are sized to fit their contents exactly.
const MIN_CAPACITY: usize = 256;

impl TableUsage {
    /// Describes a table that refuses new entries when it is full.
    fn refusing(self, title: String, effect: &'static str, fix: &str) -> Self {
        let is_near =
            self.capacity >= MIN_CAPACITY && self.entries * 100 >= self.capacity * FULL_PERCENT;
        let fix = fix.to_owned();
        Self {
            is_full: Some(is_near || self.entries > self.capacity),
            advice: Some(Advice { title, effect, fix }),
            ..self
        }
    }

    pub(super) fn problem(self) -> Option<NodeProblem> {
        let Advice { title, effect, fix } = self.advice.filter(|_| self.is_full == Some(true))?;
        let heaviest = (self.heaviest)
            .map(|(client, entries)| format!(", about {entries} of them from {client}"))
            .unwrap_or_default();
        let (entries, capacity) = (self.entries, self.capacity);
        let text =
            format!("the {title} is full ({entries} of {capacity} entries{heaviest}): {effect}");
        Some(NodeProblem::minor(Subject::Kernel, text, Some(fix)).with_key(self.name))
    }
}

/// The figures that are too expensive to read for each report.
#[derive(Default)]
pub(crate) struct TableSample {
    tables: Vec<TableUsage>,
    /// The heaviest client of a full conntrack table, and its share in percent.
    conntrack_client: Option<(IpAddr, usize)>,
}

impl TableSample {
    /// Takes a sample, and omits the tables that cannot be read.
    pub(crate) async fn take(flows: Option<FlowsHandle>, agent: &AgentStatus) -> Self {
        let caches = spawn_blocking(move || {
            MapGauge::count_entries();
            flows.iter().flat_map(FlowsHandle::usage).collect()
        });
        let mut tables: Vec<_> = caches.await.unwrap_or_default();
        // The other sets hold heartbeats.
        let is_table = |name: &str| {
            (["sticky", "quota_", UNTRACKED_FLOWS].iter()).any(|it| name.starts_with(it))
        };
        let sets = dynamic_sets(is_table).await.unwrap_or_default();
        tables.extend(sets.into_iter().map(|set| {
            let usage = TableUsage::new(format!("nft/{}", set.name), set.entries, set.capacity);
            let title = format!("nftables set {}", set.name);
            if set.name.starts_with(UNTRACKED_FLOWS) {
                let effect = "NOTRACK flows beyond a pod's reserved slots can lose their replies";
                return usage.refusing(title, effect, "narrow the host's NOTRACK rules");
            }
            // The conntrack quota reports its own problem.
            if !set.name.starts_with("sticky") {
                return usage;
            }
            let effect = "further clients get no session affinity";
            let fix = "lower `timeoutSeconds` in the Services' `sessionAffinityConfig`";
            usage.refusing(title, effect, fix)
        }));
        let is_full = ConntrackUsage::read().is_some_and(ConntrackUsage::is_full);
        let conntrack_client = if is_full || enforces_quota(agent) {
            heaviest_conntrack_client().await.unwrap_or_default()
        } else {
            None
        };
        Self {
            tables,
            conntrack_client,
        }
    }
}

/// Returns the state of every bounded table.
pub(super) fn tables(view: &ReportView<'_>) -> Vec<TableUsage> {
    let mut all = vec![flow_table(view)];
    all.extend(conntrack(view));
    all.extend(MapGauge::all().iter().map(|it| bpf_map(it)));
    all.extend_from_slice(&view.table_sample.tables);
    all.extend_from_slice(&view.health.tables);
    all
}

fn flow_table(view: &ReportView<'_>) -> TableUsage {
    let usage = view.router.lock().programs.flow_usage();
    let heaviest = usage.heaviest.filter(|_| usage.is_full);
    TableUsage {
        name: "flow_table".to_owned(),
        entries: usage.entries as usize,
        capacity: usage.capacity as usize,
        is_full: Some(usage.is_full),
        heaviest: heaviest.map(|(ip, entries)| (client_name(view, ip), entries as usize)),
        advice: Some(Advice {
            title: "flow table".to_owned(),
            effect: "conntrack tracks the flows beyond a client's share, which is slower",
            fix: "raise `max_flows` in [ebpf], and restart the agent".to_owned(),
        }),
    }
}

fn enforces_quota(agent: &AgentStatus) -> bool {
    agent
        .kernel_fallback
        .iter()
        .any(|it| !it.over_quota.is_empty())
}

fn conntrack(view: &ReportView<'_>) -> Option<TableUsage> {
    let usage = ConntrackUsage::read()?;
    let entries = usize::try_from(usage.count).ok()?;
    let is_full = usage.is_full() || enforces_quota(&view.agent);
    let heaviest = view.table_sample.conntrack_client.filter(|_| is_full);
    Some(TableUsage {
        name: "conntrack".to_owned(),
        entries,
        capacity: usize::try_from(usage.max).ok()?,
        is_full: Some(is_full),
        heaviest: heaviest.map(|(ip, percent)| (client_name(view, ip), entries * percent / 100)),
        advice: usage.is_full().then(|| Advice {
            title: "conntrack table".to_owned(),
            effect: "a new connection evicts an unanswered or short UDP flow, and is dropped only \
                     if the kernel finds none",
            fix: usage.fix(),
        }),
    })
}

fn bpf_map(gauge: &MapGauge) -> TableUsage {
    let name = format!("bpf/{}", gauge.name);
    let usage = TableUsage::new(name, gauge.entries(), gauge.capacity);
    if gauge.is_lru() {
        return usage;
    }
    let mut usage = usage.refusing(
        format!("BPF map {}", gauge.name),
        "the eBPF programs cannot use further entries",
        "reduce their number on this node",
    );
    // The map itself reports the entries that do not fit.
    usage.advice.take_if(|_| usage.entries > usage.capacity);
    usage
}

/// Returns the name of the pod that has `ip`, or else the IP.
pub(super) fn client_name(view: &ReportView<'_>, ip: IpAddr) -> String {
    let mut interfaces = view.agent.interfaces.iter();
    if let Some(interface) = interfaces.find(|it| it.has_source(ip)) {
        let pods = PodLookup::new(view.state);
        let pod = pods.by_interface(interface);
        return pod.map_or_else(|| interface.name.clone(), ToString::to_string);
    }
    let mut pods = view.state.cluster.iter().flat_map(|it| &it.cluster.pods);
    let pod = pods.find(|(_, it)| !it.host_network && it.addresses.contains(&ip));
    pod.map_or_else(|| ip.to_string(), |(name, _)| name.to_string())
}
