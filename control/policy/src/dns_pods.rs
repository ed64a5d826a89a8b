//! The cluster's DNS pods. A rule that selects them also matches the nodes' DNS servers.

use std::sync::Arc;

use viaduct_model::{Cluster, DNS_SERVICE, Labels, ObjectName, Pod, PodSubset, Selector};

/// The label of the DNS pods in every Kubernetes distribution.
const LABEL: (&str, &str) = ("k8s-app", "kube-dns");

/// The labels and ServiceAccounts of the DNS pods.
#[derive(Debug, Default)]
pub(crate) struct DnsPods {
    labelled: PodSubset,
    identities: Vec<Pod>,
}

impl DnsPods {
    /// Applies a snapshot. Returns whether a selector's result may have changed.
    pub(crate) fn update(&mut self, cluster: &Cluster) -> bool {
        if cluster.name_servers.is_empty() {
            return false;
        }
        let [namespace, name] = DNS_SERVICE.map(Arc::from);
        let service = cluster.services.get(&ObjectName { namespace, name });
        let usual = Labels::from([(LABEL.0.to_owned(), LABEL.1.to_owned())]);
        let mut selected = usual.clone();
        let selector = service.into_iter().flat_map(|it| &it.selector);
        selected.extend(selector.map(|it| (it.0.to_string(), it.1.to_string())));
        // These stand in for a CoreDNS that is scaled to zero.
        let assumed = [usual, selected].map(|it| (Arc::new(it), Some(Arc::from("coredns"))));
        let has_label = |pod: &Pod| pod.labels.get(LABEL.0).is_some_and(|it| it == LABEL.1);
        self.labelled.update(&cluster.pods, has_label);
        let pods = self
            .labelled
            .matching()
            .iter()
            .filter(|it| *it.0.namespace == *DNS_SERVICE[0]);
        let pods = pods.map(|(_, it)| (Arc::clone(&it.labels), it.service_account.clone()));
        let all = pods.chain(assumed).map(|(labels, service_account)| Pod {
            labels,
            service_account,
            ..Pod::default()
        });
        let mut all: Vec<_> = all.collect();
        all.dedup();
        std::mem::replace(&mut self.identities, all) != self.identities
    }

    pub(crate) fn any_matches(&self, cluster_name: Option<&str>, selector: &Selector) -> bool {
        self.identities
            .iter()
            .any(|it| it.matches_in(cluster_name, selector, false))
    }
}
