//! Watches the ConfigMaps that Gateways and `BackendTLSPolicy` objects name as CA bundles.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use kube::Resource;
use viaduct_model::{Cluster, ObjectName};

use super::reflector::ReflectorFactory;
use crate::decode::ConfigMapObject;
use crate::manifests::{is_dns_label, is_subdomain};

/// The name under which the store waits for the objects that refer to ConfigMaps.
const REFERENCES: &str = "references to configmaps";
/// The maximum number of watches per namespace. Each has its own connection, so a namespace with
/// more referenced ConfigMaps gets a single watch of all its ConfigMaps.
const MAX_WATCHES: usize = 16;

/// A namespace, and the name of one ConfigMap or `None` for all.
type Selection = (String, Option<String>);

/// Runs one watch for each referenced ConfigMap in `namespaces`, or anywhere if that is empty.
pub(super) async fn watch_referenced(watcher: ReflectorFactory<'_>, namespaces: &[String]) {
    let store = watcher.store;
    store.mark_pending(REFERENCES);
    let mut running = BTreeMap::new();
    let mut previous = None;
    loop {
        let wanted = store.with(|cluster| selections(cluster, namespaces));
        if previous.as_ref() != Some(&wanted) {
            running.retain(|selection: &Selection, _| {
                let (namespace, name) = selection;
                let keep = wanted.contains(selection);
                if !keep {
                    watcher.forget::<ConfigMapObject>(namespace, name.as_deref());
                }
                if !wanted.iter().any(|(it, _)| it == namespace) {
                    let path = ConfigMapObject::url_path(&(), Some(namespace));
                    watcher.health.forget_requests(&path);
                }
                keep
            });
            let is_unused = |it: &ObjectName| !wanted.iter().any(|one| selects(one, it));
            store.replace::<ConfigMapObject>(Cluster::default(), &is_unused);
            for selection in &wanted {
                running.entry(selection.clone()).or_insert_with(|| {
                    let (namespace, name) = selection;
                    Box::pin(watcher.named::<ConfigMapObject>(namespace, name.as_deref()))
                });
            }
            previous = Some(wanted);
        }
        if store
            .pending_lists
            .borrow()
            .iter()
            .all(|it| it == REFERENCES)
        {
            store.clear_pending(REFERENCES);
        }
        let any = !running.is_empty();
        tokio::select! {
            () = store.references_changed.notified() => {}
            _ = join_all(running.values_mut()), if any => {}
        }
    }
}

fn selects((namespace, name): &Selection, object: &ObjectName) -> bool {
    **namespace == *object.namespace && name.as_ref().is_none_or(|it| **it == *object.name)
}

/// Returns the watches that cover the referenced ConfigMaps.
fn selections(cluster: &Cluster, namespaces: &[String]) -> BTreeSet<Selection> {
    let mut names = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (namespace, name) in references(cluster) {
        // Both become part of a URL, and no object has an invalid name.
        let is_valid = is_dns_label(namespace) && is_subdomain(name);
        if is_valid && (namespaces.is_empty() || namespaces.iter().any(|it| it == namespace)) {
            names.entry(namespace).or_default().insert(name);
        }
    }
    let mut all = BTreeSet::new();
    for (namespace, names) in names {
        if names.len() > MAX_WATCHES {
            all.insert((namespace.to_owned(), None));
        } else {
            let names = names.into_iter();
            all.extend(names.map(|name| (namespace.to_owned(), Some(name.to_owned()))));
        }
    }
    all
}

/// Returns the namespace and the name of each reference to a ConfigMap.
fn references(cluster: &Cluster) -> Vec<(&str, &str)> {
    let (api, mut all) = (&cluster.web.gateways, Vec::new());
    for (name, policy) in &api.policies {
        let references = policy.spec.validation.ca_certificate_refs.iter();
        let references = references.filter(|it| it.kind == "ConfigMap");
        all.extend(references.map(|it| (&*name.namespace, &*it.name)));
    }
    for (name, gateway) in &api.gateways {
        let Some(tls) = gateway
            .spec
            .tls
            .as_ref()
            .and_then(|it| it.frontend.as_ref())
        else {
            continue;
        };
        let configs = tls.per_port.iter().map(|it| &it.tls).chain([&tls.default]);
        let validations = configs.filter_map(|it| it.validation.as_ref());
        let references = validations.flat_map(|it| &it.ca_certificate_refs);
        let references =
            references.filter(|it| it.kind.as_deref().is_none_or(|it| it == "ConfigMap"));
        all.extend(references.map(|it| {
            (
                it.namespace.as_deref().unwrap_or(&name.namespace),
                &*it.name,
            )
        }));
    }
    all
}
