//! The addresses and credentials of a cluster's API servers.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, header};
use kube::Config;
use kube::config::{InClusterError, KubeConfigOptions, Kubeconfig, KubeconfigError};
use rand::seq::SliceRandom;

use super::failover::{ApiEndpoint, ServerPool};

/// The timeout for connecting to a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The read timeout. It exceeds the time for which a reflector lets a watch be idle.
const READ_TIMEOUT: Duration = Duration::from_secs(90);
/// The `User-Agent` of all requests, which audit logs and API server metrics show.
const USER_AGENT: &str = concat!("viaduct/", env!("CARGO_PKG_VERSION"));
/// The in-cluster DNS name, which is in every API server's certificate.
const IN_CLUSTER_NAME: &str = "kubernetes.default.svc";
/// Where a pod may have the kubelet's kubeconfig. Its server URL works without a Service proxy.
const KUBELET_KUBECONFIG: &str = "/run/kubelet.conf";

/// The addresses and credentials of the API servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApiServerConfig {
    /// The servers' URLs. If empty, the kubeconfig or the pod's environment supplies the server.
    pub urls: Vec<String>,
    /// The kubeconfig with the credentials. `None` selects the pod's service account.
    pub kubeconfig: Option<PathBuf>,
}

/// An error from building the API clients.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiServerConfigError {
    #[error("cannot use {0}: {1}")]
    Kubeconfig(PathBuf, #[source] KubeconfigError),
    #[error(
        "found neither a kubeconfig nor a pod's service account ({0}): set `kubeconfig` in \
         [kubernetes], or KUBECONFIG"
    )]
    Account(#[from] InClusterError),
    #[error("{0:?} is not a valid API server URL")]
    Url(String),
    #[error("cannot create a client for {0}: {1}")]
    Client(String, #[source] kube::Error),
}

impl ApiServerConfig {
    /// Builds a failover pool of the API servers. `hosts` are the known endpoints of the
    /// `kubernetes` Service. This function must be called in a Tokio runtime.
    pub(crate) async fn build_pool(
        &self,
        hosts: &[SocketAddr],
    ) -> Result<Arc<ServerPool>, ApiServerConfigError> {
        Ok(ServerPool::new(self.endpoints(hosts).await?))
    }

    /// Returns whether the only configured API server is the `kubernetes` Service, whose address
    /// comes from the pod's environment variables.
    pub(crate) fn is_in_cluster(&self) -> bool {
        self.urls.is_empty() && self.kubeconfig.is_none()
    }

    /// Builds a client for each server. Must be called in a Tokio runtime.
    pub(crate) async fn endpoints(
        &self,
        hosts: &[SocketAddr],
    ) -> Result<Vec<ApiEndpoint>, ApiServerConfigError> {
        let mut base = self.base_config().await?;
        base.connect_timeout = Some(CONNECT_TIMEOUT);
        base.read_timeout = Some(READ_TIMEOUT);
        base.reset_reader_on_write = true;
        (base.headers).push((header::USER_AGENT, HeaderValue::from_static(USER_AGENT)));
        // Callers retry with their own backoff.
        base.default_retry = false;
        let mut configs = Vec::new();
        for url in &self.urls {
            let mut config = base.clone();
            config.cluster_url = url
                .parse()
                .map_err(|_| ApiServerConfigError::Url(url.clone()))?;
            configs.push(config);
        }
        if configs.is_empty() {
            let mut urls = Vec::new();
            if self.is_in_cluster() {
                urls.extend(hosts.iter().map(|host| format!("https://{host}")));
                // All nodes see the same endpoints, so shuffle them to spread the load.
                urls.shuffle(&mut rand::rng());
                urls.extend(kubelet_server(Path::new(KUBELET_KUBECONFIG)));
            }
            for url in urls {
                let mut config = base.clone();
                config.cluster_url = url.parse().map_err(|_| ApiServerConfigError::Url(url))?;
                config.tls_server_name = Some(IN_CLUSTER_NAME.to_owned());
                configs.push(config);
            }
            configs.push(base);
        }
        let servers = configs.into_iter().map(|config| {
            let url = config.cluster_url.to_string();
            ApiEndpoint::new(config).map_err(|error| ApiServerConfigError::Client(url, error))
        });
        servers.collect()
    }

    /// Loads the credentials, and the default server that is used when `urls` is empty.
    async fn base_config(&self) -> Result<Config, ApiServerConfigError> {
        if let Some(file) = &self.kubeconfig {
            return from_file(file)
                .await
                .map_err(|error| ApiServerConfigError::Kubeconfig(file.clone(), error));
        }
        if self.urls.is_empty() {
            return Ok(Config::incluster()?);
        }
        let mut config = Config::incluster_dns()?;
        config.tls_server_name = Some(IN_CLUSTER_NAME.to_owned());
        Ok(config)
    }
}

/// Returns the server URL in the kubelet's kubeconfig, if `file` exists. The kubelet's credentials
/// are not used. Only HTTPS is accepted, because the service account's token is sent to the URL.
fn kubelet_server(file: &Path) -> Option<String> {
    if !file.exists() {
        return None;
    }
    let clusters = Kubeconfig::read_from(file).map(|it| it.clusters);
    let servers = clusters.into_iter().flatten();
    let mut servers = servers.filter_map(|it| it.cluster?.server);
    let url = servers.find(|it| it.starts_with("https://") && it.parse::<http::Uri>().is_ok());
    if url.is_none() {
        let file = file.display();
        tracing::warn!("ignoring {file}: it is not a readable kubeconfig with an HTTPS server");
    }
    url
}

async fn from_file(file: &Path) -> Result<Config, KubeconfigError> {
    let kubeconfig = Kubeconfig::read_from(file)?;
    Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await
}
