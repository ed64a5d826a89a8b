//! Computes traffic rates from two snapshots of an agent's counters, for `viaduct top` and the
//! status page.

#[cfg(test)]
mod tests;
mod text;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Value, from_value};
use viaduct_api::datapaths::DatapathPackets;
use viaduct_api::drops::{DropVerdict, Drops};
use viaduct_api::interfaces::{Interface, InterfaceState, Interfaces, TrafficCounters};
use viaduct_api::nodes::{Nodes, RemoteNode};
use viaduct_api::request::Request;
use viaduct_api::status::{Status, Worker, WorkerState};
use viaduct_process::escape;

/// An agent's replies to the commands `status`, `interfaces`, `drops` and `nodes` at one point in
/// time.
pub struct AgentSnapshot {
    at: Instant,
    /// The reply to `status`.
    pub status: Status,
    interfaces: Interfaces,
    drops: Drops,
    /// The reply to `nodes`.
    pub nodes: Nodes,
}

impl AgentSnapshot {
    /// Takes a snapshot by sending each request through `exchange`.
    ///
    /// # Errors
    /// Fails if a request fails, or if its reply cannot be decoded.
    pub fn take(exchange: impl Fn(&Request) -> anyhow::Result<Value>) -> anyhow::Result<Self> {
        Ok(Self::new(
            from_value(exchange(&Request::Status)?)?,
            from_value(exchange(&Request::Interfaces)?)?,
            from_value(exchange(&Request::Drops)?)?,
            from_value(exchange(&Request::Nodes)?)?,
        ))
    }

    /// Creates a snapshot from replies that have just been received.
    pub fn new(status: Status, interfaces: Interfaces, drops: Drops, nodes: Nodes) -> Self {
        Self {
            at: Instant::now(),
            status,
            interfaces,
            drops,
            nodes,
        }
    }

    /// Returns the time since the snapshot was taken.
    pub fn age(&self) -> Duration {
        self.at.elapsed()
    }
}

/// The traffic rate in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DirectionRate {
    /// Packets per second.
    pub packets: u64,
    /// Bits per second.
    pub bits: u64,
}

impl DirectionRate {
    const fn new(packets: u64, bytes: u64) -> Self {
        let bits = 8 * bytes;
        Self { packets, bits }
    }
}

/// The traffic rates of one interface, or the traffic rates between this node and one remote node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TrafficRates {
    /// The rate of traffic received from the pod or remote node. For the underlay interface, this
    /// is the traffic from all nodes.
    pub from: DirectionRate,
    /// The rate of traffic sent to the pod or remote node. For the underlay interface, this is the
    /// traffic to all nodes.
    pub to: DirectionRate,
    /// Dropped packets per second. For an interface, this counts the dropped packets that arrived
    /// on it. For a remote node, it counts drops in both directions.
    pub drops: u64,
}

/// A local pod's state and traffic rates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PodRates {
    /// The pod's Kubernetes name, or else its interface's name.
    pub name: String,
    /// The name of the pod's interface on the host.
    pub interface: String,
    /// The state of the pod's interface.
    pub state: InterfaceState,
    /// The pod's rates.
    #[serde(flatten)]
    pub traffic: TrafficRates,
}

/// A worker's state and load.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WorkerRates {
    /// The worker's state.
    pub state: WorkerState,
    /// The worker's CPU usage, in percent of one core.
    pub load: u64,
    /// Received packets per second.
    pub packets: u64,
}

/// The rate and total of drops for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DropRate {
    /// The drop reason, as `viaduct drops` names it.
    pub reason: String,
    /// A one-sentence description of the reason.
    pub description: String,
    /// Dropped packets per second.
    pub rate: u64,
    /// The total number of dropped packets.
    pub packets: u64,
    /// The pod or interface that had the most drops for this drop reason between the two snapshots.
    /// If several are tied, the one with the highest total drop count is chosen.
    pub top_interface: String,
}

/// A remote node's health and traffic rates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PeerRates {
    /// The node's name, or else its address.
    pub name: String,
    /// The node's underlay address.
    pub address: String,
    /// Why the node is unhealthy or unreachable, if it is.
    pub problem: Option<String>,
    /// The traffic rates, or `None` if flow monitoring is off.
    #[serde(flatten)]
    pub traffic: Option<TrafficRates>,
}

/// A node's health and traffic rates over one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct NodeRates {
    /// This node's name.
    pub node: String,
    /// The agent's version.
    pub version: String,
    /// Whether the node is ready.
    pub ready: bool,
    /// The node's problems, starting with those that make it not ready.
    pub problems: Vec<String>,
    /// The rates on the underlay interface.
    pub underlay: TrafficRates,
    /// The packets per second of each datapath.
    pub datapaths: DatapathPackets,
    /// The load of each worker.
    pub workers: Vec<WorkerRates>,
    /// The rates of each local pod.
    pub pods: Vec<PodRates>,
    /// The drops by reason, highest rate first.
    pub drops: Vec<DropRate>,
    /// The number of known remote nodes.
    pub peers: usize,
    /// The number of other nodes that have a problem.
    pub unhealthy_peers: usize,
    /// The remote nodes. In a large cluster the list is truncated. Nodes with problems come first,
    /// followed by the nodes with the most total traffic.
    pub nodes: Vec<PeerRates>,
}

/// The time between two snapshots, which is used to convert counter increases to rates.
#[derive(Clone, Copy)]
struct RateInterval {
    ms: u64,
}

impl RateInterval {
    /// Returns a counter's increase per second, rounded up. Returns 0 if the counter has decreased,
    /// as after a reset.
    fn rate(self, before: u64, now: u64) -> u64 {
        let more = now.saturating_sub(before);
        more.saturating_mul(1000).div_ceil(self.ms)
    }

    fn datapaths(self, before: DatapathPackets, now: DatapathPackets) -> DatapathPackets {
        DatapathPackets {
            fast_path: self.rate(before.fast_path, now.fast_path),
            workers: self.rate(before.workers, now.workers),
            kernel: self.rate(before.kernel, now.kernel),
        }
    }

    /// Returns an interface's rates on all datapaths together. `via_device` says that the fast path
    /// sends through the kernel's VXLAN device, so that the interface's total has those packets twice.
    fn traffic(self, before: &Interface, now: &Interface, via_device: bool) -> TrafficRates {
        let rate = |counter: fn(&TrafficCounters) -> u64, has_duplicates: bool| {
            let fast_path = |interface: &Interface| counter(&interface.fast_path.forwarded);
            let without_kernel =
                |interface: &Interface| counter(&interface.workers) + fast_path(interface);
            let total = |interface: &Interface| {
                let duplicates = if has_duplicates {
                    fast_path(interface)
                } else {
                    0
                };
                counter(&interface.total).saturating_sub(duplicates)
            };
            // The total can be the lower one, because a device counts a GSO packet as one.
            let at_least = self.rate(without_kernel(before), without_kernel(now));
            self.rate(total(before), total(now)).max(at_least)
        };
        let drops = |interface: &Interface| interface.drops + interface.kernel_drops.unwrap_or(0);
        TrafficRates {
            from: DirectionRate::new(
                rate(|it| it.rx_packets, false),
                rate(|it| it.rx_bytes, false),
            ),
            to: DirectionRate::new(
                rate(|it| it.tx_packets, via_device),
                rate(|it| it.tx_bytes, via_device),
            ),
            drops: self.rate(drops(before), drops(now)),
        }
    }
}

impl NodeRates {
    /// Computes the rates between two snapshots.
    pub fn between(before: &AgentSnapshot, now: &AgentSnapshot) -> Self {
        let time = now.at.saturating_duration_since(before.at);
        let span = RateInterval {
            ms: u64::try_from(time.max(Duration::from_millis(1)).as_millis()).unwrap_or(u64::MAX),
        };
        let status = &now.status;
        let problems = status.problems.iter();
        let mut vteps = now.nodes.nodes.iter().filter_map(|it| it.address);
        let over_ipv6 = vteps.any(|it| it.is_ipv6());
        let (underlay, pods) = interfaces(span, &before.interfaces, &now.interfaces, over_ipv6);
        Self {
            node: escape::line(&status.node),
            version: escape::line(&status.version),
            ready: status.ready,
            problems: problems.map(|it| escape::line(&it.text)).collect(),
            underlay,
            datapaths: span.datapaths(before.status.datapaths, status.datapaths),
            workers: workers(span, &before.status.workers, &status.workers),
            pods,
            drops: drops(span, &before.drops, &now.drops),
            peers: now.nodes.known,
            unhealthy_peers: now.nodes.known.saturating_sub(now.nodes.healthy),
            nodes: now.nodes.nodes.iter().map(peer).collect(),
        }
    }
}

/// Computes the rates of the underlay and of each pod. A new interface has zero rates.
fn interfaces(
    span: RateInterval,
    before: &Interfaces,
    now: &Interfaces,
    over_ipv6: bool,
) -> (TrafficRates, Vec<PodRates>) {
    // Match by name too, because another pod may have reused the ID.
    let earlier = before.interfaces.iter().map(|it| ((it.id, &it.name), it));
    let earlier: HashMap<_, _> = earlier.collect();
    let mut underlay = TrafficRates::default();
    let mut pods = Vec::new();
    for endpoint in &now.interfaces {
        let before = earlier.get(&(endpoint.id, &endpoint.name)).copied();
        // The VXLAN device computes the outer UDP checksum, which only IPv6 tunnels have.
        let via_device = over_ipv6 && endpoint.is_underlay();
        let traffic = span.traffic(before.unwrap_or(endpoint), endpoint, via_device);
        if endpoint.is_underlay() {
            underlay = traffic;
        } else if endpoint.is_pod() {
            pods.push(PodRates {
                name: escape::line(endpoint.pod.as_deref().unwrap_or(&endpoint.name)),
                interface: escape::line(endpoint.interface.as_deref().unwrap_or_default()),
                state: endpoint.state,
                traffic,
            });
        }
    }
    (underlay, pods)
}

/// Returns a remote node's rates, which the agent has already computed.
fn peer(node: &RemoteNode) -> PeerRates {
    let address = node.address.map_or_else(String::new, |it| it.to_string());
    PeerRates {
        name: escape::line(node.node.as_deref().unwrap_or(&address)),
        address,
        problem: node.problem.as_deref().map(escape::line),
        traffic: node.traffic.map(|it| TrafficRates {
            from: DirectionRate::new(it.rate.rx_packets, it.rate.rx_bytes),
            to: DirectionRate::new(it.rate.tx_packets, it.rate.tx_bytes),
            drops: it.rate.drops,
        }),
    }
}

fn workers(span: RateInterval, before: &[Worker], now: &[Worker]) -> Vec<WorkerRates> {
    let all = now.iter().enumerate().map(|(index, now)| {
        let before = before.get(index).unwrap_or(now);
        let cpu_ms = span.rate(before.cpu_ms.unwrap_or(0), now.cpu_ms.unwrap_or(0));
        WorkerRates {
            state: now.state,
            // Convert milliseconds per second to percent.
            load: cpu_ms.div_ceil(10),
            packets: span.rate(before.rx_packets, now.rx_packets),
        }
    });
    all.collect()
}

/// The drop counters of one reason.
#[derive(Default)]
struct DropTotals {
    meaning: String,
    /// The number of dropped packets for each interface.
    interfaces: BTreeMap<String, u64>,
}

impl DropTotals {
    fn packets(&self) -> u64 {
        self.interfaces.values().sum()
    }
}

fn dropped(reply: &Drops) -> BTreeMap<String, DropTotals> {
    let mut all = BTreeMap::<_, DropTotals>::new();
    for row in &reply.drops {
        let reason = escape::line(&row.reason);
        let reason = match row.verdict {
            DropVerdict::Policy => format!("policy ({reason})"),
            verdict if verdict.is_datapath_drop() => reason,
            _ => continue,
        };
        let totals = all.entry(reason).or_default();
        totals.meaning = escape::line(&row.description);
        let name = escape::line(row.pod.as_deref().unwrap_or(&row.interface));
        *totals.interfaces.entry(name).or_default() += row.packets;
    }
    all
}

fn drops(span: RateInterval, before: &Drops, now: &Drops) -> Vec<DropRate> {
    let before = dropped(before);
    let all = dropped(now).into_iter().map(|(reason, it)| {
        let packets = it.packets();
        let earlier = before.get(&reason);
        let new = |(interface, packets): &(String, u64)| {
            let before = earlier.and_then(|it| it.interfaces.get(interface));
            let before = before.copied().unwrap_or(0);
            (packets.saturating_sub(before), *packets)
        };
        DropRate {
            description: it.meaning,
            rate: span.rate(earlier.map_or(0, DropTotals::packets), packets),
            packets,
            top_interface: it
                .interfaces
                .into_iter()
                .max_by_key(new)
                .unwrap_or_default()
                .0,
            reason,
        }
    });
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|it| std::cmp::Reverse((it.rate, it.packets)));
    all
}
