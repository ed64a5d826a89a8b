//! Errors, timeouts and clock skew of the API server, and how the agent reports them.

use std::fs;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::server::{Fault, NODES, RecordedRequest, WatchingAgent};
use crate::{MINUTE, agent_nodes, local, put, server_nodes, started, wait_until_synced};

/// The maximum number of API requests that the agent is allowed to send during an hour of failures.
/// The agent retries each of three resource kinds every 30 seconds, and jitter can shorten that
/// interval to 15 seconds.
const MAX_REQUESTS_PER_HOUR: usize = 3 * (3600 / 15 + 10);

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
