//! Decodes NetworkPolicies.
//!
//! An invalid peer or port allows nothing, but the policy still isolates its pods. The API server
//! rejects such policies, but manifest files can contain them.

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::ObjectMeta;
use serde::Deserialize;
use viaduct_model::{
    Cluster, NetworkPolicy, ObjectName, Objects, PolicyRule, PortMatch, RulePeer, RulePort,
    Selector, SelectorSpec, protocol,
};

use super::{StoredKind, metadata, namespaced_name};

/// The annotation that makes a policy audit-only when set to `true`.
pub(super) const AUDIT_ANNOTATION: &str = "viaduct/audit";

/// A `NetworkPolicy` in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PolicyObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    spec: Option<PolicySpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PolicySpec {
    pod_selector: Option<SelectorSpec>,
    policy_types: Option<Vec<String>>,
    ingress: Option<Vec<RuleSpec>>,
    egress: Option<Vec<RuleSpec>>,
}

/// An ingress rule, which has `from`, or an egress rule, which has `to`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RuleSpec {
    from: Option<Vec<PeerSpec>>,
    to: Option<Vec<PeerSpec>>,
    ports: Option<Vec<PortSpec>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PeerSpec {
    ip_block: Option<BlockSpec>,
    namespace_selector: Option<SelectorSpec>,
    pod_selector: Option<SelectorSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct BlockSpec {
    cidr: String,
    except: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PortSpec {
    protocol: Option<String>,
    port: Option<IntOrString>,
    end_port: Option<i32>,
}

impl StoredKind for PolicyObject {
    type Name = ObjectName;
    type Plain = NetworkPolicy;

    fn all(cluster: &mut Cluster) -> &mut Objects<ObjectName, NetworkPolicy> {
        &mut cluster.policies
    }

    fn name(&self) -> Option<ObjectName> {
        namespaced_name(&self.metadata)
    }

    fn pruned(self) -> NetworkPolicy {
        let spec = self.spec.unwrap_or_default();
        let has_type = |what: &str| {
            let types = spec.policy_types.as_ref().filter(|it| !it.is_empty());
            types.map(|types| types.iter().any(|it| it == what))
        };
        // Without `policyTypes`, a policy always isolates ingress, and isolates egress if it has
        // egress rules.
        let ingress = has_type("Ingress").unwrap_or(true);
        let egress =
            has_type("Egress").unwrap_or(spec.egress.as_ref().is_some_and(|it| !it.is_empty()));
        let rules = |rules: Option<Vec<RuleSpec>>, to: bool| {
            let rules = rules.unwrap_or_default().into_iter();
            rules.map(|rule| rule.pruned(to)).collect()
        };
        NetworkPolicy {
            pods: spec.pod_selector.unwrap_or_default().into(),
            ingress: ingress.then(|| rules(spec.ingress, false)),
            egress: egress.then(|| rules(spec.egress, true)),
            audit: is_audited(&self.metadata),
            created: metadata::created(&self.metadata),
            uid: self.metadata.uid,
            refusal: None,
        }
    }
}

/// Returns whether a policy's `viaduct/audit` annotation makes the policy audit-only. With any
/// value other than `true`, the policy is enforced.
pub(super) fn is_audited(metadata: &ObjectMeta) -> bool {
    let annotations = metadata.annotations.as_ref();
    annotations.is_some_and(|it| it.get(AUDIT_ANNOTATION).is_some_and(|it| it == "true"))
}

impl RuleSpec {
    fn pruned(self, is_egress: bool) -> PolicyRule {
        let peers = if is_egress { self.to } else { self.from };
        let peers = peers.filter(|it| !it.is_empty());
        let ports = self.ports.filter(|it| !it.is_empty());
        PolicyRule {
            peers: peers.map(|all| all.into_iter().filter_map(PeerSpec::pruned).collect()),
            ports: ports.map(|all| all.into_iter().filter_map(PortSpec::pruned).collect()),
        }
    }
}

impl PeerSpec {
    fn pruned(self) -> Option<RulePeer> {
        match self {
            Self {
                ip_block: Some(BlockSpec { cidr, except }),
                namespace_selector: None,
                pod_selector: None,
            } => {
                let except = except.unwrap_or_default().into_iter();
                Some(RulePeer::Block {
                    prefix: parse_cidr(&cidr)?,
                    except: except.map(|it| parse_cidr(&it)).collect::<Option<_>>()?,
                })
            }
            Self {
                ip_block: None,
                namespace_selector,
                pod_selector,
            } if namespace_selector.is_some() || pod_selector.is_some() => Some(RulePeer::Pods {
                namespaces: namespace_selector.map(Selector::from),
                pods: pod_selector.unwrap_or_default().into(),
            }),
            _ => None,
        }
    }
}

pub(super) fn parse_cidr(text: &str) -> Option<IpNet> {
    text.trim().parse::<IpNet>().ok().map(|it| it.trunc())
}

impl PortSpec {
    fn pruned(self) -> Option<RulePort> {
        let which = match (self.port, self.end_port) {
            (None, None) => PortMatch::Numbers(0, u16::MAX),
            (Some(IntOrString::Int(port)), end) => {
                let (first, last) = (u16::try_from(port), u16::try_from(end.unwrap_or(port)));
                let (first, last) = first.ok().zip(last.ok())?;
                (first <= last).then_some(PortMatch::Numbers(first, last))?
            }
            (Some(IntOrString::String(name)), None) => PortMatch::Named(name),
            _ => return None,
        };
        let protocol = protocol::from_name(self.protocol.as_deref())?;
        Some(RulePort { protocol, which })
    }
}
