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
/// The maximum number of ConfigMaps that get their own watch, each with its own connection. Beyond
/// it, all ConfigMaps are watched.
const MAX_WATCHES: usize = 64;

/// A namespace, and the name of one ConfigMap or `None` for all. The empty namespace stands for all.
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
                    let path = ConfigMapObject::url_path(
                        &(),
                        Some(&**namespace).filter(|it| !it.is_empty()),
                    );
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
    (namespace.is_empty() || **namespace == *object.namespace)
        && name.as_ref().is_none_or(|it| **it == *object.name)
}

/// Returns the watches that cover the referenced ConfigMaps.
fn selections(cluster: &Cluster, namespaces: &[String]) -> BTreeSet<Selection> {
    // Both become part of a URL, and no object has an invalid name.
    let valid = references(cluster).into_iter().filter(|(namespace, name)| {
        let is_served = namespaces.is_empty() || namespaces.iter().any(|it| it == namespace);
        is_served && is_dns_label(namespace) && is_subdomain(name)
    });
    let named = valid.map(|(namespace, name)| (namespace.to_owned(), Some(name.to_owned())));
    let named: BTreeSet<_> = named.collect();
    if named.len() <= MAX_WATCHES {
        named
    } else if namespaces.is_empty() {
        [(String::new(), None)].into()
    } else {
        named.into_iter().map(|(it, _)| (it, None)).collect()
    }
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
