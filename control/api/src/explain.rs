//! The request and the reply of `viaduct explain`, which predicts how a node would handle a packet.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::policy::PolicyWhy;
use crate::routes::Route;

/// A `viaduct explain` request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExplainRequest {
    /// Explains a synthetic packet between two endpoints.
    Packet {
        /// The source, by name or address.
        from: String,
        /// The destination, by name or address.
        to: String,
        /// The IP protocol.
        protocol: ProbeProtocol,
        /// The source port.
        source_port: u16,
        /// The destination port. If `None`, the port defaults to 80, unless the destination is a
        /// Service with exactly one port. In that case the Service's port is used.
        port: Option<u16>,
        /// The size of the IP packet in bytes, or `None` for headers only.
        size: Option<u16>,
    },
    /// Explains a given frame that arrives on an interface.
    Frame {
        /// The Ethernet frame, in hexadecimal.
        frame: String,
        /// The name of the ingress interface, as `viaduct interfaces` lists it.
        port: String,
    },
}

/// The protocol of a synthetic packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProbeProtocol {
    /// A TCP SYN.
    Tcp,
    /// A UDP datagram.
    Udp,
    /// An ICMP or ICMPv6 echo request.
    Icmp,
    /// An SCTP common header.
    Sctp,
}

impl fmt::Display for ProbeProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Icmp => "icmp",
            Self::Sctp => "sctp",
        })
    }
}

/// The reply of `viaduct explain`: how one node would handle one packet, and why.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    /// The name of the node that replies.
    pub node: String,
    /// The packet's source. For a client outside the cluster, this is the address after any SNAT.
    /// `None` if the frame holds no parsable IP packet.
    pub from: Option<PacketEnd>,
    /// The packet's destination. For a packet to a Service, this is the backend that the
    /// explanation picked as an example. `None` if the frame holds no parsable IP packet.
    pub to: Option<PacketEnd>,
    /// The IP protocol, or `None` if it is not TCP, UDP, ICMP or SCTP.
    pub protocol: Option<ProbeProtocol>,
    /// The source port, or `None` if the packet has no ports.
    pub source_port: Option<u16>,
    /// The destination port after any DNAT, or `None` if the packet has no ports.
    pub port: Option<u16>,
    /// The size of the IP packet in bytes, or `None` if there is no parsable packet.
    pub size: Option<usize>,
    /// The outcome on this node.
    pub verdict: PacketVerdict,
    /// The drop reason as `viaduct drops` names it, if one applies.
    pub reason: Option<String>,
    /// Advice for operators about the drop reason in `reason`, if there is any.
    pub advice: Option<String>,
    /// The name of the remote node whose network policies would deny the packet after this node has
    /// forwarded it. `None` if there is no such node.
    pub denied_by: Option<String>,
    /// The datapath that handles the packet.
    pub datapath: ExplainedDatapath,
    /// The reason why the packet cannot take a faster datapath than the one in `datapath`. `None`
    /// if there is no reason to report.
    pub datapath_reason: Option<String>,
    /// The processing steps in order, up to the one that stops the packet.
    pub steps: Vec<Step>,
    /// The load balancing decision, or `None` if the destination is not a Service.
    pub service: Option<ServiceDecision>,
    /// The network policy verdict, or `None` if policies were not evaluated.
    pub policy: Option<PolicyWhy>,
    /// The route to the destination, or `None` unless the destination is behind another node.
    pub route: Option<Route>,
    /// The path MTU in bytes, if known.
    pub mtu: Option<u64>,
    /// A description of the ICMP error that the sender would receive, if any.
    pub icmp_error: Option<String>,
    /// The tunnel headers, or `None` unless the fast path or a worker encapsulates the packet.
    pub outer: Option<TunnelHeaders>,
    /// The simulated ingress frame in hexadecimal, or `None` if no frame was simulated.
    pub frame: Option<String>,
    /// The frames that the fast path or a worker would transmit, in hexadecimal.
    pub sent: Vec<String>,
}

/// The source or the destination address of a packet, and the owner of that address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PacketEnd {
    /// The IP address.
    pub address: String,
    /// The pod as `NAMESPACE/NAME`, if known.
    pub pod: Option<String>,
    /// The name of the pod's interface, as `viaduct interfaces` lists it. `None` unless the address
    /// belongs to a pod on this node.
    pub interface: Option<String>,
    /// The node that has the address or hosts the pod, if known.
    pub node: Option<String>,
    /// The domain names under which policies see this address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
}

/// The outcome of a packet on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PacketVerdict {
    /// Delivered to a local pod.
    Delivered,
    /// Sent to another node.
    Sent,
    /// Forwarded in IP fragments.
    Fragmented,
    /// Passed to the kernel, whose routes decide.
    Kernel,
    /// Dropped.
    Dropped,
    /// Denied by a network policy, or rejected because a Service has no endpoints.
    Rejected,
    /// A verdict that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The datapath that would handle an explained packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExplainedDatapath {
    /// The eBPF programs.
    FastPath,
    /// A userspace worker.
    Workers,
    /// The kernel's routes and nftables. A datapath that this version does not know decodes as
    /// this variant too.
    #[default]
    #[serde(other)]
    Kernel,
}

/// One step in the processing of a packet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// The check or lookup that this step performs.
    pub step: StepKind,
    /// Whether the packet passes the step.
    pub ok: bool,
    /// The result, as a sentence for operators.
    pub text: String,
}

/// A check or lookup that a node performs on a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepKind {
    /// The lookup of a domain name, or the redirection of a query to the DNS proxy.
    Dns,
    /// Service load balancing.
    Service,
    /// Validation of the frame's headers.
    Frame,
    /// Validation of the source address.
    Source,
    /// The pods' bandwidth limits.
    Rate,
    /// Network policy evaluation.
    Policy,
    /// The route lookup.
    Route,
    /// Resolution of the underlay next hop.
    NextHop,
    /// The TTL or hop limit check.
    HopLimit,
    /// The MTU check.
    Size,
    /// The choice between a pod's memif interface and its kernel.
    Memif,
    /// A step that this version does not know.
    #[default]
    #[serde(other)]
    Other,
}

/// The load balancing of a packet to a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceDecision {
    /// The Service, as `NAMESPACE/NAME`.
    pub service: String,
    /// The address and port that the client connects to.
    pub frontend: String,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The address and port of each backend to which this client's connections can be sent.
    pub backends: Vec<String>,
    /// The backend that the explanation uses as its example, or `None` if there is no backend.
    pub backend: Option<String>,
    /// The mechanism that rewrites the Service's address to the address of a backend.
    pub mechanism: LbMechanism,
    /// The mechanism that picks the backend: `socket-lb`, `udp-flows`, `fast-node-ports`, `dsr` or
    /// `nftables`.
    pub served_by: String,
    /// The reason for that mechanism, or `None` for socket load balancing.
    pub dnat_reason: Option<String>,
}

/// The mechanism that replaces a Service's address with a backend's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LbMechanism {
    /// Socket load balancing, when the client connects.
    Socket,
    /// Per-packet DNAT in the kernel.
    Kernel,
    /// A mechanism that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The outer Ethernet, IP, UDP and VXLAN headers of an encapsulated packet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelHeaders {
    /// The MAC address of this node's underlay interface.
    pub source_mac: String,
    /// The MAC address of the next hop.
    pub destination_mac: String,
    /// The address of this node's VTEP.
    pub source: String,
    /// The address of the remote VTEP.
    pub destination: String,
    /// The UDP source port, which is a hash of the inner flow.
    pub source_port: u16,
    /// The UDP destination port.
    pub port: u16,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The outer TOS or traffic class byte.
    pub tos: u8,
    /// All headers in front of the inner IP packet, in hexadecimal.
    pub bytes: String,
}

/// The reply of `kubectl viaduct explain`: a packet's handling on its source node and on its
/// destination node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PathExplanation {
    /// The name of the source node.
    pub node: String,
    /// The source node's explanation.
    pub sent: Explanation,
    /// The destination node's reply. `None` unless the packet is sent to another node that runs an
    /// agent.
    pub arrives: Option<Arrival>,
}

/// The destination node's part of a [`PathExplanation`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Arrival {
    /// The name of the destination node.
    pub node: String,
    /// The node's explanation, or the reason why it gave none.
    pub explained: ArrivalReply,
}

/// The result of querying a packet's destination node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ArrivalReply {
    /// The query failed. This variant must come first, because serde tries the variants in order
    /// and any JSON object decodes as an [`Explanation`].
    Failed {
        /// The error message.
        error: String,
    },
    /// The node's explanation.
    Explained(Box<Explanation>),
}

impl Default for ArrivalReply {
    fn default() -> Self {
        Self::Explained(Box::default())
    }
}
