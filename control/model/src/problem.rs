//! Problems with Kubernetes objects. A problem describes something that Viaduct rejects or ignores,
//! the effect of that, and how to fix it.
//!
//! The agent and the ingress show each [`Problem`] in their status, log it, count it in a metric,
//! and write an Event on the object.

use std::fmt;

use crate::object::ObjectName;

/// Identifies a Kubernetes object. Displays as `Kind namespace/name`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectRef {
    /// The API group and version, such as `networking.k8s.io/v1`.
    pub api_version: String,
    /// The kind, such as `NetworkPolicy`.
    pub kind: String,
    /// The namespace and name. The namespace is empty for a cluster-scoped object.
    pub name: ObjectName,
    /// The object's UID. `kubectl describe` shows an Event only if the Event includes this UID.
    pub uid: Option<String>,
}

impl ObjectRef {
    /// Refers to a namespaced object.
    pub fn new(api_version: &str, kind: &str, name: ObjectName) -> Self {
        Self {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            name,
            uid: None,
        }
    }

    /// Refers to a cluster-scoped object.
    pub fn cluster_scoped(api_version: &str, kind: &str, name: &str) -> Self {
        let name = ObjectName {
            namespace: "".into(),
            name: name.into(),
        };
        Self::new(api_version, kind, name)
    }

    /// Sets the UID of the referenced object. For an object from a manifest file, the UID is
    /// missing or empty.
    #[must_use]
    pub fn with_uid(self, uid: Option<String>) -> Self {
        let uid = uid.filter(|uid| !uid.is_empty());
        Self { uid, ..self }
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.namespace.is_empty() {
            write!(f, "{} {}", self.kind, self.name.name)
        } else {
            write!(f, "{} {}", self.kind, self.name)
        }
    }
}

/// A part of a Kubernetes object that Viaduct rejects or ignores.
///
/// Displays as `LOCATION: OBJECT: FIELD: CAUSE; EFFECT`. The texts are clauses without a full stop.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Problem {
    /// The object at fault.
    pub object: ObjectRef,
    /// The object's location as `FILE:LINE`, if the object comes from a manifest file.
    pub location: Option<String>,
    /// The path of the field, such as `spec.ingress[0].from`. Empty for the whole object.
    pub field: String,
    /// A description of what is wrong with the field.
    pub cause: String,
    /// A description of how Viaduct behaves as a result of the problem.
    pub effect: String,
    /// The change that resolves the problem.
    pub fix: String,
}

impl Problem {
    /// Creates a problem that has no manifest file location.
    pub fn new(
        object: ObjectRef,
        field: impl Into<String>,
        cause: impl Into<String>,
        effect: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            object,
            location: None,
            field: field.into(),
            cause: cause.into(),
            effect: effect.into(),
            fix: fix.into(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(location) = &self.location {
            write!(f, "{location}: ")?;
        }
        write!(f, "{}: ", self.object)?;
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        write!(f, "{}; {}", self.cause, self.effect)
    }
}

/// The reason why a node enforces no network policies, and the fix for it. Each field holds a
/// fragment of a message, without a final full stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotEnforced {
    /// The setting that prevents enforcement.
    pub cause: String,
    /// The change that resolves the problem.
    pub fix: String,
}

impl NotEnforced {
    /// The [effect](Problem::effect) to report when Viaduct ignores an entire policy.
    pub const EFFECT: &str = "the policy is not enforced";

    /// Returns the reason to report when Cilium's policies are turned off.
    #[must_use]
    pub fn cilium_turned_off() -> Self {
        Self {
            cause: "Cilium's policies are off (chart value policies.cilium)".to_owned(),
            fix: "set the chart value policies.cilium=true, or `cilium_policies = true` in [kubernetes]"
                .to_owned(),
        }
    }

    /// Returns the reason to report when egress policies are turned off.
    #[must_use]
    pub fn egress_turned_off() -> Self {
        Self {
            cause: "`egress_gateways` is off in [kubernetes]".to_owned(),
            fix: "set the chart value egressGateway.enabled=true, or `egress_gateways = true`"
                .to_owned(),
        }
    }

    /// Returns the reason to report when network policies are turned off in the node's
    /// configuration.
    #[must_use]
    pub fn turned_off() -> Self {
        Self {
            cause: "`policies` is off in [kubernetes]".to_owned(),
            fix: "set `policies = true` in [kubernetes] (chart value policies.enabled), unless \
                  another program enforces policies"
                .to_owned(),
        }
    }
}
