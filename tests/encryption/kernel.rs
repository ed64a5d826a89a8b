//! Tests with the kernel's WireGuard. `./dev test kernel-wireguard` runs them in QEMU.

use super::plaintext::check_fragments;
use super::rig::{fast_path, pair, static_agent, static_pair, status};
use super::traffic::exchange;
use crate::common::{AgentSetup, NodePair, Stream, wait_for};

/// Datagrams per second.
const RATE: u32 = 50;

/// Runs `fault`, waits for the streams, and prints for how long datagrams were lost.
fn survive(name: &str, pair: &mut NodePair, streams: &[Stream], fault: impl FnOnce(&mut NodePair)) {
    let before: Vec<_> = streams.iter().map(Stream::lost).collect();
    fault(pair);
    for stream in streams {
        stream.await_progress();
    }
    let lost = streams
        .iter()
        .zip(before)
        .map(|(it, was)| it.lost().saturating_sub(was));
    let gap_ms = lost.max().unwrap_or(0) * 1000 / u64::from(RATE);
    println!("{name}: datagrams were lost for {gap_ms} ms");
    // WireGuard's own timers would start a handshake after 15 seconds.
    assert!(gap_ms < 14_000, "{name}");
}

fn check_takeovers(setup: &AgentSetup<'_>, faults: impl FnOnce(&mut NodePair, &[Stream])) {
    let (mut pair, wire) = static_pair(setup);
    assert!(status(&pair.agents[0]).survives_agent);
    let [near, far] = &pair.pods;
    // One-way datagrams, from the node that fails and towards it.
    let streams = [
        near.udp_stream(far, &far.v4(), 5005, RATE),
        far.udp_stream(near, &near.v4(), 5006, RATE),
    ];
    let connection = near.slow_tcp_stream(far, &far.v4(), 5003);
    faults(&mut pair, &streams);
    connection.await_progress();
    wire.assert_only_wireguard();
}

/// Waits until the first node's workers encrypt, and its kernel does not.
fn await_workers(pair: &NodePair) {
    let counts = || {
        let packets = status(&pair.agents[0]).packets;
        (packets["encrypted"], packets["to-kernel"])
    };
    let mut before = counts();
    wait_for("the workers to encrypt", || {
        let now = counts();
        if now.1 != before.1 {
            before = now;
        }
        now.0 > before.0 + u64::from(RATE)
    });
}

#[test]
#[ignore = "needs the kernel's WireGuard: ./dev test kernel-wireguard"]
fn the_kernel_takes_over_and_hands_back() {
    check_takeovers(&fast_path(), |pair, streams| {
        survive("SIGKILL", pair, streams, |it| it.agents[0].kill());
        survive("start", pair, streams, |it| it.agents[0].start());
        await_workers(pair);
        survive("SIGSTOP", pair, streams, |it| it.agents[0].signal("-STOP"));
        survive("SIGCONT", pair, streams, |it| it.agents[0].signal("-CONT"));
        await_workers(pair);
        survive("SIGTERM", pair, streams, |it| it.agents[0].stop());
        // This can take as long as WireGuard's own timers: see docs/encryption.md.
        pair.agents[1].kill();
        for stream in streams {
            stream.await_progress();
        }
    });
}

#[test]
#[ignore = "needs the kernel's WireGuard: ./dev test kernel-wireguard"]
fn a_node_that_only_receives_starts_the_handshake() {
    let (mut pair, wire) = static_pair(&AgentSetup {
        over_v6: &[1, 2],
        ..fast_path()
    });
    let [near, far] = &pair.pods;
    let stream = far.udp_stream(near, &near.v6(), 5006, RATE);
    pair.agents[0].kill();
    stream.await_progress();
    let gap_ms = stream.lost() * 1000 / u64::from(RATE);
    println!("SIGKILL of a receiver: datagrams were lost for {gap_ms} ms");
    assert!(gap_ms < 14_000);
    wire.assert_only_wireguard();
}

#[test]
#[ignore = "needs the kernel's WireGuard: ./dev test kernel-wireguard"]
fn the_kernel_engine_interoperates_and_tcp_survives_both_agents() {
    let (mut pair, wire) = pair(|bed, node, pod| {
        let setup = AgentSetup {
            more: ["engine = 'kernel'", ""][usize::from(node.n - 1)],
            ..fast_path()
        };
        static_agent(bed, node, &[pod], &[3 - node.n], &setup)
    });
    assert_eq!(status(&pair.agents[0]).worker_packets, [0; 0]);
    exchange(&pair);
    let streams = pair.streams();
    for index in 0..2 {
        pair.agents[index].kill();
        for stream in &streams {
            stream.await_progress();
        }
    }
    wire.assert_only_wireguard();
}

/// The pod's fragments are so large that the kernel fragments the WireGuard messages too. Those
/// fragments must not be encrypted again.
#[test]
#[ignore = "needs the kernel's WireGuard: ./dev test kernel-wireguard"]
fn the_kernel_engine_sends_fragmented_messages_over_ipv6() {
    check_fragments(&AgentSetup {
        more: "engine = 'kernel'",
        over_v6: &[1, 2],
        ..fast_path()
    });
}
