//! Connects the proxy to its Kubernetes watch, its control socket and its metrics.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::future::pending;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use http::StatusCode;
use prometheus_client::encoding::prometheus_text;
use tokio::sync::watch;
use viaduct_api::change::ErrorReply;
use viaduct_api::ingress::{
    IngressProblems, IngressRequest, IngressRoutes, SOCKET_DIRECTORY, UrlExplanation,
};
use viaduct_api::socket::{ControlReply, ControlRequest, ControlSocket};
use viaduct_config::{Config, IngressConfig, KubernetesConfig, RuntimeConfig};
use viaduct_ingress::{IngressProxy, ProxyOptions};
use viaduct_kubernetes::{ApiServerConfig, ClusterState, DesiredStatus, ObjectSource, WebScope};
use viaduct_model::{INGRESS_SERVICE, ObjectName};
use viaduct_process::access::{Access, certificate_directory, token_problem, wrong_token};
use viaduct_process::http::{HttpServer, text_response};
use viaduct_process::rlimits;
use viaduct_process::signals::ShutdownSignals;

/// The TCP port for the proxy's metrics, which is the status page's port plus one. The metrics port
/// is bound on the addresses in the `[metrics]` configuration section.
const METRICS_PORT: u16 = 7953;
/// The counterpart of the default runtime directory that survives a reboot.
const STATE_DIRECTORY: &str = "/var/lib/viaduct";

/// Serves requests until SIGTERM or SIGINT.
///
/// # Errors
/// Fails if the configuration lacks `[ingress]` or `[kubernetes]`, or if the proxy cannot start,
/// for example because a port is in use.
pub(crate) fn run(config: &Config) -> anyhow::Result<()> {
    let ingress_config = config.ingress.as_ref();
    let ingress_config = ingress_config.context("the configuration has no [ingress]")?;
    let source = config.kubernetes.as_ref();
    let source = source.context("[ingress] needs [kubernetes]")?;
    // Each request needs two sockets, so raise the file descriptor limit.
    rlimits::raise();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start threads")?;
    // The proxy publishes nothing about the Node. The agent does that.
    let (own, own_rx) = watch::channel(DesiredStatus::default());
    let cluster = viaduct_kubernetes::watch(
        viaduct_kubernetes::WatchOptions {
            node: config.node.name.clone(),
            source: origin(config, source),
            services: true,
            policies: false,
            web: Some(WebScope {
                namespaces: ingress_config.namespaces.clone(),
                gateways: ingress_config.gateway_api,
            }),
            counters: Arc::default(),
            peer_votes: watch::Sender::default(),
            // An EndpointSlice must not route to another namespace's pod.
            all_pods: true,
            apis: Vec::new(),
        },
        own_rx,
    )?;
    let ingress = Arc::new(IngressProxy::new(proxy_options(config, ingress_config))?);
    let socket = socket_path(config)?;
    runtime.block_on(serve(config, ingress, (cluster, own), socket))
}

/// Returns the source of the Kubernetes objects.
fn origin(config: &Config, source: &KubernetesConfig) -> ObjectSource {
    match source {
        KubernetesConfig::Manifests(path) => {
            let file = format!("{}.refused-objects", config.node.name);
            ObjectSource::Manifests(viaduct_kubernetes::ManifestDirectory {
                path: path.clone(),
                service_prefixes: config.service_prefixes.clone(),
                cache: None,
                refusals: Some(owners_directory(config).join(file)),
            })
        }
        KubernetesConfig::Servers {
            urls, kubeconfig, ..
        } => ObjectSource::Servers {
            servers: ApiServerConfig {
                urls: urls.clone(),
                kubeconfig: kubeconfig.clone(),
            },
            // The cache file belongs to the agent and holds no Ingresses.
            cache_file: None,
        },
    }
}

/// Returns the name of the Service in front of all proxy pods.
fn service() -> ObjectName {
    let [namespace, name] = INGRESS_SERVICE.map(Into::into);
    ObjectName { namespace, name }
}

fn proxy_options(config: &Config, ingress_config: &IngressConfig) -> ProxyOptions {
    let pods = config.networks.iter().flat_map(|it| &it.cluster_prefixes);
    ProxyOptions {
        service: service(),
        node: config.node.name.clone(),
        http: ingress_config.http,
        https: ingress_config.https,
        redirect: ingress_config.redirect,
        trusted: ingress_config.trusted_proxies.clone(),
        proxy_protocol_sources: ingress_config.proxy_protocol.clone(),
        forwarded: ingress_config.forwarded,
        connections: ingress_config
            .max_connections
            .try_into()
            .unwrap_or(usize::MAX),
        client_timeout: ingress_config.client_timeout,
        log: ingress_config.access_log,
        behavior: (*ingress_config.behavior).clone(),
        cluster_prefixes: pods.chain(&config.service_prefixes).copied().collect(),
        serves_external_ips: config.external_ips || !config.services,
        spool_directory: match &config.kubernetes {
            Some(KubernetesConfig::Servers { state, .. }) => state.clone(),
            _ => "/var/tmp".into(),
        },
        owners_file: matches!(config.kubernetes, Some(KubernetesConfig::Manifests(_)))
            .then(|| owners_directory(config).join(format!("{}.owners", config.node.name))),
    }
}

/// Returns the directory for the owners of hosts and ports. A proxy with a runtime directory of its
/// own writes nothing outside that.
fn owners_directory(config: &Config) -> PathBuf {
    if config.runtime.directory == RuntimeConfig::default().directory {
        let directory = Path::new(STATE_DIRECTORY).join(SOCKET_DIRECTORY);
        match fs::create_dir_all(&directory) {
            Ok(()) => return directory,
            Err(error) => tracing::warn!(
                "cannot create {}, so a reboot gives hosts to the oldest objects: {error}",
                directory.display()
            ),
        }
    }
    config.runtime.directory.join(SOCKET_DIRECTORY)
}

fn socket_path(config: &Config) -> anyhow::Result<PathBuf> {
    let socket_dir = config.runtime.directory.join(SOCKET_DIRECTORY);
    fs::create_dir_all(&socket_dir)
        .with_context(|| format!("cannot create directory {}", socket_dir.display()))?;
    Ok(socket_dir.join(format!("{}.sock", config.node.name)))
}

async fn serve(
    config: &Config,
    ingress: Arc<IngressProxy>,
    (cluster, own): (watch::Receiver<ClusterState>, watch::Sender<DesiredStatus>),
    socket: PathBuf,
) -> anyhow::Result<()> {
    let mut stop = ShutdownSignals::install()?;
    let mut commands = ControlSocket::bind(&socket)?;
    let _metrics = metrics(config, &ingress);
    let (shown, state) = (Arc::clone(&ingress), cluster.clone());
    let control = commands.serve(move |request: ControlRequest| {
        let reply = handle_request(&request.line, &shown, &state)
            .unwrap_or_else(|error| ControlReply::one(&ErrorReply { error }));
        async move { reply }
    });
    let end = async { stop.wait().await };
    let served = tokio::select! {
        served = ingress.serve(cluster, end) => served,
        never = control => match never {},
        never = publish_statuses(&ingress, &own) => match never {},
    };
    // Without the socket file, clients see that the proxy is not running.
    let _ = fs::remove_file(&socket);
    Ok(served?)
}

/// Passes the statuses and the Kubernetes Events to the API client whenever the proxy's
/// `pending_writes` channel is notified. The channel is notified for every new routing table, even
/// if only the reported problems have changed.
async fn publish_statuses(
    ingress: &IngressProxy,
    own: &watch::Sender<DesiredStatus>,
) -> Infallible {
    let mut writes = ingress.pending_writes();
    loop {
        let gateways = writes.borrow_and_update().clone();
        let troubles = ingress.problem_events();
        own.send_if_modified(|own| {
            let changed = own.gateways != gateways || own.problems != troubles;
            (own.gateways, own.problems) = (gateways, troubles);
            changed
        });
        if writes.changed().await.is_err() {
            pending::<()>().await;
        }
    }
}

/// Returns the reply to a request line from the control socket, or an error message for the user.
fn handle_request(
    line: &str,
    ingress: &IngressProxy,
    cluster: &watch::Receiver<ClusterState>,
) -> Result<ControlReply, String> {
    Ok(match line.parse::<IngressRequest>()? {
        IngressRequest::Routes => {
            let state = cluster.borrow().clone();
            let of_objects = state.object_problems.iter().map(ToString::to_string);
            ControlReply::one(&IngressRoutes {
                routes: ingress.routes(),
                problems: ingress.problems(),
                source_problems: state.problems.iter().cloned().chain(of_objects).collect(),
            })
        }
        IngressRequest::Problems => ControlReply::one(&IngressProblems {
            problems: ingress.problems(),
        }),
        IngressRequest::Explain(request) => ControlReply::one(&UrlExplanation {
            outcomes: ingress.explain(&request)?,
        }),
    })
}

/// Starts the proxy's metrics servers. They listen on the same IP addresses as the agent's metrics
/// servers, but on the proxy's own port. A failure is logged and does not stop the proxy.
fn metrics(config: &Config, ingress: &Arc<IngressProxy>) -> Vec<HttpServer> {
    let Some(config) = &config.metrics else {
        return Vec::new();
    };
    if let Some(problem) = token_problem(config) {
        tracing::warn!("{problem}");
    }
    let addresses = config.listen.iter();
    // The agent may listen on several ports of one address.
    let addresses: BTreeSet<_> = addresses
        .map(|it| SocketAddr::new(it.ip(), METRICS_PORT))
        .collect();
    let servers = addresses.into_iter().filter_map(|at| {
        let certificates = certificate_directory(config);
        let (config, ingress) = (config.clone(), Arc::clone(ingress));
        let started = HttpServer::start(at, certificates, move |request| {
            let answered = match request.uri().path() {
                "/metrics" => {
                    let access = Access::by_address_or_token(&request, &config);
                    access.map_or_else(wrong_token, |access| {
                        let mut all = String::new();
                        // Writing into a String does not fail.
                        let _ = prometheus_text::encode(&mut all, &ingress.metrics(access));
                        text_response(StatusCode::OK, prometheus_text::CONTENT_TYPE, all)
                    })
                }
                "/healthz" => text_response(StatusCode::OK, "text/plain", "ok\n".to_owned()),
                _ => text_response(StatusCode::NOT_FOUND, "text/plain", String::new()),
            };
            std::future::ready(answered)
        });
        let failed = |error| tracing::warn!("cannot serve metrics on {at}: {error:#}");
        started.map_err(failed).ok()
    });
    servers.collect()
}
