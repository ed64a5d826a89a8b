//! A differential test. The fast path and the kernel open the same crafted flows to a Service, and
//! must deliver the same bytes and create the same conntrack tuples.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;

use etherparse::{IpNumber, IpSlice, UdpHeader, UdpSlice};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{EXPIRY, cluster, kernel_datagrams};
use crate::common::nat_cluster::SERVICE;
use crate::common::raw_peer::RawPeer;
use crate::common::{TestAgent, Topology, wait_for};

const FLOWS: usize = 10;

/// A client and a backend, in one address family.
struct Route {
    peers: [RawPeer; 2],
    client: IpAddr,
    frontend: SocketAddr,
    backend: SocketAddr,
}

impl Route {
    /// Sends a request from `port`, and a reply. The port seeds their other fields. Returns the
    /// packets as they arrived, or `None` if one did not arrive.
    fn exchange(&self, port: u16) -> Option<[Vec<u8>; 2]> {
        let mut rng = StdRng::seed_from_u64(port.into());
        let client = SocketAddr::new(self.client, port);
        let mut transfer = |sender: usize, from: SocketAddr, to: SocketAddr| {
            let datagram = random_datagram(&mut rng, from, to);
            self.peers[sender].send(&mut rng, from.ip(), to.ip(), IpNumber::UDP, &datagram);
            self.peers[1 - sender].packets().find(|packet| {
                let ip = IpSlice::from_slice(packet).expect("an IP packet");
                let udp = UdpSlice::from_slice(ip.payload().payload);
                udp.is_ok_and(|it| [it.source_port(), it.destination_port()][sender] == port)
            })
        };
        let request = transfer(0, client, self.frontend)?;
        Some([request, transfer(1, self.backend, client)?])
    }
}

fn random_datagram(rng: &mut StdRng, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let length = rng.random_range(0..=1300);
    let payload: Vec<u8> = (0..length).map(|_| rng.random()).collect();
    let mut udp =
        UdpHeader::without_ipv4_checksum(from.port(), to.port(), length).expect("a header");
    udp.checksum = match (from.ip(), to.ip()) {
        // The checksum is optional over IPv4.
        (IpAddr::V4(_), _) if rng.random_ratio(1, 3) => Ok(0),
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            udp.calc_checksum_ipv4_raw(from.octets(), to.octets(), &payload)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            udp.calc_checksum_ipv6_raw(from.octets(), to.octets(), &payload)
        }
        _ => unreachable!("one family"),
    }
    .expect("a small payload");
    [&udp.to_bytes(), &payload[..]].concat()
}

/// Returns the addresses and ports of both directions of the first node's conntrack entry.
fn tuples(cluster: &Topology<3>, client: IpAddr, port: u16) -> Vec<String> {
    let command = format!("conntrack -L -p udp --src {client} --sport {port}");
    let entry = cluster.nodes[0].namespace.run(&command);
    let is_tuple = |word: &&str| {
        ["src=", "dst=", "sport=", "dport="]
            .iter()
            .any(|it| word.starts_with(it))
    };
    entry
        .split_whitespace()
        .filter(is_tuple)
        .map(str::to_owned)
        .collect()
}

/// Compares the flows from the first pod to the pod with the index `backend`, under a policy.
fn compare_flows(backend: usize) {
    let mut cluster = cluster();
    let pods = [&cluster.pods[0], &cluster.pods[backend]];
    cluster.use_backends(&pods[1..]);
    cluster.allow_only_port(8080);
    let routes = [0, 1].map(|family| {
        let parse = |address: &str| address.parse::<IpAddr>().expect("an address");
        let [client, backend] = pods.map(|pod| parse(&[pod.v4(), pod.v6()][family]));
        Route {
            peers: pods.map(|pod| RawPeer::new(&pod.namespace, client)),
            client,
            frontend: (parse(SERVICE[family]), 80).into(),
            backend: (backend, 8080).into(),
        }
    });
    let (mut ports, mut by_fast_path) = (2000.., Vec::new());
    for route in routes.iter().cycle().take(FLOWS) {
        // The kernel opens a flow while an agent stalls.
        wait_for("the fast path to open a flow", || {
            let (port, before) = (ports.next().expect("a port"), kernel_datagrams(&cluster));
            let packets = route.exchange(port);
            let is_fast = packets.is_some() && kernel_datagrams(&cluster) == before;
            if is_fast {
                by_fast_path.push((route, port, packets, tuples(&cluster, route.client, port)));
            }
            is_fast
        });
    }
    cluster.agents.iter_mut().for_each(TestAgent::kill);
    sleep(EXPIRY);
    for node in &cluster.nodes {
        node.namespace.run("conntrack -F");
    }
    for (route, port, packets, entry) in by_fast_path {
        let before = kernel_datagrams(&cluster);
        assert_eq!(route.exchange(port), packets, "from port {port}");
        assert!(kernel_datagrams(&cluster) >= before + 2);
        assert_eq!(entry.len(), 8, "{entry:?}");
        assert_eq!(tuples(&cluster, route.client, port), entry);
    }
}

#[test]
fn flows_to_a_local_backend_match_the_kernels() {
    compare_flows(1);
}

#[test]
fn flows_to_a_remote_backend_match_the_kernels() {
    compare_flows(2);
}
