//! Tests the watcher against a failing API server. For every fault, the agent must keep its state,
//! report the fault, limit its request rate and converge afterwards. The tests use tokio's paused
//! clock, so hours pass instantly.

mod objects;
mod outages;
#[path = "../server/mod.rs"]
mod server;
mod watches;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

use crate::server::{FakeApiServer, FakeObjectStore, NODES, WatchingAgent};

const MINUTE: Duration = Duration::from_secs(60);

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

/// Runs a test that spawns tasks that are not `Send`.
async fn local(test: impl Future<Output = ()>) {
    LocalSet::new().run_until(test).await;
}
