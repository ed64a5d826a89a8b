//! Tests that whole and fragmented datagrams of one flow keep their order, in both modes.

use std::net::UdpSocket;

use super::mode::cluster;
use super::rig::{PORT, await_workers, bind, connect_udp, udp_round_trip};
use crate::common::nat_cluster::SERVICE;
use crate::common::{TestAgent, TestAttachMode, wait_for};

/// The sizes of a burst's datagrams. Those of 3,000 bytes are fragmented.
const SIZES: [usize; 7] = [10, 3000, 11, 12, 3001, 3002, 13];

/// Waits for a burst that arrives in order, although the worker of `agent` is stalled meanwhile. A
/// stall that outlasts the followers' timeout needs another attempt.
fn await_ordered_burst(what: &str, agent: &TestAgent, from: &UdpSocket, to: &UdpSocket) {
    wait_for(&format!("an ordered burst {what}"), || {
        udp_round_trip(from, to);
        let stalled = agent.stall_thread("worker-0");
        for size in SIZES {
            from.send(&vec![0; size]).unwrap();
        }
        drop(stalled);
        SIZES.map(|_| to.recv(&mut [0; 4000]).unwrap()) == SIZES
    });
}

fn assert_order_is_kept(mode: TestAttachMode) {
    let cluster = cluster(mode);
    let client = &cluster.pods[0];
    for has_policy in [false, true] {
        if has_policy {
            cluster.allow_only_port(PORT);
        }
        for (pod, nodes) in cluster.pods[1..].iter().zip([1, 2]) {
            cluster.use_backends(&[pod]);
            let (server, agents) = (bind(pod, PORT), &cluster.agents[..nodes]);
            for to in [(&*pod.v4(), PORT), (&*pod.v6(), PORT), (SERVICE[0], 80)] {
                let flow = connect_udp(client, to);
                udp_round_trip(&flow, &server);
                for (index, agent) in agents.iter().enumerate() {
                    let what = format!("to {to:?} at node {index}, policy: {has_policy}");
                    if mode == TestAttachMode::AfXdp {
                        await_workers(&what, agents, || udp_round_trip(&flow, &server));
                    }
                    await_ordered_burst(&what, agent, &flow, &server);
                }
            }
        }
    }
    for agent in &cluster.agents {
        agent.assert_no_worker_drops();
    }
}

#[test]
fn datagrams_keep_their_order_in_the_default_mode() {
    assert_order_is_kept(TestAttachMode::FastPath);
}

#[test]
fn datagrams_keep_their_order_in_af_xdp_mode() {
    assert_order_is_kept(TestAttachMode::AfXdp);
}
