//! Tests devices with more or fewer queues than there are workers: which worker receives, and
//! how a worker without a queue sends.

use viaduct_api::interfaces::InterfaceState;
use viaduct_api::status::{Worker, WorkerState};

use crate::common::{
    AgentSetup, Fragments, LONG_HEARTBEAT, NodePair, TestAgent, TestAttachMode, Testbed, wait_for,
};

const FLOWS: u32 = 64;
const PACKETS_PER_FLOW: u32 = 25;

/// Creates two nodes that each have an agent and a pod, with the given numbers of queues and
/// workers.
fn pair(underlay_queues: u8, pod_queues: u8, workers: u8) -> NodePair {
    let workers = format!("count = {workers}\n{LONG_HEARTBEAT}");
    pair_with(underlay_queues, pod_queues, &workers)
}

/// Creates two nodes with these queue counts. `workers` holds the lines for their `[workers]`
/// table.
fn pair_with(underlay_queues: u8, pod_queues: u8, workers: &str) -> NodePair {
    let setup = AgentSetup {
        workers,
        // Generic XDP would get all packets on the first queue.
        underlay: "xdp = 'native'",
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    };
    NodePair::with_queues(&setup, underlay_queues, pod_queues, |_| {})
}

/// Sends ping, TCP and UDP over both IP families in both directions, with enough flows to use every
/// queue.
fn send_traffic(pair: &NodePair) {
    let [web, far] = &pair.pods;
    for (from, to) in [(web, far), (far, web)] {
        for address in [to.v4(), to.v6()] {
            for size in [1, 1000] {
                let replies = from.namespace.ping(&address, 5, size);
                assert_eq!(replies, 5, "{address} with {size} bytes");
            }
            for _ in 0..4 {
                from.tcp(to, &address, 200_000);
            }
            let echo = from.udp(to, &address, &[1, 64, 700, 1400]);
            assert_eq!(echo.answered, 4, "{echo:?}");
            let flows = from.udp_flows(to, &address, FLOWS, PACKETS_PER_FLOW);
            assert_eq!((u64::from(FLOWS), 0), (flows.flows, flows.bad), "{flows:?}");
            assert!(
                flows.received >= u64::from(FLOWS * PACKETS_PER_FLOW) * 98 / 100,
                "{flows:?}"
            );
        }
    }
}

/// Asserts that the workers of both agents accounted for every packet and dropped none. Returns
/// each worker's counters.
fn balanced_counters(pair: &NodePair) -> [Vec<WorkerPacketCounts>; 2] {
    for agent in &pair.agents {
        agent.assert_balanced();
        agent.assert_no_frame_leaks();
        agent.assert_no_worker_drops();
        let stale = agent.status().ebpf.stale;
        assert_eq!(stale, 0, "no worker missed a heartbeat");
    }
    pair.agents.each_ref().map(worker_counters)
}

/// One worker's packet counters.
#[derive(Clone, Copy, Debug)]
struct WorkerPacketCounts {
    received: u64,
    sent: u64,
}

fn worker_counters(agent: &TestAgent) -> Vec<WorkerPacketCounts> {
    let counts = |worker: &Worker| WorkerPacketCounts {
        received: worker.rx_packets,
        sent: worker.tx_packets,
    };
    agent.status().workers.iter().map(counts).collect()
}

fn loop_iterations(agent: &TestAgent, worker: usize) -> u64 {
    agent.status().workers[worker].iterations
}

/// The number of packets that all flows of one IP family send in one direction.
const ONE_WAY: u64 = (FLOWS * PACKETS_PER_FLOW) as u64;

#[test]
fn four_queues_are_shared_by_two_workers() {
    let pair = pair(4, 4, 2);
    send_traffic(&pair);
    // More flows, so that no queue stays empty by chance.
    let [web, far] = &pair.pods;
    for (from, to) in [(web, far), (far, web)] {
        from.udp_flows(to, &to.v4(), 2 * FLOWS, 2);
    }
    for node in &pair.nodes {
        for queue in 0..4 {
            // The bridge between the nodes merges some queues, so the last queue gets only a
            // sixteenth of the flows.
            let packets = node.redirected("eth0", queue);
            assert!(packets > 0, "queue {queue}");
        }
    }
    for workers in balanced_counters(&pair) {
        for worker in &workers {
            assert!(worker.received > ONE_WAY / 2, "{workers:?}");
            assert_eq!(worker.received, worker.sent, "by themselves: {workers:?}");
        }
    }
}

#[test]
fn second_worker_only_sends_heartbeats_with_single_queues() {
    let pair = pair(1, 1, 2);
    let before = loop_iterations(&pair.agents[0], 1);
    send_traffic(&pair);
    for workers in balanced_counters(&pair) {
        // The fast path forwards the first packet of each flow.
        assert!(
            workers[0].received > 4 * (ONE_WAY - u64::from(FLOWS)),
            "{workers:?}"
        );
        assert_eq!(workers[0].received, workers[0].sent);
        let idle = workers[1];
        assert_eq!((0, 0), (idle.received, idle.sent), "{workers:?}");
    }
    wait_for("a heartbeat", || {
        loop_iterations(&pair.agents[0], 1) > before
    });
}

/// Sends traffic, and asserts that the second worker sends every packet that it receives.
fn assert_second_worker_sends(pair: &NodePair) {
    send_traffic(pair);
    for workers in balanced_counters(pair) {
        let second = workers[1];
        assert!(second.received > ONE_WAY / 2, "{workers:?}");
        assert_eq!(second.sent, second.received);
    }
}

/// The second worker receives from the underlay, and reaches the pod through its upcall veth.
#[test]
fn worker_without_a_pod_queue_sends() {
    assert_second_worker_sends(&pair(2, 1, 2));
}

/// The second worker receives from the pod, and reaches the underlay through its upcall veth. So do
/// the fragments of oversized packets. Packets whose TTL expires still get ICMP errors.
#[test]
fn worker_without_an_underlay_queue_sends_fragments_too() {
    let pair = pair(1, 2, 2);
    assert_second_worker_sends(&pair);
    let [web, far] = &pair.pods;
    for (node, pod) in pair.nodes.iter().zip([web, far]) {
        node.namespace.run("ip link set veth-web mtu 1500");
        pod.namespace.run("ip link set eth0 mtu 1500");
    }
    // Each exchange is a new flow, which gets a random queue in each pod.
    let before = pair.agents.each_ref().map(|r| worker_counters(r)[1]);
    let mut exchanges = 0;
    wait_for("both second workers to send fragments", || {
        let echo = web.udp_with(far, &far.v4(), &[1423, 1472], Fragments::Allowed);
        assert_eq!((echo.answered, echo.lost), (2, 0));
        exchanges += 1;
        // Each datagram is sent as two fragments.
        pair.agents.iter().zip(before).all(|(agent, before)| {
            let now = worker_counters(agent)[1];
            now.sent - before.sent > now.received - before.received
        })
    });
    for hop in [1, 2] {
        let ping = format!("-n -c 3 -i 0.2 -W 10 -t {hop} {}", far.v4());
        let mut command = web.namespace.command("ping");
        let output = command.args(ping.split_whitespace()).output();
        let output = String::from_utf8_lossy(&output.expect("ping runs").stdout).into_owned();
        assert_eq!(output.matches(&format!("From 10.244.{hop}.0")).count(), 3);
    }
    for agent in &pair.agents {
        let originated = ["underlay", "veth-web"].map(|port| agent.interface(port).originated);
        let expected = 2 * exchanges + 3;
        assert_eq!(originated[0] + originated[1], expected, "{originated:?}");
        agent.assert_balanced();
        agent.assert_no_frame_leaks();
    }
}

#[test]
fn pod_interface_is_recreated_while_another_worker_sends_to_it() {
    const ROUNDS: u32 = 10;
    let mut bed = Testbed::new();
    let a = bed.node(1, 2);
    let web = bed.pod_with_queues(&a, "web", 2, 2);
    let dns = bed.pod_with_queues(&a, "dns", 3, 1);
    let setup = AgentSetup {
        workers: "count = 2",
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&a, &[&web, &dns], &[], &setup);
    let flood = web.udp_flood(&dns.v4(), 32);
    let sent = || worker_counters(&agent).into_iter().map(|it| it.sent);
    let await_both_workers = |send: &dyn Fn()| {
        let before: Vec<_> = sent().collect();
        wait_for("both workers to send", || {
            send();
            sent().zip(&before).all(|(now, before)| now > before + 100)
        });
    };
    let state = |state: InterfaceState| {
        wait_for("the port to change", || {
            let interfaces = agent.interfaces().interfaces;
            interfaces.get(2).is_some_and(|it| it.state == state)
        });
    };
    for _ in 0..ROUNDS {
        await_both_workers(&|| {});
        a.namespace.run("ip link delete veth-dns");
        state(InterfaceState::Down);
        dns.plug(&a);
        state(InterfaceState::Up);
    }
    drop(flood);
    agent.assert_balanced();
    agent.assert_no_frame_leaks();
    await_both_workers(&|| {
        web.udp_flows(&dns, &dns.v4(), FLOWS, 4);
    });
}

#[test]
fn a_worker_without_a_pod_queue_does_not_depend_on_the_queues_owner() {
    let pair = pair_with(2, 1, "count = 2");
    let [web, far] = &pair.pods;
    let agent = &pair.agents[1];
    let second = || worker_counters(agent)[1].received;
    let flows = |each: u32| {
        let flows = web.udp_flows(far, &far.v4(), FLOWS, each);
        assert_eq!((u64::from(FLOWS), 0), (flows.flows, flows.bad), "{flows:?}");
        flows.received
    };
    // The fast path forwards the flows while a heartbeat is late.
    wait_for("the second worker to receive", || {
        flows(PACKETS_PER_FLOW);
        second() > ONE_WAY / 8
    });
    let stuck = agent.stall_thread("worker-0");
    wait_for("the first worker to be unresponsive", || {
        agent.status().workers[0].state == WorkerState::Unresponsive
    });
    let before = second();
    assert!(flows(PACKETS_PER_FLOW) >= ONE_WAY * 98 / 100);
    assert!(second() > before + ONE_WAY / 8);
    drop(stuck);
}

/// Checks that a worker which owns only pod queues keeps working while pods come and go. The test
/// removes the worker's first pod, and then adds and removes another pod repeatedly.
#[test]
fn worker_with_only_pod_queues_survives_pod_churn() {
    let mut pair = pair(1, 2, 2);
    let agent = &pair.agents[0];
    let app = pair.bed.pod_with_queues(&pair.nodes[0], "app", 3, 2);
    let add = format!(
        "pod add --interface veth-app --address {} --address {}",
        app.v4(),
        app.v6()
    );
    for round in 0..3 {
        agent.assert_command(&add);
        if round == 0 {
            pair.nodes[0].namespace.run("ip link delete veth-web");
        }
        for address in [pair.pods[1].v4(), pair.pods[1].v6()] {
            assert_eq!(app.namespace.ping(&address, 3, 56), 3);
        }
        wait_for("the worker to count the pings", || {
            agent.traffic("veth-app").rx_packets >= 6
        });
        agent.assert_command("pod del veth-app");
        pair.nodes[0].namespace.run("ip link delete veth-app");
        app.plug(&pair.nodes[0]);
    }
    agent.assert_no_frame_leaks();
}
