//! Tests that direct server return keeps a fragmented datagram with its flow, in any order.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use etherparse::{IpFragOffset, IpNumber, Ipv4Header, UdpHeader};
use socket2::{Domain, Protocol, Socket, Type};

use crate::common::{AgentSetup, TopologyBuilder, wait_for};

const CLIENT: [u8; 4] = [192, 0, 2, 50];
const NODE: [u8; 4] = [192, 0, 2, 1];

/// Returns the fragments of a datagram to the node's `port`. All but the last exceed the tunnel's
/// MTU. The client's port is also the datagram's ID.
fn fragments(client_port: u16, port: u16, payload: &[u8]) -> Vec<Vec<u8>> {
    let mut ip = Ipv4Header::new(0, 64, IpNumber::UDP, CLIENT, NODE).expect("a header");
    let udp = UdpHeader::with_ipv4_checksum(client_port, port, &ip, payload).expect("a header");
    let datagram = [&udp.to_bytes(), payload].concat();
    let parts = datagram.chunks(1480).zip((0..).step_by(1480 / 8));
    let fragments = parts.map(|(part, offset)| {
        (ip.identification, ip.dont_fragment) = (client_port, false);
        ip.more_fragments = part.len() == 1480;
        ip.fragment_offset = IpFragOffset::try_new(offset).expect("an offset");
        // The kernel fills in the length and the checksum.
        [&ip.to_bytes(), part].concat()
    });
    fragments.collect()
}

#[test]
fn fragments_reach_the_backend_or_the_host_in_any_order() {
    let setup = AgentSetup {
        more: "services = true\nforwarding = 'dsr'",
        ..AgentSetup::default()
    };
    let cluster = TopologyBuilder::<2>::new().start([(2, "far")], &setup);
    let ([far], bed) = (&cluster.pods, &cluster.bed);
    let service = "{apiVersion: v1, kind: Service, metadata: {name: sip, namespace: shop}, spec: \
                   {clusterIP: 10.96.0.10, ports: [{protocol: UDP, port: 80, nodePort: 30080}]}}\n";
    let slices = bed.slices("sip", "[{protocol: UDP, port: 8080}]", &[far.backend()]);
    bed.manifest("service.yaml", &(service.to_owned() + &slices));
    let [backend, host] = [&far.namespace, &cluster.nodes[0].namespace]
        .map(|it| it.enter(|| UdpSocket::bind("0.0.0.0:8080").expect("a port")));
    let raw = || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255)));
    let raw = cluster.outside.enter(raw).expect("a raw socket");
    let mut client_port = 40_000;
    let mut arrives = |server: &UdpSocket, port, order: &[usize], seconds| {
        client_port += 1;
        let payload: Vec<u8> = (0..251).cycle().take(1480 * order.len() - 1400).collect();
        let fragments = fragments(client_port, port, &payload);
        for index in order {
            let sent = raw.send_to(&fragments[*index], &SocketAddr::from((NODE, 0)).into());
            sent.expect("sent");
        }
        server
            .set_read_timeout(Some(Duration::from_secs(seconds)))
            .expect("an option");
        let mut buffer = [0; 8192];
        while let Ok((length, from)) = server.recv_from(&mut buffer) {
            if from == (CLIENT, client_port).into() {
                return buffer[..length] == payload;
            }
        }
        false
    };
    wait_for("direct server return", || arrives(&backend, 30080, &[0], 1));
    for order in [[0, 1, 2], [2, 0, 1], [2, 1, 0], [1, 0, 2]] {
        assert!(arrives(&backend, 30080, &order, 20), "{order:?}");
        assert!(arrives(&host, 8080, &order, 20), "the host: {order:?}");
    }
}
