//! Tests of the packets to a NodePort that direct server return does not tunnel.

use std::net::UdpSocket;
use std::time::Duration;

use crate::common::{AgentSetup, Namespace, TopologyBuilder, Transport, socket_address, wait_for};

const NODE_PORT: u16 = 30080;
const NODE: [&str; 2] = ["192.0.2.1", "fd00:99::1"];
const OUTSIDE: [&str; 2] = ["192.0.2.50", "fd00:99::50"];

#[test]
fn replies_to_a_node_port_stay_and_drops_are_counted() {
    let setup = AgentSetup {
        more: "services = true\nforwarding = 'dsr'",
        kernel_fallback: "masquerade = true",
        ..AgentSetup::default()
    };
    let mut cluster = TopologyBuilder::<2>::new().start([(1, "app"), (2, "far")], &setup);
    let ([app, far], bed, outside) = (&cluster.pods, &cluster.bed, &cluster.outside);
    let service = "{apiVersion: v1, kind: Service, metadata: {name: sip, namespace: shop}, spec: \
                   {clusterIPs: [10.96.0.10, 'fd00:96::10'], ports: [{name: t, port: 80, nodePort: \
                   30080}, {name: u, protocol: UDP, port: 80, nodePort: 30080}]}}\n";
    let ports = "[{name: t, port: 8080}, {name: u, protocol: UDP, port: 8080}]";
    let slices = bed.slices("sip", ports, &[far.backend()]);
    bed.manifest("service.yaml", &(service.to_owned() + &slices));
    let _backend = far.namespace.serve("far", &[8080]);
    for (node, client) in NODE.into_iter().zip(OUTSIDE) {
        let to = socket_address(node, NODE_PORT);
        wait_for("direct server return", || {
            let mut flow = outside.flow(Transport::Udp, to, 0).expect("a socket");
            let reply = flow.exchange([100; 2], Duration::from_secs(1));
            reply.is_ok_and(|it| it.source.ip().to_string() == client)
        });
        // This leaves a DSR entry with the tuple of the host's flow below.
        let mut flow = outside.flow(Transport::Udp, to, 8080).expect("a socket");
        wait_for("the backend", || flow.responder().is_some());
        let too_big = || UdpSocket::bind((client, 0))?.send_to(&[0; 1450], to);
        outside.enter(too_big).expect("sent");
    }

    let _server = outside.serve("outside", &[8080, 8081, 8082]);
    let assert_replies = |from: &Namespace, port| {
        for to in OUTSIDE.map(|it| socket_address(it, port)) {
            for transport in [Transport::Tcp, Transport::Udp] {
                let mut flow = from.flow(transport, to, NODE_PORT).expect("a socket");
                let reply = flow.exchange([100; 2], Duration::from_secs(10));
                assert_eq!(
                    reply.map(|it| it.server).ok().as_deref(),
                    Some("outside"),
                    "{to}"
                );
            }
        }
    };
    assert_replies(&cluster.nodes[0].namespace, 8080);
    assert_replies(&app.namespace, 8081);
    wait_for("the two drops", || {
        let mut rows = cluster.agents[0].drops().drops.into_iter();
        rows.any(|it| it.reason == "dsr-too-big" && it.packets == 2)
    });
    cluster.agents[0].kill();
    assert_replies(&app.namespace, 8082);
}
