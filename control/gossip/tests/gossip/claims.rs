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

#[test]
fn replacement_takes_over_a_dead_nodes_prefix() {
    let mut net = SimNetwork::new(6, 33, Faults::default());
    net.claim(3, PREFIX);
    for node in 0..4 {
        net.start(node, 0);
    }
    net.run(secs(30));
    net.kill(3);
    net.run(secs(20));
    net.claim(4, PREFIX);
    net.start(4, 0);
    let of = [(3, PREFIX), (4, PREFIX)];
    net.run(secs(90));
    assert_owner(&net, &[0, 1, 2, 4], &of, 4, "after the time to take over");
    // A restarted node remembers which nodes are stale.
    net.kill(0);
    net.start(0, 1);
    run_asserting_owner(&mut net, 90, &[0, 1, 2, 4], &of, 4);
    // The dead node returns, and does not reclaim the prefix from its replacement.
    net.start(3, 0);
    run_asserting_owner(&mut net, 120, &[0, 1, 2, 4], &of, 4);
    net.start(5, 0);
    net.run(secs(60));
    assert_owner(&net, &[0, 1, 2, 3, 4, 5], &of, 4, "also later");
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
