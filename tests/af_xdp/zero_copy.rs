//! Tests of AF_XDP's zero-copy mode, on the emulated NICs of `./dev test zero-copy`.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use viaduct_api::status::WorkerState;
use viaduct_router::memif::ClientOptions;

use super::rig::{PORT, await_workers, bind, by_workers, connect_udp, setup, udp_round_trip};
use crate::common::{
    AgentSetup, MEMIF_CONFIG, Node, NodePair, TestAgent, TestAttachMode, TopologyBuilder,
    Transport, run_ok, socket_address, wait_for,
};

/// The descriptors of igb's RX rings. Two such rings need more frames than copy mode has.
const IGB_RING: u64 = 4096;

/// A pair of connected NICs. Must match `tests/vm/run.sh`.
#[derive(Clone, Copy)]
enum Nic {
    Igb,
    Virtio,
    /// virtio-net without the DMA API, which zero-copy needs.
    PlainVirtio,
    /// virtio-net with spare queues, which its driver enables while XDP is attached.
    MultiQueueVirtio,
}

/// Replaces a node's veth with an emulated NIC.
fn install(nic: Nic, node: &Node) {
    let (host, n) = (&node.namespace, node.n);
    let mac = format!("52:54:76:64:{:02}:{n:02}", nic as u8);
    let mut name = None;
    // The kernel returns the NICs of an earlier test some time after its namespaces are deleted.
    wait_for("the emulated NIC", || {
        let links = run_ok(Command::new("ip").args(["-j", "link"]));
        let links: Vec<Value> = serde_json::from_str(&links).expect("JSON");
        let link = links.iter().find(|it| it["address"] == *mac);
        name = link.and_then(|it| it["ifname"].as_str().map(str::to_owned));
        name.is_some()
    });
    host.run("ip link delete eth0");
    let name = name.expect("a name");
    run_ok(Command::new("ip").args(["link", "set", &name, "netns", &host.name, "name", "eth0"]));
    host.run(&format!("ip address add 192.0.2.{n}/24 dev eth0"));
    host.run(&format!("ip address add fd00:99::{n}/64 dev eth0 nodad"));
    if matches!(nic, Nic::Igb) {
        host.run(&format!("ethtool -G eth0 rx {IGB_RING}"));
    }
    host.run("ip link set eth0 up");
    if matches!(nic, Nic::Igb) {
        // QEMU's igb cannot finish a checksum inside a tunnel.
        host.run("ethtool -K eth0 tx off");
    }
}

fn pair(nic: Nic) -> NodePair {
    let setup = AgentSetup {
        attach_mode: Some(TestAttachMode::AfXdp),
        workers: "heartbeat_timeout_ms = 10000",
        ..AgentSetup::default()
    };
    NodePair::with_queues(&setup, 1, 1, |node| install(nic, node))
}

fn await_mode(agent: &TestAgent, zero_copy: bool) {
    wait_for(&format!("zero-copy to be {zero_copy}"), || {
        let device = agent.status().underlay.device;
        device.is_some_and(|it| it.zero_copy == zero_copy)
    });
}

/// Checks that the workers forward packets of up to this MTU intact, in both directions.
fn assert_workers_forward(pair: &NodePair, mtu: usize) {
    let [web, far] = &pair.pods;
    for address in [far.v4(), far.v6()] {
        web.namespace.await_ping(&address);
        let received = || pair.agents[0].interface("underlay").workers.rx_packets;
        let (before, kernel) = (received(), pair.kernel_packets());
        let echo = web.udp(far, &address, &[1, 1, 64, 1000, mtu - 48]);
        assert_eq!(echo.answered, 5, "{echo:?}");
        // The fast path forwards the first reply.
        assert!(received() >= before + 4);
        web.tcp(far, &address, 300_000);
        assert_eq!(pair.kernel_packets(), kernel);
    }
}

/// Checks forwarding in zero-copy mode, and across restarts of an agent.
fn check_zero_copy(pair: &mut NodePair) {
    for agent in &pair.agents {
        let (_, status) = agent.command("status");
        assert!(status.contains(", zero-copy"), "{status}\n{}", agent.log());
    }
    assert_workers_forward(pair, 1450);
    let [web, far] = &pair.pods;
    let streams = [web.tcp_stream(far, &far.v4(), 5003)];
    for stop in [TestAgent::stop, TestAgent::kill] {
        stop(&mut pair.agents[0]);
        pair.await_agentless_forwarding(&streams);
        pair.agents[0].start();
        await_mode(&pair.agents[0], true);
        pair.await_agent_forwarding(&streams);
    }
    drop(streams);
    check_hung_worker(pair);
}

/// Checks that the host stays reachable when a flood meets a worker that has just hung.
fn check_hung_worker(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let flood = far.udp_flood(&web.v4(), 16);
    let stalled = pair.agents[0].stall_thread("worker-0");
    wait_for("the fast path to take over", || {
        pair.agents[0].status().workers[0].state != WorkerState::Alive
    });
    drop(flood);
    pair.nodes[1].namespace.await_ping("192.0.2.1");
    far.namespace.await_ping(&web.v4());
    drop(stalled);
    wait_for("the worker to forward again", || {
        let before = by_workers(&pair.agents[0]);
        far.namespace.ping(&web.v4(), 3, 56);
        by_workers(&pair.agents[0]) > before
    });
}

#[test]
#[ignore = "needs emulated NICs: ./dev test zero-copy"]
fn igb_forwards_without_copies() {
    let mut pair = pair(Nic::Igb);
    check_zero_copy(&mut pair);
    // The sockets of the second queue share the UMEM of the first.
    let device = pair.agents[0].status().underlay.device;
    assert_eq!(device.map(|it| it.queues), Some(2));
    wait_for("frames for both of the NIC's rings", || {
        pair.agents[0].interface("underlay").receive_frames > 2 * IGB_RING
    });
}

#[test]
#[ignore = "needs emulated NICs: ./dev test zero-copy"]
fn virtio_forwards_without_copies_unless_the_mtu_is_jumbo() {
    let mut pair = pair(Nic::Virtio);
    check_zero_copy(&mut pair);
    let frames = |agent: &TestAgent| {
        let worker = &agent.query("status")["workers"][0];
        ["frames", "free_frames", "ring_frames"].map(|it| worker[it].as_u64().expect(it))
    };
    for (mtu, zero_copy) in [(9000, false), (1500, true)] {
        for ((node, pod), agent) in pair.nodes.iter().zip(&pair.pods).zip(&pair.agents) {
            let (veth, pod_mtu) = (&pod.interface, mtu - 50);
            node.namespace.run(&format!("ip link set eth0 mtu {mtu}"));
            node.namespace
                .run(&format!("ip link set {veth} mtu {pod_mtu}"));
            pod.namespace
                .run(&format!("ip link set eth0 mtu {pod_mtu}"));
            await_mode(agent, zero_copy);
        }
        assert_workers_forward(&pair, mtu - 50);
        wait_for("the old sockets' frames to be reclaimed", || {
            let [all, free, in_rings] = frames(&pair.agents[0]);
            all == free + in_rings
        });
    }
    let interface = "interface = \"eth0\"";
    pair.agents[0].stop();
    pair.agents[0].edit_config(interface, &format!("{interface}\nzero_copy = false"));
    pair.agents[0].start();
    await_mode(&pair.agents[0], false);
}

#[test]
#[ignore = "needs emulated NICs: ./dev test zero-copy"]
fn a_refusal_falls_back_to_copy_mode_with_its_reason() {
    let pair = pair(Nic::PlainVirtio);
    let (_, status) = pair.agents[0].command("status");
    assert!(
        status.contains("XDP native, 1 queue(s), copy mode"),
        "{status}"
    );
    let device = pair.agents[0].status().underlay.device;
    let reason = device.and_then(|it| it.reason).unwrap_or_default();
    assert!(reason.contains("its driver refused zero-copy"), "{reason}");
    let (_, doctor) = pair.agents[0].command("doctor");
    assert!(doctor.contains("its driver refused zero-copy"), "{doctor}");
    assert_workers_forward(&pair, 1450);
}

/// Returns the current number of a node's combined channels, which ethtool prints last.
fn channels(node: &Node) -> u32 {
    let text = node.namespace.run("ethtool -l eth0");
    let count = text.rsplit("Combined:").next().map(str::trim);
    count.and_then(|it| it.parse().ok()).expect(&text)
}

#[test]
#[ignore = "needs emulated NICs: ./dev test zero-copy"]
fn queues_that_xdp_adds_cause_no_second_attachment() {
    let mut pair = pair(Nic::MultiQueueVirtio);
    let check = |pair: &NodePair| {
        let ([web, far], node, agent) = (&pair.pods, &pair.nodes[0], &pair.agents[0]);
        // The agent compares the queues before it accepts an MTU.
        for mtu in [1400, 1500] {
            node.namespace.run(&format!("ip link set eth0 mtu {mtu}"));
            wait_for("the new MTU", || agent.status().pod_mtu == Some(mtu - 50));
        }
        let log = agent.log();
        assert_eq!(log.matches("underlay attached").count(), 1, "{log}");
        let device = agent.status().underlay.device.expect("an attachment");
        assert_eq!(2 * device.queues, channels(node), "{device:?}");
        web.namespace.await_ping(&far.v4());
        // The flows that arrive on the added queues bypass the workers.
        wait_for("the workers to send and receive on the NIC", || {
            let before = agent.interface("underlay").workers;
            let arrived = [(web, far), (far, web)]
                .map(|(from, to)| from.udp_flows(to, &to.v4(), 32, 4).received);
            let after = agent.interface("underlay").workers;
            arrived == [128; 2]
                && after.tx_packets > before.tx_packets
                && after.rx_packets > before.rx_packets
        });
    };
    check(&pair);
    // The next agent finds the XDP program attached, and the queues added.
    pair.agents[0].kill();
    pair.agents[0].start();
    check(&pair);
}

#[test]
#[ignore = "needs emulated NICs: ./dev test zero-copy"]
fn the_switch_selects_zero_copy_and_keeps_policies() {
    let hosts = TopologyBuilder::<2>::new().without_pod_objects();
    for node in &hosts.nodes {
        install(Nic::Igb, node);
    }
    let setup = AgentSetup {
        more: "policies = true",
        ..setup()
    };
    let cluster = hosts.start([(1, "web"), (1, "near"), (2, "far")], &setup);
    let [web, _, far] = &cluster.pods;
    for agent in &cluster.agents {
        await_mode(agent, true);
        assert_eq!(
            agent.query("ports")["interfaces"][1]["device"]["xdp"],
            "generic"
        );
    }
    web.namespace.await_ping(&far.v4());
    let before = by_workers(&cluster.agents[1]);
    web.tcp(far, &far.v4(), 300_000);
    assert!(by_workers(&cluster.agents[1]) < before + 50, "bulk TCP");
    cluster.allow_only_port(PORT);
    let server = bind(far, PORT);
    for address in [far.v4(), far.v6()] {
        let client = connect_udp(web, (&address, PORT));
        await_workers("UDP", &cluster.agents, || udp_round_trip(&client, &server));
    }
}

#[test]
#[ignore = "needs emulated NICs: ./dev test zero-copy"]
fn memif_exchanges_packets_with_a_zero_copy_nic() {
    let setup = AgentSetup {
        more: MEMIF_CONFIG,
        ..setup()
    };
    let mut pair = NodePair::with_queues(&setup, 1, 1, |node| install(Nic::Igb, node));
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let keys = format!(
        "[[pods]]\nmemif_ports = 'tcp:{PORT},udp:{PORT}'\nnetns = '/run/netns/{}'",
        web.namespace.name
    );
    agent.reload(|text| text.replace("[[pods]]", &keys));
    await_mode(agent, true);
    let mut app = pair.bed.memif_app(web);
    app.connect(&ClientOptions::default());
    let _server = far.namespace.serve("far", &[PORT]);
    let on_nic = || {
        let counters = agent.interface("underlay").workers;
        [counters.tx_packets, counters.rx_packets]
    };
    for address in [far.v4(), far.v6()] {
        web.namespace.await_ping(&address);
        for transport in [Transport::Udp, Transport::Tcp] {
            let to = socket_address(&address, PORT);
            let mut flow = app.namespace.flow(transport, to, PORT).unwrap();
            wait_for(&format!("leases for {transport:?} to {to}"), || {
                let before = on_nic();
                let [leased, ordinary] = agent.count_memif(web, || {
                    for length in [128, 1300].repeat(10) {
                        flow.exchange([length; 2], Duration::from_secs(30)).unwrap();
                    }
                });
                let after = on_nic();
                println!("{leased:?} leased, {ordinary:?} ordinary; NIC: {before:?}, {after:?}");
                (0..2).all(|it| leased[it] >= 18 && after[it] >= before[it] + 18)
            });
        }
    }
}
