//! Checks how the agent detects and handles workers that hang or panic.

use viaduct_api::interfaces::InterfaceState;
use viaduct_api::status::WorkerState;

use crate::common::{AgentSetup, NodePair, Testbed, vtep_mac, wait_for};

#[test]
fn hung_worker_is_reported_and_makes_agent_unready() {
    let pair = NodePair::new(&AgentSetup::default());
    let agent = &pair.agents[0];
    // A worker that waits for a CPU also misses heartbeats.
    wait_for("a healthy agent", || {
        let status = agent.status();
        status.ready
            && status.problems.is_empty()
            && status.workers[0].state == WorkerState::Alive
            && agent.interface("veth-web").state == InterfaceState::Up
    });
    let stuck = agent.stall_thread("worker-0");
    wait_for("the agent not to be ready", || !agent.status().ready);
    let status = agent.status();
    let worker = &status.workers[0];
    assert_eq!(worker.state, WorkerState::Unresponsive);
    assert!(worker.heartbeat_age_ms >= Some(500), "{worker:?}");
    let problem = &status.problems[0].text;
    assert!(
        problem.starts_with("worker 0 has not responded for"),
        "{problem}"
    );
    for name in ["veth-web", "underlay"] {
        let interface = agent.interface(name);
        assert_eq!(interface.state, InterfaceState::Down, "{interface:?}");
        assert!(interface.reason.expect("a reason").contains("worker 0"));
    }
    drop(stuck);
    wait_for("the agent to be ready", || {
        agent.status().ready && agent.interface("veth-web").state == InterfaceState::Up
    });
}

/// Checks that a panic in a worker makes the agent exit, and that open connections survive. The
/// test needs a debug build, because a panic cannot be injected in release builds.
#[cfg(debug_assertions)]
#[test]
fn worker_panic_exits_agent_and_connections_survive() {
    panic_and_restart("0", "worker 0");
}

#[cfg(debug_assertions)]
#[test]
fn panic_in_another_thread_exits_agent() {
    panic_and_restart("flows", "the thread flows");
}

/// Injects a panic in `thread` while connections are open, then restarts the agent. The log must
/// refer to the thread as `name`.
#[cfg(debug_assertions)]
fn panic_and_restart(thread: &str, name: &str) {
    let directory = tempfile::tempdir().expect("a directory");
    let mut pair = NodePair::new(&AgentSetup {
        environment: &[(
            "VIADUCT_TEST_PANIC",
            directory.path().to_str().expect("a path"),
        )],
        ..AgentSetup::default()
    });
    let streams = pair.streams();
    pair.await_agent_forwarding(&streams);
    let file = directory.path().join(&pair.agents[0].name);
    std::fs::write(&file, thread).expect("the file");
    assert_eq!(pair.agents[0].wait_exit(), Some(1));
    let log = pair.agents[0].log();
    assert!(
        log.contains("provoked by a test"),
        "with its location: {log}"
    );
    assert!(
        log.contains(&format!("{name} has panicked: provoked by a test")),
        "{log}"
    );
    pair.await_agentless_forwarding(&streams);
    let _ = std::fs::remove_file(file);
    pair.agents[0].start();
    pair.await_agent_forwarding(&streams);
}

/// Checks that a pod's port recovers after the pod is removed and added again while its worker
/// hangs. The port must come up automatically when the worker resumes.
#[test]
fn port_held_by_hung_worker_recovers() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let (web, app) = (bed.pod(&a, "web", 2), bed.pod(&a, "app", 3));
    let agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let add = format!(
        "pod add --interface veth-app --address {} --address {}",
        app.v4(),
        app.v6()
    );
    let command = |args: &str| {
        let (ok, output) = agent.command(args);
        assert!(ok, "{output}");
    };
    command(&add);
    assert_eq!(app.namespace.ping(&web.v4(), 3, 56), 3);
    let stuck = agent.stall_thread("worker-0");
    // Overflow the worker's message queue, so that some messages cannot be sent.
    for _ in 0..20 {
        command("pod del veth-app");
        command(&add);
    }
    let interface = agent.interface("veth-app");
    assert_eq!(interface.state, InterfaceState::Down, "{interface:?}");
    let reason = interface.reason.expect("a reason");
    assert!(
        reason.contains("has not released its sockets on veth-app"),
        "{reason}"
    );
    drop(stuck);
    wait_for("the port to be up", || {
        agent.interface("veth-app").state == InterfaceState::Up
    });
    let before = agent.traffic("veth-app").rx_packets;
    for address in [web.v4(), web.v6()] {
        wait_for("the pod", || app.namespace.ping(&address, 1, 56) == 1);
        assert_eq!(app.namespace.ping(&address, 3, 56), 3, "{address}");
    }
    assert!(
        agent.traffic("veth-app").rx_packets >= before + 6,
        "by the worker"
    );
    agent.assert_no_frame_leaks();
}

#[test]
fn agent_with_hung_worker_can_be_stopped() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let stuck = pair.agents[0].stall_thread("worker-0");
    wait_for("the worker to be unresponsive", || {
        !pair.agents[0].status().ready
    });
    pair.agents[0].signal("-TERM");
    // A ptrace-stopped thread cannot exit until its tracer releases it.
    wait_for("the control plane to stop", || {
        pair.agents[0].log().contains("stopping")
    });
    drop(stuck);
    assert_eq!(pair.agents[0].wait_exit(), Some(0));
}
