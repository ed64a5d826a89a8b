//! A NetworkPolicy: its rules, peers and ports.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use viaduct_ir::Protocol;

use crate::protocol;
use crate::selector::Selector;

/// A `NetworkPolicy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkPolicy {
    /// The `podSelector`, which selects pods in the policy's namespace.
    pub pods: Selector,
    /// The ingress rules, or `None` if the policy does not isolate ingress.
    pub ingress: Option<Vec<PolicyRule>>,
    /// The egress rules, or `None` if the policy does not isolate egress.
    pub egress: Option<Vec<PolicyRule>>,
    /// Whether the policy is audit-only: it counts the connections that it would deny, but denies
    /// none.
    pub audit: bool,
    /// The object's UID, which Kubernetes Events use to refer to the policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The creation time in Unix seconds, or `None` if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<i64>,
    /// A description of the size limit that the policy exceeds, if any. A policy that exceeds a
    /// limit has its rules removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

impl NetworkPolicy {
    /// Iterates over the `podSelector` of the policy, and those of its peers.
    pub fn pod_selectors(&self) -> impl Iterator<Item = &Selector> {
        let rules = self.ingress.iter().chain(&self.egress).flatten();
        let peers = rules.flat_map(|it| it.peers.iter().flatten());
        let selectors = peers.filter_map(|peer| match peer {
            RulePeer::Pods { pods, .. } => Some(pods),
            _ => None,
        });
        selectors.chain([&self.pods])
    }
}

/// The peers and ports that a policy rule matches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRule {
    /// The peers, or `None` for any peer.
    pub peers: Option<Vec<RulePeer>>,
    /// The destination ports, or `None` for any port and protocol.
    pub ports: Option<Vec<RulePort>>,
}

impl PolicyRule {
    /// The maximum number of peers in a rule for which each peer gets its own set of pod addresses.
    /// Other rules can share these sets. A rule with more peers gets a single set that covers all
    /// of its peers.
    pub const MAX_SEPARATE_PEERS: usize = 4;
}

/// A peer in a policy rule: the remote end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RulePeer {
    /// Pods selected by labels.
    Pods {
        /// The `namespaceSelector`, or `None` for the policy's own namespace.
        namespaces: Option<Selector>,
        /// The `podSelector`.
        pods: Selector,
    },
    /// An `ipBlock`: a CIDR with exceptions.
    Block {
        /// The block's CIDR.
        prefix: IpNet,
        /// The CIDRs excluded from the block.
        except: Vec<IpNet>,
    },
    /// The addresses of the nodes that match a selector.
    Nodes(Selector),
    /// The addresses to which the pod has resolved a name that matches one of these patterns. The
    /// syntax is that of [`viaduct_ir::DomainSet`].
    Domains(Vec<String>),
}

/// A destination port or port range in a policy rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RulePort {
    /// The transport protocol.
    #[serde(with = "protocol")]
    pub protocol: Protocol,
    /// The port range or port name.
    pub which: PortMatch,
}

/// The ports that a policy rule matches, by number or by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortMatch {
    /// An inclusive range of port numbers.
    Numbers(u16, u16),
    /// A named container port of the destination pod.
    Named(String),
}
