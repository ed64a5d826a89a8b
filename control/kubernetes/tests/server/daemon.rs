//! A test agent that watches a fake API server.

use std::sync::Arc;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::spawn_local;
use viaduct_kubernetes::{
    ApiAccess, ApiCounters, ClusterState, DesiredStatus, WatchScope, read_cluster_cache,
    watch_api_servers,
};

use super::FakeApiServer;

pub(crate) const NODE: &str = "node-a";

pub(crate) struct WatchingAgent {
    pub(crate) server: FakeApiServer,
    /// The status that the agent publishes about its node.
    pub(crate) own: watch::Sender<DesiredStatus>,
    /// The agent's view of the cluster.
    pub(crate) state: watch::Receiver<ClusterState>,
    /// The counters of the agent's API requests.
    pub(crate) contact: Arc<ApiCounters>,
    directory: TempDir,
}

impl WatchingAgent {
    /// Starts a fake API server and an agent. `user` is the kubeconfig's user entry. This function
    /// must be called in a tokio `LocalSet`.
    pub(crate) async fn start(user: &Value) -> Self {
        Self::with_services(user, false).await
    }

    /// Starts a fake API server and an agent, which also watches Services if `services` is set.
    pub(crate) async fn with_services(user: &Value, services: bool) -> Self {
        let scope = WatchScope {
            services,
            ..WatchScope::default()
        };
        Self::with_scope(user, scope, ClusterState::default()).await
    }

    /// Starts an agent that watches `scope`, with `cached` as its initial state.
    pub(crate) async fn with_scope(user: &Value, scope: WatchScope, cached: ClusterState) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        Self::spawn(FakeApiServer::start().await, directory, user, scope, cached)
    }

    /// Replaces the agent by one that starts from its cache file, after `edit` has changed the file.
    pub(crate) fn restart(self, edit: impl FnOnce(String) -> String) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("saved");
        std::fs::write(&file, edit(self.cache())).expect("written");
        let cached = ClusterState {
            cluster: Arc::new(read_cluster_cache(&file).expect("a cache").0),
            synced: true,
            ..ClusterState::default()
        };
        Self::spawn(
            self.server,
            directory,
            &json!({}),
            WatchScope::default(),
            cached,
        )
    }

    fn spawn(
        server: FakeApiServer,
        directory: TempDir,
        user: &Value,
        scope: WatchScope,
        cached: ClusterState,
    ) -> Self {
        let servers = server.servers(directory.path(), user);
        let (own, own_receiver) = watch::channel(DesiredStatus::default());
        let (sender, state) = watch::channel(cached);
        let file = directory.path().join("saved");
        let contact = Arc::<ApiCounters>::default();
        let counters = Arc::clone(&contact);
        spawn_local(watch_api_servers(
            ApiAccess { servers, counters },
            NODE.to_owned(),
            scope,
            Some(file),
            own_receiver,
            sender,
        ));
        Self {
            server,
            own,
            state,
            contact,
            directory,
        }
    }

    /// Returns the contents of the agent's cache file.
    pub(crate) fn cache(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("saved")).expect("a cache file")
    }
}
