//! Checks what a starting node knows when it stops waiting for its peers' records.

use viaduct_gossip::{GossipMessage, NameHash};

use crate::claims::{PREFIX, assert_owner, run_asserting_owner};
use crate::net::{Faults, SimNetwork};
use crate::{secs, seeds};

const DAY: u64 = 86_400;

/// The new node's clock is right, or so far behind that its claim seems older.
#[test]
fn a_new_node_knows_the_holder_of_its_prefix_when_it_has_joined() {
    for seed in 0..seeds(20) {
        for behind in [0, DAY] {
            let mut net = SimNetwork::new(21, 800 + seed, Faults::default());
            net.claim(7, PREFIX);
            for node in 0..20 {
                net.start(node, 0);
            }
            net.run(secs(20));
            net.set_day_zero(20, net.time_of_day() - net.now.as_secs() - behind);
            net.claim(20, PREFIX);
            net.sides[20] = 1;
            net.start(20, 0);
            net.run(secs(5));
            assert!(net.is_joining(20));
            net.sides[20] = 0;
            assert!(net.run_until(net.now + secs(4), |net| !net.is_joining(20)));
            assert_owner(&net, &[20], &[(7, PREFIX), (20, PREFIX)], 7, "at once");
        }
    }
}

/// The node's cache is older than the holder's claim.
#[test]
fn a_restarted_node_knows_the_holder_of_its_new_prefix_when_it_has_joined() {
    let mut net = crate::cluster(4, 3, Faults::default());
    net.run(secs(10));
    net.kill(3);
    net.claim(1, PREFIX);
    net.run(secs(20));
    net.claim(3, PREFIX);
    net.start(3, 0);
    assert!(net.run_until(net.now + secs(4), |net| !net.is_joining(3)));
    let of = [(1, PREFIX), (3, PREFIX)];
    run_asserting_owner(&mut net, 60, &[0, 1, 2, 3], &of, 1);
}

/// The node leaves long after its claim, or while the claim is still being checked.
#[test]
fn a_node_that_has_left_knows_its_successor_when_it_has_joined() {
    for (seed, held_secs) in (0..seeds(40)).flat_map(|it| [(it, 2), (it, 100)]) {
        let mut net = SimNetwork::new(3, 900 + seed, Faults::default());
        net.claim(1, PREFIX);
        for node in 0..2 {
            net.start(node, 0);
        }
        net.run(secs(held_secs));
        net.leave(1);
        net.run(secs(2));
        net.claim(2, PREFIX);
        net.start(2, 0);
        net.run(secs(12));
        net.join(1);
        assert!(net.run_until(net.now + secs(11), |net| !net.is_joining(1)));
        run_asserting_owner(&mut net, 60, &[0, 1, 2], &[(1, PREFIX), (2, PREFIX)], 2);
    }
}

/// The successor has restarted, so SWIM's old members lack it. The first digests may be lost.
#[test]
fn a_node_that_has_left_waits_for_a_reply_before_it_has_joined() {
    for (seed, outage) in (0..seeds(20)).flat_map(|it| [(it, 0), (it, 2)]) {
        let mut net = SimNetwork::new(3, 1000 + seed, Faults::default());
        net.claim(1, PREFIX);
        for node in 0..3 {
            net.start(node, 0);
        }
        net.run(secs(3));
        net.leave(1);
        net.run(secs(2));
        net.kill(2);
        net.claim(2, PREFIX);
        net.start(2, 0);
        net.run(secs(2));
        net.sides[1] = 1;
        net.join(1);
        net.run(secs(outage));
        assert!(net.is_joining(1), "seed {seed}");
        net.sides[1] = 0;
        assert!(net.run_until(net.now + secs(9), |net| !net.is_joining(1)));
        let of = [(1, PREFIX), (2, PREFIX)];
        assert_owner(&net, &[1], &of, 2, &format!("seed {seed}, {outage} s"));
    }
}

#[test]
fn a_node_without_a_live_peer_stops_waiting() {
    let mut net = SimNetwork::new(2, 1, Faults::default());
    net.start(0, 1);
    assert!(net.run_until(secs(11), |net| !net.is_joining(0)));
}

/// The node's claim is the older one, but the node cannot have used it.
#[test]
fn a_node_that_needs_a_peer_waits_and_then_yields() {
    for seed in 0..seeds(20) {
        let mut net = SimNetwork::new(2, seed, Faults::default());
        net.sides[1] = 1;
        net.claim(1, PREFIX);
        net.start(1, 0);
        net.engine(1).set_needs_peer(true);
        net.run(secs(30));
        net.claim(0, PREFIX);
        net.start(0, 0);
        assert!(!net.run_until(net.now + secs(300), |net| !net.is_joining(1)));
        net.sides[1] = 0;
        assert!(net.run_until(net.now + secs(4), |net| !net.is_joining(1)));
        let of = [(0, PREFIX), (1, PREFIX)];
        run_asserting_owner(&mut net, 60, &[1], &of, 0);
        assert_owner(&net, &[0], &of, 0, "on the holder");
    }
}

/// The observer's clock is at 1970. Its peer restarts with its own key, and then with a new one.
#[test]
fn a_slow_clock_rejects_no_restarted_peer() {
    for has_new_key in [false, true] {
        let mut net = SimNetwork::new(2, 2, Faults::default());
        net.set_day_zero(0, DAY);
        for node in 0..2 {
            net.set_ca(node, 1);
            net.start(node, 0);
        }
        net.run(secs(10));
        net.kill(1);
        net.advance_incarnation(1);
        if has_new_key {
            net.replace_key(1);
        }
        net.start(1, 0);
        net.run(secs(10));
        assert!(net.agree() && net.snapshot(0, 1).answers && !net.is_excluded(1));
    }
}

/// The new node's seed is the liar or a witness. One voter may never reply.
#[test]
fn a_new_node_never_routes_to_a_backdated_claim() {
    let (holder, liar, new) = (2, 4, 6);
    let of = [(holder, PREFIX), (liar, PREFIX)];
    for seed in 0..seeds(40) {
        for (peer, mute, since) in [(0, None, 1), (liar, None, 0), (liar, Some(5), 1)] {
            let mut net = SimNetwork::new(7, seed, Faults::default());
            for node in 0..new {
                net.start(node, 0);
            }
            net.claim(holder, PREFIX);
            net.run(secs(100));
            (net.ignores_disputes, net.ignores_queries) = (Some(liar), mute);
            net.claim_since(liar, PREFIX, since);
            net.run(secs(40));
            net.start(new, peer);
            // The liar's record arrives ahead of all others.
            let lie = net.engine(liar).store().get(NameHash::of("node-4"));
            let lie = GossipMessage::Records(vec![lie.expect("its own").signed.clone()]);
            net.inject(liar, new, &lie);
            let is_wrong = |net: &SimNetwork| match net.owner(new, &of) {
                Some(owner) => owner != holder,
                None => !net.is_joining(new),
            };
            assert!(!net.run_until(net.now + secs(4), is_wrong), "seed {seed}");
            assert!(!net.is_joining(new));
            // A restart with cached records keeps the route.
            net.kill(new);
            net.start(new, peer);
            run_asserting_owner(&mut net, 10, &[new], &of, holder);
        }
    }
}

/// The join takes one round for the records, and three quiet ones.
#[test]
fn a_join_waits_only_for_ballots_that_do_not_arrive() {
    for (is_contested, mute, rounds) in [(false, Some(3), 4), (true, None, 4), (true, Some(3), 12)]
    {
        let mut net = SimNetwork::new(5, 1, Faults::default());
        net.claim(1, PREFIX);
        for node in 0..4 {
            net.start(node, 0);
        }
        net.run(secs(20));
        if is_contested {
            net.claim(2, PREFIX);
        }
        net.run(secs(5));
        net.ignores_queries = mute;
        net.start(4, 0);
        net.run(secs(rounds) / 4);
        assert!(!net.is_joining(4), "{is_contested}, {mute:?}");
        assert_owner(&net, &[4], &[(1, PREFIX), (2, PREFIX)], 1, "at once");
    }
}

/// Both claims are on probation at the restarted node, and the liar's name sorts first.
#[test]
fn a_restarted_node_that_has_missed_both_claims_follows_the_ballots() {
    let (liar, holder, restarted) = (1, 2, 4);
    for seed in 0..seeds(20) {
        let mut net = crate::cluster(5, seed, Faults::default());
        net.run(secs(10));
        net.kill(restarted);
        net.claim(holder, PREFIX);
        net.run(secs(20));
        net.ignores_disputes = Some(liar);
        net.claim_since(liar, PREFIX, 1);
        net.run(secs(5));
        net.start(restarted, 0);
        assert!(net.run_until(net.now + secs(4), |net| !net.is_joining(restarted)));
        let of = [(holder, PREFIX), (liar, PREFIX)];
        run_asserting_owner(&mut net, 40, &[restarted], &of, holder);
    }
}
