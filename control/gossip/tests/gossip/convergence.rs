//! Checks that two honest nodes that are connected never both keep a prefix, whatever has become of
//! the witnesses.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::claims::{PREFIX, assert_owner, run_asserting_owner};
use crate::net::{Faults, SimNetwork};
use crate::{cluster, secs, seeds};

const CLAIMS: [(usize, &str); 2] = [(1, PREFIX), (2, PREFIX)];

/// Cuts node 1 off, and makes it claim the prefix before node 2 does. Node 0 sees only node 2's.
fn claim_apart(seed: u64) -> SimNetwork {
    let mut net = cluster(3, seed, Faults::default());
    net.run(secs(40));
    net.sides[1] = 1;
    net.claim(1, PREFIX);
    net.run(secs(5));
    net.claim(2, PREFIX);
    net.run(secs(20));
    net
}

#[test]
fn two_claimants_agree_after_their_only_witness_has_died() {
    for seed in 0..seeds(20) {
        for restarted in [&[][..], &[1], &[2], &[1, 2]] {
            let mut net = claim_apart(seed);
            net.kill(0);
            net.sides.fill(0);
            net.run(secs(20));
            for &node in restarted {
                net.kill(node);
                net.start(node, 3 - node);
            }
            net.run(secs(90));
            let what = format!("{restarted:?} restarted, seed {seed}");
            assert_owner(&net, &[1, 2], &CLAIMS, 1, &what);
            net.start(0, 1);
            net.run(secs(60));
            assert_owner(&net, &[0, 1, 2], &CLAIMS, 1, &what);
        }
    }
}

#[test]
fn two_claimants_agree_if_their_only_witness_never_votes() {
    for seed in 0..seeds(20) {
        let mut net = claim_apart(seed);
        net.ignores_queries = Some(0);
        net.sides.fill(0);
        net.run(secs(180));
        assert_owner(&net, &[1, 2], &CLAIMS, 1, &format!("seed {seed}"));
    }
}

/// The liar was connected to the holder, so it cannot have missed the holder's claim.
#[test]
fn a_member_takes_nothing_after_the_only_witness_has_died() {
    for seed in 0..seeds(20) {
        let mut net = cluster(3, seed, Faults::default());
        net.claim(2, PREFIX);
        net.run(secs(100));
        net.kill(0);
        net.sides[1] = 1;
        net.ignores_disputes = Some(1);
        net.claim_since(1, PREFIX, 1);
        net.run(secs(20));
        for _ in 0..2 {
            net.kill(2);
            net.start(2, 1);
            net.sides.fill(0);
            run_asserting_owner(&mut net, 150, &[2], &CLAIMS, 2);
        }
    }
}

/// Nodes 1 and 2 claim the prefix during a partition. Witnesses die, and any node may restart.
#[test]
fn two_claimants_agree_after_random_partitions() {
    for seed in 0..seeds(400) {
        let mut rng = StdRng::seed_from_u64(seed);
        let count = rng.random_range(3..=6);
        let mut net = cluster(count, seed, Faults::default());
        net.run(secs(rng.random_range(0..100)));
        net.sides.fill_with(|| rng.random_range(0..2));
        (net.sides[1], net.sides[2]) = (0, 1);
        for node in [1, 2] {
            net.run(secs(rng.random_range(0..20)));
            net.claim(node, PREFIX);
        }
        for _ in 0..5 {
            net.run(secs(rng.random_range(0..25)));
            let node = rng.random_range(0..count);
            match rng.random_range(0..4) {
                0 => net.sides.fill_with(|| rng.random_range(0..2)),
                1 | 2 if node != 1 && node != 2 => net.kill(node),
                _ => {
                    net.kill(node);
                    net.start(node, if node == 1 { 2 } else { 1 });
                }
            }
        }
        net.sides.fill(0);
        net.run(secs(240));
        let owners = [1, 2].map(|it| net.owner(it, &CLAIMS));
        assert_eq!(owners[0], owners[1], "seed {seed}");
    }
}
