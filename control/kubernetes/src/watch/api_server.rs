//! Runs the reflectors and status writers against the API servers, and publishes the resulting
//! state. The last state stays in effect while no server responds.

use std::collections::BTreeSet;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kube::api::ListParams;
use kube::{Api, Resource};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use viaduct_model::{Admission, Cluster, DNS_SERVICE, NotEnforced, ObjectName, Problem, cilium};

use super::cache::{self, CacheFile};
use super::discovery::Discovery;
use super::reflector::ReflectorFactory;
use super::scope::{PolicyUse, WatchScope, WebScope};
use super::{config_maps, server_discovery};
use crate::client::clock::now;
use crate::client::counters::ApiCounters;
use crate::client::health::ApiHealth;
use crate::client::servers::ApiServerConfig;
use crate::decode::{
    AlphaCidrGroupObject, AlphaPolicyObject, BackendTlsPolicyObject, CidrGroupObject,
    CiliumPolicyObject, ClassObject, ClusterPolicyObject, ClusterwidePolicyObject,
    EgressPolicyObject, GatewayClassObject, GatewayObject, GrantObject, GrpcRouteObject,
    HttpRouteObject, IngressObject, ListenerSetObject, NamespaceObject, NodeObject, PodObject,
    PolicyObject, SECRET_SELECTOR, SecretObject, ServiceObject, SliceObject, TcpRouteObject,
    TlsRouteObject, UdpRouteObject, for_unsupported_kinds,
};
use crate::optional_api::OptionalApi;
use crate::state::ClusterState;
use crate::status::desired::{DesiredStatus, GatewayWriteTarget};
use crate::status::events::EventRecorder;
use crate::status::node_status::sync_node_status;
use crate::status::{gateway_status, lb_status};
use crate::store::ObjectStore;
use crate::versions::HeldVersions;

/// The minimum interval between two published cluster states. Changes within this interval are
/// published together.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The delay before publishing a change, so that related watch events are published together.
const DEBOUNCE: Duration = Duration::from_millis(3);
/// How long publishing waits for a newly referenced ConfigMap, so that a valid reference is not
/// rejected for a moment.
const CONFIG_MAP_WAIT: Duration = Duration::from_secs(1);
/// The delay before retrying after the credentials could not be loaded.
const CREDENTIALS_RETRY: Duration = Duration::from_secs(5);
/// The problem that a node reports if it started from a cache without network policies and cannot
/// list the policies from the API server.
const POLICIES_NOT_LISTED: &str = "no NetworkPolicy is enforced: the cache has none, and the policies, Pods \
    or Namespaces could not be listed since the start";

/// The state that outlives a reconnection to the API servers.
struct SessionState {
    servers: ApiServerConfig,
    store: ObjectStore,
    events: EventRecorder,
    counters: Arc<ApiCounters>,
}

/// The API servers that a watch connects to, and the counters of its requests.
#[derive(Debug)]
pub struct ApiAccess {
    /// The servers' addresses and credentials.
    pub servers: ApiServerConfig,
    /// The counters of the API requests.
    pub counters: Arc<ApiCounters>,
}

/// Lists and watches the cluster's objects until `state` has no receiver. This is the async form of
/// [`watch`](crate::watch()). The objects are cached in `file`. Initially, `state` can hold objects
/// that were loaded from that cache file.
pub async fn watch_api_servers(
    ApiAccess { servers, counters }: ApiAccess,
    node: String,
    scope: WatchScope,
    file: Option<PathBuf>,
    desired: watch::Receiver<DesiredStatus>,
    state: watch::Sender<ClusterState>,
) {
    let store = ObjectStore::default();
    let enforces = scope.policies == PolicyUse::Enforce;
    (store.cluster).replace(cacheable(&state.borrow().cluster, enforces));
    let restored = file.as_deref().and_then(cache::read_versions);
    if restored.is_some() || state.borrow().synced {
        (store.versions).replace(HeldVersions::restored(restored.unwrap_or_default()));
    }
    let shared = SessionState {
        servers,
        store,
        events: EventRecorder::default(),
        counters,
    };
    // Connections die with their source address, and detecting that takes a while. So reconnect as
    // soon as the node loses an address.
    while Box::pin(run_session(
        &shared,
        &node,
        &scope,
        file.as_deref(),
        &desired,
        &state,
    ))
    .await
    {
        tracing::info!("the node lost an address: reconnecting to the API servers");
    }
}

/// Waits until the node loses one of its addresses on the underlay network.
async fn address_lost(mut desired: watch::Receiver<DesiredStatus>) {
    let addresses = |own: &DesiredStatus| {
        own.vtep
            .as_ref()
            .map_or(Vec::new(), |it| it.addresses.clone())
    };
    let mut had = addresses(&desired.borrow_and_update());
    while desired.changed().await.is_ok() {
        let has = addresses(&desired.borrow_and_update());
        if had.iter().any(|it| !has.contains(it)) {
            return;
        }
        had = has;
    }
    pending::<()>().await;
}

/// Opens new connections to the API servers, and runs all reflectors and status writers on them.
/// Returns `true` if it stops because the node has lost an IP address, and `false` if it stops
/// because `state` has no receiver.
async fn run_session(
    shared: &SessionState,
    node: &str,
    scope: &WatchScope,
    file: Option<&Path>,
    desired: &watch::Receiver<DesiredStatus>,
    state: &watch::Sender<ClusterState>,
) -> bool {
    let (servers, store) = (&shared.servers, &shared.store);
    let health = Arc::new(ApiHealth::with_counters(&shared.counters));
    let pool = loop {
        let hosts = server_discovery::hosts(&state.borrow().cluster);
        match servers.build_pool(&hosts).await {
            Ok(turns) => break turns,
            Err(error) => {
                let problems = vec![error.to_string()];
                state.send_if_modified(|state| {
                    let changed = state.problems != problems;
                    state.problems = problems;
                    changed
                });
            }
        }
        tokio::select! {
            () = sleep(CREDENTIALS_RETRY) => {}
            () = state.closed() => return false,
        }
    };
    let client = pool.client(Arc::clone(&health));
    let enforces = scope.policies == PolicyUse::Enforce;
    store.pending_lists.take();
    // If discovery fails, the absent kinds are listed instead.
    let discovery = Discovery::new(pool.client(Arc::default()));
    let watcher = ReflectorFactory {
        client: &client,
        store,
        health: &health,
        discovery: &discovery,
        required: true,
    };
    let local_pods = format!("spec.nodeName={node}");
    let pods_of = (!enforces && !scope.all_pods).then_some(&local_pods[..]);
    let nodes = Api::<NodeObject>::all(client.clone());
    // A `Retry-After` on Event writes must not delay other requests.
    let event_pool = pool.fork();
    // Failures of requests that only feed a warning are not reported as problems.
    let unreported = Arc::<ApiHealth>::default();
    let optional = ReflectorFactory {
        client: &pool.client(Arc::clone(&unreported)),
        health: &unreported,
        required: false,
        ..watcher
    };
    let policies = Box::pin(watch_policies(
        if enforces { watcher } else { optional },
        scope.apis.contains(&OptionalApi::CiliumPolicies),
    ));
    let apis = join_all(scope.apis.iter().map(|it| watch_api(watcher, *it)));
    let has_egress = scope.apis.contains(&OptionalApi::EgressPolicies);
    let ignored_egress = Box::pin(watch_ignored_egress(optional));
    let dns = Box::pin(watch_dns_service(optional));
    let web = Box::pin(watch_web(watcher, scope.web.as_ref(), desired));
    let services = scope.services;
    tokio::select! {
        () = watcher.all::<NodeObject>(None) => {}
        () = watcher.all::<PodObject>(pods_of) => {}
        () = watcher.all::<NamespaceObject>(None) => {}
        () = watcher.all::<ServiceObject>(None), if services => {}
        () = watcher.all::<SliceObject>(None), if services => {}
        () = lb_status::run(&client, store, desired.clone()), if services => {}
        () = policies, if scope.policies != PolicyUse::Ignore => {}
        _ = apis, if !scope.apis.is_empty() => {}
        () = ignored_egress, if !has_egress && scope.policies != PolicyUse::Ignore => {}
        () = dns, if enforces && !services => {}
        () = web => {}
        () = address_lost(desired.clone()) => return true,
        () = shared.events.run(&event_pool, node, desired.clone()) => {}
        () = server_discovery::discover(servers, [&pool, &event_pool], watcher, services) => {}
        () = sync_node_status(&nodes, node, store, desired.clone()) => {}
        () = publish(store, &health, file, scope, state) => {}
        () = state.closed() => {}
    }
    false
}

/// Watches the resources of an optional API.
async fn watch_api(watcher: ReflectorFactory<'_>, api: OptionalApi) {
    match api {
        OptionalApi::CiliumPolicies => {
            tokio::join!(
                watcher.all::<CiliumPolicyObject>(None),
                watcher.all::<ClusterwidePolicyObject>(None),
                watcher.either::<CidrGroupObject, AlphaCidrGroupObject>(),
            );
        }
        OptionalApi::HostPolicies => pending().await,
        OptionalApi::EgressPolicies => watcher.all::<EgressPolicyObject>(None).await,
    }
}

/// Watches Kubernetes' network policies, and those of other APIs that are only reported.
async fn watch_policies(watcher: ReflectorFactory<'_>, enforces_cilium: bool) {
    let unsupported = ReflectorFactory {
        required: false,
        ..watcher
    };
    tokio::join!(
        watcher.all::<PolicyObject>(None),
        watcher.either::<ClusterPolicyObject, AlphaPolicyObject>(),
        join_all(for_unsupported_kinds!(Kind => async move {
            if !enforces_cilium || Kind::group(&()) != cilium::GROUP {
                unsupported.all::<Kind>(None).await;
            }
        })),
    );
}

/// Watches the egress policies while they are off, once discovery does not rule out their CRD.
async fn watch_ignored_egress(watcher: ReflectorFactory<'_>) {
    if !watcher.discovery.may_serve::<EgressPolicyObject>().await {
        watcher.discovery.wait_for::<EgressPolicyObject>().await;
    }
    watcher.all::<EgressPolicyObject>(None).await;
}

/// Removes the egress policies from `cluster`, and adds a problem for each to `state`.
fn ignore_egress(cluster: &mut Cluster, state: &mut ClusterState) {
    let NotEnforced { cause, fix } = NotEnforced::egress_turned_off();
    let policies = std::mem::take(&mut cluster.egress.policies);
    let ignored = (policies.iter())
        .map(|(name, it)| Problem::new(it.reference(name), "", &cause, NotEnforced::EFFECT, &fix));
    let others = state.object_problems.iter().cloned();
    state.object_problems = others.chain(ignored).collect();
}

/// Watches the Services and EndpointSlices in the namespace of the cluster's DNS, for the DNS proxy.
async fn watch_dns_service(watcher: ReflectorFactory<'_>) {
    let [namespace, _] = DNS_SERVICE;
    let service = ListParams::default().fields(&format!("metadata.namespace={namespace}"));
    let slices = service.clone();
    let owns = |it: &ObjectName| *it.namespace == *namespace;
    tokio::join!(
        watcher.selected::<ServiceObject>("services of DNS", service, |_| true),
        watcher.selected::<SliceObject>("endpointslices of DNS", slices, owns),
    );
}

const fn is_of_ingress(target: GatewayWriteTarget) -> bool {
    matches!(
        target,
        GatewayWriteTarget::Ingress | GatewayWriteTarget::IngressClass
    )
}

/// Watches the ingress proxy's objects, and writes their statuses. Does nothing without a `scope`.
async fn watch_web(
    watcher: ReflectorFactory<'_>,
    scope: Option<&WebScope>,
    desired: &watch::Receiver<DesiredStatus>,
) {
    let Some(scope) = scope else {
        return pending().await;
    };
    let (client, store, namespaces) = (watcher.client, watcher.store, &scope.namespaces[..]);
    let gateways = async {
        if scope.gateways {
            tokio::join!(
                watcher.all::<GatewayClassObject>(None),
                watcher.within::<GatewayObject>(namespaces, None),
                watcher.within::<HttpRouteObject>(namespaces, None),
                watcher.within::<GrpcRouteObject>(namespaces, None),
                watcher.within::<TlsRouteObject>(namespaces, None),
                watcher.within::<TcpRouteObject>(namespaces, None),
                watcher.within::<ListenerSetObject>(namespaces, None),
                watcher.within::<UdpRouteObject>(namespaces, None),
                watcher.within::<GrantObject>(namespaces, None),
                gateway_status::run(client, store, desired.clone(), |it| !is_of_ingress(it)),
            );
        }
    };
    tokio::join!(
        watcher.all::<ClassObject>(None),
        watcher.within::<IngressObject>(namespaces, None),
        watcher.within::<SecretObject>(namespaces, Some(SECRET_SELECTOR)),
        watcher.within::<BackendTlsPolicyObject>(namespaces, None),
        gateway_status::run(client, store, desired.clone(), is_of_ingress),
        gateways,
        config_maps::watch_referenced(watcher, namespaces),
    );
}

/// Returns the objects that are safe to cache for the agent's next start. If `enforces` is `false`,
/// network policies are left out, because the agent then does not watch the Pods that the policies
/// select.
fn cacheable(cluster: &Cluster, enforces: bool) -> Cluster {
    let mut cluster = cluster.clone();
    if !enforces {
        cluster.policies.clear();
        cluster.cluster_policies.clear();
    }
    cluster
}

/// Publishes each new cluster state. The state is written to the cache file first, so that a
/// restarted agent never starts from a state older than the one already applied.
async fn publish(
    store: &ObjectStore,
    health: &ApiHealth,
    file: Option<&Path>,
    scope: &WatchScope,
    state: &watch::Sender<ClusterState>,
) {
    let enforces = scope.policies == PolicyUse::Enforce;
    let mut cache = file.map(CacheFile::new);
    let mut admission = Admission::resume(Cluster::clone(&state.borrow().cluster));
    let mut counted_nodes = None;
    let mut followed = BTreeSet::new();
    let mut publish_at = Instant::now();
    let mut config_maps_due = None;
    loop {
        let sync_at = cache.as_ref().and_then(CacheFile::sync_at);
        tokio::select! {
            () = store.changed.notified() => {}
            () = health.changed.notified() => {}
            () = sleep_until(sync_at.unwrap_or(publish_at)), if sync_at.is_some() => {}
        }
        sleep_until(publish_at.max(Instant::now() + DEBOUNCE)).await;
        let deadline = *config_maps_due.get_or_insert(Instant::now() + CONFIG_MAP_WAIT);
        while store.awaits_config_maps() && Instant::now() < deadline {
            sleep(DEBOUNCE).await;
        }
        config_maps_due = config_maps_due.filter(|_| store.awaits_config_maps());
        publish_at = Instant::now() + BATCH_INTERVAL;
        let last = state.borrow().clone();
        let mut new = last.clone();
        let mut cluster = store.snapshot(&last.cluster);
        for api in &scope.apis {
            if let Some(is_watched) = api.watched_flag(&mut cluster) {
                *is_watched = true;
            }
        }
        if store.pending_lists.borrow().is_empty() && counted_nodes.as_ref() != Some(&cluster.nodes)
        {
            counted_nodes = Some(cluster.nodes.clone());
            let witnessed = cluster.witnessed_refusals();
            if witnessed != followed {
                admission.follow(&cluster, &witnessed);
                followed = witnessed;
            }
        }
        admission.apply(&mut cluster);
        new.problems = health.problems();
        new.object_problems = store.unreadable();
        if !scope.apis.contains(&OptionalApi::EgressPolicies) {
            ignore_egress(&mut cluster, &mut new);
        }
        // A cache that was written with policies off looks like that of a cluster without any.
        if enforces && last.synced && !new.problems.is_empty() && store.lacks_policies(&cluster) {
            new.problems.push(POLICIES_NOT_LISTED.to_owned());
        }
        new.stale_since = (!health.is_healthy()).then(|| last.stale_since.unwrap_or_else(now));
        if store.pending_lists.borrow().is_empty() {
            new.synced = true;
            store.versions.borrow_mut().mark_complete();
        }
        let changed = *last.cluster != cluster || new.synced != last.synced;
        if changed {
            new.cluster = Arc::new(cluster);
        }
        // The next agent would treat a partial state as complete, and miss policies.
        if let Some(saved) = cache.as_mut().filter(|_| new.synced) {
            let at = new.stale_since.unwrap_or_else(now);
            saved.versions = store.versions.borrow().cacheable();
            saved.update(&cacheable(&new.cluster, enforces), at, changed);
        }
        let other_problems =
            new.problems != last.problems || new.object_problems != last.object_problems;
        if changed || other_problems || new.stale_since != last.stale_since {
            state.send_replace(new);
        }
    }
}
