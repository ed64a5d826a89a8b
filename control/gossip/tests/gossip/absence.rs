//! Tests that a node that is cut off keeps its prefix unless it is forgotten, and that a false
//! report of its removal does not make it lose the prefix.

use std::time::Duration;

use viaduct_gossip::{AbsenceVote, GossipMessage, RecordVersion};

use crate::claims::{PREFIX, assert_owner};
use crate::hostile::{LIAR, NODES, broadcast_from_liar, forged_swim_announcement, forget_message};
use crate::net::{Faults, SimNetwork};
use crate::{secs, seeds};

const MONTH: u64 = 30 * 86_400;
/// The number of random seeds per test in a full run.
const SEEDS: u64 = 20;

/// Runs the simulation, and asserts every 100 ms that all `observers` see node `owner` as the
/// winner among the competing prefix `claims`.
fn run_asserting_owner(
    net: &mut SimNetwork,
    seconds: u64,
    observers: &[usize],
    claims: &[(usize, &str)],
    owner: usize,
) {
    for _ in 0..seconds * 10 {
        net.run(Duration::from_millis(100));
        assert_owner(net, observers, claims, owner, "meanwhile");
    }
}

/// A scenario that cuts some nodes off from the cluster. A new node then claims the prefix of the
/// first cut-off node.
#[derive(Clone, Copy, Debug)]
struct PartitionScenario<'a> {
    nodes: usize,
    cut_off: &'a [usize],
    seconds: u64,
    forgotten: bool,
    /// The nodes that restart 10 seconds before the partition heals.
    restarted: &'a [usize],
}

impl PartitionScenario<'_> {
    /// Partitions the cluster, starts a new node that claims the prefix of a cut-off node, and
    /// heals the partition. Returns the network and the two competing claims.
    fn run(self, seed: u64) -> (SimNetwork, [(usize, &'static str); 2]) {
        let (owner, replacement) = (self.cut_off[0], self.nodes);
        let mut net = SimNetwork::new(self.nodes + 2, 600 + seed, Faults::default());
        net.claim_since(owner, PREFIX, net.time_of_day() - MONTH);
        for node in 0..self.nodes {
            net.start(node, 0);
        }
        net.run(secs(100));
        for node in self.cut_off {
            net.sides[*node] = 1;
        }
        net.run(secs(15));
        if self.forgotten {
            let (now, name) = (net.now, format!("node-{owner}"));
            net.engine(0).forget(&name, now).expect("it is silent");
        }
        net.run(secs(1));
        net.claim(replacement, PREFIX);
        net.start(replacement, 0);
        let left = if self.restarted.is_empty() { 0 } else { 10 };
        net.run(secs(self.seconds - 16 - left));
        for node in self.restarted {
            net.kill(*node);
            net.start(*node, *node);
        }
        net.run(secs(left));
        net.sides.fill(0);
        (net, [(owner, PREFIX), (replacement, PREFIX)])
    }

    /// Asserts that the new node keeps the prefix that it took over. The nodes that were not cut
    /// off must agree on this at all times, and all nodes must agree eventually.
    fn assert_replacement_keeps_prefix(self) {
        for seed in 0..seeds(SEEDS) {
            let (mut net, of) = self.run(seed);
            let there: Vec<_> = (0..=self.nodes)
                .filter(|node| !self.cut_off.contains(node))
                .collect();
            let what = format!("{self:?}, seed {seed}");
            assert_owner(&net, &there, &of, self.nodes, &what);
            run_asserting_owner(&mut net, 60, &there, &of, self.nodes);
            net.start(self.nodes + 1, 0);
            net.run(secs(60));
            let all: Vec<_> = (0..self.nodes + 2).collect();
            assert_owner(&net, &all, &of, self.nodes, &what);
            assert!(net.agree(), "{what}");
        }
    }
}

#[test]
fn briefly_partitioned_node_does_not_reclaim_its_prefix() {
    for nodes in [2, 3, 4] {
        let away = PartitionScenario {
            nodes,
            cut_off: &[1],
            seconds: 20,
            forgotten: true,
            restarted: &[],
        };
        away.assert_replacement_keeps_prefix();
    }
}

/// The forgotten node returns within the replacement's first 5 seconds.
#[test]
fn replacement_that_has_just_joined_keeps_its_prefix() {
    let away = PartitionScenario {
        nodes: 3,
        cut_off: &[1],
        seconds: 17,
        forgotten: true,
        restarted: &[],
    };
    away.assert_replacement_keeps_prefix();
}

/// Cuts node `alone` off for 90 seconds, and lets it rejoin as the forgotten node 1 returns. Node 4
/// is the replacement.
fn rejoin_with_forgotten_node(alone: usize, seed: u64) -> (SimNetwork, [(usize, &'static str); 2]) {
    let away = PartitionScenario {
        nodes: 4,
        cut_off: &[1],
        seconds: 200,
        forgotten: true,
        restarted: &[],
    };
    let (mut net, of) = away.run(seed);
    (net.sides[1], net.sides[alone]) = (1, 2);
    net.run(secs(90));
    net.sides.fill(0);
    (net, of)
}

#[test]
fn rejoining_node_prefers_a_live_replacement_to_a_forgotten_node() {
    for seed in 0..seeds(SEEDS) {
        let (mut net, of) = rejoin_with_forgotten_node(2, seed);
        crate::claims::run_asserting_owner(&mut net, 60, &[0, 2, 3, 4], &of, 4);
        assert_owner(&net, &[0, 1, 2, 3, 4], &of, 4, "in the end");
    }
}

/// Both claims are new to the other nodes, so only the final owner is certain.
#[test]
fn rejoining_replacement_keeps_its_prefix_in_the_end() {
    for seed in 0..seeds(SEEDS) {
        let (mut net, of) = rejoin_with_forgotten_node(4, seed);
        net.run(secs(60));
        assert_owner(&net, &[0, 1, 2, 3, 4], &of, 4, "in the end");
    }
}

#[test]
fn node_partitioned_with_others_does_not_reclaim_its_prefix() {
    for (nodes, cut_off) in [(5, &[3, 4]), (4, &[2, 3])] {
        for (seconds, forgotten, restarted) in [
            (40, true, &[][..]),
            (300, true, &[]),
            (60, true, &cut_off[..1]),
            (100, true, &[0, 1]),
        ] {
            let away = PartitionScenario {
                nodes,
                cut_off,
                seconds,
                forgotten,
                restarted,
            };
            away.assert_replacement_keeps_prefix();
        }
    }
}

#[test]
fn a_node_that_is_cut_off_keeps_its_prefix() {
    for (nodes, cut_off) in [(2, &[1][..]), (4, &[1]), (5, &[3, 4])] {
        for restarted in [&[][..], &cut_off[..1], &[0]] {
            let away = PartitionScenario {
                nodes,
                cut_off,
                seconds: 300,
                forgotten: false,
                restarted,
            };
            for seed in 0..seeds(SEEDS) {
                let (mut net, of) = away.run(seed);
                let all: Vec<_> = (0..=nodes).collect();
                run_asserting_owner(&mut net, 60, &all, &of, cut_off[0]);
                net.start(nodes + 1, 0);
                net.run(secs(30));
                assert_owner(&net, &[nodes + 1], &of, cut_off[0], "a later node");
            }
        }
    }
}

#[test]
fn forgotten_paused_node_does_not_reclaim_its_prefix() {
    for seed in 0..seeds(SEEDS) {
        let mut net = SimNetwork::new(5, 700 + seed, Faults::default());
        net.claim_since(1, PREFIX, net.time_of_day() - MONTH);
        for node in 0..4 {
            net.start(node, 0);
        }
        net.run(secs(100));
        let stopped = net.pause(1);
        net.run(secs(30));
        let now = net.now;
        net.engine(0).forget("node-1", now).expect("it is silent");
        net.claim(4, PREFIX);
        net.start(4, 0);
        net.run(secs(100));
        net.resume(1, stopped);
        let of = [(1, PREFIX), (4, PREFIX)];
        run_asserting_owner(&mut net, 90, &[0, 2, 3, 4], &of, 4);
        assert_owner(&net, &[0, 1, 2, 3, 4], &of, 4, "in the end");
        assert!(net.agree());
    }
}

/// Checks that a node on the majority side of a network partition keeps its prefix, because most of
/// its peers could always reach it.
#[test]
fn node_on_the_majority_side_keeps_its_prefix() {
    for seed in 0..seeds(SEEDS) {
        let away = PartitionScenario {
            nodes: 5,
            cut_off: &[2, 3, 4],
            seconds: 40,
            forgotten: true,
            restarted: &[],
        };
        let (mut net, of) = away.run(seed);
        run_asserting_owner(&mut net, 90, &[2, 3, 4], &of, 2);
        assert_owner(&net, &[0, 1, 2, 3, 4, 5], &of, 2, "in the end");
        assert!(net.agree());
    }
}

/// Fakes a long outage of node `owner`. It makes `owner` look unreachable, and sends a `forget`
/// tombstone for `owner` before any node can probe it. It then spoofs a message from every peer
/// that confirms the outage.
fn fake_absence(net: &mut SimNetwork, owner: usize) {
    for to in 0..NODES {
        if to != owner && to != LIAR {
            let lie = forged_swim_announcement(net, owner, to);
            net.inject(LIAR, to, &lie);
        }
    }
    let version = RecordVersion {
        change: u64::MAX,
        ..net.snapshot(owner, owner).record.version
    };
    let lie = forget_message(net, owner, version);
    broadcast_from_liar(net, &lie);
    // Send the spoofed votes both before and after the honest ones.
    for _ in 0..2 {
        for by in (0..NODES).filter(|by| *by != owner) {
            net.inject(by, owner, &GossipMessage::Missed(AbsenceVote::Forgotten));
        }
        net.run(Duration::from_millis(20));
    }
}

/// Checks that a malicious node cannot take a live node's prefix. The malicious node either
/// backdates its claim to 1970, so that the claim looks oldest, or dates the claim to the present,
/// to pose as the owner's replacement.
#[test]
fn liar_cannot_take_a_live_nodes_prefix() {
    let (owner, honest) = (2, [0, 1, 2, 3]);
    for seed in 0..seeds(SEEDS) {
        let mut net = SimNetwork::new(NODES, 500 + seed, Faults::default());
        net.claim_since(owner, PREFIX, net.time_of_day() - MONTH);
        for node in 0..NODES {
            net.start(node, 0);
        }
        net.run(secs(100));
        let since = if seed % 2 == 0 { 1 } else { net.time_of_day() };
        net.claim_since(LIAR, PREFIX, since);
        let of = [(owner, PREFIX), (LIAR, PREFIX)];
        for _ in 0..3 {
            fake_absence(&mut net, owner);
            run_asserting_owner(&mut net, 1 + seed % 5, &honest, &of, owner);
        }
        run_asserting_owner(&mut net, 32, &honest, &of, owner);
    }
}
