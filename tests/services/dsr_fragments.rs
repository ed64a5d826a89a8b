//! Tests that direct server return keeps a fragmented datagram with its flow, in any order, and
//! limits its ICMP errors about the datagrams that must not be fragmented.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use etherparse::{IpFragOffset, IpNumber, Ipv4Header, UdpHeader};
use socket2::{Domain, Protocol, Socket, Type};

use crate::common::{AgentSetup, Topology, TopologyBuilder, wait_for};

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

/// Starts a cluster with a UDP NodePort whose backend is remote. Also returns a raw socket of the
/// external host.
fn start() -> (Topology<1>, Socket) {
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
    let raw = || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255)));
    let raw = cluster.outside.enter(raw).expect("a raw socket");
    (cluster, raw)
}

#[test]
fn icmp_errors_have_a_rate_limit() {
    let (cluster, raw) = start();
    // The client counts the errors, but does not learn the path MTU from them.
    cluster.outside.run("sysctl -w net.ipv4.ip_no_pmtu_disc=2");
    let mut ip = Ipv4Header::new(0, 64, IpNumber::UDP, CLIENT, NODE).expect("a header");
    ip.dont_fragment = true;
    let payload = [0; 1472];
    let udp = UdpHeader::with_ipv4_checksum(40_000, 30080, &ip, &payload).expect("a header");
    let packet = [&ip.to_bytes()[..], &udp.to_bytes()[..], &payload[..]].concat();
    let await_drops = |burst: u32, total: u64| {
        wait_for("the drops", || {
            for _ in 0..burst {
                let sent = raw.send_to(&packet, &SocketAddr::from((NODE, 0)).into());
                sent.expect("sent");
            }
            let mut rows = cluster.agents[0].drops().drops.into_iter();
            rows.any(|it| it.reason == "dsr-too-big" && it.packets >= total)
        });
    };
    let errors = || -> u128 {
        let text = cluster.outside.run("nstat -asz IcmpInDestUnreachs");
        let count = text.split_whitespace().nth(2).expect("a counter");
        count.parse().expect("a number")
    };
    await_drops(1, 1);
    let (began, before) = (Instant::now(), errors());
    await_drops(2000, 2000);
    let received = errors() - before;
    // The burst is 50, and CPUs can share a token.
    let limit = 100 + began.elapsed().as_millis() / 10;
    assert!((1..=limit).contains(&received), "{received} of {limit}");
}

#[test]
fn fragments_reach_the_backend_or_the_host_in_any_order() {
    let (cluster, raw) = start();
    let [far] = &cluster.pods;
    let [backend, host] = [&far.namespace, &cluster.nodes[0].namespace]
        .map(|it| it.enter(|| UdpSocket::bind("0.0.0.0:8080").expect("a port")));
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
