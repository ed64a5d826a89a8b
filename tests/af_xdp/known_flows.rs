//! Tests the XDP programs' shortcut for established flows (`router/bpf/workers/lease.h`).

use std::thread::sleep;
use std::time::Duration;

use serde_json::json;
use viaduct_api::flows::Flows;

use super::rig::{bind, by_workers, setup};
use crate::common::{AgentSetup, TestAttachMode, Topology, TopologyBuilder, decode, wait_for};

const PORT: u16 = 9000;

/// Starts the pods `client` and `near` on the first node, and `far` on the second.
fn cluster() -> Topology<3> {
    let setup = AgentSetup {
        more: "policies = true",
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    };
    let cluster = TopologyBuilder::new().start([(1, "client"), (1, "near"), (2, "far")], &setup);
    for pod in &cluster.pods[1..] {
        cluster.pods[0].namespace.await_ping(&pod.v4());
    }
    cluster
}

#[test]
fn each_packet_is_counted_once_on_both_nodes() {
    let cluster = cluster();
    let [client, _, far] = &cluster.pods;
    let (sender, receiver) = (bind(client, 0), bind(far, PORT));
    for (to, length) in [(far.v4(), 29), (far.v6(), 49)] {
        for _ in 0..200 {
            sender.send_to(b"x", (&*to, PORT)).unwrap();
            receiver.recv(&mut [0]).unwrap();
        }
        for agent in &cluster.agents {
            wait_for("the flow's counters", || {
                let flows = decode::<Flows>(&agent.command("flows -o json").1).flows;
                let mut ours = flows.iter().filter(|it| it.to.port == Some(PORT));
                ours.any(|it| (it.packets, it.bytes) == (200, 200 * length))
            });
        }
    }
}

/// A bridge in the pod moves the tag to the `sk_buff`, where generic XDP cannot read it.
#[test]
fn a_vlan_tag_in_a_known_flow_is_detected() {
    let names = [(1, "client"), (1, "near")];
    let cluster = TopologyBuilder::<1>::new().start_with_cni(names, &setup(), |_| json!({}));
    let ([client, near], [agent]) = (&cluster.pods, &cluster.agents);
    let (pod, from, to) = (&client.namespace, client.v4(), near.v4());
    let (own, gateway) = (pod.mac("eth0"), agent.namespace.mac(&client.interface));
    pod.ip(&[
        "link add br0 up type bridge",
        "link add x0 up type veth peer name x1",
        "link set x1 master br0 up",
        "link set eth0 master br0",
    ]);
    let _receiver = near.namespace.listen_udp(&[&to]);
    let send = |kind| pod.forge(&format!("varied {kind} x0 {own} {gateway} {from} {to} x"));
    wait_for("the workers to forward the flow", || {
        send("plain");
        by_workers(agent) > 0
    });
    send("vlan");
    wait_for("the drop", || agent.status().ebpf.vlan_tagged == 1);
}

#[test]
fn a_first_policy_costs_an_established_flow_no_more_than_new_ones() {
    let cluster = cluster();
    let client = &cluster.pods[0];
    for (server, app) in cluster.pods[1..].iter().zip(["near", "far"]) {
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {app}, namespace: shop}}\n\
             spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, ingress: [{{ports: [{{protocol: UDP, port: {PORT}}}]}}]}}\n"
        );
        // For new flows, the replies in the isolated pod's own flow, and a flow that is denied.
        let receivers = [0, 1, 2].map(|it| bind(server, PORT + it));
        let (established, mut arrived) = (bind(client, 0), [0; 3]);
        let port = established.local_addr().unwrap().port();
        receivers[1].send_to(b"x", (client.v4(), port)).unwrap();
        established.recv(&mut [0]).unwrap();
        for round in 0..10_000 {
            let senders = [&bind(client, 10_000 + round), &established, &established];
            for (sender, port) in senders.iter().zip(PORT..) {
                sender.send_to(b"x", (server.v4(), port)).unwrap();
            }
            sleep(Duration::from_millis(5));
            for (receiver, count) in receivers.iter().zip(&mut arrived) {
                receiver.set_nonblocking(true).unwrap();
                *count += std::iter::from_fn(|| receiver.recv(&mut [0]).ok()).count();
            }
            if round == 10 {
                cluster.bed.manifest(&format!("{app}.yaml"), &policy);
            }
            if arrived[0] > arrived[2] + 100 {
                break;
            }
        }
        let [new, allowed, denied] = arrived;
        assert!(
            new > denied + 100 && new < allowed + 20,
            "{app}: {arrived:?}"
        );
    }
}
