//! Checks that pods sending at full rate cannot starve another pod.
//!
//! A worker polls its pods' queues round-robin and takes at most 64 packets from each. On the
//! upcall veth, each pod has a share of the slots.

use std::thread::sleep;
use std::time::Duration;

use viaduct_api::interfaces::Interfaces;

use crate::common::{AgentSetup, Pod, TestAgent, TestAttachMode, Testbed, vtep_mac, wait_for};

/// Counters for the packets that one pod has sent.
#[derive(Clone, Copy, Debug)]
struct SenderCounters {
    /// Packets that the worker received.
    received: u64,
    /// The number of packets that were dropped before they reached the worker. Either the RX ring
    /// was full, or the pod had used up its quota of packets on the veth that passes packets to the
    /// worker.
    queue_drops: u64,
    /// The part of `queue_drops` that an eBPF program dropped.
    bpf_drops: u64,
    /// Packets that the worker received and then dropped.
    dropped: u64,
    /// UMEM frames that the pod's receive queue holds, in its own UMEM.
    frames: u64,
}

impl SenderCounters {
    /// Subtracts the earlier reading `before` from the packet and queue drop counters. `dropped`
    /// stays a running total, because it must always be zero.
    fn since(self, before: Self) -> Self {
        Self {
            received: self.received - before.received,
            queue_drops: self.queue_drops - before.queue_drops,
            bpf_drops: self.bpf_drops - before.bpf_drops,
            ..self
        }
    }
}

fn sender_counters(interfaces: &Interfaces, pod: &Pod) -> SenderCounters {
    let interface = interfaces
        .interfaces
        .iter()
        .find(|interface| interface.name == pod.interface);
    let interface = interface.expect("the pod's port");
    SenderCounters {
        received: interface.workers.rx_packets,
        queue_drops: interface.kernel_drops.expect("a count"),
        bpf_drops: interface.fast_path.over_quota,
        dropped: interface.drops,
        frames: interface.receive_frames,
    }
}

fn add_pod(agent: &TestAgent, pod: &Pod) {
    let (interface, address) = (&pod.interface, pod.v4());
    let (ok, output) = agent.command(&format!(
        "pod add --interface {interface} --address {address}"
    ));
    assert!(ok, "{output}");
}

/// Asserts that a pod which sends 500 datagrams per second gets a fair share of a worker, while
/// other pods flood the same worker. `greedy` is the number of flooding pods.
///
/// The worker must receive about as many packets from that pod as from an average flooder, or
/// nearly all that it sends.
fn assert_fair_share(greedy: u8, attach_mode: TestAttachMode) {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (far, modest) = (bed.pod(&b, "far", 2), bed.pod(&a, "modest", 2));
    let others: Vec<_> = (0..greedy)
        .map(|n| bed.pod(&a, &format!("g{n}"), 10 + n))
        .collect();
    let setup = |workers| AgentSetup {
        workers,
        attach_mode: Some(attach_mode),
        ..AgentSetup::default()
    };
    let many = setup("count = 1\nmax_pods = 64");
    let ra = bed.agent_with(&a, &[&modest], &[(2, &vtep_mac(2))], &many);
    let one = setup("count = 1");
    let _rb = bed.agent_with(&b, &[&far], &[(1, &vtep_mac(1))], &one);
    for pod in &others {
        add_pod(&ra, pod);
    }
    let stream = modest.udp_stream(&far, &far.v4(), 5005, 500);
    let floods: Vec<_> = others.iter().map(|pod| pod.flood(&far.v4())).collect();
    // Starting 49 senders can take longer than the measurement.
    wait_for("all senders to start", || {
        let interfaces = ra.interfaces();
        others
            .iter()
            .all(|pod| sender_counters(&interfaces, pod).received > 0)
    });
    let before = ra.interfaces();
    sleep(Duration::from_secs(4));
    // Shares are granted in rounds. A starved worker makes so few that one round decides the
    // result.
    let mut interfaces = Interfaces::default();
    wait_for("many rounds", || {
        interfaces = ra.interfaces();
        let taken = |pod| {
            sender_counters(&interfaces, pod)
                .since(sender_counters(&before, pod))
                .received
        };
        others.iter().map(taken).sum::<u64>() >= 1000 * u64::from(greedy)
    });
    drop(floods);
    let since = |pod| sender_counters(&interfaces, pod).since(sender_counters(&before, pod));
    let SenderCounters {
        received: taken,
        queue_drops,
        ..
    } = since(&modest);
    let others: Vec<_> = others.iter().map(since).collect();
    let total: u64 = others.iter().map(|sent| sent.received).sum();
    let average = total / u64::from(greedy);
    println!(
        "{greedy} greedy pods, average {average} taken: {others:?}; of the modest one's {taken} taken, {queue_drops} not"
    );
    let bpf_drops: u64 = others.iter().map(|sent| sent.bpf_drops).sum();
    let offered: u64 = others
        .iter()
        .map(|sent| sent.received + sent.queue_drops)
        .sum();
    assert!(offered > 10 * (taken + queue_drops), "they were busy");
    // 49 batches exceed the underlay's TX ring, so the worker flushes it more than once per round.
    let dropped: u64 = others.iter().map(|sent| sent.dropped).sum();
    assert_eq!(dropped, 0, "worker drops: {:?}", ra.drops());
    if attach_mode == TestAttachMode::AfXdp {
        assert_frames(greedy, &others);
    } else {
        assert!(
            bpf_drops > 0,
            "the tc programs enforced the quota: {others:?}"
        );
    }
    let share = average.min(taken + queue_drops);
    assert!(taken * 10 >= share * 9, "{taken} of a share of {share}");
    stream.await_progress();
}

fn assert_frames(greedy: u8, others: &[SenderCounters]) {
    // Each pod has 640 frames, and uses 128 of them under fast, steady traffic.
    let frames: u64 = others.iter().map(|sent| sent.frames).sum();
    let (least, own) = (128 * u64::from(greedy), 640 * u64::from(greedy));
    assert!(frames >= least && frames <= own, "{frames} frames");
}

#[test]
fn one_flooding_pod_starves_no_other_with_xdp() {
    assert_fair_share(1, TestAttachMode::AfXdp);
}

#[test]
fn many_flooding_pods_starve_no_other_with_xdp() {
    assert_fair_share(49, TestAttachMode::AfXdp);
}

#[test]
fn one_flooding_pod_starves_no_other_with_tc() {
    assert_fair_share(1, TestAttachMode::Tc);
}

#[test]
fn many_flooding_pods_starve_no_other_with_tc() {
    assert_fair_share(49, TestAttachMode::Tc);
}
