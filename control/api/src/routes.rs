//! The reply to `viaduct routes`: this node's routes to the pod prefixes of other nodes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The routes to other nodes: all of them, or those that overlap a queried prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Routes {
    /// One route per remote prefix. If a prefix was queried, the most specific route comes first.
    pub routes: Vec<Route>,
    /// The configured or announced entries that the agent rejected and that overlap the queried
    /// prefix. `None` if no prefix was queried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejected: Option<Vec<Rejection>>,
    /// This node's pod prefixes that overlap the queried prefix. `None` if no prefix was queried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local: Option<Vec<LocalPrefix>>,
}

/// The route to one prefix on another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// The name of the overlay network.
    pub network: String,
    /// The destination prefix, in CIDR notation.
    pub prefix: String,
    /// The other node's underlay IP address.
    pub vtep: String,
    /// The MAC address of the other node's VTEP.
    pub vtep_mac: String,
    /// The ID of the route's tunnel in the datapath's lookup tables.
    pub tunnel: u32,
    /// Whether the next hop to the VTEP is resolved.
    pub state: RouteState,
    /// The next hops on the underlay. Flows are spread over them by hash (ECMP). `None` if the
    /// route is unresolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_hops: Option<Vec<NextHop>>,
    /// The MTU for outer packets, in bytes. `None` if the route is unresolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// The origin of `mtu`. `None` if the route is unresolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu_source: Option<MtuSource>,
    /// The largest pod packet that fits in the tunnel, in bytes. `None` if the route is unresolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_mtu: Option<u16>,
    /// A warning, if the prefix is IPv6 and `pod_mtu` is too small for IPv6.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Whether the fast path sends the route's packets unencapsulated. `None` if native routing is
    /// off, or if the route is unresolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub native: Option<bool>,
    /// The reason why `native` is `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_native: Option<String>,
    /// The reason why the route is unresolved. `None` if it is resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The suggested fix for an unresolved route. `None` if it is resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// Where the route was learned from. `None` if it is being withdrawn.
    pub source: Option<Source>,
    /// The name of the node that the route points to, if known.
    pub node: Option<String>,
    /// The seconds since gossip discovered that node. `None` if gossip does not know the node.
    pub age_s: Option<u64>,
}

/// Whether the underlay next hop of a route is resolved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RouteState {
    /// The next hop is resolved, so packets can be sent.
    Resolved,
    /// The next hop is unresolved, so packets are dropped.
    Unresolved,
    /// A state that only another version of Viaduct knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for RouteState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Resolved => "resolved",
            Self::Unresolved => "unresolved",
            Self::Unknown => "unknown",
        })
    }
}

/// A resolved next hop on the underlay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NextHop {
    /// The next hop's IP address.
    pub address: String,
    /// The next hop's MAC address.
    pub mac: String,
    /// The next hop's ECMP weight.
    pub weight: u16,
}

/// The origin of a tunnel's MTU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MtuSource {
    /// The underlay interface's MTU.
    Interface,
    /// The kernel route's metric (`ip route ... mtu`).
    Route,
    /// Path MTU discovery: an ICMP error from a router on the path.
    Path,
    /// An origin that only another version of Viaduct knows.
    #[serde(other)]
    Unknown,
}

/// Where the agent learned of a route or a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// The configuration file.
    File,
    /// A `pod add` or `route add` command.
    Command,
    /// A node's gossip record.
    Gossip,
    /// Kubernetes objects, from the API server or from manifests.
    Kubernetes,
    /// A source that only another version of Viaduct knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::File => "file",
            Self::Command => "command",
            Self::Gossip => "gossip",
            Self::Kubernetes => "kubernetes",
            Self::Unknown => "unknown",
        })
    }
}

/// A route or pod that was configured or announced, but that the agent does not use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rejection {
    /// The node that announced the entry, or this node if the entry is configured here.
    pub node: String,
    /// The rejected item, such as a prefix, an address or a pod name.
    pub entry: String,
    /// The reason for the rejection, in one sentence.
    pub reason: String,
    /// Where the entry came from.
    pub source: Source,
    /// A command or configuration change that fixes the problem, if one is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// Whether the rejection is only informational, because it does not affect connectivity.
    pub notice: bool,
}

/// A prefix from which this node allocates pod addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalPrefix {
    /// The name of the overlay network.
    pub network: String,
    /// The prefix, in CIDR notation.
    pub prefix: String,
}
