//! Fills in the default network's `cluster_prefixes` from the cluster, if the configuration omits
//! them. The result is cached, so that the agent also starts while the API servers are down.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use viaduct_cni::startup::StartupNote;
use viaduct_config::{Config, KubernetesConfig};
use viaduct_kubernetes::{ApiServerConfig, ClusterState};
use viaduct_mounts::state_files;

/// How long startup waits for an API server before it uses the cached CIDRs.
const TIMEOUT_WITH_CACHE: Duration = Duration::from_secs(3);
/// The timeout of one attempt if there are no cached CIDRs.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns `config` with the discovered cluster CIDRs, or else with the cached ones. Without a
/// cache, waits until an API server responds. `pod_cidrs` are this node's podCIDRs, if known.
///
/// # Errors
/// If nothing is cached, and the cluster publishes no CIDRs or they conflict with `config`.
pub(super) async fn complete(
    config: &Config,
    pod_cidrs: &[IpNet],
    states: &watch::Receiver<ClusterState>,
    note: &StartupNote,
) -> anyhow::Result<Config> {
    let (servers, file) = locate(config).context("`cluster_prefixes` is missing")?;
    let cached = read_cache(&file).and_then(|it| apply(config, it, pod_cidrs).ok());
    let limit = cached.as_ref().map_or(TIMEOUT, |_| TIMEOUT_WITH_CACHE);
    let mut last_logged = String::new();
    let failure = loop {
        let known = states.borrow().cluster.clone();
        let error = match timeout(limit, servers.discover_cluster_cidrs(&known)).await {
            Ok(Ok(found)) => {
                let (prefixes, source) = (&found.prefixes, found.source);
                match apply(config, prefixes.clone(), pod_cidrs) {
                    Ok(whole) => {
                        tracing::info!(?prefixes, source, "discovered the cluster CIDR");
                        write_cache(&file, prefixes);
                        return Ok(whole);
                    }
                    Err(error) => {
                        break error.context(format!(
                            "cannot use the cluster CIDR {prefixes:?} from {source} as \
                             `cluster_prefixes`"
                        ));
                    }
                }
            }
            Ok(Err(error)) if error.is_transient() => anyhow!(error),
            Ok(Err(error)) => break anyhow!(error),
            Err(_) => anyhow!("no API server reported the cluster CIDR within {limit:?}"),
        };
        if cached.is_some() {
            break error;
        }
        if error.to_string() != last_logged {
            last_logged = error.to_string();
            tracing::warn!("{error}; retrying");
            note.set(&format!(
                "{error}; set `cluster_prefixes` in [[networks]] (chart value clusterCIDRs), or \
                 `servers` in [kubernetes] (chart value apiServers)"
            ));
        }
        sleep(RETRY_INTERVAL).await;
    };
    let Some(whole) = cached else {
        return Err(failure);
    };
    let file = file.display();
    tracing::warn!("{failure:#}; using the cluster CIDR that is cached in {file}");
    Ok(whole)
}

/// Returns `config` with the cached cluster CIDRs, or `None` if there are no usable ones.
pub(super) fn complete_from_cache(config: &Config) -> Option<Config> {
    apply(config, read_cache(&locate(config)?.1)?, &[]).ok()
}

/// Returns the API servers and the path of the cache file.
fn locate(config: &Config) -> Option<(ApiServerConfig, PathBuf)> {
    let Some(KubernetesConfig::Servers {
        urls,
        kubeconfig,
        state,
        flannel: _,
    }) = &config.kubernetes
    else {
        return None;
    };
    let servers = ApiServerConfig {
        urls: urls.clone(),
        kubeconfig: kubeconfig.clone(),
    };
    Some((servers, state.join(format!("{}.cidrs", config.node.name))))
}

/// Sets the prefixes, and validates them as if the configuration file contained them.
fn apply(config: &Config, prefixes: Vec<IpNet>, pod_cidrs: &[IpNet]) -> anyhow::Result<Config> {
    let mut whole = config.clone();
    if let Some(network) = whole.networks.first_mut() {
        network.cluster_prefixes = prefixes;
    }
    whole.reread()?;
    whole.clone().with_pod_prefixes(pod_cidrs)?;
    Ok(whole)
}

fn read_cache(file: &Path) -> Option<Vec<IpNet>> {
    let prefixes: Vec<IpNet> = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
    (!prefixes.is_empty()).then_some(prefixes)
}

fn write_cache(file: &Path, prefixes: &[IpNet]) {
    let text = format!("{}\n", serde_json::json!(prefixes));
    if let Err(error) = state_files::store(file, text.as_bytes(), 0o644) {
        let file = file.display();
        tracing::warn!("cannot write {file}: {error}; the next start needs an API server");
    }
}
