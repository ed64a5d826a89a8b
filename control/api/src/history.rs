//! A node's connection history, from which `viaduct map` and `policy generate` work. The agent
//! also persists these types, in `NODE.history`. All times are Unix seconds on the node's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The time constant of the moving averages in [`Counters`].
const RATE_WINDOW_S: f64 = 60.0;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The connections that one node has seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// The node's name.
    pub node: String,
    /// The time of this snapshot.
    pub now: u64,
    /// The limits of the data.
    pub coverage: Coverage,
    /// The node's running pods, and the pods that the records refer to.
    pub pods: Vec<HistoryPod>,
    /// The connections.
    pub records: Vec<HistoryRecord>,
    /// The addresses that need special rules in a policy.
    #[serde(skip_serializing_if = "is_default")]
    pub addresses: ClusterAddresses,
}

/// The period that a history covers, and its gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Coverage {
    /// The start of the recording.
    pub since: u64,
    /// An estimate of the flows and records that did not fit.
    pub lost: u64,
    /// The time of the last such loss.
    pub lost_at: u64,
    /// The start and the end of the latest long period without an agent.
    pub outage: Option<(u64, u64)>,
    /// Whether the last attempt to persist the history failed.
    #[serde(skip_serializing_if = "is_default")]
    pub unsaved: bool,
}

/// The addresses of the cluster's infrastructure, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterAddresses {
    /// The node's own `InternalIP`s.
    pub node: Vec<IpAddr>,
    /// The endpoints of the Service `default/kubernetes`.
    pub api_servers: Vec<std::net::SocketAddr>,
    /// The addresses of the node-local DNS server.
    pub dns: Vec<IpAddr>,
    /// The CIDRs of all pods.
    pub pod_cidrs: Vec<String>,
}

/// A snapshot of a pod, which may have been deleted or relabelled since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryPod {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// The name, IP protocol number and port number of each named container port.
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<(String, u8, u16)>,
    /// The ServiceAccount, unless it is `default`.
    #[serde(skip_serializing_if = "is_default")]
    pub service_account: Option<String>,
    /// The pod's IPs. Set only in the entries that list the node's running pods.
    #[serde(skip_serializing_if = "is_default")]
    pub running: Vec<IpAddr>,
}

/// The connections with one outcome from one client to one server port. The replicas of a workload
/// share a record, which names the latest of them. `Pod` is an index into [`History::pods`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HistoryRecord<Pod = usize> {
    /// The client.
    pub from: HistoryEnd<Pod>,
    /// The server, after DNAT if the agent knows the backend.
    pub to: HistoryEnd<Pod>,
    /// The IP protocol number.
    pub protocol: u8,
    /// The server's port, if the protocol is TCP, UDP or SCTP.
    pub port: Option<u16>,
    /// Whether the server responded, with more than a reset.
    pub answered: bool,
    /// The causes of a denial. For answered connections, they are policies in audit mode.
    #[serde(default, skip_serializing_if = "is_default")]
    pub denials: BTreeSet<Denial>,
    /// The causes for which policies in audit mode would deny unanswered datagrams.
    #[serde(default, skip_serializing_if = "is_default")]
    pub one_way_audit: BTreeSet<Denial>,
    /// The policies that decided the verdict.
    #[serde(default, skip_serializing_if = "is_default")]
    pub policies: Vec<String>,
    /// The domain names that the client has resolved to the server's address, the newest first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub domains: Vec<String>,
    /// The traffic.
    pub counters: Counters,
}

/// The client or the server of a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEnd<Pod = usize> {
    /// The IP address.
    pub address: IpAddr,
    /// The pod that had the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<Pod>,
    /// The name of the pod interface, if the end is a pod on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// The node that the end is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether the address is that node's own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host: bool,
}

impl<Pod> HistoryRecord<Pod> {
    /// Converts the references to pods.
    pub fn map_pods<New>(self, mut convert: impl FnMut(Pod) -> Option<New>) -> HistoryRecord<New> {
        let [from, to] = [self.from, self.to].map(|it| HistoryEnd {
            address: it.address,
            pod: it.pod.and_then(&mut convert),
            interface: it.interface,
            node: it.node,
            host: it.host,
        });
        HistoryRecord {
            from,
            to,
            protocol: self.protocol,
            port: self.port,
            answered: self.answered,
            denials: self.denials,
            one_way_audit: self.one_way_audit,
            policies: self.policies,
            domains: self.domains,
            counters: self.counters,
        }
    }
}

/// A cause of a policy denial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Denial {
    /// The client lacks an egress rule.
    Egress,
    /// The server lacks an ingress rule.
    Ingress,
    /// A deny rule overrides NetworkPolicies.
    #[serde(other)]
    DenyRule,
}

/// The traffic of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// The number of connections.
    pub connections: u64,
    /// The time of the last packet.
    pub last: u64,
    /// The moving averages of connections and bytes per second, as of the last packet.
    pub rates: [f64; 2],
    /// The smoothed round-trip time of the TCP handshakes, in microseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub round_trip_us: Option<u64>,
}

#[expect(clippy::cast_precision_loss, reason = "rates are approximate")]
impl Counters {
    /// Returns the connections and bytes per second at `time`.
    pub fn rates_at(&self, time: u64) -> [f64; 2] {
        let decay = (-(time.saturating_sub(self.last) as f64) / RATE_WINDOW_S).exp();
        self.rates.map(|it| it * decay)
    }

    /// Counts traffic at `time`. A negative number takes connections back.
    pub fn add(&mut self, time: u64, connections: i64, bytes: u64) {
        let [opened, sent] = self.rates_at(time);
        self.rates = [
            (opened + connections as f64 / RATE_WINDOW_S).max(0.0),
            sent + bytes as f64 / RATE_WINDOW_S,
        ];
        self.connections = self.connections.saturating_add_signed(connections);
        self.last = self.last.max(time);
    }
}

/// Returns the name of an IP protocol, or its number if it is not a common one.
pub fn protocol_name(number: u8) -> String {
    match number {
        1 => "icmp".to_owned(),
        6 => "tcp".to_owned(),
        17 => "udp".to_owned(),
        58 => "icmpv6".to_owned(),
        132 => "sctp".to_owned(),
        other => other.to_string(),
    }
}
