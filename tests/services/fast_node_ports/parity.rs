//! A differential test. The same crafted connections go through the fast path and through the
//! kernel's NAT, and both ends must receive the same bytes, apart from the client's port.

use std::net::{IpAddr, SocketAddr};

use etherparse::{IpNumber, IpSlice, TcpHeader, TcpSlice};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use viaduct_fib::FAST_PATH_SNAT_PORTS;

use super::{cluster, conntrack, table_size};
use crate::common::nat_cluster::NODE;
use crate::common::raw_peer::RawPeer;
use crate::common::wait_for;

const CLIENT: usize = 0;
const BACKEND: usize = 1;
const CLIENT_ADDRESSES: [&str; 2] = ["192.0.2.50", "fd00:99::50"];
const CONNECTIONS: u64 = 30;
/// The sender, the flags and the largest payload of each segment of a connection.
const SCRIPT: [(usize, &str, usize); 9] = [
    (CLIENT, "S", 0),
    (BACKEND, "SA", 0),
    (CLIENT, "A", 0),
    (CLIENT, "A", 3),
    (BACKEND, "A", 1300),
    (CLIENT, "A", 1300),
    (CLIENT, "FA", 100),
    (BACKEND, "FA", 100),
    (CLIENT, "A", 0),
];

/// Waits for the segment with this sequence number, and checks its checksum. Returns its source and
/// its bytes, without the checksum and the client's port. `sender` is `CLIENT` or `BACKEND`.
fn receive(peer: &RawPeer, sequence: u32, sender: usize) -> Option<(SocketAddr, Vec<u8>)> {
    peer.packets().find_map(|mut bytes| {
        let ip = IpSlice::from_slice(&bytes).expect("an IP packet");
        let segment = ip.payload().payload;
        let tcp = TcpSlice::from_slice(segment).ok();
        let tcp = tcp.filter(|it| it.sequence_number() == sequence)?;
        let source = SocketAddr::new(ip.source_addr(), tcp.source_port());
        let sum = checksum(
            &tcp.to_header(),
            source.ip(),
            ip.destination_addr(),
            tcp.payload(),
        );
        assert_eq!(tcp.checksum(), sum, "the checksum from {source}");
        let offset = bytes.len() - segment.len();
        for field in [2 * sender, 16] {
            bytes[offset + field..][..2].fill(0);
        }
        Some((source, bytes))
    })
}

fn checksum(tcp: &TcpHeader, from: IpAddr, to: IpAddr, payload: &[u8]) -> u16 {
    let sum = match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            tcp.calc_checksum_ipv4_raw(from.octets(), to.octets(), payload)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            tcp.calc_checksum_ipv6_raw(from.octets(), to.octets(), payload)
        }
        _ => unreachable!("one family"),
    };
    sum.expect("a small payload")
}

/// Plays `SCRIPT` with the random fields of `seed`. `ends` has each sender's source and destination;
/// the backend's destination is learned from the SYN. Returns the source port that the backend saw
/// and the packets as they arrived, or `None` if one did not arrive.
fn converse(
    peers: &[RawPeer; 2],
    mut ends: [[SocketAddr; 2]; 2],
    seed: u64,
) -> Option<(u16, Vec<Vec<u8>>)> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut next: [u32; 2] = rng.random();
    let mut arrived = Vec::new();
    for (sender, flags, largest) in SCRIPT {
        let [from, to] = ends[sender];
        let length = rng.random_range(0..=largest);
        let payload: Vec<u8> = (0..length).map(|_| rng.random()).collect();
        let window = rng.random_range(10_000..=u16::MAX);
        let mut tcp = TcpHeader::new(from.port(), to.port(), next[sender], window);
        [tcp.syn, tcp.ack, tcp.fin] = ['S', 'A', 'F'].map(|flag| flags.contains(flag));
        tcp.acknowledgment_number = if tcp.ack { next[1 - sender] } else { 0 };
        (tcp.ece, tcp.cwr, tcp.psh) = (rng.random(), rng.random(), length > 0);
        let no_operations = vec![1; 4 * rng.random_range(0..=10)];
        tcp.set_options_raw(&no_operations).expect("options");
        tcp.checksum = checksum(&tcp, from.ip(), to.ip(), &payload);
        let segment = [&tcp.to_bytes(), &payload[..]].concat();
        peers[sender].send(&mut rng, from.ip(), to.ip(), IpNumber::TCP, &segment);

        let (source, bytes) = receive(&peers[1 - sender], next[sender], sender)?;
        if arrived.is_empty() {
            ends[BACKEND][1] = source;
        }
        assert_eq!(source, ends[1 - sender][1], "seed {seed}");
        arrived.push(bytes);
        let used = u32::try_from(length).expect("a small payload") + u32::from(tcp.syn || tcp.fin);
        next[sender] = next[sender].wrapping_add(used);
    }
    Some((ends[BACKEND][1].port(), arrived))
}

#[test]
fn the_fast_path_and_the_kernel_deliver_the_same_bytes() {
    let mut cluster = cluster();
    let far = &cluster.pods[2];
    let hosts = [&cluster.outside, &far.namespace];
    let families = [(0, far.v4()), (1, far.v6())].map(|(family, backend)| {
        let [client, node, backend] = [CLIENT_ADDRESSES[family], NODE[family], &backend]
            .map(|it| it.parse::<IpAddr>().expect("an address"));
        let peers = hosts.map(|host| RawPeer::new(host, node));
        (peers, client, (node, 30080).into(), (backend, 8080).into())
    });
    let mut ports = 2000..;
    // The kernel opens a connection while the agent stalls, so each is repeated until `is_wanted`.
    let mut record = |what: &str, is_wanted: &dyn Fn(u16, u16) -> bool| {
        let mut all = Vec::new();
        for (peers, client, frontend, backend) in &families {
            for seed in 0..CONNECTIONS {
                wait_for(what, || {
                    let port = ports.next().expect("a port");
                    let ends = [[(*client, port).into(), *frontend], [*backend; 2]];
                    let result = converse(peers, ends, seed).filter(|it| is_wanted(port, it.0));
                    result.map(|it| all.push((*client, seed, it.1))).is_some()
                });
            }
        }
        all
    };
    let by_fast_path = record("a connection that skips conntrack", &|port, source_port| {
        FAST_PATH_SNAT_PORTS.contains(&source_port)
            && conntrack(&cluster, &format!("--orig-port-src {port}")).is_empty()
    });
    wait_for("an empty table", || table_size(&cluster) == 0);
    cluster.agents[0].kill();
    let by_kernel = record("a connection through the kernel", &|_, source_port| {
        !FAST_PATH_SNAT_PORTS.contains(&source_port)
    });
    for (fast, kernel) in by_fast_path.iter().zip(&by_kernel) {
        assert_eq!(fast, kernel);
    }
}
