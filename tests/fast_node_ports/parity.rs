//! A differential test. The same crafted connections go through the fast path and through the
//! kernel's NAT, and both ends must receive the same bytes, apart from the client's port.

use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::{
    IpDscp, IpEcn, IpNumber, IpSlice, Ipv4Header, Ipv6FlowLabel, Ipv6Header, TcpHeader, TcpSlice,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use socket2::{Domain, Protocol, Socket, Type};
use viaduct_fib::FAST_PATH_SNAT_PORTS;

use super::{cluster, conntrack, table_size};
use crate::common::nat_cluster::NODE;
use crate::common::{Namespace, wait_for};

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

/// One end of the connections, which bypasses its namespace's TCP stack.
struct RawPeer {
    sender: Socket,
    capture: Socket,
}

impl RawPeer {
    fn new(at: &Namespace, address: IpAddr) -> Self {
        let (domain, ethertype) = match address {
            IpAddr::V4(_) => (Domain::IPV4, 0x0800_u16),
            IpAddr::V6(_) => (Domain::IPV6, 0x86dd),
        };
        let open = |domain, kind, protocol: i32| {
            at.enter(|| Socket::new(domain, kind, Some(Protocol::from(protocol))))
                .expect("a socket")
        };
        let capture = open(Domain::PACKET, Type::DGRAM, ethertype.to_be().into());
        let timeout = Some(Duration::from_secs(5));
        capture.set_read_timeout(timeout).expect("a timeout");
        // IPPROTO_RAW: the packets include their IP header.
        let sender = open(domain, Type::RAW, 255);
        Self { sender, capture }
    }

    /// Waits for the segment with this sequence number, and checks its checksum. Returns its source
    /// and its bytes, without the checksum and the client's port. `sender` is `CLIENT` or `BACKEND`.
    fn receive(&self, sequence: u32, sender: usize) -> Option<(SocketAddr, Vec<u8>)> {
        let mut buffer = [0; 2000];
        loop {
            let length = (&self.capture).read(&mut buffer).ok()?;
            let ip = IpSlice::from_slice(&buffer[..length]).expect("an IP packet");
            let segment = ip.payload().payload;
            let tcp = TcpSlice::from_slice(segment).ok();
            let Some(tcp) = tcp.filter(|it| it.sequence_number() == sequence) else {
                continue;
            };
            let source = SocketAddr::new(ip.source_addr(), tcp.source_port());
            let sum = checksum(
                &tcp.to_header(),
                source.ip(),
                ip.destination_addr(),
                tcp.payload(),
            );
            assert_eq!(tcp.checksum(), sum, "the checksum from {source}");
            let mut bytes = buffer[..length].to_vec();
            for field in [2 * sender, 16] {
                bytes[length - segment.len() + field..][..2].fill(0);
            }
            return Some((source, bytes));
        }
    }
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

/// Returns an IP header whose other fields are random.
fn ip_header(rng: &mut StdRng, from: IpAddr, to: IpAddr, length: usize) -> Vec<u8> {
    let length = length.try_into().expect("a small segment");
    let (ttl, tos): (u8, u8) = (rng.random_range(3..=255), rng.random());
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let header = Ipv4Header {
                dscp: IpDscp::try_new(tos >> 2).expect("six bits"),
                ecn: IpEcn::try_new(tos & 3).expect("two bits"),
                // The sender's kernel would replace an ID of 0.
                identification: rng.random_range(1..=u16::MAX),
                dont_fragment: rng.random(),
                ..Ipv4Header::new(length, ttl, IpNumber::TCP, from.octets(), to.octets())
                    .expect("a header")
            };
            header.to_bytes().to_vec()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let header = Ipv6Header {
                traffic_class: tos,
                flow_label: Ipv6FlowLabel::try_new(rng.random_range(0..1 << 20)).expect("20 bits"),
                payload_length: length,
                next_header: IpNumber::TCP,
                hop_limit: ttl,
                source: from.octets(),
                destination: to.octets(),
            };
            header.to_bytes().to_vec()
        }
        _ => unreachable!("one family"),
    }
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
        let ip = ip_header(&mut rng, from.ip(), to.ip(), tcp.header_len() + length);
        let packet = [&ip[..], &tcp.to_bytes(), &payload].concat();
        let target = SocketAddr::new(to.ip(), 0).into();
        (peers[sender].sender.send_to(&packet, &target)).expect("a sent packet");

        let (source, bytes) = peers[1 - sender].receive(next[sender], sender)?;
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
    let Some(mut cluster) = cluster() else { return };
    let far = &cluster.pods[2];
    let hosts = [&cluster.outside, &far.namespace];
    for host in hosts {
        host.run("nft add table inet test");
        host.run("nft add chain inet test input { type filter hook input priority 0; }");
        host.run("nft add rule inet test input meta l4proto tcp drop");
    }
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
