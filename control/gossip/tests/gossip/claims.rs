//! All nodes, including those that join later, agree on the owner of a contested prefix.

use crate::net::{Faults, SimNetwork};
use crate::{cluster, secs, seeds};

pub(crate) const PREFIX: &str = "10.244.2.0/24";
const HALF: &str = "10.244.2.0/25";
const DAYS: u64 = 86_400;

/// Returns whether all `observers` see node `owner` as the winner among the competing prefix
/// `claims`.
fn all_agree_on_owner(
    net: &SimNetwork,
    observers: &[usize],
    claims: &[(usize, &str)],
    owner: usize,
) -> bool {
    observers
        .iter()
        .all(|by| net.owner(*by, claims) == Some(owner))
}

pub(crate) fn assert_owner(
    net: &SimNetwork,
    observers: &[usize],
    claims: &[(usize, &str)],
    owner: usize,
    what: &str,
) {
    let said: Vec<_> = observers.iter().map(|by| net.owner(*by, claims)).collect();
    assert!(
        all_agree_on_owner(net, observers, claims, owner),
        "{what}: {said:?}"
    );
}

/// Runs the simulation, and asserts that all `observers` see node `owner` as the winner among the
/// competing prefix `claims` for the whole time.
pub(crate) fn run_asserting_owner(
    net: &mut SimNetwork,
    seconds: u64,
    observers: &[usize],
    claims: &[(usize, &str)],
    owner: usize,
) {
    let end = net.now + secs(seconds);
    let taken = net.run_until(end, |net| {
        !all_agree_on_owner(net, observers, claims, owner)
    });
    let said: Vec<_> = observers.iter().map(|by| net.owner(*by, claims)).collect();
    assert!(!taken, "at {:?}: {said:?}", net.now);
}

#[test]
fn clock_at_1970_does_not_win_a_claimed_prefix() {
    for young in [5, 100] {
        let mut net = SimNetwork::new(6, 31, Faults::default());
        for node in 0..4 {
            if node == 1 {
                net.claim(1, PREFIX);
            }
            net.start(node, 0);
        }
        net.run(secs(5 + young));
        net.set_day_zero(4, DAYS);
        net.claim(4, HALF);
        net.start(4, 0);
        let of = [(1, PREFIX), (4, HALF)];
        run_asserting_owner(&mut net, 90, &[0, 1, 2, 3], &of, 1);
        assert_owner(&net, &[4], &of, 1, "itself");
        // A later node sees only the signed timestamps. Correcting the clock changes nothing.
        net.kill(4);
        net.set_day_zero(4, 1_800_000_000);
        net.start(4, 0);
        net.start(5, 0);
        net.run(secs(60));
        assert_owner(&net, &[0, 1, 2, 3, 4, 5], &of, 1, "later");
    }
}

/// Checks that a node whose clock is far ahead does not lose its prefix to nodes that claim the
/// prefix later.
#[test]
fn node_with_a_fast_clock_keeps_its_earlier_claim() {
    let mut net = SimNetwork::new(6, 32, Faults::default());
    net.set_day_zero(1, 4_000_000_000);
    net.claim(1, PREFIX);
    for node in 0..4 {
        net.start(node, 0);
    }
    net.run(secs(60));
    net.claim(4, PREFIX);
    net.start(4, 0);
    let of = [(1, PREFIX), (4, PREFIX)];
    net.run(secs(60));
    net.start(5, 0);
    net.run(secs(60));
    assert_owner(&net, &[0, 1, 2, 3, 4, 5], &of, 1, "all");
}

/// Returns a cluster of `count` nodes in which the holder of the prefix, node 1, has died. The next
/// node has claimed the prefix 90 seconds ago.
fn claim_dead_nodes_prefix(count: usize, seed: u64, is_forgotten: bool) -> SimNetwork {
    let mut net = SimNetwork::new(count + 2, 33 + seed, Faults::default());
    net.claim(1, PREFIX);
    for node in 0..count {
        net.start(node, 0);
    }
    net.run(secs(30));
    net.kill(1);
    net.run(secs(70));
    if is_forgotten {
        let now = net.now;
        net.engine(0).forget("node-1", now).expect("it is silent");
    }
    net.claim(count, PREFIX);
    net.start(count, 0);
    net.run(secs(90));
    net
}

/// A node without a cache has been down for a day.
#[test]
fn a_dead_node_keeps_its_prefix_until_it_is_forgotten() {
    for seed in 0..seeds(20) {
        for (count, is_forgotten, has_cache) in [2, 4]
            .into_iter()
            .flat_map(|it| [(it, false), (it, true)])
            .flat_map(|(count, it)| [(count, it, false), (count, it, true)])
        {
            let mut net = claim_dead_nodes_prefix(count, seed, is_forgotten);
            let of = [(1, PREFIX), (count, PREFIX)];
            let owner = if is_forgotten { count } else { 1 };
            net.kill(0);
            net.start(0, count);
            run_asserting_owner(&mut net, 30, &[0, count], &of, owner);
            if !has_cache {
                net.lose_records(1);
            }
            net.start(1, 0);
            run_asserting_owner(&mut net, 90, &[0, count], &of, owner);
            net.start(count + 1, 0);
            net.run(secs(30));
            let all: Vec<_> = (0..count + 2).collect();
            let what = format!("seed {seed}: {count} {is_forgotten} {has_cache}");
            assert_owner(&net, &all, &of, owner, &what);
        }
    }
}

#[test]
fn forgotten_node_does_not_reclaim_its_prefix() {
    for restarts in [false, true] {
        let mut net = SimNetwork::new(6, 34, Faults::default());
        net.claim(3, PREFIX);
        for node in 0..4 {
            net.start(node, 0);
        }
        net.run(secs(100));
        net.sides[3] = 1;
        net.run(secs(40));
        let now = net.now;
        net.engine(0).forget("node-3", now).expect("it is silent");
        net.run(secs(1));
        net.claim(4, PREFIX);
        net.start(4, 0);
        net.run(secs(60));
        let of = [(3, PREFIX), (4, PREFIX)];
        assert_owner(&net, &[0, 1, 2, 4], &of, 4, "while it is away");
        if restarts {
            net.kill(3);
        }
        net.sides[3] = 0;
        if restarts {
            net.start(3, 0);
        }
        run_asserting_owner(&mut net, 120, &[0, 1, 2, 4], &of, 4);
        net.start(5, 0);
        net.run(secs(60));
        assert_owner(&net, &[0, 1, 2, 3, 4, 5], &of, 4, "also later");
        assert!(net.agree());
    }
}

/// Checks that a prefix has the same owner after all nodes restart, provided that the nodes keep
/// their record caches. If the caches are lost, the nodes must still agree on one owner.
#[test]
fn nodes_agree_on_the_owner_after_a_full_restart() {
    for lost in [false, true] {
        let mut net = SimNetwork::new(5, 35, Faults::default());
        net.claim(3, PREFIX);
        for node in 0..4 {
            net.start(node, 0);
        }
        net.run(secs(100));
        net.claim(1, PREFIX);
        net.run(secs(60));
        let of = [(1, PREFIX), (3, PREFIX)];
        assert_owner(&net, &[0, 1, 2, 3], &of, 3, "the first");
        for node in 0..4 {
            net.kill(node);
            if lost {
                net.lose_records(node);
            }
        }
        net.run(secs(300));
        for node in 0..4 {
            net.start(node, 0);
        }
        net.run(secs(60));
        let owner = net.owner(0, &of).expect("one");
        assert!(lost || owner == 3);
        assert_owner(&net, &[0, 1, 2, 3], &of, owner, "after it");
        net.start(4, 0);
        net.run(secs(60));
        assert_owner(&net, &[0, 1, 2, 3, 4], &of, owner, "later");
    }
}

/// Checks that all nodes agree on the owner of a contested prefix after random claims, restarts and
/// clock errors.
#[test]
fn ownership_converges_after_random_events() {
    for seed in 0..seeds(400) {
        let mut net = cluster(5, 400 + seed, Faults::default());
        let mut up = [true; 5];
        let mut dice = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        for _ in 0..8 {
            dice ^= dice << 13;
            dice ^= dice >> 7;
            dice ^= dice << 17;
            let node = 1 + usize::try_from(dice >> 8 & 3).expect("few");
            match dice & 3 {
                0 | 1 if up[node] => net.claim(node, if dice & 4 == 0 { PREFIX } else { HALF }),
                2 if up[node] => {
                    net.kill(node);
                    up[node] = false;
                }
                _ if !up[node] => {
                    net.start(node, 0);
                    up[node] = true;
                }
                // Set the clock back by up to nine hours, as a wrong time zone would.
                _ => net.set_day_zero(node, 1_800_000_000 - (dice >> 16 & 0x7fff)),
            }
            net.run(secs(dice >> 40 & 63));
        }
        for (node, up) in up.iter().enumerate() {
            if !up {
                net.start(node, 0);
            }
        }
        net.run(secs(180));
        let of: Vec<_> = (1..5)
            .flat_map(|node| [(node, PREFIX), (node, HALF)])
            .collect();
        let owner = net.owner(0, &of);
        for by in 1..5 {
            assert_eq!(net.owner(by, &of), owner, "seed {seed}, node {by}");
        }
    }
}
