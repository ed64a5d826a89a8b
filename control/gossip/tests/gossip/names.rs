//! Checks who keeps a node's name, and who is at fault, when every node has the CA key.

use viaduct_gossip::{
    GossipMessage, NodeRecord, RecordContent, STALE_AFTER, SignedRecord, TrustError,
};

use crate::net::{Faults, SimNetwork, address};
use crate::{secs, seeds};

const SEEDS: u64 = 20;

fn with_shared_ca(count: usize, seed: u64) -> SimNetwork {
    let mut net = SimNetwork::new(count, 1000 + seed, Faults::default());
    for node in 0..count {
        net.set_ca(node, 1);
    }
    net
}

/// Returns whether nodes 0 and 1 bind the name of `node` to its address and key.
fn has_name(net: &SimNetwork, node: usize) -> bool {
    [0, 1].into_iter().all(|by| {
        let record = net.snapshot(by, node).record;
        let key = record.certificate.as_ref().map(|it| it.claim.key);
        matches!(record.content, RecordContent::Here { gossip, .. } if gossip == address(node))
            && key == Some(viaduct_gossip::public_key(&net.key(node)))
    })
}

/// Starts `node` with an incarnation above all earlier ones.
fn start(net: &mut SimNetwork, node: usize) {
    net.advance_incarnation(node);
    net.start(node, usize::from(node == 0));
}

#[test]
fn the_first_machine_keeps_its_name_until_it_is_forgotten() {
    for seed in 0..seeds(SEEDS) {
        for (first, later) in [(2, 3), (3, 2)] {
            let mut net = with_shared_ca(4, seed);
            net.name(3, "node-2");
            net.replace_key(3);
            for node in [0, 1, first] {
                start(&mut net, node);
            }
            net.run(secs(10));
            for node in [later, first, later, 0] {
                net.kill(node);
                net.run(secs(15));
                start(&mut net, node);
                let was_taken = net.run_until(net.now + secs(40), |net| !has_name(net, first));
                let what = format!("seed {seed}, after the start of node {node}");
                assert!(!was_taken && !net.is_excluded(first), "{what}");
                assert!(net.is_excluded(later), "{what}");
            }
            net.kill(first);
            net.run(STALE_AFTER + secs(60));
            assert!(has_name(&net, first) && net.is_excluded(later), "{seed}");
            // Node 1 misses the tombstone.
            net.kill(1);
            let now = net.now;
            net.engine(0).forget("node-2", now).expect("it is silent");
            net.run(secs(60));
            start(&mut net, 1);
            net.run(secs(60));
            assert!(has_name(&net, later) && !net.is_excluded(later), "{seed}");
        }
    }
}

/// Node 3 has the name and key of node 2. It starts beside that node, or right after its end.
#[test]
fn a_clone_gets_the_name_only_if_the_original_has_stopped() {
    for seed in 0..seeds(SEEDS) {
        for has_stopped in [false, true] {
            let mut net = with_shared_ca(4, seed);
            net.name(3, "node-2");
            for node in 0..3 {
                start(&mut net, node);
            }
            net.run(secs(10));
            if has_stopped {
                net.kill(2);
            }
            start(&mut net, 3);
            if has_stopped {
                assert!(
                    net.run_until(net.now + secs(7), |net| has_name(net, 3)),
                    "{seed}"
                );
            } else {
                assert!(
                    !net.run_until(net.now + secs(30), |net| !has_name(net, 2)),
                    "{seed}"
                );
                assert!(net.agree(), "{seed}");
            }
        }
    }
}

/// The clone starts while the original is down. An original without a cache has been away for a day.
#[test]
fn the_original_gets_its_name_back_from_a_clone() {
    for seed in 0..seeds(SEEDS) {
        for (original, clone, has_cache) in [(2, 3, true), (3, 2, true), (2, 3, false)] {
            let mut net = with_shared_ca(4, seed);
            for node in [0, 1, original] {
                start(&mut net, node);
            }
            net.run(secs(10));
            net.kill(original);
            net.copy_state(original, clone);
            start(&mut net, clone);
            net.run(secs(100));
            assert!(has_name(&net, clone), "{seed}");
            if !has_cache {
                net.lose_records(original);
            }
            net.faults.loss = 20;
            start(&mut net, original);
            let owner = if has_cache { original } else { clone };
            assert!(
                net.run_until(net.now + secs(30), |net| has_name(net, owner)),
                "{seed}"
            );
            net.run(secs(30));
            net.faults.loss = 0;
            for node in [original, clone, original] {
                net.kill(node);
                start(&mut net, node);
                let was_taken = net.run_until(net.now + secs(30), |net| !has_name(net, owner));
                assert!(
                    !was_taken && net.agree(),
                    "seed {seed}, after the start of node {node}"
                );
            }
        }
    }
}

#[test]
fn a_reinstalled_machine_gets_its_name_back() {
    for seed in 0..seeds(SEEDS) {
        let mut net = with_shared_ca(3, seed);
        for node in 0..3 {
            start(&mut net, node);
        }
        net.run(secs(10));
        net.kill(2);
        net.lose_records(2);
        net.replace_key(2);
        start(&mut net, 2);
        assert!(!net.run_until(net.now + secs(20), |net| net.is_excluded(2)));
        assert!(has_name(&net, 2), "seed {seed}");
    }
}

/// Node 3 certifies its own key for the name of node 2, and copies that node's address.
fn send_forgery(net: &mut SimNetwork, is_gone: bool) {
    let mut record = NodeRecord::clone(&net.snapshot(0, 2).record);
    record.version.incarnation += 1000;
    record.certificate = net.certificate(3, "node-2");
    if is_gone {
        record.content = RecordContent::Gone;
    }
    let signed = SignedRecord::new(&record, "simulated", &net.key(3)).expect("short");
    let rejection = GossipMessage::NotTaken {
        node: record.name,
        why: TrustError::OldCertificate.into(),
    };
    for to in 0..3 {
        net.inject(3, to, &GossipMessage::Records(vec![signed.clone()]));
    }
    net.inject(3, 2, &rejection);
}

#[test]
fn a_forged_record_excludes_nobody() {
    for seed in 0..seeds(SEEDS) {
        let mut net = with_shared_ca(4, seed);
        for node in 0..4 {
            start(&mut net, node);
        }
        net.run(secs(30));
        for is_gone in [false, true] {
            send_forgery(&mut net, is_gone);
            let is_harmed = |net: &SimNetwork| !has_name(net, 2) || net.is_excluded(2);
            assert!(!net.run_until(net.now + secs(30), is_harmed), "{seed}");
        }
        // While the agent is down, the forgery looks like a reinstalled machine.
        net.kill(2);
        net.run(secs(20));
        send_forgery(&mut net, false);
        net.run(secs(5));
        start(&mut net, 2);
        net.run(secs(40));
        assert!(has_name(&net, 2) && !net.is_excluded(2), "seed {seed}");
    }
}

#[test]
fn of_two_nodes_the_one_that_changes_its_ca_is_excluded() {
    for (changed, healthy) in [(0, 1), (1, 0)] {
        let mut net = with_shared_ca(2, 0);
        for node in 0..2 {
            start(&mut net, node);
            net.run(secs(10));
        }
        net.set_ca(changed, 2);
        for node in [changed, healthy, changed] {
            net.kill(node);
            start(&mut net, node);
            assert!(!net.run_until(net.now + secs(40), |net| net.is_excluded(healthy)));
            assert!(net.is_excluded(changed), "after the start of node {node}");
        }
    }
}
