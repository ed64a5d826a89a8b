//! Watches the API servers or a manifest directory on a dedicated thread, so that a burst of
//! updates does not block the control thread.

mod api_server;
mod cache;
pub(crate) mod cluster_cidrs;
mod config_maps;
mod discovery;
mod manifest_admission;
mod reflector;
mod scope;
mod server_discovery;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::sync::watch;
use viaduct_model::{Admission, intern};

pub use self::api_server::{ApiAccess, watch_api_servers};
pub use self::cache::{CacheFile as ClusterCacheFile, read as read_cluster_cache};
use self::manifest_admission::ManifestAdmission;
pub(crate) use self::reflector::Watchable;
pub use self::scope::{PolicyUse, WatchScope, WebScope};
use crate::client::counters::ApiCounters;
use crate::client::servers::ApiServerConfig;
use crate::manifests::{ManifestConsumer, ManifestDirectory, Manifests};
use crate::optional_api::OptionalApi;
use crate::refusals::RefusalVotes;
use crate::state::ClusterState;
use crate::status::desired::DesiredStatus;

/// The interval at which a manifest directory is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The options of a watch: where to read the cluster's objects from, and which objects to watch.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    /// This node's name.
    pub node: String,
    /// The source of the objects.
    pub source: ObjectSource,
    /// Whether to watch Services and `EndpointSlice`s.
    pub services: bool,
    /// Whether to watch the Pods of all nodes, even without policies.
    pub all_pods: bool,
    /// Whether network policies are enforced, which requires watching the Pods of all nodes.
    pub policies: bool,
    /// The optional APIs that are enforced.
    pub apis: Vec<OptionalApi>,
    /// The objects that the ingress proxy watches, or `None` in any other process.
    pub web: Option<WebScope>,
    /// The counters to update for API requests.
    pub counters: Arc<ApiCounters>,
    /// With manifests, the votes of this node's gossip peers, once they are known.
    pub peer_votes: watch::Sender<Option<RefusalVotes>>,
}

/// The source of a cluster's objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectSource {
    /// A directory of YAML files.
    Manifests(ManifestDirectory),
    /// The cluster's API servers.
    Servers {
        /// The servers' addresses and credentials.
        servers: ApiServerConfig,
        /// The path of the cache file, or `None` for no cache. Ingresses and certificates are never
        /// cached.
        cache_file: Option<PathBuf>,
    },
}

/// An error from starting a watch.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// The watch thread or its runtime could not be created.
    #[error("cannot start the thread that watches Kubernetes objects")]
    Thread(#[source] io::Error),
}

/// Starts a thread that watches the cluster's objects until every receiver is dropped. If the
/// objects come from API servers, the thread also writes the statuses and Events in `desired`.
/// Manifest files or an on-disk cache are loaded before this function returns.
///
/// # Errors
/// Fails if the thread or its runtime cannot be created.
pub fn watch(
    options: WatchOptions,
    desired: watch::Receiver<DesiredStatus>,
) -> Result<watch::Receiver<ClusterState>, WatchError> {
    let thread = thread::Builder::new().name("kubernetes".to_owned());
    let (sender, receiver) = watch::channel(ClusterState::default());
    let (node, apis) = (options.node, options.apis);
    let scope = WatchScope {
        services: options.services || !apis.is_empty(),
        apis: apis.clone(),
        all_pods: options.all_pods,
        policies: match (options.policies, options.web.is_some()) {
            (true, _) => PolicyUse::Enforce,
            (false, false) => PolicyUse::Report,
            // The agent reports them, not the ingress.
            (false, true) => PolicyUse::Ignore,
        },
        web: options.web,
    };
    let started = match options.source {
        ObjectSource::Manifests(directory) => {
            let mut admission = ManifestAdmission::new(node.clone(), &directory);
            let purpose = ManifestConsumer {
                node,
                services: options.services,
                policies: options.policies,
                apis,
            };
            let mut manifests = Manifests::open(directory, purpose);
            sender.send_replace(manifest_state(&mut manifests, &mut admission, &scope, None));
            let peers = options.peer_votes;
            thread.spawn(move || poll_manifests(manifests, admission, &scope, &peers, &sender))
        }
        ObjectSource::Servers {
            servers,
            cache_file: saved,
        } => {
            if let Some((mut cluster, at)) = saved.as_deref().and_then(cache::read) {
                OptionalApi::remove_others(&apis, &mut cluster);
                // Another version, with other limits, may have written the cache.
                Admission::default().apply(&mut cluster);
                sender.send_replace(ClusterState {
                    synced: (apis.iter())
                        .all(|api| api.watched_flag(&mut cluster).is_none_or(|it| *it)),
                    cluster: Arc::new(cluster),
                    stale_since: Some(at),
                    ..ClusterState::default()
                });
            }
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            let runtime = runtime.map_err(WatchError::Thread)?;
            let access = ApiAccess {
                servers,
                counters: options.counters,
            };
            thread.spawn(move || {
                runtime.block_on(watch_api_servers(
                    access, node, scope, saved, desired, sender,
                ));
            })
        }
    };
    intern::clear_pool();
    started.map_err(WatchError::Thread)?;
    Ok(receiver)
}

fn poll_manifests(
    mut manifests: Manifests,
    mut admission: ManifestAdmission,
    scope: &WatchScope,
    peer_votes: &watch::Sender<Option<RefusalVotes>>,
    sender: &watch::Sender<ClusterState>,
) {
    manifests.save();
    let mut peers = None;
    while !sender.is_closed() {
        thread::sleep(POLL_INTERVAL);
        let before = std::mem::replace(&mut peers, peer_votes.borrow().clone());
        let is_news = |votes| before.is_none() || !admission.agrees_with(votes);
        if manifests.poll() || peers != before && peers.as_ref().is_some_and(is_news) {
            let new = manifest_state(&mut manifests, &mut admission, scope, peers.as_ref());
            // The next agent must not start from an older state than this one applies.
            manifests.save();
            sender.send_if_modified(|known| {
                let changed = *known != new;
                *known = new;
                changed
            });
        } else {
            manifests.retry_save();
        }
    }
}

fn manifest_state(
    manifests: &mut Manifests,
    admission: &mut ManifestAdmission,
    scope: &WatchScope,
    peers: Option<&RefusalVotes>,
) -> ClusterState {
    let mut state = manifests.state();
    if let Some(web) = &scope.web {
        web.restrict(&mut state.cluster);
        // The agent reports the policies. The proxy reads them as if they were turned off.
        let others = state.object_problems.iter().filter(|it| {
            !it.object.kind.ends_with("NetworkPolicy") && !it.object.kind.starts_with("Cilium")
        });
        state.object_problems = others.cloned().collect();
    }
    admission.apply(&mut state, peers);
    state
}
