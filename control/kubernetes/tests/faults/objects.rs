//! The decoding, batching and caching of changed objects.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::server::{FakeObjectStore, Fault, NODES, RecordedRequest};
use crate::{MINUTE, agent_nodes, local, put, started, wait_until_synced};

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
