//! Tests that pods, flows and NIC queues are spread over the workers.

use serde_json::json;

use super::rig::{
    PORT, await_workers, bind, by_worker, connect_udp, run_in_switch, setup, udp_round_trip,
};
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, NodePair, TestAttachMode, TopologyBuilder, wait_for,
};

const ALLOW_ALL: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
    metadata: {name: all, namespace: shop}, spec: {podSelector: {}, ingress: [{}]}}";

/// Checks that each worker gets the same share of the packets of eight equally busy containers.
fn assert_pods_are_spread(count: usize) {
    let workers = &format!("count = {count}\nmax_pods = 8\n{LONG_HEARTBEAT}");
    let setup = AgentSetup { workers, ..setup() };
    let pods = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|it| (1, it));
    let cluster = TopologyBuilder::<1>::new().start_with_cni(pods, &setup, |_| json!({}));
    let pairs = cluster.pods.chunks(2);
    let flows: Vec<_> = pairs
        .map(|it| (connect_udp(&it[0], (&it[1].v4(), PORT)), bind(&it[1], PORT)))
        .collect();
    let agent = &cluster.agents[0];
    wait_for("an even spread", || {
        let before = by_worker(agent);
        for (client, server) in &flows {
            (0..10).for_each(|_| udp_round_trip(client, server));
        }
        let shares = by_worker(agent).into_iter().zip(before);
        let shares: Vec<_> = shares.map(|(now, before)| now - before).collect();
        println!("packets per worker: {shares:?}");
        shares == vec![80 / count as u64; count]
    });
    agent.assert_no_worker_drops();
    agent.assert_no_frame_leaks();
}

#[test]
fn pods_are_spread_over_two_workers() {
    assert_pods_are_spread(2);
}

#[test]
fn pods_are_spread_over_eight_workers() {
    assert_pods_are_spread(8);
}

#[test]
fn the_flows_of_a_container_with_several_queues_reach_every_worker() {
    for count in [2, 8] {
        let setup = AgentSetup {
            workers: &format!("count = {count}\n{LONG_HEARTBEAT}"),
            more: &format!("policies = true\n[af_xdp]\nenabled = true\npod_queues = {count}"),
            attach_mode: Some(TestAttachMode::FastPath),
            ..setup()
        };
        let pods = [(1, "busy"), (1, "sink")];
        let hosts = TopologyBuilder::<1>::new();
        hosts.bed.manifest("policy.yaml", ALLOW_ALL);
        let cluster = hosts.start_with_cni(pods, &setup, |_| json!({}));
        assert_eq!(cluster.agents[0].status().isolated, 2);
        let [busy, sink] = &cluster.pods;
        let server = bind(sink, PORT);
        for _ in 0..256 {
            let client = connect_udp(busy, (&sink.v4(), PORT));
            for _ in 0..2 {
                client.send(b"x").unwrap();
                server.recv(&mut [0]).unwrap();
            }
        }
        let shares = by_worker(&cluster.agents[0]);
        println!("packets per worker: {shares:?}");
        assert!(shares.iter().all(|it| *it >= 48 / count), "{shares:?}");
    }
}

#[test]
fn each_of_many_nic_queues_takes_a_burst() {
    let setup = AgentSetup {
        underlay: "xdp = 'native'",
        ..setup()
    };
    let pair = NodePair::with_queues(&setup, 96, 1, |_| {});
    let ([web, far], agent) = (&pair.pods, &pair.agents[1]);
    assert_eq!(agent.status().underlay.device.unwrap().queues, 96);
    let server = bind(far, PORT);
    // The switch picks the receiver's queue.
    for queue in [1, 50, 90] {
        let program = format!("skb->queue_mapping = {queue} + 1;");
        run_in_switch(&pair, &program);
        let client = connect_udp(web, (&far.v4(), PORT));
        await_workers("UDP", &pair.agents, || udp_round_trip(&client, &server));
        let stalled = agent.stall_thread("worker-0");
        let sent = || pair.agents[0].traffic("underlay").tx_packets;
        let before = sent();
        (0..200).for_each(|_| drop(client.send(b"x")));
        wait_for("the burst", || sent() >= before + 200);
        drop(stalled);
        for n in 0..200 {
            assert!(server.recv(&mut [0]).is_ok(), "{n} of 200 on queue {queue}");
        }
        assert!(pair.nodes[1].redirected("eth0", queue) >= 200);
    }
    agent.assert_no_frame_leaks();
}
