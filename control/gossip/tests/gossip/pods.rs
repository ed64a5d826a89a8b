//! Tests of how pod records (nodes' signed lists of their pods) spread through a cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use viaduct_gossip::{PodGroup, PodIdentity, SMALL_DATAGRAM};

use super::net::{Faults, SimNetwork};
use super::{cluster, secs, seeds};

/// Returns a group of dual-stack pods on `node` that have the label `app`. `pods` gives the last
/// byte of each pod's IPs.
fn group(node: usize, app: &str, pods: impl IntoIterator<Item = u8>) -> PodGroup {
    let node = u8::try_from(node).expect("few");
    let addresses = pods.into_iter().flat_map(|n| {
        let v6 = format!("fd00:10:244:{node:x}::{n:x}");
        [IpAddr::from([10, 244, node, n]), v6.parse().expect("one")]
    });
    PodGroup {
        identity: PodIdentity {
            namespace: "shop".to_owned(),
            labels: BTreeMap::from([("app".to_owned(), app.to_owned())]),
            ports: Vec::new(),
        },
        addresses: addresses.collect(),
    }
}

/// Returns the `app` label of a pod on node 1, as known to node 0.
fn app(net: &SimNetwork, pod: u8) -> Option<String> {
    let known = net.pods(0, 1);
    let identity = known.get(&IpAddr::from([10, 244, 1, pod]))?;
    Some(identity.labels["app"].clone())
}

#[test]
fn reused_pod_ip_gets_its_new_identity() {
    let mut net = cluster(10, 1, Faults::default());
    for node in 0..10 {
        net.set_pods(
            node,
            &[group(node, "web", 2..100), group(node, "db", 100..250)],
        );
    }
    let end = net.now + secs(20);
    assert!(net.run_until(end, SimNetwork::pods_converged));
    assert_eq!(app(&net, 7).as_deref(), Some("web"));
    // Wait until the initial pushes have finished.
    net.run(secs(20));
    // The IP goes to another pod, is released, and is reused.
    for (groups, expected) in [
        (vec![group(1, "db", 7..20)], Some("db")),
        (vec![group(1, "db", 8..20)], None),
        (vec![group(1, "web", 7..9)], Some("web")),
    ] {
        net.set_pods(1, &groups);
        let end = net.now + secs(1);
        assert!(
            net.run_until(end, SimNetwork::pods_converged),
            "{expected:?}"
        );
        assert_eq!(app(&net, 7).as_deref(), expected);
    }
    net.leave(1);
    net.run(secs(1));
    assert!(net.pods(0, 1).is_empty(), "its node has gone");
}

/// Checks that adding a pod sends only one datagram-sized part of the node's signed record of its
/// prefixes and pods. The first part stays unchanged, so no node recomputes its routes.
#[test]
fn adding_a_pod_sends_only_its_part() {
    let mut net = cluster(5, 2, Faults::default());
    let many = |more: u8| {
        let apps = (0..40).map(|n| group(1, &format!("app-{n}"), (n..200).step_by(40)));
        apps.chain([group(1, "new", 200..200 + more)])
            .collect::<Vec<_>>()
    };
    for node in 0..5 {
        net.set_pods(node, &[]);
    }
    net.set_pods(1, &many(0));
    let end = net.now + secs(20);
    assert!(net.run_until(end, SimNetwork::pods_converged));
    net.run(secs(20));
    let head = net.snapshot(0, 1).record.version;
    let before = net.bytes;
    net.run(secs(5));
    let idle = net.bytes - before;
    let before = net.bytes;
    net.set_pods(1, &many(1));
    net.run(secs(5));
    let (more, pushes) = (net.bytes - before, 5 * 4 * 4);
    assert!(net.pods_converged());
    assert!(
        more < idle * 2 + pushes * 1_300,
        "{more} bytes, {idle} when idle"
    );
    assert_eq!(net.snapshot(0, 1).record.version, head);
}

/// Checks that peers keep a node's pod list while the node is down, and replace the list when the
/// node returns.
#[test]
fn restarted_node_advertises_its_current_pods() {
    let mut net = cluster(5, 3, Faults::default());
    for node in 0..5 {
        let apps = (0..60).map(|n| group(node, &format!("app-{n}"), [n + 2]));
        net.set_pods(node, &apps.collect::<Vec<_>>());
    }
    let end = net.now + secs(20);
    assert!(net.run_until(end, SimNetwork::pods_converged));
    net.kill(1);
    net.run(secs(30));
    assert_eq!(app(&net, 2).as_deref(), Some("app-0"));
    net.set_pods(1, &[group(1, "web", [2])]);
    net.start(1, 0);
    let end = net.now + secs(20);
    assert!(net.run_until(end, SimNetwork::pods_converged));
    assert_eq!(app(&net, 3), None);
}

/// Checks that peers keep knowing a node's pods while that node restarts, even though the restart
/// moves pods between the datagram-sized parts of the node's signed record of its prefixes and
/// pods.
#[test]
fn pods_stay_known_while_their_node_restarts() {
    for seed in 0..4 {
        let mut net = cluster(5, seed, Faults::default());
        let apps = |from: u8| (from..200).map(|n| group(1, &format!("app-{n}"), [n + 2]));
        (0..5).for_each(|node| net.set_pods(node, &[]));
        for from in [0, 100] {
            net.set_pods(1, &apps(from).collect::<Vec<_>>());
            let end = net.now + secs(20);
            assert!(net.run_until(end, SimNetwork::pods_converged));
        }
        let (all, name) = (net.pods(0, 1), net.snapshot(0, 1).record.name.clone());
        net.kill(1);
        net.start(1, 0);
        net.faults.loss = 200;
        let mut known = all.clone();
        for _ in 0..1000 {
            net.run(Duration::from_millis(5));
            known = net.engine(0).store().pods_with_fallback(&name, &known);
            assert_eq!(known.len(), all.len(), "seed {seed}");
        }
    }
}

/// Checks that no pod records (nodes' signed lists of their pods) are sent to nodes that do not
/// support them, such as nodes that run older releases. The other nodes still exchange pod records
/// among themselves.
#[test]
fn older_releases_receive_no_pod_records() {
    let mut net = cluster(9, 4, Faults::default());
    for node in [1, 4, 8] {
        net.set_pods(node, &[group(node, "web", 2..9)]);
    }
    let end = net.now + secs(60);
    assert!(net.run_until(end, SimNetwork::pods_converged));
    let before = net.bytes;
    net.run(secs(60));
    let idle = (net.bytes - before) / 60 / 9;
    assert!(idle < 1_000, "{idle} bytes a second and node");
    assert!(net.pods_converged());
    net.check("mixed");
}

#[test]
fn pod_records_arrive_over_small_mtu_paths() {
    let mut net = SimNetwork::new(4, 5, Faults::default());
    net.path = SMALL_DATAGRAM;
    for node in 0..4 {
        let apps = (0..60).map(|n| group(node, &format!("app-{n}"), [n + 2]));
        net.set_pods(node, &apps.collect::<Vec<_>>());
        net.start(node, 0);
    }
    let end = net.now + secs(90);
    assert!(net.run_until(end, SimNetwork::pods_converged));
}

/// Checks that all nodes agree on the pod records (nodes' signed lists of their pods) after pod
/// churn, packet loss, crashes and partitions.
#[test]
fn pod_records_converge_after_random_faults() {
    for seed in 0..seeds(100) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut net = cluster(10, seed, Faults::default());
        net.faults = Faults {
            loss: rng.random_range(0..=200),
            twice: rng.random_range(0..=100),
        };
        let mut running = [true; 10];
        for _ in 0..10 {
            let node = rng.random_range(0..10);
            match rng.random_range(0..6) {
                0 if running[node] && node != 0 => {
                    net.kill(node);
                    running[node] = false;
                }
                1 if !running[node] => {
                    net.start(node, 0);
                    running[node] = true;
                }
                2 => net.sides[node] = 1,
                3 => net.sides.fill(0),
                // Every third node simulates an older release.
                _ if node % 3 > 0 => {
                    let apps = rng.random_range(1..80);
                    let groups =
                        (0..apps).map(|n| group(node, &format!("app-{n}"), (n..240).step_by(80)));
                    net.set_pods(node, &groups.collect::<Vec<_>>());
                }
                _ => {}
            }
            net.run(Duration::from_millis(rng.random_range(0..5000)));
        }
        net.sides.fill(0);
        let end = net.now + secs(200);
        assert!(
            net.run_until(end, SimNetwork::pods_converged),
            "seed {seed}"
        );
    }
}
