//! The reply to `viaduct interfaces`: the state and traffic counters of the underlay interface and
//! of each pod interface. "Received" and "sent" are from the node's point of view.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize, Serializer};

/// The reply to `viaduct interfaces`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interfaces {
    /// One row for the underlay interface, followed by one for each pod interface. If interfaces
    /// that have been removed had any traffic, a final row with the state [`InterfaceState::Gone`] holds
    /// the sum of their counters.
    #[serde(serialize_with = "with_nulls")]
    pub interfaces: Vec<Interface>,
}

/// One row of `viaduct interfaces`. It describes the underlay interface or a pod interface, or holds the
/// summed counters of all interfaces that have been removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interface {
    /// The ID by which the datapath identifies the interface. It is [`Self::UNDERLAY_ID`] for the
    /// underlay interface, and `None` in the row that sums the counters of removed interfaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u16>,
    /// The name under which the pod was added. It is `underlay` for the underlay interface, and
    /// `(gone)` in the row that sums the counters of removed interfaces.
    pub name: String,
    /// The interface's name on the host. `None` in the row that sums the counters of removed
    /// interfaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// The configured name of the interface, if it has been renamed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renamed_from: Option<String>,
    /// Whether the datapath forwards the interface's packets.
    pub state: InterfaceState,
    /// The reason why the state is `down` or `kernel`. `None` in other states.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The suggested fix for an interface that is down, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// The name of the pod's network. `None` unless this is a pod interface.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The pod's IP addresses. `None` unless this is a pod interface.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<IpAddr>>,
    /// The pod's MAC address, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// The pod's Kubernetes name as `namespace/name`, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The pod's Kubernetes labels, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// The ifindex of the pod interface, if the datapath is attached to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached_index: Option<u32>,
    /// How the datapath is attached to the interface, or `None` if it is not attached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<Device>,
    /// The pod's memif interface, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memif: Option<Memif>,
    /// The traffic of all datapaths together, including the kernel fallback.
    pub total: TrafficCounters,
    /// The traffic of the eBPF fast path.
    pub fast_path: FastPathTraffic,
    /// The traffic of the userspace workers.
    #[serde(flatten)]
    pub workers: TrafficCounters,
    /// The number of packets that userspace workers generated while handling packets from this
    /// interface. These are ICMP errors and additional IP fragments.
    pub originated: u64,
    /// The number of UMEM frames that are assigned to the interface's RX queues.
    pub receive_frames: u64,
    /// Packets from the interface that workers passed to the kernel.
    pub punts: u64,
    /// Packets from the interface that workers dropped.
    pub drops: u64,
    /// Packets from the interface that were dropped before they reached a userspace worker. `None`
    /// in the row that sums the counters of removed interfaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel_drops: Option<u64>,
    /// The statistics of the interface's AF_XDP sockets. `None` in the row that sums the counters
    /// of removed interfaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sockets: Option<SocketCounters>,
}

impl Interface {
    /// The `id` of the underlay interface.
    pub const UNDERLAY_ID: u16 = 0;

    /// Returns whether this is the underlay interface.
    pub fn is_underlay(&self) -> bool {
        self.id == Some(Self::UNDERLAY_ID)
    }

    /// Returns whether this is a pod interface.
    pub fn is_pod(&self) -> bool {
        self.id.is_some_and(|id| id != Self::UNDERLAY_ID)
    }

    /// Returns the names of the unset fields that must appear in the JSON output as `null` instead
    /// of being omitted. The names depend on whether this is the underlay interface or a pod
    /// interface.
    fn nulls(&self) -> BTreeMap<&'static str, Option<()>> {
        let (underlay, pod) = (self.is_underlay(), self.is_pod());
        let fields = [
            ("reason", underlay && self.reason.is_none()),
            ("fix", underlay && self.fix.is_none()),
            ("mac", pod && self.mac.is_none()),
            ("pod", pod && self.pod.is_none()),
            ("labels", pod && self.labels.is_none()),
            ("attached_index", pod && self.attached_index.is_none()),
            ("device", (underlay || pod) && self.device.is_none()),
        ];
        let nulls = fields.into_iter().filter(|(_, is_null)| *is_null);
        nulls.map(|(name, _)| (name, None)).collect()
    }
}

/// Serializes a list of interfaces. Each interface's [null fields](Interface::nulls) are written as
/// explicit `null` values instead of being omitted.
fn with_nulls<S: Serializer>(interfaces: &[Interface], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Row<'a> {
        #[serde(flatten)]
        interface: &'a Interface,
        #[serde(flatten)]
        nulls: BTreeMap<&'static str, Option<()>>,
    }
    serializer.collect_seq(interfaces.iter().map(|interface| Row {
        interface,
        nulls: interface.nulls(),
    }))
}

/// Whether the datapath forwards an interface's packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InterfaceState {
    /// The datapath is attached and forwards the packets.
    Up,
    /// A network policy selects the pod, so only the fast path and the kernel forward its packets.
    Kernel,
    /// The datapath is not attached, or a worker that serves the interface is unresponsive.
    Down,
    /// The row holds the summed counters of interfaces that have been removed.
    Gone,
    /// A state that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl InterfaceState {
    /// Returns the state's name, as in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Kernel => "kernel",
            Self::Down => "down",
            Self::Gone => "gone",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for InterfaceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The datapath's attachment to an interface.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Device {
    /// The interface's name.
    pub interface: String,
    /// The interface's index.
    pub ifindex: u32,
    /// The attachment point of the eBPF program.
    pub hook: Hook,
    /// The XDP mode, or `None` if the program is attached at tc.
    pub xdp: Option<XdpMode>,
    /// Whether all of the interface's AF_XDP sockets are zero-copy.
    pub zero_copy: bool,
    /// The number of RX queues with an AF_XDP socket. Zero if the program is attached at tc.
    pub queues: u32,
    /// The reason for this attachment, if the agent has chosen it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The state and counters of a pod's memif interface.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memif {
    /// The ports whose traffic the client receives, like `tcp:4444-4450,udp:2152`.
    pub ports: String,
    /// Whether the socket listens.
    pub listening: bool,
    /// The reason why the socket does not listen.
    pub error: Option<String>,
    /// The name that the connected client gave, or `None` without a client.
    pub client: Option<String>,
    /// The worker of each ring from the pod.
    pub rx_workers: Vec<usize>,
    /// The worker of each ring to the pod.
    pub tx_workers: Vec<usize>,
    /// The size of the client's shared memory.
    pub region_bytes: u64,
    /// Packets from the pod.
    pub rx_packets: u64,
    /// The part of `rx_packets` that went through the pod's veth.
    pub rx_ordinary: u64,
    /// Packets to the pod.
    pub tx_packets: u64,
    /// The part of `tx_packets` that came through the pod's veth.
    pub tx_ordinary: u64,
    /// Packets to the pod that the kernel dropped between the veth and the worker.
    pub tap_drops: u64,
    /// The number of ended or rejected connections, by reason.
    pub disconnects: BTreeMap<String, u64>,
    /// The description of the latest of them.
    pub last_disconnect: Option<String>,
}

/// The attachment point of an eBPF program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Hook {
    /// XDP.
    Xdp,
    /// tc.
    Tc,
    /// An attachment point that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The mode of an XDP program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum XdpMode {
    /// The program runs in the driver.
    Native,
    /// The program runs after the kernel has allocated an `sk_buff`.
    Generic,
    /// A mode that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for XdpMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Native => "native",
            Self::Generic => "generic",
            Self::Unknown => "unknown",
        })
    }
}

/// The packet and byte counters of an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficCounters {
    /// Packets received from the interface.
    pub rx_packets: u64,
    /// Bytes received from the interface.
    pub rx_bytes: u64,
    /// Packets sent to the interface.
    pub tx_packets: u64,
    /// Bytes sent to the interface.
    pub tx_bytes: u64,
}

/// The eBPF fast path's counters for an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FastPathTraffic {
    /// The forwarded traffic.
    #[serde(flatten)]
    pub forwarded: TrafficCounters,
    /// Packets that were dropped because the interface had used up its share of the queue to the
    /// workers.
    pub over_quota: u64,
}

/// The kernel's statistics of AF_XDP sockets (`XDP_STATISTICS`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SocketCounters {
    /// Packets dropped because no frame was free, or because they were larger than a frame.
    pub rx_dropped: u64,
    /// Packets dropped because the RX ring was full.
    pub rx_ring_full: u64,
    /// The number of times that the kernel found the fill ring empty.
    pub fill_ring_empty: u64,
    /// Descriptors that the kernel rejected as invalid.
    pub invalid_descriptors: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_fields_depend_on_the_kind_of_row() {
        let pod_nulls = ["attached_index", "device", "labels", "mac", "pod"];
        for (id, expected) in [
            (Some(0), &["device", "fix", "reason"][..]),
            (Some(1), &pod_nulls[..]),
            (None, &[][..]),
        ] {
            let interface = Interface {
                id,
                ..Interface::default()
            };
            let reply = Interfaces {
                interfaces: vec![interface],
            };
            let json = serde_json::to_value(&reply).unwrap();
            let row = json["interfaces"][0].as_object().unwrap();
            let nulls: Vec<_> = row.keys().filter(|key| row[*key].is_null()).collect();
            assert_eq!(nulls, expected, "{id:?}");
            assert_eq!(serde_json::from_value::<Interfaces>(json).unwrap(), reply);
        }
    }
}
