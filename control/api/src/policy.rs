//! The replies of `viaduct policy why` and `viaduct policy check`, and the status page's
//! connectivity matrix.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The reply of `viaduct policy why`: the network policy verdict on one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyWhy {
    /// The client.
    pub from: PolicyPeer,
    /// The server.
    pub to: PolicyPeer,
    /// `tcp`, `udp`, `sctp` or `icmp`.
    pub protocol: String,
    /// The destination port, or `None` for ICMP.
    pub port: Option<u16>,
    /// Whether the enforced policies allow the connection at both ends.
    pub allowed: bool,
    /// Whether the connection would be allowed if the policies in audit mode were enforced too.
    /// `None` if no policy is in audit mode.
    pub allowed_by_audit: Option<bool>,
    /// The verdicts at the client and at the server, in that order. An end that is not a pod has no
    /// entry, unless it is a node and host policies are on.
    pub ends: Vec<EndVerdict>,
    /// The NodePort, hostPort or load-balancer IP that the destination is. Policies apply to its
    /// backend, which the verdicts do not cover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frontend: Option<String>,
    /// Whether the destination could be a Service, because the agent knows none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_service: bool,
    /// The connection's network, unless it is the default one. No policy applies there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// The client or the server of an evaluated connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyPeer {
    /// The IP address that policies are matched against.
    pub address: String,
    /// The pod as `NAMESPACE/NAME`, or `None` if the address is not a pod's.
    pub pod: Option<String>,
    /// Whether the query named a pod with `hostNetwork: true`. Such a pod uses the address of its
    /// node.
    pub host_network: bool,
    /// The node that owns the address, if the address is a node's host address.
    pub node: Option<String>,
    /// The domain name in the query, and those that the client has resolved to this address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// The names whose TTL has passed, so that they admit only open connections.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expired_domains: Vec<String>,
    /// Whether `address` only stands in for the unknown address of a domain name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub placeholder: bool,
}

/// The network policy verdict at one end of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndVerdict {
    /// The pod at this end, as `NAMESPACE/NAME`. Empty if the end is a node.
    pub pod: String,
    /// The node at this end, if the verdict is that of host policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The entry of the failsafe list that allows the connection despite the host policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failsafe: Option<String>,
    /// Egress at the client, ingress at the server.
    pub direction: Direction,
    /// Whether the policies that select the pod allow the connection.
    pub allowed: bool,
    /// Whether the client is the node on which the pod runs. Connections from that node are always
    /// allowed.
    pub own_node: bool,
    /// The first matching `ClusterNetworkPolicy` rule of the Admin tier, if any.
    pub admin: Option<TierRule>,
    /// The verdict of each `NetworkPolicy` that selects the pod.
    pub policies: Vec<PolicyVerdict>,
    /// The first matching `ClusterNetworkPolicy` rule of the Baseline tier. `None` if no rule
    /// matches, or if a `NetworkPolicy` selects the pod.
    pub baseline: Option<TierRule>,
    /// The YAML of a `NetworkPolicy` rule that would allow the connection. `None` if the connection
    /// is allowed, or if a `ClusterNetworkPolicy` denies it.
    pub missing_rule: Option<String>,
    /// The YAML of a rule that would allow the server's domain name: a Cilium rule if
    /// [`Self::lacks_cilium_rule`], or else an Admin-tier `ClusterNetworkPolicy` rule. `None` unless
    /// the connection is denied at egress, and the server has a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_domain_rule: Option<String>,
}

impl EndVerdict {
    /// Returns whether another rule in one of the pod's Cilium policies could allow the connection.
    #[must_use]
    pub fn lacks_cilium_rule(&self) -> bool {
        !self.allowed
            && self.admin.iter().all(|it| it.action == TierAction::Pass)
            && self.policies.iter().any(|it| is_cilium(&it.policy))
    }
}

/// The direction of a connection, relative to the pod that a policy selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// A connection to the pod.
    #[default]
    Ingress,
    /// A connection from the pod.
    Egress,
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}

/// The `ClusterNetworkPolicy` rule that matches a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierRule {
    /// The policy's name.
    pub policy: String,
    /// The rule's number, starting at 1.
    pub rule: usize,
    /// The rule's action.
    pub action: TierAction,
}

/// The action of a `ClusterNetworkPolicy` rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TierAction {
    /// Allows the connection, whatever the lower tiers say.
    Accept,
    /// Denies the connection, whatever the lower tiers say.
    Deny,
    /// Leaves the decision to the next tier.
    #[default]
    Pass,
}

/// The verdict of one `NetworkPolicy` on a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyVerdict {
    /// The policy, as `NAMESPACE/NAME`.
    pub policy: String,
    /// The number of the first rule that allows the connection, starting at 1. `None` if no rule
    /// does.
    pub allowed_by_rule: Option<usize>,
}

/// The reply of `viaduct policy check`. It describes how the network policies in a manifest file
/// would change connectivity between existing pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyCheck {
    /// The number of policies in the file.
    pub policies: usize,
    /// The server ports whose set of allowed clients would change.
    pub differences: Vec<PortDifference>,
    /// The clients whose allowed domain names would change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<DomainDifference>,
    /// The mistakes in the policies, and the assumptions and gaps of this result.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The clients that would lose or gain access to a port, or a range, of a group of pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortDifference {
    /// The servers.
    pub to: PodGroup,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The destination port, or the first port of a range.
    pub port: u16,
    /// The last port of a range. `None` for a single port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_port: Option<u16>,
    /// The clients that would be newly denied.
    pub denied: Vec<PodGroup>,
    /// The clients that would be newly allowed.
    pub allowed: Vec<PodGroup>,
}

/// The domain names to which a group of pods would lose or gain access.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DomainDifference {
    /// The clients.
    pub from: PodGroup,
    /// The names that would be newly denied, except for those in the other two lists.
    pub denied: Vec<DomainAccess>,
    /// The names that would be newly allowed.
    pub allowed: Vec<DomainAccess>,
    /// The names that are allowed both with and without the change.
    pub still_allowed: Vec<DomainAccess>,
}

/// Some ports of the domain names that match a pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DomainAccess {
    /// A name, in which `*` matches within a label and `**.` matches one or more labels. `*` alone
    /// matches every name.
    pub pattern: String,
    /// `tcp`, `udp` or `sctp`. `None` for all traffic.
    pub protocol: Option<String>,
    /// The first and the last port. `None` for all traffic.
    pub ports: Option<[u16; 2]>,
}

/// A group of pods that network policies treat identically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodGroup {
    /// The display name, such as `demo: app=dns (3 pods)`. `None` in an older agent's reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// One pod of the group, as `NAMESPACE/NAME`.
    pub pod: String,
    /// The number of pods in the group.
    pub pods: usize,
}

/// The reply of `viaduct policy check --against-traffic`. It lists the recorded connections on a
/// node that would get a different verdict if the network policies in a manifest file were applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficCheck {
    /// The number of policies in the file.
    pub policies: usize,
    /// The number of distinct combinations of client, server and port that were evaluated.
    pub evaluated: usize,
    /// The connections that would be newly denied.
    pub denied: Vec<RecordedConnection>,
    /// The connections that would be newly allowed.
    pub allowed: Vec<RecordedConnection>,
    /// The mistakes in the policies, and the assumptions and gaps of this result.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The connections that a node has seen from one client to one port of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordedConnection {
    /// The client.
    pub from: RecordedPeer,
    /// The server.
    pub to: RecordedPeer,
    /// `tcp`, `udp` or `sctp`. `None` for a protocol without ports.
    pub protocol: Option<String>,
    /// The number of connections seen.
    pub connections: u64,
    /// The seconds since the connection was last seen.
    pub idle_s: u64,
    /// The policies that would decide the verdict.
    pub policies: Vec<String>,
}

/// The client or the server of a recorded connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordedPeer {
    /// The IP address.
    pub address: String,
    /// The pod as `NAMESPACE/NAME`, or `None` if the address was not a pod's.
    pub pod: Option<String>,
    /// The domain names that the client has resolved to this address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// The server's port. `None` for the client, and for a protocol without ports.
    pub port: Option<u16>,
}

/// A matrix that shows which groups of pods are allowed to connect to which other groups. The
/// status page displays it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyMatrix {
    /// The groups, in the order of both the rows and the columns.
    pub groups: Vec<MatrixGroup>,
    /// One row per client group, each with one cell per server group.
    pub rows: Vec<Vec<Reachability>>,
    /// Whether pods are grouped by namespace. This happens when the matrix would otherwise have too
    /// many groups.
    pub by_namespace: bool,
    /// The number of namespaces omitted because of the row limit.
    pub omitted: usize,
}

/// The heading of a row and column of a [`PolicyMatrix`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MatrixGroup {
    /// The display name of a group of pods, or the name of a namespace.
    pub name: String,
    /// The number of pods in the group.
    pub pods: usize,
}

/// One cell of the policy matrix. It shows whether a group of client pods is allowed to connect to
/// all, some or none of the pods and known ports of a group of servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reachability {
    /// Every connection is allowed.
    All,
    /// Only some pods or some ports are reachable.
    Some,
    /// Every connection is denied.
    None,
}

/// Returns whether a policy's name in a reply is that of a Cilium policy, which starts with its
/// kind. Other names are in lower case.
#[must_use]
pub fn is_cilium(policy: &str) -> bool {
    policy.starts_with("Cilium")
}
