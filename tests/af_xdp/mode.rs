//! Tests the attachments of AF_XDP mode, and its policies and Services.

use std::time::Duration;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use viaduct_api::interfaces::{Hook, XdpMode};

use super::rig::{
    PORT, await_workers, bind, by_workers, connect_tcp, connect_udp, setup, tcp_round_trip,
    udp_round_trip, worker_thread,
};
use crate::common::nat_cluster::{SERVICE, SERVICES};
use crate::common::{
    AgentSetup, Node, NodePair, TestAgent, TestAttachMode, Testbed, Topology, needs, wait_for,
};

pub(super) fn cluster(attach: TestAttachMode) -> Topology<3> {
    let more = &format!("{SERVICES}policies = true");
    Topology::nat_with(&AgentSetup {
        more,
        attach_mode: Some(attach),
        ..setup()
    })
}

/// Checks that workers forward the flows to a local and a remote pod until a policy revokes them.
fn assert_policy_decides(by_service: bool) {
    let cluster = cluster(TestAttachMode::AfXdp);
    let client = &cluster.pods[0];
    cluster.allow_only_port(PORT);
    let (_, interfaces) = cluster.agents[0].command("interfaces");
    assert_eq!(interfaces.matches(" isolated ").count(), 2, "{interfaces}");
    for (pod, nodes) in cluster.pods[1..].iter().zip([1, 2]) {
        cluster.use_backends(&[pod]);
        let (server, agents) = (bind(pod, PORT), &cluster.agents[..nodes]);
        let direct = [pod.v4(), pod.v6()];
        let targets = [0, 1].map(|it| {
            if by_service {
                (SERVICE[it], 80)
            } else {
                (&*direct[it], PORT)
            }
        });
        let flows = targets.map(|to| {
            let connection = connect_tcp(client, pod, to);
            await_workers(&format!("TCP to {to:?}"), agents, || {
                tcp_round_trip(&connection);
            });
            connect_udp(client, to)
        });
        for flow in &flows {
            await_workers(&format!("{flow:?}"), agents, || {
                udp_round_trip(flow, &server);
            });
        }
        cluster.allow_only_port(9191);
        for flow in &flows {
            flow.send(b"request").unwrap();
            server
                .send_to(b"reply", flow.local_addr().unwrap())
                .unwrap();
        }
        for socket in flows.iter().chain([&server]) {
            let timeout = Some(Duration::from_millis(200));
            socket.set_read_timeout(timeout).unwrap();
            assert!(socket.recv(&mut [0]).is_err(), "{socket:?} is denied");
        }
        cluster.allow_only_port(PORT);
    }
    cluster
        .agents
        .iter()
        .for_each(TestAgent::assert_no_worker_drops);
}

#[test]
fn workers_forward_only_what_policies_allow() {
    assert_policy_decides(false);
}

#[test]
fn workers_apply_the_nat_of_allowed_service_flows() {
    assert_policy_decides(true);
}

#[test]
fn workers_take_over_a_one_way_flow_that_the_kernel_has_opened() {
    let cluster = cluster(TestAttachMode::AfXdp);
    let ([client, backend, _], agent) = (&cluster.pods, &cluster.agents[0]);
    cluster.use_backends(&[backend]);
    let (client, server) = (connect_udp(client, (SERVICE[0], 80)), bind(backend, PORT));
    let deliver = |bytes: &[u8]| {
        client.send(bytes).unwrap();
        server.recv(&mut [0]).unwrap();
    };
    // Only the kernel opens a flow with a fragmented datagram.
    deliver(&[0; 3000]);
    wait_for("the workers to forward the flow", || {
        let before = by_workers(agent);
        (0..40).for_each(|_| deliver(b"x"));
        by_workers(agent) >= before + 40
    });
    udp_round_trip(&client, &server);
}

#[test]
fn flows_outlive_the_agent_and_return_to_the_workers() {
    let mut pair = NodePair::new(&setup());
    let [web, far] = &pair.pods;
    let status = pair.agents[0].status();
    assert_eq!(status.underlay.device.unwrap().xdp, Some(XdpMode::Generic));
    let mode = status.af_xdp.unwrap();
    assert_eq!((mode.pods, mode.cpus.len()), (1, 1));
    let (client, server) = (connect_udp(web, (&far.v6(), PORT)), bind(far, PORT));
    let round_trip = || udp_round_trip(&client, &server);
    await_workers("the flow", &pair.agents, round_trip);
    for stop in [TestAgent::kill, TestAgent::stop] {
        let kernel = pair.kernel_packets();
        stop(&mut pair.agents[0]);
        (0..20).for_each(|_| round_trip());
        assert_eq!(
            pair.kernel_packets(),
            kernel,
            "the fast path takes over at once"
        );
        pair.agents[0].start();
        await_workers("the flow again", &pair.agents, round_trip);
    }
    pair.agents
        .iter()
        .for_each(TestAgent::assert_no_frame_leaks);
}

/// Without the restriction, the worker would get the last CPU.
#[test]
fn status_shows_the_attachment_and_a_cpu_of_the_agents_cpuset() {
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
    let first = (0..CpuSet::count()).find(|it| allowed.is_set(*it) == Ok(true));
    let first = first.unwrap();
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let pod = bed.pod(&node, "web", 2);
    let mut agent = bed.agent_with(&node, &[&pod], &[], &setup());
    agent.stop();
    agent.mount(&format!("taskset -cp {first} $$"));
    agent.start();
    wait_for("the mode and its reason", || {
        let text = agent.command("status").1;
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        words.contains("AF_XDP for 1 of 1 pods (a veth keeps GSO only with generic XDP)")
    });
    assert_eq!(agent.status().af_xdp.unwrap().cpus, [first]);
}

/// A cpuset that loses the worker's CPU changes the thread's affinity, as `taskset` does here.
#[test]
fn status_follows_a_worker_that_loses_its_cpu() {
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
    let allowed = (0..CpuSet::count()).filter(|it| allowed.is_set(*it) == Ok(true));
    let allowed: Vec<_> = allowed.collect();
    needs::that(allowed.len() > 1, "two CPUs");
    let pair = NodePair::new(&setup());
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let (client, server) = (connect_udp(web, (&far.v4(), PORT)), bind(far, PORT));
    let pinned = agent.status().af_xdp.unwrap().cpus[0];
    let other = *allowed.iter().find(|it| **it != pinned).unwrap();
    for (list, expected) in [
        (other.to_string(), vec![other]),
        (format!("{other},{pinned}"), vec![]),
    ] {
        let command = format!("taskset -cp {list} {}", worker_thread(agent));
        agent.namespace.run(&command);
        await_workers("UDP", &pair.agents, || udp_round_trip(&client, &server));
        assert_eq!(agent.status().af_xdp.unwrap().cpus, expected);
    }
}

/// Makes the underlay a device of this kind, and checks that it is attached at tc for `reason`.
fn assert_underlay_stays_at_tc(kind: &str, reason: &str) {
    let enslave = |node: &Node| {
        node.namespace.ip(&[
            "link set eth0 down",
            "address flush dev eth0",
            "link set eth0 name phys0",
            &format!("link add eth0 up type {kind}"),
            "link set phys0 master eth0",
            "link set phys0 up",
            &format!("address add 192.0.2.{}/24 dev eth0", node.n),
        ]);
    };
    let pair = NodePair::with_queues(&setup(), 1, 1, enslave);
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let device = agent.status().underlay.device.unwrap();
    assert_eq!(device.hook, Hook::Tc);
    assert!(
        device.reason.as_ref().unwrap().contains(reason),
        "{device:?}"
    );
    web.namespace.await_ping(&far.v4());
    wait_for("the workers to send, and the kernel to be bypassed", || {
        let before = (agent.interface("underlay"), agent.traffic("underlay"));
        assert_eq!(web.namespace.ping(&far.v4(), 5, 56), 5);
        agent.interface("underlay").workers.tx_packets >= before.0.workers.tx_packets + 5
            && agent.traffic("underlay").rx_packets >= before.1.rx_packets + 5
    });
}

#[test]
fn an_underlay_without_native_xdp_stays_at_tc() {
    assert_underlay_stays_at_tc("bridge", "its driver has no XDP");
}

#[test]
#[ignore = "needs the bonding driver: ./dev test zero-copy"]
fn a_bond_stays_at_tc() {
    assert_underlay_stays_at_tc("bond mode active-backup", "a bond");
}
