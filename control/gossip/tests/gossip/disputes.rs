//! Checks that a backdated claim does not displace one that the cluster saw first, and that all
//! nodes agree after a partition.

use viaduct_gossip::{Claim, GossipMessage};

use crate::claims::{PREFIX, assert_owner, run_asserting_owner};
use crate::net::{Faults, SimNetwork};
use crate::{secs, seeds};

const SEEDS: u64 = 20;

/// Starts the first `count` nodes of 8, and lets their bootstrap period end.
fn settled(count: usize, seed: u64) -> SimNetwork {
    let mut net = SimNetwork::new(8, 900 + seed, Faults::default());
    for node in 0..count {
        net.start(node, 0);
    }
    net.run(secs(20));
    net
}

fn restart(net: &mut SimNetwork, nodes: &[usize]) {
    for &node in nodes {
        net.kill(node);
        net.start(node, 0);
        net.run(secs(10));
    }
}

/// The claimant is a member or a new node, and its name sorts before or after the holder's. It
/// backdates its claim at once, or after a first honest one.
#[test]
fn a_backdated_claim_takes_nothing() {
    for seed in 0..seeds(SEEDS) {
        for (holder, claimant) in [(1, 3), (3, 1), (2, 4)] {
            for is_honest_at_first in [false, true] {
                let mut net = settled(4, seed);
                net.faults.loss = 20;
                net.claim(holder, PREFIX);
                net.run(secs(100));
                let of = [(holder, PREFIX), (claimant, PREFIX)];
                let others: Vec<_> = (0..4).filter(|it| *it != claimant).collect();
                if claimant == 4 {
                    net.start(4, 0);
                    net.run(secs(1));
                }
                if is_honest_at_first {
                    net.claim(claimant, PREFIX);
                    run_asserting_owner(&mut net, 40, &others, &of, holder);
                }
                net.claim_since(claimant, PREFIX, net.time_of_day() - 3600);
                run_asserting_owner(&mut net, 60, &others, &of, holder);
                // The claimant has yielded, so a node without a history agrees.
                restart(&mut net, &[holder, claimant]);
                net.start(5, 0);
                net.run(secs(40));
                assert_owner(&net, &[0, 1, 2, 3, 5], &of, holder, "later");
            }
        }
    }
}

/// The liar never yields, because the ballots do not reach its engine.
#[test]
fn witnesses_remember_a_liar_across_restarts() {
    let (holder, liar, honest) = (2, 4, [0, 1, 2, 3]);
    for seed in 0..seeds(SEEDS) {
        let mut net = settled(5, seed);
        net.claim(holder, PREFIX);
        net.run(secs(100));
        net.ignores_disputes = Some(liar);
        net.claim_since(liar, PREFIX, 1);
        let of = [(holder, PREFIX), (liar, PREFIX)];
        run_asserting_owner(&mut net, 60, &honest, &of, holder);
        restart(&mut net, &honest);
        run_asserting_owner(&mut net, 60, &honest, &of, holder);
        // A later node follows its peers, and remembers that.
        net.start(5, liar);
        assert!(net.run_until(net.now + secs(4), |net| !net.is_joining(5)));
        run_asserting_owner(&mut net, 10, &[5], &of, holder);
        net.kill(5);
        net.start(5, liar);
        run_asserting_owner(&mut net, 60, &[0, 1, 2, 3, 5], &of, holder);
        let lie = net.snapshot(0, liar).record;
        assert!(lie.networks()[0].prefixes.iter().all(|it| it.since == 1));
    }
}

/// The clock is so little behind that the holder's claim does not seem to lie in the future.
#[test]
fn a_slightly_slow_clock_takes_nothing() {
    for seed in 0..seeds(SEEDS) {
        let mut net = settled(4, seed);
        net.claim(1, PREFIX);
        net.run(secs(100));
        net.set_day_zero(4, net.time_of_day() - net.now.as_secs() - 105);
        net.claim(4, PREFIX);
        net.start(4, 0);
        let of = [(1, PREFIX), (4, PREFIX)];
        run_asserting_owner(&mut net, 60, &[0, 1, 2, 3], &of, 1);
        assert_owner(&net, &[4], &of, 1, "on the claimant");
    }
}

/// Node 0 makes the older claim. Each side of the partition sees its own node's claim first.
#[test]
fn all_nodes_agree_after_a_partition() {
    for seed in 0..seeds(SEEDS) {
        for (older_side, owner) in [(1, 5), (2, 5), (3, 0), (4, 0), (5, 0)] {
            let mut net = settled(6, seed);
            net.sides[..older_side].fill(1);
            net.claim(0, PREFIX);
            net.run(secs(5));
            net.claim(5, PREFIX);
            net.run(secs(15));
            net.sides.fill(0);
            net.run(secs(90));
            net.start(6, 0);
            net.run(secs(40));
            let what = format!("{older_side} of 6, seed {seed}");
            let of = [(0, PREFIX), (5, PREFIX)];
            assert_owner(&net, &[0, 1, 2, 3, 4, 5, 6], &of, owner, &what);
        }
    }
}

/// The holder is cut off, or its agent is down, when the backdated claim arrives.
#[test]
fn a_holder_that_misses_the_dispute_keeps_its_prefix() {
    let (holder, claimant) = (1, 2);
    for seed in 0..seeds(SEEDS) {
        for (count, outage) in [(3, 12), (3, 45), (5, 12), (5, 45)] {
            for (is_liar, restarts) in [(false, false), (false, true), (true, false), (true, true)]
            {
                let mut net = settled(count, seed);
                net.claim(holder, PREFIX);
                net.run(secs(100));
                net.sides[holder] = 1;
                net.ignores_disputes = is_liar.then_some(claimant);
                net.claim_since(claimant, PREFIX, net.time_of_day() - 3600);
                let of = [(holder, PREFIX), (claimant, PREFIX)];
                run_asserting_owner(&mut net, outage, &[0, holder], &of, holder);
                if restarts {
                    net.kill(holder);
                    net.start(holder, 0);
                }
                net.sides.fill(0);
                run_asserting_owner(&mut net, 60, &[0, holder], &of, holder);
                net.start(count, 0);
                net.run(secs(10));
                let honest = (0..=count).filter(|it| !is_liar || *it != claimant);
                let what = format!("{count} nodes, {outage} s, {is_liar}, {restarts}, seed {seed}");
                assert_owner(&net, &honest.collect::<Vec<_>>(), &of, holder, &what);
            }
        }
    }
}

/// The claimant lies, or its clock is slow.
#[test]
fn the_holder_keeps_its_prefix_in_a_cluster_of_two() {
    for seed in 0..seeds(SEEDS) {
        for (holder, claimant, is_liar) in
            [(0, 1, true), (1, 0, true), (0, 1, false), (1, 0, false)]
        {
            let mut net = SimNetwork::new(2, seed, Faults::default());
            net.set_day_zero(claimant, net.time_of_day() - 3600);
            net.start(0, 1);
            net.start(1, 0);
            net.run(secs(20));
            net.claim(holder, PREFIX);
            net.run(secs(100));
            if is_liar {
                net.ignores_disputes = Some(claimant);
                net.claim_since(claimant, PREFIX, 1);
            } else {
                net.kill(claimant);
                net.claim(claimant, PREFIX);
                net.start(claimant, holder);
            }
            let of = [(holder, PREFIX), (claimant, PREFIX)];
            run_asserting_owner(&mut net, 60, &[holder], &of, holder);
            net.kill(holder);
            net.start(holder, claimant);
            run_asserting_owner(&mut net, 60, &[holder], &of, holder);
            if !is_liar {
                assert_owner(&net, &[claimant], &of, holder, "on the claimant");
            }
        }
    }
}

/// The later claim is made while the holder's agent is down, but not for long enough to be stale.
#[test]
fn a_restart_gives_no_prefix_to_a_later_claim() {
    for seed in 0..seeds(SEEDS) {
        for count in [2, 4] {
            let mut net = settled(count, seed);
            net.claim(1, PREFIX);
            net.run(secs(100));
            net.kill(1);
            net.claim(0, PREFIX);
            net.run(secs(20));
            net.start(1, 0);
            let all: Vec<_> = (0..count).collect();
            run_asserting_owner(&mut net, 60, &all, &[(0, PREFIX), (1, PREFIX)], 1);
        }
    }
}

#[test]
fn a_lone_holder_that_has_restarted_keeps_its_prefix() {
    let mut net = settled(1, 0);
    net.claim(0, PREFIX);
    net.run(secs(100));
    restart(&mut net, &[0]);
    net.claim(1, PREFIX);
    net.start(1, 0);
    net.run(secs(1));
    run_asserting_owner(&mut net, 60, &[0, 1], &[(0, PREFIX), (1, PREFIX)], 0);
}

/// The liar makes a later claim, and spoofs all ballots while the holder waits for them.
#[test]
fn spoofed_ballots_take_nothing() {
    let (holder, liar) = (1, 3);
    let mut net = settled(4, 0);
    let claim = Claim {
        vni: 1,
        prefix: PREFIX.parse().expect("a prefix"),
        node: format!("node-{holder}"),
        since: net.time_of_day(),
    };
    net.claim(holder, PREFIX);
    net.run(secs(100));
    net.ignores_disputes = Some(holder);
    net.claim(liar, PREFIX);
    net.run(secs(2));
    // The filter would drop the spoofed ballots too.
    net.ignores_disputes = None;
    let ballot = GossipMessage::ClaimBallot {
        claim,
        nonce: 0,
        ballot: Some(u64::MAX),
    };
    for from in [0, 2, liar] {
        net.inject(from, holder, &ballot);
    }
    let of = [(holder, PREFIX), (liar, PREFIX)];
    run_asserting_owner(&mut net, 60, &[0, 1, 2], &of, holder);
}

/// Each node starts with the prefix while it is cut off. The later one keeps restarting, so its
/// claim grows old, and it never finds its peer stale.
#[test]
fn two_nodes_that_claim_a_prefix_apart_agree_on_the_earlier_one() {
    for seed in 0..seeds(SEEDS) {
        for (first, later) in [(0, 1), (1, 0)] {
            let mut net = settled(2, seed);
            net.sides[1] = 1;
            for node in [first, later] {
                net.kill(node);
                net.claim(node, PREFIX);
                net.start(node, 0);
                net.run(secs(20));
            }
            restart(&mut net, &[later; 7]);
            net.sides.fill(0);
            net.run(secs(90));
            let of = [(first, PREFIX), (later, PREFIX)];
            run_asserting_owner(&mut net, 60, &[0, 1], &of, first);
        }
    }
}
