//! Simulated gossip clusters that run the real engine, store and cipher.

mod absence;
mod claims;
mod convergence;
mod cost;
mod disputes;
mod hostile;
mod joining;
mod names;
mod net;
mod noise;
mod pods;

use std::time::Duration;

use net::{Faults, SimNetwork};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use viaduct_gossip::{MAX_DATAGRAM, SMALL_DATAGRAM, STALE_AFTER, SwimTimings, TableKind};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Starts `count` nodes with node 0 as their only seed, and waits until they converge.
fn cluster(count: usize, seed: u64, faults: Faults) -> SimNetwork {
    let mut net = SimNetwork::new(count, seed, faults);
    for node in 0..count {
        net.start(node, 0);
        net.run(Duration::from_millis(20));
    }
    let end = net.now + secs(60);
    let joined = net.run_until(end, |net| {
        net.agree() && net.members().iter().all(|&members| members + 1 == count)
    });
    assert!(joined, "seed {seed}: {:?}", net.members());
    net
}

/// Starts `count` nodes that already know each other, which skips the cost of joining.
fn prejoined_cluster(count: usize, seed: u64) -> SimNetwork {
    let mut net = SimNetwork::new(count, seed, Faults::default());
    for node in 0..count {
        net.start(node, node);
    }
    net.prejoin();
    let end = net.now + secs(60);
    let whole = net.run_until(end, |net| {
        net.agree() && net.members().iter().all(|&members| members + 1 == count)
    });
    assert!(whole, "seed {seed}: {:?}", net.members());
    net
}

/// Applies random faults and changes to a cluster, then asserts that it converges.
fn scenario(count: usize, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let faults = Faults {
        loss: rng.random_range(0..=200),
        twice: rng.random_range(0..=100),
    };
    let mut net = cluster(count, seed, Faults::default());
    net.faults = faults;
    let mut running = vec![true; count];
    for _ in 0..8 {
        let node = rng.random_range(0..count);
        match rng.random_range(0..8) {
            0 | 1 if running[node] => net.change(node),
            2 if running[node] && node != 0 => {
                net.kill(node);
                running[node] = false;
            }
            3 if !running[node] => {
                net.start(node, 0);
                running[node] = true;
            }
            4 => {
                for side in &mut net.sides {
                    *side = rng.random_range(0..2);
                }
            }
            // Node 0 is every node's seed, so it keeps its address.
            5 if running[node] && node != 0 => net.change_address(node),
            6 if running[node] => {
                let by = rng.random_range(1..1_000_000);
                net.jump(node, Duration::from_millis(by));
            }
            _ => net.sides.fill(0),
        }
        net.run(Duration::from_millis(rng.random_range(0..8000)));
    }
    net.sides.fill(0);
    let end = net.now + secs(200);
    net.run_until(end, SimNetwork::agree);
    net.check(&format!("seed {seed}"));
}

#[test]
fn three_nodes_find_each_other_and_learn_a_change() {
    let mut net = cluster(3, 1, Faults::default());
    net.change(2);
    let end = net.now + secs(1);
    assert!(net.run_until(end, |net| net.count_lagging(2) == 0));
    net.check("three");
}

#[test]
fn leaving_creates_a_tombstone_but_crashing_does_not() {
    let mut net = cluster(5, 2, Faults::default());
    net.leave(3);
    net.run(secs(1));
    net.kill(3);
    net.kill(4);
    net.run(secs(60));
    assert_eq!(net.members(), [2, 2, 2]);
    let store = net.engine(0).store();
    let gone = store
        .iter()
        .filter(|held| held.record.content == viaduct_gossip::RecordContent::Gone);
    let gone: Vec<_> = gone.map(|held| held.record.name.clone()).collect();
    assert_eq!(gone, ["node-3"], "and node-4's record stays");
    assert_eq!(store.table(TableKind::Nodes).len(), 5);
}

/// Checks that the gossip engine reports a change when a node becomes unreachable, stale or
/// reachable again.
#[test]
fn reachability_and_staleness_changes_are_reported() {
    let mut net = cluster(3, 5, Faults::default());
    net.run(secs(5));
    let known = net.snapshot(0, 2);
    assert!(known.answers && known.silent_since.is_none() && !known.overdue);
    assert_eq!(known.heard_from, Some(net::address(2)));
    net.take_changed(0);
    net.kill(2);
    let end = net.now + secs(30);
    assert!(net.run_until(end, |net| !net.snapshot(0, 2).answers));
    let since = net.snapshot(0, 2).silent_since.expect("it is silent");
    assert!(net.take_changed(0).contains("node-2"));
    net.run((since + STALE_AFTER).saturating_sub(net.now + Duration::from_millis(50)));
    assert!(!net.snapshot(0, 2).overdue);
    net.take_changed(0);
    net.run(Duration::from_millis(100));
    assert!(net.snapshot(0, 2).overdue && net.take_changed(0).contains("node-2"));
    net.start(2, 0);
    let end = net.now + secs(10);
    assert!(net.run_until(end, |net| net.snapshot(0, 2).answers));
    assert!(net.take_changed(0).contains("node-2") && net.snapshot(0, 2).silent_since.is_none());
}

/// Checks that SWIM detects a failed node within two seconds when configured with short timeouts,
/// but not with the default timeouts.
#[test]
fn failure_detection_timings_are_configurable() {
    let millis = |millis| Some(Duration::from_millis(millis));
    let fast = SwimTimings {
        probe_interval: millis(200),
        probe_timeout: millis(100),
        suspicion: millis(400),
    };
    for (detection, expected) in [(fast, [1, 1]), (SwimTimings::default(), [2, 2])] {
        let mut net = SimNetwork::new(3, 4, Faults::default());
        net.detection = detection;
        for node in 0..3 {
            net.start(node, 0);
        }
        net.run(secs(20));
        assert_eq!(net.members(), [2, 2, 2]);
        net.kill(2);
        net.run(secs(2));
        assert_eq!(net.members(), expected);
    }
}

/// Checks that the cluster recovers quickly after a network partition ends, whether the partition
/// isolated one node or half of the nodes.
#[test]
fn partitions_heal() {
    for alone in [1, 5] {
        let mut net = cluster(10, 3, Faults::default());
        net.sides[..alone].fill(1);
        net.run(secs(60));
        let mut members = vec![9 - alone; 10];
        members[..alone].fill(alone - 1);
        assert_eq!(net.members(), members);
        net.sides.fill(0);
        let end = net.now + secs(20);
        let whole = net.run_until(end, |net| net.members() == [9; 10]);
        assert!(whole, "{alone} of 10: {:?}", net.members());
    }
}

/// An isolated node finds its peers down. The others must not adopt that when it returns.
#[test]
fn a_returning_node_gets_no_healthy_node_declared_down() {
    for count in [3, 10] {
        for outage in [1, 2, 3, 4, 5, 6, 7, 8, 10, 30] {
            // With these seeds, a member misses the returning node's new identity.
            let rare = match (count, outage) {
                (3, 8) => Some(18),
                (10, 4) => Some(6),
                (10, 10 | 30) => Some(11),
                _ => None,
            };
            for seed in (0..seeds(40)).chain(rare) {
                let mut net = cluster(count, seed, Faults::default());
                net.run(secs(5));
                net.sides[0] = 1;
                net.run(secs(outage));
                net.sides[0] = 0;
                let is_wrong = |net: &SimNetwork| {
                    (1..count).any(|by| (1..count).any(|of| !net.snapshot(by, of).answers))
                };
                let was_wrong = net.run_until(net.now + secs(30), is_wrong);
                assert!(!was_wrong, "{count} nodes, {outage} s, seed {seed}");
            }
        }
    }
}

/// Checks that no datagram exceeds 1,200 bytes, and that records are sent in smaller pieces on
/// paths with a lower MTU.
#[test]
fn records_arrive_over_small_mtu_paths() {
    for path in [MAX_DATAGRAM, 1_000, 700, SMALL_DATAGRAM] {
        let mut net = SimNetwork::new(6, 11, Faults::default());
        net.path = path;
        for node in 0..6 {
            net.start(node, 0);
            net.grow(node, 200);
        }
        let whole = |net: &SimNetwork| {
            let all = (0..6).flat_map(|by| (0..6).map(move |of| (by, of)));
            let prefixes = |by, of| net.prefixes(by, of);
            net.agree() && all.fold(true, |all, (by, of)| all && prefixes(by, of) == 202)
        };
        let end = net.now + secs(60);
        assert!(net.run_until(end, whole), "{path} bytes");
        net.grow(3, 90);
        let end = net.now + secs(20);
        let less = |net: &SimNetwork| (0..6).all(|by| net.prefixes(by, 3) == 92);
        assert!(net.run_until(end, less), "{path} bytes, changed");
        assert!(net.longest <= MAX_DATAGRAM);
    }
}

/// Checks that all nodes quickly learn a node's new address, and that the old address does not
/// remain listed as a second member.
#[test]
fn address_change_propagates() {
    let mut net = cluster(10, 6, Faults::default());
    net.change_address(3);
    let end = net.now + secs(1);
    assert!(net.run_until(end, |net| net.count_lagging(3) == 0));
    net.run(secs(60));
    assert_eq!(net.members(), [9; 10]);
    net.check("moved");
}

/// Checks that a jump of one node's monotonic clock disrupts cluster membership only briefly.
#[test]
fn cluster_recovers_from_clock_jumps() {
    for (seed, by) in [(7, 1), (8, 60), (9, 86_400), (10, 100 * 86_400)] {
        let mut net = cluster(10, seed, Faults::default());
        net.jump(0, secs(by));
        net.change(4);
        let end = net.now + secs(1);
        assert!(
            net.run_until(end, |net| net.count_lagging(4) == 0),
            "{by} s"
        );
        let end = net.now + secs(60);
        let whole = net.run_until(end, |net| net.members() == [9; 10]);
        assert!(whole, "{by} s: {:?}", net.members());
        net.check("jumped");
    }
}

/// Checks that if two nodes have the same name, one of them gives up the name. The two nodes also
/// share a signing key, as happens when a machine is cloned.
#[test]
fn one_of_two_nodes_with_the_same_name_yields() {
    for seed in 0..40 {
        let mut net = SimNetwork::new(6, seed, Faults::default());
        net.name(5, "node-4");
        for node in 0..6 {
            net.start(node, 0);
        }
        net.run(secs(60));
        if !net.agree() {
            net.show();
        }
        assert!(net.agree(), "seed {seed}");
        let digest = *net.engine(0).store().table(TableKind::Nodes).digest();
        net.run(secs(120));
        assert_eq!(
            digest,
            *net.engine(0).store().table(TableKind::Nodes).digest(),
            "seed {seed}: and no flap"
        );
    }
}

/// Returns the number of random seeds to test, which is normally a twentieth of `all`. Returns
/// `all` if `VIADUCT_TEST_FULL` is set, as it is in `./dev test all`.
fn seeds(all: u64) -> u64 {
    std::env::var_os("VIADUCT_TEST_FULL").map_or(all.div_ceil(20), |_| all)
}

/// Runs the random test scenario with `count` nodes, once for each random seed in one shard. The
/// seeds are split into `of` shards that can run in parallel, and `part` selects the shard. The
/// environment variable `GOSSIP_SEEDS` overrides the total number of seeds.
fn scenarios(count: usize, all: u64, part: u64, of: u64) {
    let given = std::env::var("GOSSIP_SEEDS")
        .ok()
        .and_then(|s| s.parse().ok());
    for seed in (0..given.unwrap_or(seeds(all))).filter(|seed| seed % of == part) {
        scenario(count, seed);
    }
}

#[test]
fn scenarios_of_twenty() {
    scenarios(20, 1000, 0, 2);
}

#[test]
fn more_scenarios_of_twenty() {
    scenarios(20, 1000, 1, 2);
}

#[test]
fn scenarios_of_a_hundred() {
    scenarios(100, 50, 0, 1);
}

/// The size of the largest simulated cluster whose nodes join one by one. In larger clusters, the
/// nodes know each other from the start.
const MAX_JOINING_NODES: usize = 1000;

/// Measures how fast a change reaches all nodes, and the bandwidth of an idle cluster.
#[test]
#[ignore = "minutes, with --release: ./dev bench gossip"]
fn report() {
    let sizes =
        std::env::var("GOSSIP_SIZES").unwrap_or_else(|_| "3 20 100 300 1000 2000".to_owned());
    let mut rows = Vec::new();
    println!("| nodes | loss | known to half | p99 | all | bytes/s a node, nothing changing |");
    println!("|---|---|---|---|---|---|");
    for count in sizes
        .split_whitespace()
        .map(|n| n.parse().expect("a number"))
    {
        // Joining one by one costs each node N² steps, because foca's member list has no index.
        let mut net = if count > MAX_JOINING_NODES {
            prejoined_cluster(count, 1)
        } else {
            cluster(count, 1, Faults::default())
        };
        // Wait until SWIM has finished broadcasting the joins.
        net.run(secs(20));
        net.faults.loss = 10;
        let (bytes, time) = (net.bytes, 30);
        net.run(secs(time));
        let idle = (net.bytes - bytes) / time / count as u64;
        let mut times = Vec::new();
        for change in 0..10 {
            let (node, start) = (change * count / 10, net.now);
            net.change(node);
            let mut lack = count - 1;
            while lack > 0 {
                net.run(Duration::from_millis(10));
                let now = net.count_lagging(node);
                times.extend(vec![net.now.saturating_sub(start); lack - now]);
                lack = now;
            }
            net.run(secs(2));
        }
        times.sort_unstable();
        let at = |part: usize| times[(times.len() - 1) * part / 100].as_millis();
        println!(
            "| {count} | 1% | {} ms | {} ms | {} ms | {idle} |",
            at(50),
            at(99),
            at(100)
        );
        rows.push(format!(
            "{{\"nodes\": {count}, \"half, ms\": {}, \"p99, ms\": {}, \"all, ms\": {}, \"idle bytes/s per node\": {idle}}}",
            at(50),
            at(99),
            at(100)
        ));
    }
    // For benches/plot.py.
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/bench");
    std::fs::create_dir_all(directory).expect("a folder");
    let text = format!("[\n{}\n]\n", rows.join(",\n"));
    std::fs::write(format!("{directory}/gossip.json"), text).expect("written");
}
