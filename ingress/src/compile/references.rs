//! Resolves object references, and checks cross-namespace ones against `ReferenceGrant`s.

use std::collections::HashMap;
use std::sync::Arc;

use viaduct_model::{Cluster, GATEWAY_API, GrantSpec, ObjectName, ObjectReference};

/// The cause of a failed status condition: a Gateway API reason code and a message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rejection {
    pub(super) reason: &'static str,
    pub(super) text: String,
}

/// The status condition reason for a temporary state that resolves without user intervention.
pub(super) const PENDING: &str = "Pending";

impl Rejection {
    pub(super) fn new(reason: &'static str, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { reason, text }
    }
}

/// All `ReferenceGrant`s, indexed by the namespace that they grant access to.
pub(super) struct ReferenceGrants<'a>(HashMap<&'a str, Vec<&'a GrantSpec>>);

impl<'a> ReferenceGrants<'a> {
    pub(super) fn from_cluster(cluster: &'a Cluster) -> Self {
        let mut all = HashMap::<_, Vec<_>>::new();
        for (name, grant) in &cluster.web.gateways.grants {
            all.entry(&*name.namespace).or_default().push(&grant.spec);
        }
        Self(all)
    }

    /// Returns whether a Gateway API object is allowed to reference the object `to`, which is in
    /// the core API group. The referencing object has the kind `kind` and is in the namespace
    /// `from`. References within a namespace are always allowed.
    fn permits(&self, (kind, from): (&str, &str), to_kind: &str, to: &ObjectName) -> bool {
        let grants = self.0.get(&*to.namespace).into_iter().flatten();
        from == &*to.namespace
            || grants.into_iter().any(|grant| {
                let mut froms = grant.from.iter();
                let mut tos = grant.to.iter();
                froms.any(|it| it.group == GATEWAY_API && it.kind == kind && it.namespace == from)
                    && tos.any(|it| {
                        let name = it.name.as_deref();
                        it.group.is_empty()
                            && it.kind == to_kind
                            && name.is_none_or(|name| name == &*to.name)
                    })
            })
    }

    /// Resolves a reference to a core object of `expected_kind`, such as a Service or a Secret.
    ///
    /// # Errors
    /// Fails with the reason `wrong_kind` if the reference has another group or kind, or with
    /// `RefNotPermitted` if no grant allows it.
    pub(super) fn resolve(
        &self,
        (kind, from): (&str, &Arc<str>),
        expected_kind: &str,
        reference: &ObjectReference,
        wrong_kind: &'static str,
    ) -> Result<ObjectName, Rejection> {
        let (namespace, name) = (reference.namespace.as_deref(), reference.name.as_str());
        let group = reference.group.as_deref().unwrap_or_default();
        let named = reference.kind.as_deref().unwrap_or(expected_kind);
        if !group.is_empty() || named != expected_kind {
            let text = format!("{named} {name:?} in group {group:?} is not a {expected_kind}");
            return Err(Rejection::new(wrong_kind, text));
        }
        let object = ObjectName {
            namespace: namespace.map_or_else(|| Arc::clone(from), Into::into),
            name: name.into(),
        };
        if self.permits((kind, from), expected_kind, &object) {
            return Ok(object);
        }
        let text =
            format!("no ReferenceGrant lets a {kind} in {from} use {expected_kind} {object}");
        Err(Rejection::new("RefNotPermitted", text))
    }
}
