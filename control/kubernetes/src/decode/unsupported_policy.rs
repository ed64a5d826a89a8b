//! The policies that are watched only to report that they are not enforced.

use std::borrow::Cow;

use k8s_openapi::ClusterResourceScope;
use kube::Resource;
use kube::core::ObjectMeta;
use serde::Deserialize;
use viaduct_model::{Cluster, ObjectName, Objects, UNSUPPORTED_KINDS};

use super::{StoredKind, cluster_scoped_name, metadata};

/// The metadata of a policy whose kind is `UNSUPPORTED_KINDS[KIND]`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct UnsupportedObject<const KIND: usize> {
    #[serde(deserialize_with = "metadata::read")]
    metadata: ObjectMeta,
}

impl<const KIND: usize> StoredKind for UnsupportedObject<KIND> {
    type Name = ObjectName;
    type Plain = Option<String>;
    const OPTIONAL: bool = true;
    const IS_RARE: bool = true;

    fn all(cluster: &mut Cluster) -> &mut Objects<ObjectName, Option<String>> {
        &mut cluster.unsupported_policies.0[KIND]
    }

    fn name(&self) -> Option<ObjectName> {
        Some(ObjectName {
            namespace: self
                .metadata
                .namespace
                .as_deref()
                .unwrap_or_default()
                .into(),
            name: cluster_scoped_name(&self.metadata)?.into(),
        })
    }

    fn pruned(self) -> Option<String> {
        self.metadata.uid
    }
}

impl<const KIND: usize> Resource for UnsupportedObject<KIND> {
    type DynamicType = ();
    // Namespaced kinds are listed across all namespaces, which has the same path.
    type Scope = ClusterResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        UNSUPPORTED_KINDS[KIND].kind.into()
    }

    fn group((): &()) -> Cow<'_, str> {
        UNSUPPORTED_KINDS[KIND].group.into()
    }

    fn version((): &()) -> Cow<'_, str> {
        UNSUPPORTED_KINDS[KIND].version.into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        UNSUPPORTED_KINDS[KIND].plural.into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Evaluates to an array with one boxed `$future` for each unsupported kind, which it names `$kind`.
macro_rules! for_unsupported_kinds {
    ($kind:ident => $future:expr) => {
        $crate::decode::for_unsupported_kinds!($kind => $future, 0 1 2 3 4 5 6 7)
    };
    ($kind:ident => $future:expr, $($index:literal)*) => {{
        let all: [futures::future::LocalBoxFuture<'_, _>; viaduct_model::UNSUPPORTED_KINDS.len()] = [$({
            type $kind = $crate::decode::UnsupportedObject<$index>;
            Box::pin($future)
        }),*];
        all
    }};
}
pub(crate) use for_unsupported_kinds;
