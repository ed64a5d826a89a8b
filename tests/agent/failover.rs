//! Checks that connections survive when an agent crashes, hangs, stops or restarts.

use std::thread::sleep;
use std::time::Duration;

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, NodePair, Stream, TestAgent, TestAttachMode, rounds, wait_for,
};

#[test]
fn connections_survive_agent_kill_and_restart() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    pair.await_agent_forwarding(&streams);
    let programs = |pair: &NodePair| [pair.attachments(0), pair.attachments(1)].concat();
    let before = programs(&pair);
    // Generic XDP programs are not pinned.
    assert_eq!(
        before.len(),
        2 * 3,
        "two nodes, with an underlay, a pod and a VXLAN device each"
    );
    pair.agents[0].kill();
    pair.await_agentless_forwarding(&streams);
    pair.agents[0].start();
    pair.await_agent_forwarding(&streams);
    let after = programs(&pair);
    let attach_points = |all: &[(String, String)]| -> Vec<String> {
        all.iter().map(|(point, _)| point.clone()).collect()
    };
    assert_eq!(
        attach_points(&before),
        attach_points(&after),
        "nothing was taken off its device"
    );
    assert_ne!(before, after, "the successor's programs are in them");
}

#[test]
fn connections_survive_hung_agent() {
    let pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    pair.await_agent_forwarding(&streams);
    pair.agents[0].signal("-STOP");
    pair.await_agentless_forwarding(&streams);
    pair.agents[0].signal("-CONT");
    pair.await_agent_forwarding(&streams);
    // Packets that the fast path forwards meanwhile are not counted as `stale`.
    if !TestAttachMode::from_env().has_fast_path() {
        assert!(pair.agents[0].status().ebpf.stale > 20);
    }
}

#[test]
fn connections_survive_stuck_worker() {
    let pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    pair.await_agent_forwarding(&streams);
    let stuck = pair.agents[0].stall_thread("worker-0");
    pair.await_agentless_forwarding(&streams);
    drop(stuck);
    pair.await_agent_forwarding(&streams);
    // Packets that the fast path forwards meanwhile are not counted as `stale`.
    if !TestAttachMode::from_env().has_fast_path() {
        assert!(pair.agents[0].status().ebpf.stale > 20);
    }
}

#[test]
fn connections_survive_clean_restart() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let streams = pair.streams();
    pair.await_agent_forwarding(&streams);
    pair.agents[0].stop();
    pair.await_agentless_forwarding(&streams);
    pair.agents[0].start();
    pair.await_agent_forwarding(&streams);
}

#[test]
fn fail_closed_blocks_pod_traffic_while_agent_is_down() {
    let mut pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        kernel_fallback: "on_exit = \"fail-closed\"",
        ..AgentSetup::default()
    });
    let passes = |pair: &NodePair, from: usize| {
        let [a, b] = [&pair.pods[from], &pair.pods[1 - from]];
        let pinged = |address: &str| a.namespace.ping(address, 3, 56);
        [pinged(&b.v4()), pinged(&b.v6())]
    };
    assert_eq!(passes(&pair, 0), [3, 3]);
    let kernel = pair.kernel_packets();
    for end in ["kill", "stop"] {
        if end == "kill" {
            pair.agents[0].kill();
        } else {
            pair.agents[0].stop();
        }
        assert_eq!(passes(&pair, 0), [0, 0], "from the pod, after a {end}");
        assert_eq!(passes(&pair, 1), [0, 0], "to the pod, after a {end}");
        let node = &pair.nodes[0].namespace;
        assert_eq!(node.ping(&pair.pods[0].v4(), 3, 56), 3, "from its node");
        pair.agents[0].start();
        assert_eq!(passes(&pair, 0), [3, 3], "again, after a {end}");
    }
    assert_eq!(
        pair.kernel_packets(),
        kernel,
        "the kernel fallback is unused"
    );
    pair.agents[0].signal("-STOP");
    // Outlasts `LONG_HEARTBEAT`. Loss does not show its end: a hung worker holds packets too.
    sleep(Duration::from_secs(9));
    assert_eq!(passes(&pair, 0), [0, 0], "while it hangs");
    pair.agents[0].signal("-CONT");
    wait_for("the worker's return", || passes(&pair, 0) == [3, 3]);
    pair.agents[0].stop();
    pair.agents[0].cleanup();
    assert!(!pair.nodes[0].namespace.run("ip link").contains("xdp"));
}

/// Terminates the first node's agent by calling `end`, and restarts the agent. Returns the number
/// of datagrams that `stream` lost.
fn lost_during_restart(pair: &mut NodePair, stream: &Stream, end: fn(&mut TestAgent)) -> u64 {
    stream.await_progress();
    let before = stream.lost();
    end(&mut pair.agents[0]);
    sleep(Duration::from_secs(1));
    stream.await_progress();
    pair.agents[0].start();
    sleep(Duration::from_secs(1));
    stream.await_progress();
    stream.lost() - before
}

/// Repeated clean restarts drop no packet in either direction, because the eBPF programs stay
/// attached.
#[test]
fn clean_restarts_drop_nothing() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let [web, far] = &pair.pods;
    // At this rate a socket buffers more than a second of traffic. A worker on a busy machine can
    // stall that long.
    let streams = [
        far.udp_stream(web, &web.v4(), 5005, 500),
        web.udp_stream(far, &far.v6(), 5006, 500),
    ];
    let lost = |streams: &[Stream; 2]| streams.each_ref().map(Stream::lost);
    let await_progress = |streams: &[Stream; 2]| {
        for stream in streams {
            stream.await_progress();
        }
    };
    let before = lost(&streams);
    for round in 0..crate::common::rounds(2, 10) {
        pair.agents[0].stop();
        await_progress(&streams);
        pair.agents[0].start();
        await_progress(&streams);
        let agent = &pair.agents[0];
        assert_eq!(agent.status().ebpf.unknown_vtep, 0, "{round}");
        // A pod's kernel reports its multicast groups when its link comes up. Those packets are
        // dropped.
        let mut others = agent.drops().drops;
        others.retain(|row| row.reason != "multicast");
        assert!(others.is_empty(), "{others:?}");
    }
    // Reordered datagrams count as lost until they arrive.
    wait_for("all datagrams", || lost(&streams) == before);
}

/// Checks that a steady UDP stream loses few datagrams while the agent restarts. The test asserts
/// only a loose bound, and `./dev bench failover` measures the actual loss.
#[test]
fn a_steady_stream_loses_little_during_agent_restart() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let [web, far] = &pair.pods;
    let stream = web.udp_stream(far, &far.v4(), 5005, 2_000);
    for (what, end) in [
        ("stop", TestAgent::stop as fn(&mut TestAgent)),
        ("kill", TestAgent::kill),
    ] {
        let lost = lost_during_restart(&mut pair, &stream, end);
        assert!(lost < 2_000, "a {what} and start: {lost} of about 5,000");
    }
}

#[test]
#[ignore = "a measurement of a minute: ./dev bench failover"]
fn ten_stops_and_ten_kills() {
    const RATE: u32 = 10_000;
    let mut pair = NodePair::new(&AgentSetup::default());
    for (what, end) in [
        ("stop", TestAgent::stop as fn(&mut TestAgent)),
        ("kill", TestAgent::kill),
    ] {
        let [web, far] = &pair.pods;
        let stream = web.udp_stream(far, &far.v4(), 5005, RATE);
        let mut lost: Vec<u64> = (0..rounds(1, 10))
            .map(|_| lost_during_restart(&mut pair, &stream, end))
            .collect();
        println!("{what}/start, {RATE} packets/s, lost in each cycle: {lost:?}");
        lost.sort_unstable();
        let median = lost[lost.len() / 2];
        println!(
            "  median {median} packets, {} ms of traffic",
            median * 1000 / u64::from(RATE)
        );
        drop(stream);
    }
}
