//! Tests of memif ports that `pod add` requests.

use socket2::{Domain, SockAddr, Socket, Type};
use viaduct_router::memif::{Client, ClientOptions};

use super::rig::{PORT, exchange, open};
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, MEMIF_CONFIG, Pod, SMALL, TestAgent, TestAttachMode, Testbed,
    Transport, wait_for,
};

const NAME: &str = "by-command";

fn setup() -> AgentSetup<'static> {
    AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        workers: LONG_HEARTBEAT,
        more: MEMIF_CONFIG,
        ..AgentSetup::default()
    }
}

fn add_pod(agent: &TestAgent, pod: &Pod, ports: &str) {
    let (interface, netns, address) = (&pod.interface, &pod.namespace.name, pod.v4());
    agent.assert_command(&format!(
        "pod add --name {NAME} --interface {interface} --address {address} \
         --netns /run/netns/{netns} --memif-ports {ports}"
    ));
}

#[test]
fn an_added_pod_has_memif_also_after_a_restart() {
    add_and_restart(None);
}

#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn a_rollback_keeps_an_added_pod() {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    add_and_restart(Some(released));
}

/// Ends with a rollback to the `released` binary, if there is one.
fn add_and_restart(released: Option<String>) {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (pod, near) = (bed.pod(&node, "app", 2), bed.pod(&node, "near", 3));
    let mut agent = bed.agent_with(&node, &[&near], &[], &setup());
    add_pod(&agent, &pod, &format!("esp,udp:{PORT}"));
    let mut app = bed.memif_app(&pod);
    let _server = app.namespace.serve("app", &[PORT]);
    let mut check = |agent: &TestAgent| {
        near.namespace.await_ping(&pod.v4());
        app.connect(&ClientOptions::default());
        let connect = || Client::connect("@viaduct/memif", &ClientOptions::default());
        assert!(pod.namespace.enter(connect).is_err(), "a second client");
        let mut flow = open(&near.namespace, Transport::Udp, &pod.v4(), PORT);
        assert_eq!(exchange(&mut flow, SMALL).server, "app");
        let (_, text) = agent.command("interfaces");
        assert!(text.contains("connected: viaduct pktgen"), "{text}");
    };
    check(&agent);
    agent.kill();
    pod.namespace.await_no_memif_tap();
    // A process of the pod binds the name first, and has it until it closes its socket.
    let squatter = pod.namespace.enter(|| {
        let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        socket
            .bind(&SockAddr::unix("\0viaduct/memif")?)
            .map(|()| socket)
    });
    let squatter = squatter.expect("bound");
    agent.start();
    wait_for("the conflict", || {
        (agent.memif(&pod).error).is_some_and(|it| it.contains("in use"))
    });
    drop(squatter);
    wait_for("the socket", || agent.memif(&pod).listening);
    check(&agent);
    assert_eq!(agent.memif(&pod).ports, format!("udp:{PORT},esp"));

    if released.is_some() {
        agent.stop();
        pod.namespace.await_no_memif_tap();
        agent.program = released;
        agent.start();
        // Only the checkpoint has the name.
        assert!(agent.query("ports").to_string().contains(NAME));
        check(&agent);
    }
}
