//! Warnings about network policies that this node would not enforce, and about manifest files.

use std::path::Path;
use std::sync::Arc;

use viaduct_config::{Config, KubernetesConfig};
use viaduct_kubernetes::{
    ApiServerConfig, ClusterState, DesiredStatus, ObjectSource, WatchOptions, is_warning_effect,
    list_policies, policy_warnings, watch,
};
use viaduct_model::{Cluster, NotEnforced};

use super::{datapath_annotation, memif_annotation};
use crate::process::runtime;

/// Returns warnings about the network policies that this node would not enforce. The cluster's
/// policies are read only if enforcement is disabled.
///
/// # Errors
/// When a thread cannot be started.
pub(crate) fn unenforced_policies(config: &Config) -> anyhow::Result<Vec<String>> {
    let (false, Some(source)) = (config.policies, &config.kubernetes) else {
        return Ok(Vec::new());
    };
    let off = NotEnforced::turned_off();
    let summary = format!(
        "network policies are not enforced: {}. To fix it: {}",
        off.cause, off.fix
    );
    let (cluster, mut problems) = match source {
        KubernetesConfig::Manifests(directory) => {
            let state = read(config, directory)?;
            (
                Cluster::clone(&state.cluster),
                state.object_problems.to_vec(),
            )
        }
        KubernetesConfig::Servers {
            urls, kubeconfig, ..
        } => {
            let servers = ApiServerConfig {
                urls: urls.clone(),
                kubeconfig: kubeconfig.clone(),
            };
            match runtime()?.block_on(list_policies(&servers)) {
                Ok(cluster) => (cluster, Vec::new()),
                Err(why) => return Ok(vec![format!("{summary}. They cannot be listed: {why}")]),
            }
        }
    };
    // Files may also have policies that are refused, or of an unsupported kind.
    problems.retain(|it| it.effect == NotEnforced::EFFECT);
    problems.extend(cluster.policy_problems(false));
    Ok(policy_warnings(&problems))
}

/// Returns a warning for each NetworkPolicy and Service in the manifest files that exceeds a size
/// limit, and for each skipped file, quoted `targetPort` and ignored Pod annotation.
///
/// # Errors
/// When a thread cannot be started.
pub(crate) fn manifest_warnings(config: &Config) -> anyhow::Result<Vec<String>> {
    let Some(KubernetesConfig::Manifests(directory)) = &config.kubernetes else {
        return Ok(Vec::new());
    };
    let state = read(config, directory)?;
    let cluster = &state.cluster;
    let ignored = (state.object_problems.iter())
        .filter(|it| is_warning_effect(&it.effect) && it.effect != NotEnforced::EFFECT);
    let policies = cluster.refused_policies().filter(|_| config.policies);
    let services = cluster
        .refused_services()
        .filter(|_| config.watches_services());
    let pods = (cluster.pods.iter())
        .filter(|(_, pod)| datapath_annotation::is_annotated(config, pod))
        .filter_map(|(name, pod)| datapath_annotation::problem(config, name, pod, None));
    let pods = pods.chain(cluster.pods.iter().filter_map(|(name, pod)| {
        let refusal = memif_annotation::check(config, name, pod)?.err()?;
        Some(refusal.of_pod(name, Some(&**pod)))
    }));
    let problems = policies.chain(services).chain(pods).chain(ignored.cloned());
    Ok(problems
        .map(|it| format!("{it}. To fix it: {}", it.fix))
        .collect())
}

/// Reads the Kubernetes objects from a directory of manifest files. No cache is used, so nothing is
/// written to disk.
fn read(config: &Config, directory: &Path) -> anyhow::Result<ClusterState> {
    let options = WatchOptions {
        node: config.node.name.clone(),
        source: ObjectSource::Manifests(directory.to_owned().into()),
        services: config.watches_services(),
        policies: false,
        cilium_policies: config.cilium_policies,
        web: None,
        counters: Arc::default(),
        all_pods: false,
    };
    let (_, own) = tokio::sync::watch::channel(DesiredStatus::default());
    Ok(watch(options, own)?.borrow().clone())
}
