//! `ClusterNetworkPolicy` of `policy.networking.k8s.io`. `v1beta1` and `v1alpha2` share one schema.
//!
//! Unsupported fields fail closed, as the API requires. An `Accept` rule ignores its unsupported
//! parts, and any other rule denies all connections.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::ObjectMeta;
use serde::Deserialize;
use serde::de::IgnoredAny;
use viaduct_ir::{PolicyAction, Protocol};
use viaduct_model::{
    Cluster, ClusterPolicy, ClusterRule, InvalidField, Objects, PolicyRule, PortMatch, RulePeer,
    RulePort, Selector, SelectorSpec, Tier,
};

use super::network_policy::{is_audited, parse_cidr};
use super::{StoredKind, cluster_scoped_name, domain_pattern, metadata};

/// A `ClusterNetworkPolicy` in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterPolicyObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    spec: Option<PolicySpec>,
}

/// A `ClusterNetworkPolicy` from a server that serves only `v1alpha2`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AlphaPolicyObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    spec: Option<PolicySpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PolicySpec {
    tier: String,
    priority: i32,
    subject: ClusterPeerSpec,
    ingress: Option<Vec<RuleSpec>>,
    egress: Option<Vec<RuleSpec>>,
}

/// The subject of a ClusterNetworkPolicy, or a peer in one of its rules. Normally exactly one field
/// of this struct is set. No field is set if the policy uses a field that Viaduct does not know.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClusterPeerSpec {
    namespaces: Option<SelectorSpec>,
    pods: Option<PodsSpec>,
    nodes: Option<SelectorSpec>,
    networks: Option<Vec<String>>,
    domain_names: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodsSpec {
    namespace_selector: SelectorSpec,
    pod_selector: SelectorSpec,
}

/// An ingress rule, which has `from`, or an egress rule, which has `to`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RuleSpec {
    name: String,
    action: String,
    from: Vec<ClusterPeerSpec>,
    to: Vec<ClusterPeerSpec>,
    protocols: Option<Vec<ProtocolSpec>>,
    /// The `ports` field of older API versions, which `protocols` replaces. The field is decoded
    /// because ignoring it would make the rule match all ports.
    ports: Option<Vec<IgnoredAny>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ProtocolSpec {
    tcp: Option<TransportSpec>,
    udp: Option<TransportSpec>,
    sctp: Option<TransportSpec>,
    destination_named_port: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TransportSpec {
    destination_port: Option<PortSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PortSpec {
    number: Option<IntOrString>,
    range: Option<RangeSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RangeSpec {
    start: i32,
    end: i32,
}

impl StoredKind for AlphaPolicyObject {
    type Name = String;
    type Plain = ClusterPolicy;
    const OPTIONAL: bool = true;

    fn all(cluster: &mut Cluster) -> &mut Objects<String, ClusterPolicy> {
        &mut cluster.cluster_policies
    }

    fn name(&self) -> Option<String> {
        cluster_scoped_name(&self.metadata)
    }

    fn pruned(self) -> ClusterPolicy {
        let Self { metadata, spec } = self;
        ClusterPolicyObject { metadata, spec }.pruned()
    }
}

impl StoredKind for ClusterPolicyObject {
    type Name = String;
    type Plain = ClusterPolicy;
    const OPTIONAL: bool = true;

    fn all(cluster: &mut Cluster) -> &mut Objects<String, ClusterPolicy> {
        &mut cluster.cluster_policies
    }

    fn name(&self) -> Option<String> {
        cluster_scoped_name(&self.metadata)
    }

    fn pruned(self) -> ClusterPolicy {
        let spec = self.spec.unwrap_or_default();
        let mut mistakes = Vec::new();
        let tier = match &spec.tier[..] {
            "Admin" => Some(Tier::Admin),
            "Baseline" => Some(Tier::Baseline),
            _ => None,
        };
        let subject = match spec.subject.pruned().filter(|_| tier.is_some()) {
            Some(ends) => ends.into_iter().find_map(|it| match it {
                RulePeer::Pods {
                    namespaces: Some(namespaces),
                    pods,
                } => Some((namespaces, pods)),
                _ => None,
            }),
            None => None,
        };
        if subject.is_none() {
            mistakes.push(InvalidField {
                what: if tier.is_some() {
                    "spec.subject"
                } else {
                    "spec.tier"
                }
                .to_owned(),
                why: "the policy selects no pod".to_owned(),
            });
        }
        let mut rules = |rules: Option<Vec<RuleSpec>>, to: bool| -> Vec<ClusterRule> {
            let rules = rules.unwrap_or_default().into_iter().enumerate();
            rules
                .map(|(index, it)| it.pruned(to, index, &mut mistakes))
                .collect()
        };
        let (ingress, egress) = (rules(spec.ingress, false), rules(spec.egress, true));
        ClusterPolicy {
            tier: tier.unwrap_or_default(),
            priority: spec.priority,
            subject,
            ingress,
            egress,
            audit: is_audited(&self.metadata),
            mistakes,
            uid: self.metadata.uid,
        }
    }
}

impl RuleSpec {
    fn pruned(
        self,
        is_egress: bool,
        index: usize,
        mistakes: &mut Vec<InvalidField>,
    ) -> ClusterRule {
        let action = match &self.action[..] {
            "Accept" => PolicyAction::Accept,
            "Pass" => PolicyAction::Pass,
            _ => PolicyAction::Deny,
        };
        let known = ["Accept", "Pass", "Deny"].contains(&&self.action[..]);
        let ends = if is_egress { self.to } else { self.from };
        let allows_domains = is_egress && action == PolicyAction::Accept;
        let mut decoded = Vec::new();
        for end in ends {
            match &end.domain_names {
                Some(names) if allows_domains => decoded.extend(names.iter().map(|name| {
                    let pattern = domain_pattern::from_domain_name(name)?;
                    Some(vec![RulePeer::Domains(vec![pattern])])
                })),
                Some(_) => decoded.push(None),
                None => decoded.push(end.pruned()),
            }
        }
        let all = decoded.len();
        let peers: Vec<Vec<RulePeer>> = decoded.into_iter().flatten().collect();
        let protocols = self.protocols.unwrap_or_default();
        let count = protocols.len() + self.ports.map_or(0, |it| it.len());
        let supported = protocols.into_iter().filter_map(ProtocolSpec::pruned);
        let ports: Option<Vec<Vec<RulePort>>> = (count > 0).then(|| supported.collect());
        let whole = peers.len() == all && ports.as_ref().map_or(0, Vec::len) == count;
        let about = if (whole && known) || action == PolicyAction::Accept {
            PolicyRule {
                peers: Some(peers.concat()),
                ports: ports.map(|it| it.concat()),
            }
        } else {
            PolicyRule {
                peers: None,
                ports: None,
            }
        };
        if !whole || !known {
            let direction = if is_egress { "egress" } else { "ingress" };
            mistakes.push(InvalidField {
                what: format!("spec.{direction}[{index}]"),
                why: if action == PolicyAction::Accept {
                    "the unsupported part of the rule accepts nothing"
                } else {
                    "the rule denies all connections"
                }
                .to_owned(),
            });
        }
        ClusterRule {
            name: self.name,
            action: if whole || action == PolicyAction::Accept {
                action
            } else {
                PolicyAction::Deny
            },
            about,
        }
    }
}

impl ClusterPeerSpec {
    /// Converts this policy subject or rule peer to Viaduct's `RulePeer` values. Returns `None` if
    /// the subject or peer is invalid or unsupported.
    fn pruned(self) -> Option<Vec<RulePeer>> {
        let everything = Selector::default;
        let peers = match self {
            Self {
                namespaces: Some(namespaces),
                ..
            } => vec![RulePeer::Pods {
                namespaces: Some(namespaces.into()),
                pods: everything(),
            }],
            Self {
                pods: Some(pods), ..
            } => vec![RulePeer::Pods {
                namespaces: Some(pods.namespace_selector.into()),
                pods: pods.pod_selector.into(),
            }],
            Self {
                nodes: Some(nodes), ..
            } => vec![RulePeer::Nodes(nodes.into())],
            Self {
                networks: Some(networks),
                ..
            } => {
                let blocks = networks.iter().map(|text| {
                    Some(RulePeer::Block {
                        prefix: parse_cidr(text)?,
                        except: Vec::new(),
                    })
                });
                blocks.collect::<Option<_>>()?
            }
            _ => return None,
        };
        let is_understood = |it: &RulePeer| match it {
            RulePeer::Pods { namespaces, pods } => {
                let namespaces = namespaces.as_ref();
                pods.is_valid() && namespaces.is_none_or(Selector::is_valid)
            }
            RulePeer::Nodes(nodes) => nodes.is_valid(),
            RulePeer::Block { .. } | RulePeer::Domains(_) => true,
        };
        peers.iter().all(is_understood).then_some(peers)
    }
}

impl ProtocolSpec {
    /// Converts this protocol entry of a policy rule to Viaduct's `RulePort` values. Returns `None`
    /// if the entry is invalid or unsupported.
    fn pruned(self) -> Option<Vec<RulePort>> {
        if let Some(name) = self.destination_named_port.filter(|it| !it.is_empty()) {
            // A named port matches any protocol.
            let all = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
            let port = |protocol| RulePort {
                protocol,
                which: PortMatch::Named(name.clone()),
            };
            return Some(all.map(port).into());
        }
        let (protocol, it) = match self {
            Self { tcp: Some(it), .. } => (Protocol::Tcp, it),
            Self { udp: Some(it), .. } => (Protocol::Udp, it),
            Self { sctp: Some(it), .. } => (Protocol::Sctp, it),
            _ => return None,
        };
        let which = match it.destination_port {
            None => PortMatch::Numbers(0, u16::MAX),
            Some(port) => port.pruned()?,
        };
        Some(vec![RulePort { protocol, which }])
    }
}

impl PortSpec {
    fn pruned(self) -> Option<PortMatch> {
        let (first, last) = match (self.number, self.range) {
            (Some(IntOrString::Int(number)), None) => (number, number),
            (None, Some(RangeSpec { start, end })) => (start, end),
            _ => return None,
        };
        let (first, last) = (u16::try_from(first).ok()?, u16::try_from(last).ok()?);
        (first <= last).then_some(PortMatch::Numbers(first, last))
    }
}
