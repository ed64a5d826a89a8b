//! Discovers the API servers' own addresses from the endpoints of the `kubernetes` Service. A node
//! that has only the in-cluster configuration needs these addresses, because the Service's
//! ClusterIP works only while a service proxy is running.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kube::api::ListParams;
use tokio::time::sleep;
use viaduct_ir::Protocol;
use viaduct_model::{Cluster, DNS_SERVICE, ObjectName};

use super::reflector::ReflectorFactory;
use crate::client::failover::ServerPool;
use crate::client::health::ApiHealth;
use crate::client::servers::ApiServerConfig;
use crate::decode::SliceObject;
use crate::store::ObjectStore;

/// The name and the namespace of the API servers' Service.
const SERVICE: &str = "kubernetes";
const NAMESPACE: &str = "default";
/// The interval at which the endpoints are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the ready endpoints of the `kubernetes` Service, sorted.
pub(crate) fn hosts(cluster: &Cluster) -> Vec<SocketAddr> {
    let slices = cluster.slices.iter();
    let slices =
        slices.filter(|(name, slice)| &*name.namespace == NAMESPACE && &*slice.service == SERVICE);
    let mut hosts = Vec::new();
    for (_, slice) in slices {
        if let Some(port) = slice.ports.iter().find(|it| it.protocol == Protocol::Tcp) {
            let ready = slice.endpoints.iter().filter(|it| it.ready);
            hosts.extend(ready.map(|it| SocketAddr::new(it.address, port.port)));
        }
    }
    hosts.sort_unstable();
    hosts
}

/// Keeps the API server addresses in `pools` in sync with the endpoints of the `kubernetes`
/// Service. Set `services` if the process already watches all `EndpointSlice`s, so that no
/// additional watch is started.
pub(crate) async fn discover(
    servers: &ApiServerConfig,
    pools: [&Arc<ServerPool>; 2],
    watcher: ReflectorFactory<'_>,
    services: bool,
) {
    if !servers.is_in_cluster() {
        return pending().await;
    }
    // If this watch is forbidden, the ClusterIP stays in use and no problem is reported.
    let health = Arc::new(ApiHealth::default());
    let client = pools[0].client(Arc::clone(&health));
    let watcher = ReflectorFactory {
        client: &client,
        health: &health,
        required: false,
        ..watcher
    };
    let selector = format!("metadata.name={SERVICE},metadata.namespace={NAMESPACE}");
    let selectors = ListParams::default().fields(&selector);
    // Policies have their own watch of the EndpointSlices of DNS.
    let owns = |it: &ObjectName| *it.namespace != *DNS_SERVICE[0];
    tokio::select! {
        () = watcher.selected::<SliceObject>("endpointslices", selectors, owns), if !services => {}
        () = update_pools(servers, pools, watcher.store) => {}
    }
}

async fn update_pools(
    servers: &ApiServerConfig,
    pools: [&Arc<ServerPool>; 2],
    store: &ObjectStore,
) {
    let mut current = store.with(hosts);
    loop {
        sleep(POLL_INTERVAL).await;
        let hosts = store.with(hosts);
        // Keep the previous endpoints while there are none: they may come back.
        if hosts == current || hosts.is_empty() {
            continue;
        }
        let all = (
            servers.endpoints(&hosts).await,
            servers.endpoints(&hosts).await,
        );
        let (Ok(first), Ok(second)) = all else {
            tracing::debug!(
                ?hosts,
                "cannot create clients for the API servers' own addresses"
            );
            continue;
        };
        pools[0].replace(first);
        pools[1].replace(second);
        tracing::info!(?hosts, "using the API servers' own addresses");
        current = hosts;
    }
}
