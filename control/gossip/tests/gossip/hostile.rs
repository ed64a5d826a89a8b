//! Tests with a trusted member that lies about live and dead nodes.

use std::time::Duration;

use foca::{AccumulatingRuntime, Foca, PostcardCodec};
use rand::SeedableRng;
use rand::rngs::StdRng;
use viaduct_gossip::{
    GossipMessage, MAX_JUMP, Member, NodeRecord, RecordContent, RecordVersion, STALE_AFTER,
    SignedRecord,
};

use crate::net::{Faults, SimNetwork};
use crate::{cluster, secs};

pub(crate) const LIAR: usize = 4;
/// The index of the node that is down while the malicious node sends its false messages.
const DEAD: usize = 3;
pub(crate) const NODES: usize = 5;

/// Returns a message with a `forget` tombstone for `node`, signed by the malicious node.
pub(crate) fn forget_message(
    net: &SimNetwork,
    node: usize,
    version: RecordVersion,
) -> GossipMessage {
    let record = NodeRecord {
        name: format!("node-{node}"),
        part: 0,
        version,
        instance: 0,
        started: version.incarnation,
        certificate: None,
        content: RecordContent::Forgotten,
    };
    let signed = SignedRecord::new(&record, "simulated", &net.key(LIAR)).expect("short");
    GossipMessage::Records(vec![signed])
}

/// Sends `message` from the malicious node to all other nodes.
pub(crate) fn broadcast_from_liar(net: &mut SimNetwork, message: &GossipMessage) {
    for to in 0..NODES {
        if to != LIAR {
            net.inject(LIAR, to, message);
        }
    }
}

fn edge_case_incarnations(net: &SimNetwork) -> [u64; 7] {
    let plausible = net.time_of_day() + MAX_JUMP - 100;
    [0, 1, 2, plausible, MAX_JUMP, u64::MAX - 1, u64::MAX]
}

#[test]
fn live_nodes_cannot_be_forgotten() {
    let mut net = cluster(NODES, 21, Faults::default());
    net.kill(DEAD);
    net.run(secs(30));
    for incarnation in edge_case_incarnations(&net) {
        for change in [1, u64::MAX] {
            for node in 0..NODES {
                let version = RecordVersion {
                    incarnation,
                    change,
                };
                let lie = forget_message(&net, node, version);
                broadcast_from_liar(&mut net, &lie);
            }
            net.run(secs(5));
        }
    }
    for by in [0, 1, 2, LIAR] {
        for node in [0, 1, 2] {
            let known = net.snapshot(by, node);
            assert!(
                matches!(known.record.content, RecordContent::Here { .. }),
                "{by}: {known:?}"
            );
            assert!(known.answers && known.record.version.incarnation < u64::MAX / 2);
        }
        assert_eq!(
            net.snapshot(by, DEAD).record.content,
            RecordContent::Forgotten
        );
    }
    // The dead node can return, however far the lies raised its incarnation.
    net.start(DEAD, 0);
    net.run(secs(20));
    net.check("after lies");
    assert!(net.agree() && net.snapshot(0, DEAD).answers);
}

/// Checks that peers accept the removal of a partitioned node by `forget`, and that the node
/// refutes its removal when it returns.
#[test]
fn partitioned_node_refutes_a_forget_on_return() {
    let mut net = cluster(NODES, 22, Faults::default());
    net.sides[2] = 1;
    net.run(secs(60));
    for incarnation in edge_case_incarnations(&net) {
        let version = RecordVersion {
            incarnation,
            change: u64::MAX,
        };
        let lie = forget_message(&net, 2, version);
        broadcast_from_liar(&mut net, &lie);
        net.run(secs(2));
    }
    assert_eq!(net.snapshot(0, 2).record.content, RecordContent::Forgotten);
    assert!(matches!(
        net.snapshot(2, 2).record.content,
        RecordContent::Here { .. }
    ));
    net.sides[2] = 0;
    let back = |net: &SimNetwork| {
        (0..NODES).all(|by| {
            matches!(
                net.snapshot(by, 2).record.content,
                RecordContent::Here { .. }
            )
        })
    };
    let end = net.now + secs(30);
    assert!(net.run_until(end, back));
    net.run(secs(10) + Duration::from_millis(1));
    net.check("it is back");
}

/// Returns a forged SWIM announcement that claims to come from a newer instance of `node`. The
/// forgery is possible because SWIM messages are not signed.
pub(crate) fn forged_swim_announcement(
    net: &mut SimNetwork,
    node: usize,
    to: usize,
) -> GossipMessage {
    let mut member = |node: usize| net.engine(node).member().clone();
    let forged = Member {
        incarnation: u64::MAX,
        instance: u64::MAX,
        renewal: u16::MAX,
        ..member(node)
    };
    let config = foca::Config::simple();
    let mut foca = Foca::new(forged, config, StdRng::seed_from_u64(1), PostcardCodec);
    let mut runtime = AccumulatingRuntime::new();
    foca.announce(member(to), &mut runtime).expect("sent");
    let (_, bytes) = runtime.to_send().expect("a datagram");
    GossipMessage::Swim(bytes.to_vec())
}

/// Checks that an impersonated node keeps its prefix claims and cannot be removed by `forget`. SWIM
/// treats the real node as an old instance, but the real node still replies to direct probes.
#[test]
fn swim_impersonation_does_not_make_a_node_stale() {
    let mut net = cluster(NODES, 23, Faults::default());
    net.run(secs(10));
    let mut was_silent = false;
    let end = net.now + STALE_AFTER * 3;
    while net.now < end {
        for to in [0, 1] {
            let lie = forged_swim_announcement(&mut net, 2, to);
            net.inject(LIAR, to, &lie);
        }
        net.run(secs(1));
        let known = net.snapshot(0, 2);
        was_silent |= known.silent_since.is_some();
        assert!(!known.overdue, "at {:?}", net.now);
    }
    assert!(was_silent, "the lie had no effect: test another");
    let number = net.snapshot(0, 2).record.version.incarnation;
    let lie = forget_message(
        &net,
        2,
        RecordVersion {
            incarnation: number,
            change: u64::MAX,
        },
    );
    broadcast_from_liar(&mut net, &lie);
    net.run(secs(1));
    assert!(matches!(
        net.snapshot(0, 2).record.content,
        RecordContent::Here { .. }
    ));
    // A dead node becomes stale even while another member uses its name.
    let lie = forged_swim_announcement(&mut net, 2, 0);
    net.kill(2);
    for _ in 0..150 {
        net.inject(LIAR, 0, &lie);
        net.run(secs(1));
    }
    assert!(net.snapshot(0, 2).overdue);
}
