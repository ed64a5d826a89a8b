//! Tests that workers allocate their AF_XDP buffers only when an interface needs them.

use std::thread::sleep;
use std::time::Duration;

use viaduct_api::ports::PortState;

use crate::common::{AgentSetup, NodePair, Pod, TestAgent, TestAttachMode, wait_for};

/// 16 MiB of frames.
const FEW_FRAMES: u64 = 8192;

/// Returns two nodes in the default mode, and a pod on the first that its agent does not know.
fn cluster(slow_path: &str) -> (NodePair, Pod) {
    let mut pair = NodePair::new(&AgentSetup {
        hooks: Some(TestAttachMode::FastPath),
        workers: "count = 2",
        slow_path,
        ..AgentSetup::default()
    });
    let pod = pair.bed.pod_with_queues(&pair.nodes[0], "xsk", 3, 2);
    (pair, pod)
}

/// Returns for each worker whether its UMEM is full-sized.
fn have_grown(agent: &TestAgent) -> Vec<bool> {
    let workers = agent.status().workers;
    workers.iter().map(|it| it.frames > FEW_FRAMES).collect()
}

/// Adds a pod with AF_XDP sockets.
fn add_xsk_pod(agent: &TestAgent, pod: &Pod) -> (bool, String) {
    let (interface, address) = (&pod.interface, pod.v4());
    agent.command(&format!(
        "pod add --interface {interface} --address {address} --attach xsk"
    ))
}

/// Waits until every worker has forwarded packets between the underlay and `pod`.
fn await_upcalls(pair: &NodePair, pod: &Pod) {
    let agent = &pair.agents[0];
    for (from, to) in [(&pair.pods[1], pod), (pod, &pair.pods[1])] {
        let before = agent.status().workers;
        wait_for("packets through every upcall veth", || {
            assert_eq!(from.udp_flows(to, &to.v4(), 32, 2).received, 64);
            let mut workers = agent.status().workers.into_iter().zip(&before);
            workers.all(|(now, before)| now.rx_packets > before.rx_packets + 10)
        });
    }
    pod.tcp(&pair.pods[1], &pair.pods[1].v4(), 1_000_000);
    agent.assert_no_frame_leaks();
}

#[test]
fn the_first_af_xdp_pod_grows_the_buffers_and_connections_survive() {
    let (pair, xsk) = cluster("");
    let ([agent, _], [web, far]) = (&pair.agents, &pair.pods);
    assert_eq!(have_grown(agent), [false; 2]);
    web.namespace.await_ping(&far.v4());
    let stream = web.tcp_stream(far, &far.v4(), 5005);

    let (ok, output) = add_xsk_pod(agent, &xsk);
    assert!(ok, "{output}");
    wait_for("larger buffers", || have_grown(agent) == [true; 2]);
    stream.await_progress();
    drop(stream);
    await_upcalls(&pair, &xsk);
    let links = pair.nodes[0].namespace.run("ip -brief link");
    assert_eq!(links.matches("viaduct-t").count(), 2, "{links}");
}

#[test]
fn no_worker_grows_while_one_is_unresponsive() {
    let (pair, xsk) = cluster("");
    let agent = &pair.agents[0];
    let stalled = agent.stall_thread("worker-1");
    // A worker counts as unresponsive after 2 seconds.
    sleep(Duration::from_millis(2100));
    add_xsk_pod(agent, &xsk);
    assert_eq!(have_grown(agent), [false; 2]);
    drop(stalled);
    wait_for("the pod to be attached", || {
        add_xsk_pod(agent, &xsk).0 && agent.port(&xsk.interface).state == PortState::Up
    });
    assert_eq!(have_grown(agent), [true; 2]);
    await_upcalls(&pair, &xsk);
}

/// Without the kernel fallback, replacing the buffers would drop packets.
#[test]
fn an_agent_without_the_fallback_starts_with_all_buffers() {
    for setting in ["on_exit = \"fail-closed\"", "enabled = false"] {
        let (pair, _) = cluster(setting);
        assert_eq!(have_grown(&pair.agents[0]), [true; 2], "{setting}");
    }
}
