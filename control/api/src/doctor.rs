//! The report of `viaduct doctor`: a node's problems, and the results of probing other nodes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::problem::Problem;

/// The results of the health checks on one node. The node's agent runs the checks. If no agent is
/// running, the CLI runs them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    /// The name of the diagnosed node.
    pub node: String,
    /// Whether the node is ready. `None` if no agent was queried.
    pub ready: Option<bool>,
    /// Whether every check passed. Warnings about unenforced policies do not count as failures.
    pub healthy: bool,
    /// The problems from the node's status, and those that the checks found.
    pub problems: Vec<Problem>,
    /// Informational messages that need no action.
    pub notes: Vec<String>,
    /// The probed paths to other nodes, one for each node and address family.
    pub paths: Vec<PathReport>,
    /// The total number of paths to other nodes that are available for probing. If it exceeds the
    /// length of `paths`, only a sample of the paths was probed.
    pub known_paths: usize,
    /// The number of routes in the default network whose next hop is unresolved.
    pub unresolved_routes: usize,
    /// The local pod whose address was the source of the probes through the eBPF fast path and the
    /// userspace workers. `None` if those datapaths were not probed.
    pub source_pod: Option<String>,
    /// The reason why the agent could not probe the fast path and the workers, if it could not.
    pub skip_reason: Option<String>,
}

/// The result of probing the path to one other node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PathReport {
    /// The other node's name, or its address if the name is not known.
    pub node: String,
    /// The other node's underlay IP address.
    pub vtep: String,
    /// Whether the path works, or how it fails.
    pub state: PathState,
    /// The round-trip time of a ping, in microseconds. `None` if there was no reply.
    pub round_trip_us: Option<u64>,
    /// A description of the result for the user.
    pub text: String,
    /// The suggested fix, if the path fails and one is known.
    pub fix: Option<String>,
    /// The results of probing through the tunnel. `None` if no agent was queried, in which case
    /// only the underlay is probed.
    #[serde(flatten)]
    pub tunnel: Option<TunnelProbe>,
}

/// The results of pinging another node through the VXLAN tunnel.
// No `serde(default)`: a flattened `Option` decodes as `None` only if a required field is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelProbe {
    /// The other node's overlay address, which the pings were sent to.
    pub address: IpAddr,
    /// The size of the largest IP packet that got a reply, in bytes. `None` if none did.
    pub bytes: Option<u16>,
    /// The direction in which the tunnel loses packets. `None` if the tunnel is not blocked, or if
    /// the direction is unknown.
    pub lost: Option<LostPackets>,
    /// Whether a ping through the eBPF fast path got a reply. `None` if none was sent.
    pub fast_path: Option<bool>,
    /// Whether a ping through the userspace workers got a reply. `None` if none was sent.
    pub workers: Option<bool>,
    /// How many milliseconds the other node's clock is ahead of this node's. `None` if that node
    /// did not reply to an ICMP timestamp request.
    pub clock_ahead_ms: Option<i64>,
}

/// Whether the path to another node works, or how it fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathState {
    /// Every probe got a reply.
    Ok,
    /// Pings pass, but TCP packets with offloaded checksums do not.
    BadChecksumOffload,
    /// Small packets pass, but packets of the pods' MTU do not.
    MtuTooSmall,
    /// Pings from the host get a reply, but pings through the eBPF fast path or the userspace
    /// workers do not.
    DatapathFailed,
    /// The node replies on the underlay, but not through the tunnel.
    TunnelBlocked,
    /// The node does not reply at all.
    Unreachable,
    /// The probe could not be sent.
    ProbeFailed,
    /// A state that only another version of Viaduct knows.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The direction in which a blocked tunnel to another node loses packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LostPackets {
    /// The packets from this node to the other one.
    Requests,
    /// The packets from the other node to this one.
    Replies,
    /// A value that only another version of Viaduct knows.
    #[serde(other)]
    Unknown,
}
