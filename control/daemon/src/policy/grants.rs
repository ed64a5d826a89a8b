//! Finds the Pod objects that `[[source_grants]]` select. Other nodes are assumed to have this
//! node's grants.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_config::Config;
use viaduct_model::{Cluster, GrantedPod, ObjectName, Pod, in_namespace};

/// Returns one entry for each grant and each running pod that it selects.
pub(crate) fn granted_pods(config: &Config, cluster: &Cluster) -> Arc<[GrantedPod]> {
    let mut all = Vec::new();
    for grant in &config.source_grants {
        let mut selected: Vec<(&ObjectName, &Arc<Pod>)> = Vec::new();
        let patterns = grant.pods.iter().filter_map(|it| it.split_once('/'));
        let namespaces: BTreeSet<&str> = patterns.map(|it| it.0).collect();
        for namespace in namespaces {
            selected.extend(in_namespace(&cluster.pods, namespace).filter(|(name, _)| {
                // `labelled_pods` tells namesakes apart by a suffix.
                let name = name.name.split('@').next().unwrap_or_default();
                grant.selects(Some(namespace), name)
            }));
        }
        let local = config.pods.iter().filter(|it| it.network == 0);
        let by_interface_name = local.filter(|it| grant.selects(None, &it.name));
        let addresses: BTreeSet<&IpAddr> = by_interface_name.flat_map(|it| &it.addresses).collect();
        if !addresses.is_empty() {
            let has_address = |pod: &Pod| pod.addresses.iter().any(|it| addresses.contains(it));
            selected.extend(cluster.pods.iter().filter(|(_, pod)| has_address(pod)));
        }
        selected.retain(|(_, pod)| !pod.host_network && !pod.addresses.is_empty());
        all.extend(selected.into_iter().map(|(name, pod)| GrantedPod {
            name: name.clone(),
            pod: Arc::clone(pod),
            prefixes: grant.prefixes.clone(),
        }));
    }
    all.into()
}
