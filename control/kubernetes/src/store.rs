//! The in-memory store that the reflectors fill and the status writers read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::Notify;
use viaduct_ir::changes;
use viaduct_model::{Cluster, Node, ObjectName, Problem};

use crate::decode::StoredKind;
use crate::optional_api::OptionalApi;
use crate::versions::HeldVersions;

/// A store of the objects received from the API servers. It also tracks which watches have not yet
/// completed their initial list request.
#[derive(Default)]
pub(crate) struct ObjectStore {
    pub(crate) cluster: RefCell<Cluster>,
    /// The names of the watches whose initial list request has not completed.
    pub(crate) pending_lists: RefCell<BTreeSet<String>>,
    /// The problems to report for objects that could not be decoded, grouped by the name of the
    /// watch that received the objects.
    unreadable: RefCell<BTreeMap<String, BTreeMap<ObjectName, Problem>>>,
    /// Notified when an object changes or a watch completes its initial list request.
    pub(crate) changed: Notify,
    /// Notified like `changed`, for the task that watches the referenced ConfigMaps.
    pub(crate) references_changed: Notify,
    /// The resourceVersions of the stored objects.
    pub(crate) versions: RefCell<HeldVersions>,
}

impl ObjectStore {
    fn notify(&self) {
        self.changed.notify_one();
        self.references_changed.notify_one();
    }

    /// Calls `f` with the stored objects and returns its result.
    pub(crate) fn with<T>(&self, f: impl FnOnce(&Cluster) -> T) -> T {
        f(&self.cluster.borrow())
    }

    pub(crate) fn node(&self, name: &str) -> Option<Arc<Node>> {
        self.cluster.borrow().nodes.get(name).cloned()
    }

    /// Replaces the stored objects of kind `K` with those in `new`. An object is affected only if
    /// `owns` returns `true` for its name.
    pub(crate) fn replace<K: StoredKind>(&self, mut new: Cluster, owns: &dyn Fn(&K::Name) -> bool) {
        let mut cluster = self.cluster.borrow_mut();
        let all = K::all(&mut cluster);
        // Unchanged objects keep their `Arc`, so they stay shared with earlier snapshots.
        let before = all.clone();
        for (name, _, new) in changes(&before, K::all(&mut new)) {
            if owns(name) {
                match new {
                    Some(new) => all.insert(name.clone(), Arc::clone(new)),
                    None => all.remove(name),
                };
                self.notify();
            }
        }
    }

    /// Returns whether `owns` selects any stored object of kind `K`.
    pub(crate) fn holds<K: StoredKind>(&self, owns: &dyn Fn(&K::Name) -> bool) -> bool {
        K::all(&mut self.cluster.borrow_mut()).keys().any(owns)
    }

    /// Replaces the problems recorded for the named watch. Each problem describes an object that
    /// could not be decoded.
    pub(crate) fn replace_unreadable(&self, watch: &str, problems: BTreeMap<ObjectName, Problem>) {
        let mut all = self.unreadable.borrow_mut();
        let stored = all.entry(watch.to_owned()).or_default();
        if *stored != problems {
            *stored = problems;
            self.notify();
        }
    }

    /// Records `problem` for an object that the named watch could not decode. Passing `None` clears
    /// the object's recorded problem.
    pub(crate) fn set_unreadable(&self, watch: &str, name: ObjectName, problem: Option<Problem>) {
        let mut all = self.unreadable.borrow_mut();
        let stored = all.entry(watch.to_owned()).or_default();
        if stored.get(&name) != problem.as_ref() {
            match problem {
                Some(problem) => stored.insert(name, problem),
                None => stored.remove(&name),
            };
            self.notify();
        }
    }

    /// Returns the problems of all unreadable objects.
    pub(crate) fn unreadable(&self) -> Arc<[Problem]> {
        let all = self.unreadable.borrow();
        all.values().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Marks the store as incomplete until the named watch has completed its initial list request.
    pub(crate) fn mark_pending(&self, watch: &str) {
        self.pending_lists.borrow_mut().insert(watch.to_owned());
    }

    /// Stops waiting for the named watch to complete its initial list request.
    pub(crate) fn clear_pending(&self, watch: &str) {
        if self.pending_lists.borrow_mut().remove(watch) {
            self.notify();
        }
    }

    /// Drops everything that is recorded about a watch that has ended, except its objects.
    pub(crate) fn forget(&self, watch: &str) {
        self.unreadable.borrow_mut().remove(watch);
        self.versions.borrow_mut().remove(watch);
        self.pending_lists.borrow_mut().remove(watch);
        self.changed.notify_one();
    }

    /// Returns whether the initial list of a ConfigMap has not completed.
    pub(crate) fn awaits_config_maps(&self) -> bool {
        let awaited = self.pending_lists.borrow();
        awaited.iter().any(|it| it.starts_with("configmaps"))
    }

    /// Returns a snapshot of the stored objects for publishing. Until Pods and Namespaces have been
    /// listed, the new snapshot keeps the network policies of the previous snapshot, `published`.
    pub(crate) fn snapshot(&self, published: &Cluster) -> Cluster {
        let mut cluster = self.cluster.borrow().clone();
        // A cache that was written with policies off has only this node's Pods. A policy compiled
        // against it would break the connections that it allows from other nodes.
        let awaited = self.pending_lists.borrow();
        if awaited.contains("pods") || awaited.contains("namespaces") {
            cluster.policies.clone_from(&published.policies);
            (cluster.cluster_policies).clone_from(&published.cluster_policies);
        }
        let referenced = ["nodes", "pods", "namespaces", "services", "endpointslices"];
        for api in OptionalApi::ALL {
            if (api.resources().iter().chain(&referenced)).any(|it| awaited.contains(*it)) {
                api.copy(published, &mut cluster);
            }
        }
        cluster
    }

    /// Returns whether network policies might be missing. That is the case if `published` has no
    /// NetworkPolicies and the initial list of NetworkPolicies, Pods or Namespaces is still
    /// pending.
    pub(crate) fn lacks_policies(&self, published: &Cluster) -> bool {
        let awaited = self.pending_lists.borrow();
        let needed = ["networkpolicies", "pods", "namespaces"];
        published.policies.is_empty() && needed.iter().any(|it| awaited.contains(*it))
    }

    /// Returns whether `object`, reduced to the fields that Viaduct uses, equals the stored object
    /// of the same name.
    pub(crate) fn is_current<K: StoredKind>(&self, object: K) -> bool {
        let mut cluster = self.cluster.borrow_mut();
        let known = (object.name()).and_then(|name| K::all(&mut cluster).get(&name).cloned());
        known.is_some_and(|known| *known == object.pruned())
    }

    /// Adds or updates an object. Only the reflector for the object's kind is allowed to call this,
    /// because an update from another caller could arrive after the object's deletion.
    pub(crate) fn add(&self, object: impl StoredKind) {
        if object.add(&mut self.cluster.borrow_mut()) {
            self.notify();
        }
    }

    /// Removes an object, if it is stored.
    pub(crate) fn remove<K: StoredKind>(&self, object: &K) {
        let mut cluster = self.cluster.borrow_mut();
        let name = object.name();
        if name.is_some_and(|name| K::all(&mut cluster).remove(&name).is_some()) {
            self.notify();
        }
    }
}
