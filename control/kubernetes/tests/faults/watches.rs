//! Lists, pagination, bookmarks and idle watches.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use viaduct_kubernetes::{ClusterState, WatchScope};

use crate::server::{FakeObjectStore, Fault, NODES, PODS, RecordedRequest, WatchingAgent};
use crate::{MINUTE, agent_nodes, local, put, started, wait_until_synced};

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
