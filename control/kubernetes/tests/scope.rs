//! Tests which policies and namespaces a process watches, and how it handles missing RBAC
//! permissions.

mod server;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use server::{Fault, PODS, RecordedRequest, WatchingAgent};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};
use viaduct_kubernetes::{
    ClusterState, DesiredStatus, ObjectSource, OptionalApi, PolicyUse, WatchOptions, WatchScope,
    WebScope, watch,
};

const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies";
const BETA: &str = "/apis/policy.networking.k8s.io/v1beta1/clusternetworkpolicies";
const ALPHA: &str = "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies";
const ADMIN: &str = "/apis/policy.networking.k8s.io/v1alpha1/adminnetworkpolicies";
const BASELINE: &str = "/apis/policy.networking.k8s.io/v1alpha1/baselineadminnetworkpolicies";
const MINUTE: Duration = Duration::from_secs(60);

async fn start(policies: PolicyUse, state: ClusterState) -> WatchingAgent {
    let scope = WatchScope {
        policies,
        ..WatchScope::default()
    };
    WatchingAgent::with_scope(&json!({}), scope, state).await
}

/// Refuses the requests whose path contains `part`.
fn refuse(part: &'static str, code: u16) -> impl FnMut(&RecordedRequest) -> Option<Fault> + Send {
    move |request| {
        request
            .path
            .contains(part)
            .then_some(Fault::Status(code, ""))
    }
}

/// Waits until `done` returns `true` for the agent's cluster state, for up to an hour of virtual
/// time.
async fn wait_for(daemon: &WatchingAgent, done: impl Fn(&ClusterState) -> bool) {
    let until = Instant::now() + MINUTE * 60;
    while !done(&daemon.state.borrow()) {
        assert!(Instant::now() < until, "{:?}", daemon.state.borrow());
        sleep(Duration::from_millis(100)).await;
    }
}

fn cluster_policy(rule: &Value) -> Value {
    json!({ "spec": {
        "tier": "Admin", "priority": 1, "subject": { "namespaces": {} }, "ingress": [rule],
    } })
}

fn problems(state: &ClusterState, enforced: bool) -> Vec<String> {
    let problems = state.cluster.policy_problems(enforced);
    problems.iter().map(|it| it.object.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_cluster_network_policy_is_watched_once_in_whichever_version_is_served() {
    let test = async {
        let daemon = start(PolicyUse::Enforce, ClusterState::default()).await;
        let deny = cluster_policy(&json!({ "action": "Deny", "from": [{ "namespaces": {} }] }));
        let put = |paths: &[&str], name: &str| {
            for path in paths {
                daemon
                    .server
                    .change(|store| store.put(path, name, deny.clone()));
            }
        };
        daemon.server.inject_faults(refuse(BETA, 404));
        put(&[ALPHA, BETA], "first");
        wait_for(&daemon, |state| state.synced).await;
        assert_eq!(daemon.state.borrow().cluster.cluster_policies.len(), 1);

        // The CRD is upgraded. The policy stays in force throughout.
        daemon.server.inject_faults(refuse(ALPHA, 404));
        put(&[BETA], "second");
        wait_for(&daemon, |state| {
            assert!(state.cluster.cluster_policies.contains_key("first"));
            state.cluster.cluster_policies.len() == 2
        })
        .await;

        let both_served = Instant::now();
        daemon.server.clear_faults();
        sleep(MINUTE * 2).await;
        let requests = daemon.server.requests_since(both_served);
        assert!(requests.iter().all(|it| it.path != ALPHA));

        daemon
            .server
            .inject_faults(refuse("/clusternetworkpolicies", 404));
        wait_for(&daemon, |state| state.cluster.cluster_policies.is_empty()).await;
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn unsupported_kinds_and_fields_are_problems() {
    let test = async {
        let daemon = start(PolicyUse::Enforce, ClusterState::default()).await;
        let rule = json!({
            "action": "Accept", "from": [{ "namespaces": {} }],
            "ports": [{ "portNumber": { "protocol": "TCP", "port": 80 } }],
        });
        daemon.server.change(|store| {
            store.put(ADMIN, "closed", json!({ "metadata": { "uid": "1" } }));
            store.put(BASELINE, "default", json!({}));
            store.put(BETA, "web", cluster_policy(&rule));
            let shop = json!({ "metadata": { "namespace": "shop" } });
            store.put(
                "/apis/cilium.io/v2/ciliumnetworkpolicies",
                "l7",
                shop.clone(),
            );
            store.put(
                "/apis/crd.projectcalico.org/v1/networkpolicies",
                "calico",
                shop,
            );
        });
        let expected = [
            "AdminNetworkPolicy closed",
            "BaselineAdminNetworkPolicy default",
            "CiliumNetworkPolicy shop/l7",
            "NetworkPolicy shop/calico",
            "ClusterNetworkPolicy web",
        ];
        wait_for(&daemon, |state| problems(state, true) == expected).await;
        let cluster = Arc::clone(&daemon.state.borrow().cluster);
        let all = cluster.policy_problems(true);
        assert_eq!(all[0].object.uid.as_deref(), Some("1"));
        assert_eq!(all[4].field, "spec.ingress[0]");
        let ports = &cluster.cluster_policies["web"].ingress[0].about.ports;
        assert_eq!(*ports, Some(Vec::new()), "the rule accepts no port");
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn policies_that_are_off_are_reported_and_need_no_permission() {
    let test = async {
        let daemon = start(PolicyUse::Report, ClusterState::default()).await;
        daemon.server.inject_faults(refuse("networkpolicies", 403));
        wait_for(&daemon, |state| state.synced).await;
        sleep(MINUTE).await;
        let state = daemon.state.borrow().clone();
        assert!(
            state.problems.iter().all(|it| !it.contains("policies")),
            "{state:?}"
        );

        daemon
            .server
            .inject_faults(refuse("adminnetworkpolicies", 403));
        let policy = json!({ "metadata": { "uid": "7" } });
        daemon
            .server
            .change(|store| store.put(POLICIES, "unenforced", policy.clone()));
        wait_for(&daemon, |state| {
            problems(state, false) == ["NetworkPolicy default/unenforced"]
                && state.problems.is_empty()
                && state.stale_since.is_none()
        })
        .await;
        let reported = daemon.state.borrow().cluster.policy_problems(false);
        assert_eq!(reported[0].object.uid.as_deref(), Some("7"));
        sleep(MINUTE * 6).await;
        let cache = daemon.cache();
        assert!(
            cache.contains("\"At\"") && !cache.contains("unenforced"),
            "{cache}"
        );
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn a_cache_without_remote_pods_gets_no_policies_before_the_pods_are_listed() {
    let test = async {
        let cached = ClusterState {
            synced: true,
            ..ClusterState::default()
        };
        let daemon = start(PolicyUse::Enforce, cached).await;
        daemon.server.inject_faults(refuse(PODS, 503));
        daemon
            .server
            .change(|store| store.put(POLICIES, "closed", json!({})));
        sleep(MINUTE * 2).await;
        assert!(daemon.state.borrow().cluster.policies.is_empty());
        daemon.server.clear_faults();
        wait_for(&daemon, |state| state.cluster.policies.len() == 1).await;
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn a_start_from_a_cache_reports_policies_that_it_cannot_list() {
    let reported = |state: &ClusterState| {
        let mut problems = state.problems.iter();
        problems.any(|it| it.contains("no NetworkPolicy is enforced"))
    };
    for (path, code) in [(POLICIES, 403), (POLICIES, 503), (PODS, 503)] {
        let test = async {
            let cached = ClusterState {
                synced: true,
                ..ClusterState::default()
            };
            let daemon = start(PolicyUse::Enforce, cached).await;
            daemon.server.inject_faults(refuse(path, code));
            wait_for(&daemon, reported).await;
            daemon.server.clear_faults();
            wait_for(&daemon, |state| state.problems.is_empty()).await;

            // After one successful list, an empty set of policies is authoritative.
            sleep(MINUTE * 6).await;
            daemon.server.inject_faults(refuse(path, code));
            wait_for(&daemon, |state| !state.problems.is_empty()).await;
            assert!(!reported(&daemon.state.borrow()));
        };
        LocalSet::new().run_until(test).await;
    }
}

fn web_scope(namespaces: &[&str], gateways: bool) -> WebScope {
    WebScope {
        namespaces: namespaces.iter().map(ToString::to_string).collect(),
        gateways,
    }
}

#[tokio::test(start_paused = true)]
async fn an_ingress_without_the_gateway_api_reads_only_backend_tls_policies() {
    let test = async {
        let scope = WatchScope {
            web: Some(web_scope(&[], false)),
            ..WatchScope::default()
        };
        let began = Instant::now();
        let daemon = WatchingAgent::with_scope(&json!({}), scope, ClusterState::default()).await;
        wait_for(&daemon, |state| state.synced).await;
        let requests = daemon.server.requests_since(began);
        let kinds = requests.iter().filter(|it| it.path.contains("/gateway."));
        let kinds: BTreeSet<_> = kinds.filter_map(|it| it.path.rsplit('/').next()).collect();
        assert_eq!(kinds, ["backendtlspolicies"].into());
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn an_ingress_reads_only_its_namespaces_and_survives_a_forbidden_one() {
    let test = async {
        let scope = WatchScope {
            web: Some(web_scope(&["bank", "blog", "shop"], true)),
            ..WatchScope::default()
        };
        let began = Instant::now();
        let daemon = WatchingAgent::with_scope(&json!({}), scope, ClusterState::default()).await;
        daemon
            .server
            .inject_faults(refuse("/namespaces/bank/secrets", 403));
        for namespace in ["blog", "other", "shop"] {
            let path = format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/ingresses");
            let ingress = json!({ "metadata": { "namespace": namespace } });
            daemon
                .server
                .change(|store| store.put(&path, "web", ingress));
        }
        wait_for(&daemon, |state| {
            let names = state.cluster.web.ingresses.keys().map(ToString::to_string);
            let reported = state.problems.iter().any(|it| it.contains("RoleBinding"));
            state.synced && reported && names.eq(["blog/web", "shop/web"])
        })
        .await;
        let requests = daemon.server.requests_since(began);
        let reads = |path: &str| requests.iter().any(|it| it.path == path);
        assert!(reads("/api/v1/namespaces/shop/secrets") && !reads("/api/v1/secrets"));
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn an_ingress_reads_only_the_referenced_config_maps() {
    const TLS_POLICIES: &str = "/apis/gateway.networking.k8s.io/v1/backendtlspolicies";
    const GATEWAYS: &str = "/apis/gateway.networking.k8s.io/v1/gateways";
    let test = async {
        let scope = WatchScope {
            web: Some(web_scope(&[], true)),
            ..WatchScope::default()
        };
        let began = Instant::now();
        let daemon = WatchingAgent::with_scope(&json!({}), scope, ClusterState::default()).await;
        let shop = json!({ "namespace": "shop" });
        let references = |names: &[&str]| {
            let all = names
                .iter()
                .map(|it| json!({ "kind": "ConfigMap", "name": it }));
            json!({ "validation": { "caCertificateRefs": all.collect::<Vec<_>>() } })
        };
        daemon.server.change(|store| {
            for name in ["backend", "client", "unused"] {
                let object = json!({ "metadata": shop, "data": { "ca.crt": name } });
                store.put("/api/v1/namespaces/shop/configmaps", name, object);
            }
            let spec = references(&["backend", "a,metadata.name!=b"]);
            store.put(
                TLS_POLICIES,
                "tls",
                json!({ "metadata": shop, "spec": spec }),
            );
        });
        let held = |state: &ClusterState| {
            let names = state
                .cluster
                .web
                .authorities
                .keys()
                .map(|it| it.name.to_string());
            names.collect::<Vec<_>>()
        };
        wait_for(&daemon, |state| state.synced).await;
        assert_eq!(held(&daemon.state.borrow()), ["backend"]);
        daemon.server.change(|store| {
            store.delete(TLS_POLICIES, "tls");
            let spec = json!({ "tls": { "frontend": { "default": references(&["client"]) } } });
            store.put(GATEWAYS, "edge", json!({ "metadata": shop, "spec": spec }));
        });
        wait_for(&daemon, |state| held(state) == ["client"]).await;
        let requests = daemon.server.requests_since(began);
        let requests = requests
            .iter()
            .filter(|it| it.path.ends_with("/configmaps"));
        let selectors: BTreeSet<_> = requests.map(|it| it.query_param("fieldSelector")).collect();
        let expected = ["metadata.name%3Dbackend", "metadata.name%3Dclient"];
        assert_eq!(selectors, expected.map(Some).into());
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn absent_crds_share_one_poll_and_are_noticed_within_30_seconds() {
    const GROUP: &str = "/apis/policy.networking.k8s.io";
    let test = async {
        let daemon = start(PolicyUse::Enforce, ClusterState::default()).await;
        daemon
            .server
            .inject_faults(|request| match &request.path[..] {
                "/apis" => Some(Fault::Body(json!({ "groups": [] }))),
                path => path.starts_with(GROUP).then_some(Fault::Status(404, "")),
            });
        sleep(MINUTE).await;
        let began = Instant::now();
        sleep(MINUTE * 10).await;
        let requests = daemon.server.requests_since(began);
        let polls: Vec<_> = requests.iter().filter(|it| it.is_list()).collect();
        assert!(
            polls.iter().all(|it| it.path == "/apis") && polls.len() <= 24,
            "{polls:?}"
        );

        let installed = Instant::now();
        daemon
            .server
            .inject_faults(|request| match request.path.strip_prefix(GROUP) {
                None if request.path == "/apis" => {
                    let version = json!({ "groupVersion": "policy.networking.k8s.io/v1alpha2" });
                    Some(Fault::Body(
                        json!({ "groups": [{ "versions": [version] }] }),
                    ))
                }
                Some("/v1alpha2") => Some(Fault::Body(
                    json!({ "resources": [{ "name": "clusternetworkpolicies" }] }),
                )),
                other => other
                    .filter(|_| request.path != ALPHA)
                    .map(|_| Fault::Status(404, "")),
            });
        let deny = cluster_policy(&json!({ "action": "Deny", "from": [{ "namespaces": {} }] }));
        daemon
            .server
            .change(|store| store.put(ALPHA, "first", deny));
        wait_for(&daemon, |state| state.cluster.cluster_policies.len() == 1).await;
        assert!(
            installed.elapsed() < MINUTE / 2,
            "{:?}",
            installed.elapsed()
        );
    };
    LocalSet::new().run_until(test).await;
}

#[test]
fn an_ingress_ignores_manifests_outside_its_scope() {
    let directory = tempfile::tempdir().expect("a directory");
    let ingresses = ["other", "shop"].map(|namespace| {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: Ingress\n\
             metadata: {{name: web, namespace: {namespace}}}\nspec: {{}}\n---\n"
        )
    });
    let route = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\n\
                 metadata: {name: web, namespace: shop}\nspec: {}\n";
    std::fs::write(
        directory.path().join("web.yaml"),
        ingresses.concat() + route,
    )
    .expect("written");
    for gateways in [true, false] {
        let options = WatchOptions {
            node: "a".to_owned(),
            source: ObjectSource::Manifests(directory.path().to_owned().into()),
            services: true,
            policies: false,
            web: Some(web_scope(&["shop"], gateways)),
            counters: Arc::default(),
            peer_votes: tokio::sync::watch::Sender::default(),
            all_pods: false,
            apis: Vec::new(),
        };
        let (_, own) = tokio::sync::watch::channel(DesiredStatus::default());
        let state = watch(options, own).expect("a thread").borrow().clone();
        let names = state.cluster.web.ingresses.keys().map(ToString::to_string);
        assert_eq!(names.collect::<Vec<_>>(), ["shop/web"]);
        assert_eq!(state.cluster.web.gateways.http.len(), usize::from(gateways));
    }
}

#[tokio::test(start_paused = true)]
async fn ciliums_kinds_are_awaited_and_may_come_and_go() {
    const CILIUM: &str = "/apis/cilium.io/v2/ciliumnetworkpolicies";
    const GROUPS: &str = "/apis/cilium.io/v2alpha1/ciliumcidrgroups";
    let test = async {
        let scope = WatchScope {
            policies: PolicyUse::Enforce,
            services: true,
            apis: vec![OptionalApi::CiliumPolicies],
            ..WatchScope::default()
        };
        for has_cache in [false, true] {
            let cached = ClusterState {
                synced: has_cache,
                ..ClusterState::default()
            };
            let daemon = WatchingAgent::with_scope(&json!({}), scope.clone(), cached).await;
            daemon.server.inject_faults(refuse("ciliumcidrgroups", 403));
            daemon.server.change(|store| {
                let spec = json!({ "endpointSelector": {}, "egress": [{}] });
                store.put(CILIUM, "good", json!({ "spec": spec }));
                store.put(
                    CILIUM,
                    "odd",
                    json!({ "metadata": { "labels": 7 }, "specs": 7 }),
                );
                store.put(GROUPS, "lan", json!({ "spec": { "externalCIDRs": [] } }));
            });
            sleep(MINUTE).await;
            let state = daemon.state.borrow().clone();
            assert_eq!((state.synced, state.cluster.policy_count()), (has_cache, 0));

            for (absent, count) in [("v2/ciliumcidr", 3), ("cilium", 0), ("v2/ciliumcidr", 3)] {
                daemon.server.inject_faults(refuse(absent, 404));
                wait_for(&daemon, |it| {
                    it.synced
                        && it.cluster.policy_count() + it.cluster.cilium.cidr_groups.len() == count
                })
                .await;
            }
            let state = daemon.state.borrow();
            assert_eq!(problems(&state, true), ["CiliumNetworkPolicy default/odd"]);
            assert!(
                state
                    .cluster
                    .cilium
                    .policies()
                    .all(|it| it.1.specs[0].egress.isolates)
            );
        }
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn policies_watch_only_the_dns_namespace_and_need_no_permission_for_it() {
    let test = async {
        let began = Instant::now();
        let daemon = start(PolicyUse::Enforce, ClusterState::default()).await;
        let paths = [
            "/api/v1/services",
            "/apis/discovery.k8s.io/v1/endpointslices",
        ];
        daemon.server.inject_faults(move |it: &RecordedRequest| {
            paths.contains(&&*it.path).then_some(Fault::Status(403, ""))
        });
        let object = json!({ "metadata": { "namespace": "kube-system" } });
        for path in paths {
            daemon
                .server
                .change(|store| store.put(path, "kube-dns", object.clone()));
        }
        wait_for(&daemon, |state| state.synced).await;
        sleep(MINUTE).await;
        let state = daemon.state.borrow().clone();
        assert_eq!((state.problems, state.stale_since), (Vec::new(), None));
        daemon.server.clear_faults();
        wait_for(&daemon, |it| {
            it.cluster.services.len() + it.cluster.slices.len() == 2
        })
        .await;
        sleep(MINUTE).await;
        for it in daemon.server.requests_since(began) {
            assert_eq!(it.query.contains("kube-system"), paths.contains(&&*it.path));
        }
    };
    LocalSet::new().run_until(test).await;
}
