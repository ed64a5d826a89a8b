//! The ClusterNetworkPolicy type, and the older policy kinds that Viaduct reports but does not
//! enforce.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use viaduct_ir::PolicyAction;

use crate::network_policy::PolicyRule;
use crate::object::InvalidField;
use crate::selector::Selector;

/// A `ClusterNetworkPolicy`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicy {
    /// The tier, which determines whether the policy is evaluated before or after NetworkPolicies.
    pub tier: Tier,
    /// The priority within the tier. Lower values are evaluated first.
    pub priority: i32,
    /// The namespace selector and pod selector of the policy's subject. `None` if the subject or
    /// the tier is unsupported, in which case the policy selects no pod.
    pub subject: Option<(Selector, Selector)>,
    /// The rules for connections to the selected pods. The first match decides.
    pub ingress: Vec<ClusterRule>,
    /// The rules for connections from the selected pods. The first match decides.
    pub egress: Vec<ClusterRule>,
    /// Whether the policy is audit-only: it counts the connections that it would deny, but denies
    /// none.
    #[serde(default)]
    pub audit: bool,
    /// The fields that Viaduct does not support.
    pub mistakes: Vec<InvalidField>,
    /// The object's UID, which Kubernetes Events use to refer to the policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
}

/// The tier of a ClusterNetworkPolicy, which determines when it is evaluated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tier {
    /// Evaluated before NetworkPolicies.
    #[default]
    Admin,
    /// Evaluated only if no NetworkPolicy isolates the pod.
    Baseline,
}

/// An ingress or egress rule of a ClusterNetworkPolicy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRule {
    /// The rule's name. Empty if it has none.
    pub name: String,
    /// The action for matching connections.
    #[serde(with = "ActionText")]
    pub action: PolicyAction,
    /// The peers and ports that the rule matches.
    pub about: PolicyRule,
}

impl ClusterRule {
    /// Returns a description of the rule for users, such as `ingress rule 1 of POLICY (NAME)`,
    /// where `NAME` is the rule's name. `number` is the rule's position in the policy, counted from 1.
    pub fn describe(&self, policy: &str, direction: &str, number: usize) -> Arc<str> {
        let name = if self.name.is_empty() {
            String::new()
        } else {
            format!(" ({})", self.name)
        };
        format!("{direction} rule {number} of {policy}{name}").into()
    }
}

/// Serializes a rule's action with the API's spelling.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(remote = "PolicyAction")]
enum ActionText {
    Accept,
    Deny,
    Pass,
}
