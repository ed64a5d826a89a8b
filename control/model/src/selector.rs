//! Label selectors (`LabelSelector`).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The label that Kubernetes sets on every namespace. Its value is the namespace's name.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// The key by which a pod selector tests the ServiceAccount. No label can have it.
pub const SERVICE_ACCOUNT_KEY: &str = "spec:serviceAccountName";
/// The key by which a pod selector tests the cluster's name. No label can have it.
pub const CLUSTER_KEY: &str = "spec:clusterName";
/// The label that Cilium derives from a pod's ServiceAccount.
pub const SERVICE_ACCOUNT_LABEL: &str = "io.cilium.k8s.policy.serviceaccount";
/// The label that Cilium derives from the cluster's name.
pub const CLUSTER_LABEL: &str = "io.cilium.k8s.policy.cluster";

/// Labels that are seldom read, in less memory than [`Labels`].
pub type LabelList = Box<[(Arc<str>, Arc<str>)]>;

/// An object's labels.
pub type Labels = BTreeMap<String, String>;

/// A label selector. It matches if all requirements hold, so an empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Selector(pub Vec<Requirement>);

/// A selector's requirement on one label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Requirement {
    /// The label's key.
    pub key: String,
    /// The test to apply to the label.
    pub operator: Operator,
}

/// The operator of a label requirement, with its values.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Operator {
    /// The label exists and has one of these values.
    In(Vec<String>),
    /// The label is absent or has none of these values.
    NotIn(Vec<String>),
    /// The label exists.
    Exists,
    /// The label is absent.
    DoesNotExist,
    /// An unrecognised operator.
    Unknown,
}

impl Requirement {
    /// Returns the requirement that the label `key` has `value`.
    pub fn equals(key: &str, value: &str) -> Self {
        Self {
            key: key.to_owned(),
            operator: Operator::In(vec![value.to_owned()]),
        }
    }
}

impl Selector {
    /// Returns the selector of the namespace `name`.
    pub fn of_namespace(name: &str) -> Self {
        Self(vec![Requirement::equals(NAMESPACE_NAME_LABEL, name)])
    }

    /// Returns whether all operators are known, and every `In` and `NotIn` has values.
    pub fn is_valid(&self) -> bool {
        self.0.iter().all(|it| match &it.operator {
            Operator::In(values) | Operator::NotIn(values) => !values.is_empty(),
            Operator::Exists | Operator::DoesNotExist => true,
            Operator::Unknown => false,
        })
    }

    /// Returns whether `labels` match the selector. A requirement with an unknown operator
    /// evaluates to `unknown_matches`.
    #[must_use]
    pub fn selects(&self, labels: &Labels, unknown_matches: bool) -> bool {
        self.selects_by(|key| labels.get(key).map(String::as_str), unknown_matches)
    }

    pub(crate) fn selects_by<'a>(
        &self,
        label: impl Fn(&str) -> Option<&'a str>,
        unknown_matches: bool,
    ) -> bool {
        self.0.iter().all(|Requirement { key, operator }| {
            let value = label(key);
            match operator {
                Operator::In(values) => values.iter().any(|it| Some(&**it) == value),
                Operator::NotIn(values) => values.iter().all(|it| Some(&**it) != value),
                Operator::Exists => value.is_some(),
                Operator::DoesNotExist => value.is_none(),
                Operator::Unknown => unknown_matches,
            }
        })
    }
}

/// A `LabelSelector` in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SelectorSpec {
    match_labels: Option<Labels>,
    match_expressions: Option<Vec<Expression>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Expression {
    key: String,
    operator: String,
    values: Option<Vec<String>>,
}

impl From<SelectorSpec> for Selector {
    fn from(spec: SelectorSpec) -> Self {
        let labels = spec.match_labels.unwrap_or_default().into_iter();
        let labels = labels.map(|(key, value)| Requirement {
            key,
            operator: Operator::In(vec![value]),
        });
        let expressions = spec.match_expressions.unwrap_or_default().into_iter();
        let expressions = expressions.map(|it| {
            let values = it.values.unwrap_or_default();
            let operator = match &it.operator[..] {
                "In" => Operator::In(values),
                "NotIn" => Operator::NotIn(values),
                "Exists" => Operator::Exists,
                "DoesNotExist" => Operator::DoesNotExist,
                _ => Operator::Unknown,
            };
            Requirement {
                key: it.key,
                operator,
            }
        });
        let mut all: Vec<_> = labels.chain(expressions).collect();
        all.sort_unstable();
        Self(all)
    }
}
