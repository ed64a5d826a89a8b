//! Tests the watcher against a failing API server. For every fault, the agent must keep its state,
//! report the fault, limit its request rate and converge afterwards. The tests use tokio's paused
//! clock, so hours pass instantly.

mod server;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use serde_json::json;
use server::{FakeApiServer, FakeObjectStore, Fault, NODES, PODS, RecordedRequest, WatchingAgent};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};
use viaduct_kubernetes::{ClusterState, WatchScope};

const MINUTE: Duration = Duration::from_secs(60);
/// The maximum number of API requests that the agent is allowed to send during an hour of failures.
/// The agent retries each of three resource kinds every 30 seconds, and jitter can shorten that
/// interval to 15 seconds.
const MAX_REQUESTS_PER_HOUR: usize = 3 * (3600 / 15 + 10);

/// The podCIDR of each node, by name.
type Nodes = BTreeMap<String, String>;

fn put(store: &mut FakeObjectStore, name: &str, prefix: &str) {
    let node = json!({ "spec": { "podCIDR": prefix, "podCIDRs": [prefix] } });
    store.put(NODES, name, node);
}

fn server_nodes(server: &FakeApiServer) -> Nodes {
    let all = server.change(|store| store.all(NODES));
    let text = |it: &serde_json::Value| it.as_str().expect("a text").to_owned();
    let all = all.iter();
    all.map(|node| {
        (
            text(&node["metadata"]["name"]),
            text(&node["spec"]["podCIDR"]),
        )
    })
    .collect()
}

fn agent_nodes(daemon: &WatchingAgent) -> Nodes {
    let state = daemon.state.borrow();
    let all = state.cluster.nodes.iter();
    all.map(|(name, node)| (name.clone(), node.prefixes[0].to_string()))
        .collect()
}

/// Starts an agent and waits until it has synced three nodes.
async fn started() -> WatchingAgent {
    let daemon = WatchingAgent::start(&json!({})).await;
    daemon.server.change(|store| {
        for (name, prefix) in [
            ("a", "10.244.1.0/24"),
            ("b", "10.244.2.0/24"),
            ("c", "10.244.3.0/24"),
        ] {
            put(store, name, prefix);
        }
    });
    wait_until_synced(&daemon).await;
    daemon
}

/// Waits until the agent's Nodes match those on the API server and the agent reports no problems.
async fn wait_until_synced(daemon: &WatchingAgent) {
    let until = Instant::now() + MINUTE * 5;
    loop {
        let is_healthy = {
            let state = daemon.state.borrow();
            state.synced && state.problems.is_empty() && state.stale_since.is_none()
        };
        let (server, known) = (server_nodes(&daemon.server), agent_nodes(daemon));
        if is_healthy && server == known {
            return;
        }
        let state = daemon.state.borrow().clone();
        assert!(Instant::now() < until, "{server:?}\n{known:?}\n{state:?}");
        sleep(Duration::from_secs(1)).await;
    }
}

/// Injects `fault` into the API server for an hour, during which Nodes are added, changed and
/// deleted. Asserts that the agent reports a problem that contains `words`. If `stays_synced` is
/// set, the agent is expected to see the changes to the Nodes despite the fault.
async fn fail_for_an_hour(
    fault: impl FnMut(&RecordedRequest) -> Option<Fault> + Send + 'static,
    words: &str,
    stays_synced: bool,
) {
    let daemon = started().await;
    let before = agent_nodes(&daemon);
    daemon.server.inject_faults(fault);
    // Let the watches close.
    sleep(Duration::from_secs(1)).await;
    daemon.server.change(|store| {
        store.delete(NODES, "a");
        put(store, "b", "10.244.7.0/24");
        put(store, "d", "10.244.4.0/24");
    });
    let began = Instant::now();
    let mut named = 0;
    for _ in 0..60 {
        sleep(MINUTE).await;
        if !stays_synced {
            assert_eq!(agent_nodes(&daemon), before, "{words}");
        }
        let state = daemon.state.borrow();
        let problems = state.problems.iter();
        named += usize::from(problems.filter(|it| it.contains(words)).count() > 0);
    }
    let problems = daemon.state.borrow().problems.clone();
    assert!(named >= 55, "{words}: {named} of 60 minutes; {problems:?}");
    if stays_synced {
        assert_eq!(
            agent_nodes(&daemon),
            server_nodes(&daemon.server),
            "{words}"
        );
    }
    let asked = daemon.server.requests_since(began).len();
    // An agent that stays in sync sends a list and a watch on each retry.
    let most = MAX_REQUESTS_PER_HOUR * (1 + usize::from(stays_synced));
    assert!((10..=most).contains(&asked), "{words}: {asked} requests");
    daemon.server.clear_faults();
    wait_until_synced(&daemon).await;
}

/// Runs a test that spawns tasks that are not `Send`.
async fn local(test: impl Future<Output = ()>) {
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn error_responses_leave_the_state_unchanged() {
    local(async {
        for (code, words) in [
            (500, "500 Internal Server Error"),
            (503, "503 Service Unavailable"),
            (401, "does not accept this node's token"),
            (403, "this node's ClusterRole lacks the permission"),
        ] {
            fail_for_an_hour(move |_| Some(Fault::Status(code, "")), words, false).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honoured() {
    local(async {
        let daemon = started().await;
        let rest = "Retry-After: 120\r\n";
        daemon
            .server
            .inject_faults(move |_| Some(Fault::Status(429, rest)));
        let began = Instant::now();
        sleep(MINUTE * 60).await;
        let asked = daemon.server.requests_since(began).len();
        // Allow one request in flight for each of the three kinds.
        assert!((30..=3 * 31).contains(&asked), "{asked} requests");
        let problems = daemon.state.borrow().problems.clone();
        assert!(
            problems.iter().all(|it| it.contains("429 Too Many")),
            "{problems:?}"
        );
        daemon.server.clear_faults();
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn hanging_server_leaves_the_state_unchanged() {
    local(async {
        fail_for_an_hour(|_| Some(Fault::Hang), "timed out", false).await;
        // The server hangs from the start.
        let daemon = WatchingAgent::start(&json!({})).await;
        daemon.server.inject_faults(|_| Some(Fault::Hang));
        sleep(MINUTE * 5).await;
        let problems = daemon.state.borrow().problems.clone();
        let named = problems.iter().any(|it| it.contains("is unreachable"));
        assert!(named && !daemon.state.borrow().synced, "{problems:?}");
        daemon.server.clear_faults();
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_watch_resumes_from_its_resource_version() {
    local(async {
        let of_nodes = |request: &RecordedRequest| request.path == NODES && request.is_watch();
        for (fault, words) in [
            (
                Fault::Truncate,
                "the watch of nodes is failing: the server closed the stream",
            ),
            (
                Fault::ErrorInWatch(500),
                "the watch of nodes is failing: it is 500",
            ),
            (Fault::Hang, "the watch of nodes is failing"),
        ] {
            let fault = move |request: &RecordedRequest| of_nodes(request).then(|| fault.clone());
            fail_for_an_hour(fault, words, false).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn expired_watch_triggers_a_relist() {
    local(async {
        // A watch can report 410 Gone as its HTTP status or as an event.
        for fault in [Fault::Status(410, ""), Fault::ErrorInWatch(410)] {
            let fault = move |request: &RecordedRequest| request.is_watch().then(|| fault.clone());
            fail_for_an_hour(fault, "the watch of nodes is failing: it is 410", true).await;
        }
        // A single compaction, as after a long disconnection.
        let daemon = started().await;
        daemon
            .server
            .inject_faults(|_| Some(Fault::Status(500, "")));
        daemon.server.change(|store| {
            store.delete(NODES, "a");
            put(store, "e", "10.244.5.0/24");
            store.compact();
        });
        sleep(MINUTE).await;
        daemon.server.clear_faults();
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_new_token_is_used_when_the_old_one_has_expired() {
    local(async {
        let folder = tempfile::tempdir().expect("a folder");
        let token = folder.path().join("token");
        fs::write(&token, "old").expect("written");
        let daemon = WatchingAgent::start(&json!({ "tokenFile": token })).await;
        let only = |token: &'static str| {
            move |request: &RecordedRequest| {
                (request.authorization != token).then_some(Fault::Status(401, ""))
            }
        };
        daemon.server.inject_faults(only("Bearer old"));
        daemon
            .server
            .change(|store| put(store, "a", "10.244.1.0/24"));
        wait_until_synced(&daemon).await;
        daemon.server.inject_faults(only("Bearer new"));
        sleep(Duration::from_secs(1)).await;
        daemon
            .server
            .change(|store| put(store, "b", "10.244.2.0/24"));
        sleep(MINUTE).await;
        assert_eq!(agent_nodes(&daemon).len(), 1);
        let problems = daemon.state.borrow().problems.clone();
        assert!(
            problems.iter().any(|it| it.contains("token")),
            "{problems:?}"
        );
        fs::write(&token, "new").expect("written");
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn paginated_list_restarts_when_its_token_expires() {
    local(async {
        // A cache without resourceVersions needs a consistent list.
        let cached = ClusterState {
            synced: true,
            ..ClusterState::default()
        };
        let daemon = WatchingAgent::with_scope(&json!({}), WatchScope::default(), cached).await;
        // Every `continue` token except the first is rejected as expired.
        let mut pages = 0;
        daemon.server.inject_faults(move |request| {
            let goes_on = request.is_list() && request.query_param("continue").is_some();
            pages += usize::from(goes_on);
            (goes_on && pages != 1).then_some(Fault::Status(410, ""))
        });
        daemon.server.change(|store| {
            for node in 0..1700 {
                put(
                    store,
                    &format!("node-{node}"),
                    &format!("10.{}.{}.0/24", node / 256, node % 256),
                );
            }
        });
        wait_until_synced(&daemon).await;
        assert_eq!(agent_nodes(&daemon).len(), 1700);
        let asked = daemon.server.requests_since(Instant::now() - MINUTE * 5);
        let lists = asked.iter().filter(|it| it.path == NODES && it.is_list());
        assert!((4..=8).contains(&lists.count()));
        daemon.server.clear_faults();
        daemon.server.change(FakeObjectStore::compact);
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn idle_watch_counts_as_healthy() {
    local(async {
        let daemon = started().await;
        (daemon.server).inject_faults(|request| request.is_watch().then_some(Fault::Truncate));
        sleep(MINUTE * 2).await;
        let named = || !daemon.state.borrow().problems.is_empty();
        assert!(named());
        daemon.server.clear_faults();
        // All three watches restart within one backoff. The first bookmark comes only a minute
        // later.
        sleep(MINUTE).await;
        assert!(!named(), "{:?}", daemon.state.borrow().problems);
        assert!(daemon.state.borrow().stale_since.is_none());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn bookmarks_are_optional() {
    local(async {
        let daemon = started().await;
        daemon.server.change(|store| store.omits_bookmarks = true);
        daemon.server.clear_faults();
        let began = Instant::now();
        for _ in 0..600 {
            sleep(Duration::from_secs(1)).await;
            let state = daemon.state.borrow();
            assert!(
                state.problems.is_empty() && state.stale_since.is_none(),
                "{state:?}"
            );
        }
        let requests = daemon.server.requests_since(began);
        let of_nodes = requests.iter().filter(|it| it.path == NODES);
        assert!(of_nodes.clone().all(RecordedRequest::is_watch) && of_nodes.count() < 12);
        // A connection that dies is still noticed.
        (daemon.server).inject_faults(|request| request.is_watch().then_some(Fault::Hang));
        sleep(MINUTE * 2).await;
        assert!(daemon.state.borrow().stale_since.is_some());
        daemon.server.clear_faults();
        wait_until_synced(&daemon).await;
    })
    .await;
}

/// Returns the `resourceVersion` of each list of Nodes since `since`.
fn listed_versions(daemon: &WatchingAgent, since: Instant) -> Vec<Option<String>> {
    let requests = daemon.server.requests_since(since);
    let lists = requests
        .iter()
        .filter(|it| it.path == NODES && it.is_list());
    lists
        .map(|it| it.query_param("resourceVersion").map(str::to_owned))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn lists_come_from_the_watch_cache_unless_it_lags() {
    local(async {
        let began = Instant::now();
        let mut daemon = started().await;
        assert_eq!(listed_versions(&daemon, began), [Some("0".to_owned())]);
        for request in daemon.server.requests_since(began) {
            assert_eq!(
                request.user_agent,
                concat!("viaduct/", env!("CARGO_PKG_VERSION"))
            );
            assert!(
                request.is_watch() || request.accept_encoding == "gzip",
                "{request:?}"
            );
        }
        let held = Some("3".to_owned());
        let stale = Fault::Body(json!({ "metadata": { "resourceVersion": "2" }, "items": [] }));
        let version_2 = |text: String| {
            let lines = text.lines().filter(|it| !it.contains("ResourceVersion"));
            (lines.collect::<Vec<_>>().join("\n") + "\n").replace("\"Version\":3", "\"Version\":2")
        };
        for (fault, is_version_2, expected) in [
            (None, false, vec![held.clone()]),
            (Some(stale.clone()), false, vec![held.clone(), None]),
            (
                Some(Fault::Status(504, "")),
                false,
                vec![held.clone(), None],
            ),
            (Some(stale), true, vec![None]),
        ] {
            sleep(MINUTE).await;
            let restarted = Instant::now();
            daemon = daemon.restart(|text| if is_version_2 { version_2(text) } else { text });
            daemon.server.inject_faults(move |it| {
                let is_cached = it.is_list() && it.query_param("resourceVersion").is_some();
                fault.clone().filter(|_| is_cached && it.path == NODES)
            });
            for _ in 0..1000 {
                sleep(Duration::from_millis(10)).await;
                assert_eq!(agent_nodes(&daemon).len(), 3);
            }
            wait_until_synced(&daemon).await;
            assert_eq!(listed_versions(&daemon, restarted), expected);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn bookmarks_avoid_relists() {
    local(async {
        let daemon = started().await;
        // Only pods change, so the Node watch receives only bookmarks.
        for _ in 0..10 {
            let pod = json!({ "spec": { "nodeName": "else" } });
            daemon.server.change(|store| store.put(PODS, "other", pod));
            sleep(MINUTE * 2).await;
        }
        daemon.server.change(FakeObjectStore::compact);
        let began = Instant::now();
        daemon.server.clear_faults();
        sleep(MINUTE * 10).await;
        let asked = daemon.server.requests_since(began);
        let mut nodes = asked.iter().filter(|it| it.path == NODES);
        assert!(nodes.all(RecordedRequest::is_watch), "{asked:?}");
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unknown_fields_are_ignored() {
    local(async {
        let daemon = started().await;
        daemon.server.change(|store| {
            let node = json!({
                "apiVersion": "v1", "kind": "Node", "new": [1, { "a": null }],
                "metadata": { "new": {}, "managedFields": [{ "manager": "x", "new": 7 }], "labels": null },
                "spec": { "podCIDR": "10.244.9.0/24", "new": { "podCIDR": 7 } },
                "status": { "new": "x", "addresses": [{ "type": "New", "address": "x", "new": 1 }], "conditions": null },
            });
            store.put(NODES, "new", node);
        });
        wait_until_synced(&daemon).await;
        // Unknown fields are also ignored in a list.
        daemon.server.change(FakeObjectStore::compact);
        daemon.server.clear_faults();
        wait_until_synced(&daemon).await;
        assert_eq!(agent_nodes(&daemon).len(), 4);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn undecodable_object_is_reported_and_does_not_block_its_kind() {
    local(async {
        let daemon = started().await;
        let before = agent_nodes(&daemon).len();
        let reported = || {
            let state = daemon.state.borrow();
            let problems = state.object_problems.iter();
            problems.map(|it| it.object.to_string()).collect::<Vec<_>>()
        };
        // Let the watch of Nodes start.
        sleep(MINUTE).await;
        let began = Instant::now();
        daemon.server.change(|store| {
            store.put(NODES, "odd", json!({ "spec": 7 }));
            put(store, "d", "10.244.4.0/24");
        });
        sleep(MINUTE).await;
        assert_eq!(agent_nodes(&daemon).len(), before + 1);
        assert_eq!(reported(), ["Node odd"]);
        let requests = daemon.server.requests_since(began);
        let mut of_nodes = requests.iter().filter(|it| it.path == NODES);
        assert!(of_nodes.all(RecordedRequest::is_watch), "{requests:?}");

        // A list that holds the object succeeds too.
        daemon
            .server
            .inject_faults(|_| Some(Fault::Status(500, "")));
        sleep(Duration::from_secs(1)).await;
        daemon.server.change(|store| {
            put(store, "e", "10.244.5.0/24");
            store.compact();
        });
        sleep(MINUTE).await;
        daemon.server.clear_faults();
        sleep(MINUTE * 5).await;
        assert_eq!(agent_nodes(&daemon).len(), before + 2);
        assert_eq!(reported(), ["Node odd"]);

        daemon.server.change(|store| store.delete(NODES, "odd"));
        sleep(MINUTE).await;
        assert!(reported().is_empty());
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn updates_of_a_flapping_node_are_batched() {
    local(async {
        let daemon = started().await;
        let mut state = daemon.state.clone();
        state.mark_unchanged();
        let updates = tokio::task::spawn_local(async move {
            let mut updates = 0;
            while let Ok(Ok(())) = tokio::time::timeout(MINUTE, state.changed()).await {
                updates += 1;
            }
            updates
        });
        for turn in 0..1000 {
            daemon.server.change(|store| match turn % 2 {
                0 => store.delete(NODES, "a"),
                _ => put(store, "a", &format!("10.244.{}.0/24", turn % 256)),
            });
            sleep(Duration::from_millis(1)).await;
        }
        wait_until_synced(&daemon).await;
        let updates = updates.await.expect("it ends");
        // The flapping lasts one second, and changes are batched for 50 ms.
        assert!((1..100).contains(&updates), "{updates} times");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn clock_skew_is_reported_and_harmless() {
    local(async {
        let daemon = started().await;
        let set_clock = |date: &str| {
            daemon.server.change(|store| {
                store.date = Some(date.to_owned());
                // Force a relist: this server sends `Date` with lists, but not with watches.
                put(store, "d", "10.244.4.0/24");
                store.compact();
            });
        };
        set_clock("Thu, 01 Jan 2015 00:00:00 GMT");
        daemon
            .server
            .change(|store| put(store, "d", "10.244.4.0/24"));
        sleep(MINUTE).await;
        let state = daemon.state.borrow().clone();
        assert_eq!(state.problems.len(), 1, "{state:?}");
        assert!(state.problems[0].contains("ahead of"), "{state:?}");
        assert_eq!(state.stale_since, None);
        assert_eq!(agent_nodes(&daemon), server_nodes(&daemon.server));
        let now = Timestamp::now().strftime("%a, %d %b %Y %H:%M:%S GMT");
        set_clock(&now.to_string());
        wait_until_synced(&daemon).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn requests_and_failures_are_counted() {
    local(async {
        let daemon = started().await;
        // All watches are open.
        sleep(MINUTE).await;
        daemon
            .server
            .change(|store| put(store, "d", "10.244.4.0/24"));
        wait_until_synced(&daemon).await;
        let contact = &daemon.contact;
        assert!(contact.last_event().is_some());
        let (requests, failed) = (contact.requests(), contact.failed());
        assert!(requests > failed, "{contact:?}");
        daemon
            .server
            .inject_faults(|_| Some(Fault::Status(500, "")));
        sleep(MINUTE * 10).await;
        let (more, refused) = (contact.requests() - requests, contact.failed() - failed);
        assert!(refused > 0 && refused <= more, "{contact:?}");
    })
    .await;
}

/// Checks that an agent writes each change to its cache before publishing the change. Otherwise a
/// restarted agent could return to an older state, which would isolate a new pod or drop a new
/// policy.
#[tokio::test(start_paused = true)]
async fn a_change_is_cached_before_it_is_published() {
    local(async {
        let mut daemon = started().await;
        for number in 4..8 {
            let prefix = format!("10.244.{number}.0/24");
            daemon.server.change(|store| put(store, "d", &prefix));
            while agent_nodes(&daemon).get("d") != Some(&prefix) {
                daemon.state.changed().await.expect("the watcher runs");
            }
            assert!(daemon.cache().contains(&prefix), "{prefix} is not cached");
        }
    })
    .await;
}
