//! `viaduct check --kubernetes`: checks that a cluster meets Viaduct's requirements.

use std::path::PathBuf;

use anyhow::{Context, bail};
use viaduct_api::finding::Finding;
use viaduct_config::{Config, KubernetesConfig};
use viaduct_kubernetes::{ApiServerConfig, ClusterCheckReport, ClusterExpectations};

use crate::cni_install::CniInstaller;
use crate::features;
use crate::process::runtime;

/// The path of the service account token inside a pod.
const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

/// Checks the cluster and this host's CNI configuration directory. Returns the findings and a
/// one-line summary of the cluster.
///
/// # Errors
/// If the configuration has no API server or no network.
pub fn check_cluster(config: &Config) -> anyhow::Result<(Vec<Finding>, String)> {
    let file = config.file.display();
    let (urls, kubeconfig, flannel) = match &config.kubernetes {
        Some(KubernetesConfig::Servers {
            urls,
            kubeconfig,
            flannel,
            state: _,
        }) => (urls.clone(), kubeconfig.clone(), *flannel),
        Some(KubernetesConfig::Manifests(_)) => {
            bail!("{file}: [kubernetes] has `manifests`, so there is no API server to query")
        }
        None => bail!("{file}: there is no [kubernetes] section to locate the cluster"),
    };
    let servers = ApiServerConfig {
        urls,
        kubeconfig: kubeconfig.or_else(default_kubeconfig),
    };
    let network = config
        .networks
        .first()
        .context("no network is configured")?;
    let expected = ClusterExpectations {
        node: config.node.name.clone(),
        cluster_prefixes: network.cluster_prefixes.clone(),
        flannel,
        services: config.watches_services(),
        load_balancer: config.load_balancer.is_some(),
        policies: config.policies,
        apis: features::needs(config).apis,
    };
    let ClusterCheckReport {
        mut findings,
        servers,
        nodes,
    } = runtime()?.block_on(viaduct_kubernetes::check_cluster(&servers, &expected));
    let others = CniInstaller::default().conflict_warnings();
    findings.extend(others.into_iter().map(Finding::warning));
    let about = format!("{nodes} nodes; API servers: {}", servers.join(", "));
    Ok((findings, about))
}

/// Returns the kubeconfig that kubectl would use. Returns `None` in a pod with a service account.
pub fn default_kubeconfig() -> Option<PathBuf> {
    if PathBuf::from(TOKEN_PATH).exists() {
        return None;
    }
    let named = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let usual = home.map(|home| home.join(".kube/config"));
    // `KUBECONFIG` may list several files. Use the first that exists.
    let mut files = std::env::split_paths(&named).chain(usual);
    files.find(|file| file.is_file())
}
