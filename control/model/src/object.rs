//! The names, maps and field errors that all kinds of objects share.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::intern;

/// A persistent map of objects by name. Clones share their structure, so a diff visits only the
/// entries that changed.
pub type Objects<K, V> = OrdMap<K, Arc<V>>;

/// Iterates over the objects of one namespace.
pub fn in_namespace<'a, V>(
    all: &'a Objects<ObjectName, V>,
    namespace: &str,
) -> impl Iterator<Item = (&'a ObjectName, &'a Arc<V>)> {
    let first = ObjectName {
        namespace: namespace.into(),
        name: Arc::default(),
    };
    all.range(first..)
        .take_while(move |it| *it.0.namespace == *namespace)
}

/// An invalid or unsupported field of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InvalidField {
    /// The field's name or path, possibly with its value.
    pub what: String,
    /// The reason why the field is rejected, or the effect that the rejection has.
    pub why: String,
}

/// The key of a namespaced object. Displays as `namespace/name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ObjectName {
    /// The object's namespace.
    #[serde(deserialize_with = "intern::read")]
    pub namespace: Arc<str>,
    /// The object's name within the namespace.
    pub name: Arc<str>,
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
