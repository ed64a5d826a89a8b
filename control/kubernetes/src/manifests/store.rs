//! A set of objects from files, with the line at which each is defined.

use std::collections::BTreeMap;

use viaduct_model::{Cluster, ObjectName};

use super::endpoint_slices::ServiceSelector;
use super::ip_families::RequestedFamilies;
use super::kinds::{ManifestKind, SERVICE};

/// An object's kind and name. The namespace of a cluster-scoped object is empty.
pub(super) type Key = (&'static str, ObjectName);

/// The Kubernetes objects from one manifest file, or from all manifest files.
#[derive(Debug, Default)]
pub(super) struct ManifestStore {
    pub(super) cluster: Cluster,
    /// The Services that have a selector.
    pub(super) selectors: BTreeMap<ObjectName, ServiceSelector>,
    /// The Services that need a ClusterIP.
    pub(super) unassigned: BTreeMap<ObjectName, RequestedFamilies>,
    /// The line at which each object is defined. Every object has an entry.
    pub(super) lines: BTreeMap<Key, usize>,
}

impl ManifestStore {
    /// Copies the object `key` from the store `from` into this store, which must not contain that
    /// object yet. `from` is not modified, although the reference is mutable.
    pub(super) fn copy(&mut self, key: &Key, from: &mut Self) {
        let (kind, name) = key;
        let copy = |it: &ManifestKind| (it.copy)(name, &mut from.cluster, &mut self.cluster);
        if !ManifestKind::named(kind).is_some_and(copy) {
            return;
        }
        let line = from.lines.get(key).copied().unwrap_or_default();
        self.lines.insert(key.clone(), line);
        if *kind == SERVICE.name {
            let selecting = from.selectors.get(name).cloned();
            self.selectors
                .extend(selecting.map(|it| (name.clone(), it)));
            let families = from.unassigned.get(name).cloned();
            self.unassigned
                .extend(families.map(|it| (name.clone(), it)));
        }
    }
}
