//! Flow monitoring and packet tracing for this node, with addresses resolved to pods, nodes and
//! Services.
//!
//! A dedicated thread polls the eBPF flow counters and the workers' drop samples. Neither the
//! datapath nor the control plane waits for it.

mod backends;
mod domain_names;
mod endpoint;
mod filter;
mod flow;
mod history;
mod ipfix;
mod node_totals;
mod packet;
mod policy_verdict;
mod subscribers;
mod table;

use std::iter::from_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ahash::HashMap;
use anyhow::Context;
use tokio::sync::mpsc::Receiver;
use tokio::sync::watch;
use viaduct_api::flows::PacketSubscription;
use viaduct_api::history::History;
use viaduct_api::nodes::NodeTraffic;
use viaduct_reconciler::StatusHandle;
use viaduct_router::{
    DropSample, FlowKey, FlowOrigin, Observer, ObserverWaker, PacketHandler, WallClock,
};

use self::backends::BackendResolver;
use self::domain_names::{NameCache, NameList};
use self::endpoint::{ResolvedEndpoints, VerifiedOrigin};
pub(crate) use self::filter::{filter_matches, unknown_names};
pub(crate) use self::flow::Flow;
use self::history::ConnectionHistory;
use self::history::file::HistoryFile;
pub(crate) use self::history::history_pod;
use self::history::recorder::Recorder;
use self::ipfix::IpfixExporter;
use self::packet::{PacketEvent, TracedPacket};
use self::policy_verdict::FlowPolicyEvaluator;
pub(crate) use self::policy_verdict::{FlowPolicyVerdict, policy_port};
use self::subscribers::{PacketSubscribers, PacketTracer};
use self::table::FlowMapEntry;
pub(crate) use self::table::RecentFlows;
use crate::ipcache::IpCache;
use crate::orchestrator::StateSnapshot;
use crate::table_usage::TableUsage;

/// How often the flow counters are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the flow table is checked for rapid growth.
const PRESSURE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest wait between deliveries of packets to subscribers.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of samples read from each source in one loop iteration.
const SAMPLE_BATCH: usize = 4096;
/// The maximum number of drop samples that are attributed to flows in each poll of the flow
/// counters. A drop sample is a userspace worker's report of a packet that it did not forward.
const MAX_DROP_SAMPLES: usize = 8192;

/// The state that the flow thread shares with request handlers.
struct FlowState {
    table: Mutex<RecentFlows>,
    history: Mutex<ConnectionHistory>,
    subscribers: Arc<PacketSubscribers>,
    waker: ObserverWaker,
    stop: AtomicBool,
}

fn lock<T>(it: &Mutex<T>) -> MutexGuard<'_, T> {
    it.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_seconds() -> u64 {
    WallClock::now().to_unix_nanos(WallClock::monotonic()) / 1_000_000_000
}

/// A handle for querying flows and subscribing to packets.
#[derive(Clone)]
pub(crate) struct FlowsHandle(Arc<FlowState>);

impl FlowsHandle {
    /// Locks and returns the table of recent flows.
    pub(crate) fn table(&self) -> MutexGuard<'_, RecentFlows> {
        lock(&self.0.table)
    }

    /// Returns the traffic exchanged with each other node since the agent started, by node name.
    pub(crate) fn node_traffic(&self) -> HashMap<Arc<str>, NodeTraffic> {
        self.table().nodes.all()
    }

    /// Returns the connection history of the last `seconds`.
    pub(crate) fn history(&self, seconds: u64) -> History {
        lock(&self.0.history).snapshot(unix_seconds(), seconds)
    }

    /// Subscribes to matching packets, each sent as one line of JSON. Dropping the receiver ends
    /// the subscription.
    ///
    /// # Errors
    /// Fails if the maximum number of subscribers is reached.
    pub(crate) fn subscribe(&self, watch: PacketSubscription) -> anyhow::Result<Receiver<String>> {
        let lines = self.0.subscribers.add(watch)?;
        self.0.waker.wake();
        Ok(lines)
    }

    /// Returns the use and capacity of the flow list and of the history.
    pub(crate) fn usage(&self) -> [TableUsage; 2] {
        let flows = self.table().flows().count();
        let list = TableUsage::new("flow_list", flows, table::MAX_FLOWS);
        [list, lock(&self.0.history).usage()]
    }

    /// Returns the number of subscribers.
    pub(crate) fn subscriber_count(&self) -> usize {
        self.0.subscribers.count()
    }
}

/// A handle that owns the thread that tracks flows. Dropping the handle exports the pending flows
/// and stops the thread.
pub(crate) struct FlowThread {
    shared: Arc<FlowState>,
    thread: Option<JoinHandle<()>>,
}

impl FlowThread {
    /// Starts the flow thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start(
        observer: Observer,
        states: watch::Receiver<StateSnapshot>,
        agent: StatusHandle,
    ) -> anyhow::Result<Self> {
        let desired = Arc::clone(&states.borrow().desired);
        let (config, now) = (desired.config(), unix_seconds());
        let file = HistoryFile::new(config.runtime.history_path(&config.node.name), now);
        let shared = Arc::new(FlowState {
            table: Mutex::default(),
            history: Mutex::new(ConnectionHistory::resume(file.read(), now)),
            subscribers: Arc::default(),
            waker: observer.waker(),
            stop: AtomicBool::new(false),
        });
        let monitor = FlowMonitor {
            shared: Arc::clone(&shared),
            observer,
            states,
            agent,
            ipcache: IpCache::default(),
            evaluator: FlowPolicyEvaluator::default(),
            domains: NameCache::default(),
            tracer: PacketTracer::new(Arc::clone(&shared.subscribers)),
            entries: Vec::new(),
            dropped: Vec::new(),
            lost_drops: 0,
            overflow_packets: 0,
            backends: BackendResolver::default(),
            recorder: Recorder::default(),
            file,
            exporter: config.ipfix.clone().map(IpfixExporter::new),
        };
        let thread = thread::Builder::new().name("flows".to_owned());
        let thread = thread.spawn(move || monitor.run());
        let thread = thread.context("cannot start the flow monitoring thread")?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Returns a handle for querying flows and subscribing to packets.
    pub(crate) fn flows(&self) -> FlowsHandle {
        FlowsHandle(Arc::clone(&self.shared))
    }
}

impl Drop for FlowThread {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.shared.waker.wake();
        // A panic has already been logged.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The flow thread's private state and main loop.
struct FlowMonitor {
    shared: Arc<FlowState>,
    observer: Observer,
    states: watch::Receiver<StateSnapshot>,
    agent: StatusHandle,
    ipcache: IpCache,
    evaluator: FlowPolicyEvaluator,
    domains: NameCache,
    backends: BackendResolver,
    recorder: Recorder,
    file: HistoryFile,
    tracer: PacketTracer,
    /// A reusable buffer for the entries of the flow table.
    entries: Vec<FlowMapEntry>,
    /// The samples of dropped packets that the userspace workers have reported since the flow
    /// counters were last polled. The samples wait here because their flows might not be in the
    /// flow table yet.
    dropped: Vec<DropSample>,
    /// The total number of lost drop samples, as of the last time that the flow counters were
    /// polled. A drop sample is a userspace worker's report of a packet that it did not forward.
    lost_drops: u64,
    /// The total number of packets whose flow did not fit into the flow table.
    overflow_packets: u64,
    /// The IPFIX exporter, or `None` if no IPFIX collector is configured.
    exporter: Option<IpfixExporter>,
}

impl FlowMonitor {
    fn run(mut self) {
        let mut last_poll: Option<Instant> = None;
        let mut last_check = Instant::now();
        loop {
            let watches = self.tracer.update_filter(&mut self.observer, &self.ipcache);
            let rest = last_poll.map_or(Duration::ZERO, |it| {
                POLL_INTERVAL.saturating_sub(it.elapsed())
            });
            self.observer.wait(if watches {
                rest.min(PUBLISH_INTERVAL)
            } else {
                rest.min(PRESSURE_INTERVAL)
            });
            let stops = self.shared.stop.load(Ordering::Relaxed);
            self.read_samples();
            self.domains.clear();
            if stops || last_poll.is_none_or(|it| it.elapsed() >= POLL_INTERVAL) {
                last_poll = Some(Instant::now());
                let state = self.states.borrow().clone();
                self.ipcache.update(&state, &self.agent.get());
                #[cfg(debug_assertions)]
                crate::process::panics::inject_panic(&state.desired.config().node.name);
                if stops || self.observer.needs_drain(true) {
                    self.drain();
                }
                self.poll(&state, stops);
            } else if last_check.elapsed() >= PRESSURE_INTERVAL {
                last_check = Instant::now();
                if self.observer.needs_drain(false) {
                    self.drain();
                }
            }
            if self.tracer.is_active() {
                self.publish_packets();
            }
            if stops {
                // The eBPF programs outlive the agent, so turn packet sampling off.
                let _ = self.observer.set_filter(None);
                return;
            }
        }
    }

    /// Reads the eBPF flow counters, for the next poll.
    fn drain(&mut self) {
        let (names, exporter) = (&self.ipcache, &mut self.exporter);
        let entries = &mut self.entries;
        let read = self.observer.drain_flows(|key, counts| {
            entries.push(FlowMapEntry::new(key, counts));
            if let Some(exporter) = exporter.as_mut() {
                exporter.add(key, counts, vni_of(key, names));
            }
        });
        match read {
            Ok(packets) => self.overflow_packets = packets,
            Err(error) => tracing::warn!("cannot read flow counters: {error}"),
        }
    }

    /// Evaluates policies, and updates the flow table, the connection history and the IPFIX
    /// exporter.
    fn poll(&mut self, state: &StateSnapshot, stopping: bool) {
        let (names, entries) = (&self.ipcache, &mut self.entries);
        // Release the memory of an earlier burst.
        entries.shrink_to(4 * entries.len());
        let mut table = lock(&self.shared.table);
        let overflows = std::mem::replace(&mut table.overflow_packets, self.overflow_packets);
        table.poll_number += 1;
        // The datapath counts only the packets of the flows that it cannot track.
        let has_overflowed = table.overflow_packets > overflows;
        let lost_flows = table.add_entries(entries, names) + u64::from(has_overflowed);
        // Lost samples probably resemble the received ones, so spread them evenly over those.
        let lost = self.observer.lost_drops();
        let more = lost - std::mem::replace(&mut self.lost_drops, lost);
        let each = 1 + more / (self.dropped.len() as u64).max(1);
        for dropped in self.dropped.drain(..) {
            table.add_drop_sample(&dropped, each, &self.ipcache);
        }
        self.evaluator.begin_poll(state);
        let mut history = lock(&self.shared.history);
        let (poll_number, now) = (table.poll_number, unix_seconds());
        self.backends.begin_poll(poll_number);
        let mut flows: Vec<_> = table
            .flows_mut()
            .filter(|it| it.1.is_due(poll_number))
            .collect();
        // Evaluations per poll are limited, so start with the flows that have waited longest. A
        // reversed flow is recognised by the record of another, which therefore comes first.
        flows.sort_by_cached_key(|(_, it)| (it.last_evaluated_poll, it.may_be_reversed()));
        for (id, flow) in flows {
            flow.notice_policies(&self.ipcache);
            self.backends.resolve(flow, &self.ipcache);
            let domains = self.domains.get(state, flow.ends());
            domains.label(flow.responder_mut());
            let domains = if flow.is_answered() {
                &domains.all
            } else {
                &domains.current
            };
            if flow.policy_enforced
                && let Some(judged) =
                    self.evaluator
                        .evaluate(state, flow.ends(), flow.protocol(), domains)
            {
                flow.policy_verdict = Some(judged);
                flow.last_evaluated_poll = poll_number;
            }
            let seen = now.saturating_sub(poll_number - flow.last_active_poll);
            self.recorder.record(&mut history, (id, flow), state, seen);
        }
        table.finish_poll();
        self.recorder.finish_poll(now, |id| table.contains(id));
        drop(table);
        history.count_lost(lost_flows, now);
        history.limit(now);
        if stopping || self.file.is_due(&history, now) {
            self.file.write(&mut history, now);
        }
        drop(history);
        if let Some(exporter) = &mut self.exporter {
            exporter.export(WallClock::now(), stopping);
        }
    }

    /// Reads the eBPF programs' packet samples, and then the workers' drop samples. The order
    /// matters, because a drop sample refers to an earlier packet sample.
    fn read_samples(&mut self) {
        for sight in from_fn(|| self.observer.next_sample()).take(SAMPLE_BATCH) {
            self.tracer.add_sample(sight);
        }
        for dropped in from_fn(|| self.observer.next_drop()).take(SAMPLE_BATCH) {
            if self.tracer.is_active() {
                self.tracer.add_drop_sample(&dropped, &self.ipcache);
            }
            if self.dropped.len() < MAX_DROP_SAMPLES {
                self.dropped.push(dropped);
            }
        }
    }

    fn publish_packets(&mut self) {
        let names = &self.ipcache;
        let clock = WallClock::now();
        let state = self.states.borrow().clone();
        self.tracer.publish(|packet, tell| {
            let origin = VerifiedOrigin::resolve(&packet.tuple, packet.sender, names);
            let mut resolved = ResolvedEndpoints::resolve(
                &packet.tuple,
                origin.unwrap_or(VerifiedOrigin::unknown()),
                names,
            );
            let (source, destination) = (&mut resolved.source, &mut resolved.destination);
            // The packet may be a reply.
            self.domains
                .get(&state, [destination, source])
                .label(source);
            let domains = self.domains.get(&state, [source, destination]);
            domains.label(destination);
            let refused = if packet.datapath == PacketHandler::Kernel && resolved.policy_enforced {
                policy_denial(
                    packet,
                    &resolved,
                    (&lock(&self.shared.table), &mut self.evaluator),
                    &state,
                    &domains.current,
                )
            } else {
                None
            };
            tell(&PacketEvent {
                packet,
                network: names.network_at(resolved.network).0,
                endpoints: resolved,
                denial: refused,
                clock,
            });
        });
    }
}

/// Returns the VNI of a flow's network.
fn vni_of(key: &FlowKey, ipcache: &IpCache) -> u32 {
    let network = match key.sender() {
        FlowOrigin::Node { vni, .. } => return vni,
        FlowOrigin::Pod(interface) => ipcache.pod_by_ifindex(interface).map_or(0, |it| it.network),
        FlowOrigin::Host => 0,
    };
    ipcache.network_at(network).1
}

/// Returns the policy verdict if the packet could be the first of a connection and network policies
/// deny that connection. Otherwise returns `None`.
fn policy_denial(
    packet: &TracedPacket,
    resolved: &ResolvedEndpoints,
    (table, evaluator): (&RecentFlows, &mut FlowPolicyEvaluator),
    state: &StateSnapshot,
    domains: &NameList,
) -> Option<Arc<FlowPolicyVerdict>> {
    let known = table.find(&packet.tuple, resolved.network);
    // Replies only occur on allowed connections.
    if !packet.may_open_connection()
        || known.is_some_and(|(flow, way)| flow.is_answered() || !flow.is_initiated_by(way))
    {
        return None;
    }
    let ends = [&resolved.source, &resolved.destination];
    let judged = evaluator.evaluate(state, ends, packet.tuple.protocol, domains)?;
    judged.denied.then_some(judged)
}
