//! A test cluster with one example of each kind of DNS name.
#![allow(dead_code, unreachable_pub, reason = "each test uses a part")]

use std::fs;

use tempfile::TempDir;
use tokio::sync::watch;
use viaduct_kubernetes::{
    ClusterState, DesiredStatus, ObjectSource, WatchOptions, watch as follow,
};

/// Manifests with every kind of Service and endpoint.
pub const SHOP: &str = include_str!("shop.yaml");

/// Writes `manifests` to a temporary directory and starts watching the objects in it. The watch
/// works until the returned directory is dropped.
pub fn cluster(manifests: &str) -> (TempDir, watch::Receiver<ClusterState>) {
    let directory = tempfile::tempdir().expect("a folder");
    fs::write(directory.path().join("all.yaml"), manifests).expect("manifests");
    let options = WatchOptions {
        node: "a".to_owned(),
        source: ObjectSource::Manifests(directory.path().to_owned().into()),
        services: true,
        policies: false,
        web: None,
        counters: std::sync::Arc::default(),
        peer_votes: watch::Sender::default(),
        all_pods: false,
        apis: Vec::new(),
    };
    let (_own, own_rx) = watch::channel(DesiredStatus::default());
    let state = follow(options, own_rx).expect("a thread");
    assert_eq!(state.borrow().problems, Vec::<String>::new());
    (directory, state)
}
