//! Checks that forwarding from the flow cache produces the same bytes and verdicts as running all
//! forwarding stages.

mod fixture;

use fixture::{HEADROOM, INTERFACE, chunk, ipv6_frame, node, node_over_ipv6};
use proptest::prelude::*;
use viaduct_encap::IpPacket;
use viaduct_encap::checksum::{fold, pseudo_header, sum};
use viaduct_fib::{
    FibPublisher, FibReader, FibUpdate, InterfaceId, NetworkId, NextHop, NextHopState, TunnelId,
};
use viaduct_router::{Frame, Tick, Verdict, WorkerState, forward};

const ETHERNET: usize = 14;
const OUTER: usize = 50;

/// A frame and its ingress port.
#[derive(Clone, Debug)]
struct IngressFrame {
    from: InterfaceId,
    bytes: Vec<u8>,
}

impl IngressFrame {
    /// Recomputes the checksum of each IPv4 header that the frame fully contains.
    fn fix_checksums(mut self) -> Self {
        let outer = (self.from == InterfaceId::UNDERLAY).then_some(ETHERNET);
        for at in [outer, Some(self.ip())].into_iter().flatten() {
            if !self.is_ipv6_at(at)
                && let Some(header) = self.bytes.get_mut(at..at + 20)
            {
                header[10..12].fill(0);
                let checksum = !fold(sum(header));
                header[10..12].copy_from_slice(&checksum.to_be_bytes());
            }
        }
        self
    }

    fn is_ipv6_at(&self, ip: usize) -> bool {
        self.bytes.get(ip - 2..ip) == Some(&[0x86, 0xdd])
    }

    /// Returns the offset of the inner IP header.
    fn ip(&self) -> usize {
        match self.from {
            InterfaceId::UNDERLAY if self.is_ipv6_at(ETHERNET) => OUTER + 20 + ETHERNET,
            InterfaceId::UNDERLAY => OUTER + ETHERNET,
            _ => ETHERNET,
        }
    }
}

/// The result of forwarding one packet.
#[derive(Debug, PartialEq)]
struct ForwardResult {
    verdict: Verdict,
    start: usize,
    bytes: Vec<u8>,
    checksums_finished: u64,
}

fn run(reader: &FibReader, state: &mut WorkerState, packet: &IngressFrame) -> ForwardResult {
    let mut chunk = vec![0; 2048];
    let len = packet.bytes.len();
    chunk[HEADROOM..HEADROOM + len].copy_from_slice(&packet.bytes);
    let mut frame = Frame::new(&mut chunk, HEADROOM, len).unwrap();
    let before = state.checksums_finished;
    let verdict = forward(&reader.load(), state, &mut frame, packet.from, Tick(0));
    ForwardResult {
        verdict,
        start: frame.start(),
        bytes: frame.packet().to_vec(),
        checksums_finished: state.checksums_finished - before,
    }
}

fn from_pod(src: [u8; 4], dst: [u8; 4], payload: usize) -> IngressFrame {
    let (chunk, len) = chunk(src, dst, 64, payload);
    IngressFrame {
        from: INTERFACE,
        bytes: chunk[HEADROOM..HEADROOM + len].to_vec(),
    }
}

/// Builds a TCP packet addressed to the other node. Its checksum is partial, as with checksum
/// offload.
fn partial_tcp() -> IngressFrame {
    let mut packet = from_pod([10, 244, 1, 2], [10, 244, 2, 2], 40);
    let ip = &mut packet.bytes[ETHERNET..];
    ip[9] = 6;
    let p = IpPacket::parse(&with_fixed_checksum(ip), 0x0800).unwrap();
    let mark = fold(pseudo_header(p.src, p.dst, p.protocol, p.len - p.l4_offset));
    ip[36..38].copy_from_slice(&mark.to_be_bytes());
    packet.fix_checksums()
}

fn with_fixed_checksum(ip: &[u8]) -> Vec<u8> {
    let mut ip = ip.to_vec();
    ip[10..12].fill(0);
    let checksum = !fold(sum(&ip[..20]));
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    ip
}

/// Builds the VXLAN packet that node 2 sends to node 1's pod.
fn from_node(payload: usize) -> IngressFrame {
    let (_publisher, reader) = node(2, true);
    encapsulated(
        &reader,
        &from_pod([10, 244, 2, 2], [10, 244, 1, 2], payload),
    )
}

fn encapsulated(sender: &FibReader, packet: &IngressFrame) -> IngressFrame {
    let result = run(sender, &mut WorkerState::default(), packet);
    assert_eq!(result.verdict, Verdict::Send(InterfaceId::UNDERLAY));
    IngressFrame {
        from: InterfaceId::UNDERLAY,
        bytes: result.bytes,
    }
}

fn packets() -> Vec<IngressFrame> {
    let (pod, peer) = ([10, 244, 1, 2], [10, 244, 2, 2]);
    vec![
        from_pod(pod, peer, 30),
        partial_tcp(),
        from_pod(pod, pod, 30),
        from_node(30),
    ]
}

/// Forwards a packet twice with the flow cache, and asserts that both results match the result of
/// forwarding without the cache. Returns the number of cache misses.
fn compare(reader: &FibReader, warm: &mut WorkerState, packet: &IngressFrame) -> u64 {
    let before = warm.cache_misses;
    let expected = run(reader, &mut WorkerState::default(), packet);
    for time in ["first", "second"] {
        assert_eq!(run(reader, warm, packet), expected, "{time}: {packet:02x?}");
    }
    warm.cache_misses - before
}

#[test]
fn second_packet_of_a_flow_hits_the_cache() {
    let (_publisher, reader) = node(1, true);
    for packet in packets() {
        let mut state = WorkerState::new(64);
        assert_eq!(compare(&reader, &mut state, &packet), 1, "{packet:02x?}");
    }
}

/// Takes a packet of a cached flow, and changes each of its bytes by each of `flips`. For each
/// variant, the flow cache must either miss or give the same result as uncached forwarding.
fn compare_variants(reader: &FibReader, good: &IngressFrame, flips: &[u8]) {
    let mut warm = WorkerState::new(4096);
    for at in 0..good.bytes.len() {
        // Variants may have evicted the flow.
        compare(reader, &mut warm, good);
        assert_eq!(compare(reader, &mut warm, good), 0, "{good:02x?}");
        let mut short = good.clone();
        short.bytes.truncate(at);
        compare(reader, &mut warm, &short);
        for flip in flips {
            let mut bad = good.clone();
            bad.bytes[at] ^= flip;
            compare(reader, &mut warm, &bad);
            compare(reader, &mut warm, &bad.fix_checksums());
        }
    }
}

#[test]
fn cache_matches_stages_for_every_single_byte_change() {
    let (_publisher, reader) = node(1, true);
    for good in packets() {
        compare_variants(&reader, &good, &(1..=255).collect::<Vec<_>>());
    }
}

fn ipv6_from_pod(from: u16, to: u16, payload: usize) -> IngressFrame {
    IngressFrame {
        from: INTERFACE,
        bytes: ipv6_frame(from, to, payload),
    }
}

/// Runs `check` on node 1 for each combination of inner and outer IP version, in each direction.
fn for_each_family(payload: usize, check: impl Fn(&mut FibPublisher, &FibReader, &IngressFrame)) {
    let mut partial = ipv6_from_pod(1, 2, payload);
    let p = IpPacket::parse_v6(&partial.bytes[ETHERNET..]).unwrap();
    let mark = fold(pseudo_header(p.src, p.dst, p.protocol, p.len - p.l4_offset));
    partial.bytes[ETHERNET + 46..][..2].copy_from_slice(&mark.to_be_bytes());
    // ECT(0), so that a CE mark on the outer header is copied.
    let mut remote = ipv6_from_pod(2, 1, payload);
    remote.bytes[ETHERNET + 1] = 0x20;
    for udp_checksum6 in [None, Some(false), Some(true)] {
        let fib = |n| udp_checksum6.map_or_else(|| node(n, true), |it| node_over_ipv6(n, it));
        let (_publisher, peer) = fib(2);
        for packet in [
            ipv6_from_pod(1, 2, payload),
            ipv6_from_pod(1, 1, payload),
            partial.clone(),
            partial_tcp(),
            encapsulated(&peer, &remote),
            encapsulated(&peer, &from_pod([10, 244, 2, 2], [10, 244, 1, 2], payload)),
        ] {
            let (mut publisher, reader) = fib(1);
            check(&mut publisher, &reader, &packet);
        }
    }
}

#[test]
fn ipv6_cache_matches_stages_for_single_byte_changes() {
    // Each bit, a hop limit of 1, and UDP changed to TCP or to each extension header.
    let protocols = [6, 0, 43, 44, 60].map(|it| it ^ 0x11);
    let flips = [
        &[1, 2, 4, 8, 16, 32, 64, 128, 64 ^ 1, 63 ^ 1][..],
        &protocols,
    ]
    .concat();
    for_each_family(14, |_, reader, good| compare_variants(reader, good, &flips));
}

#[test]
fn ipv6_cache_matches_stages_for_every_length() {
    for (_publisher, reader) in [node(1, true), node_over_ipv6(1, true)] {
        let mut state = WorkerState::new(64);
        for payload in 0..1500 {
            let mut packet = ipv6_from_pod(1, 2, payload);
            packet.bytes.resize(packet.bytes.len() + payload % 3, 0);
            let misses = compare(&reader, &mut state, &packet);
            assert!(misses == 0 || !(1..1380).contains(&payload), "{payload}");
        }
    }
}

#[test]
fn fib_change_invalidates_the_ipv6_cache() {
    for_each_family(30, |publisher, reader, packet| {
        let mut state = WorkerState::new(64);
        compare(reader, &mut state, packet);
        assert_eq!(compare(reader, &mut state, packet), 0);
        change_next_hop(publisher);
        assert!(compare(reader, &mut state, packet) > 0);
    });
}

proptest! {
    #[test]
    fn changed_packets_are_the_same_both_ways(
        which in 0usize..4, payload in 0usize..1500, mend: bool,
        changes in prop::collection::vec((0usize..130, any::<u8>()), 0..5), padding in 0usize..20,
    ) {
        let (_publisher, reader) = node(1, true);
        let (pod, peer) = ([10, 244, 1, 2], [10, 244, 2, 2]);
        let good = match which {
            0 => from_pod(pod, peer, payload),
            1 => partial_tcp(),
            2 => from_pod(pod, pod, payload),
            _ => from_node(payload.min(1400)),
        };
        let mut warm = WorkerState::new(64);
        compare(&reader, &mut warm, &good);
        let mut other = good;
        for (at, value) in changes {
            if let Some(byte) = other.bytes.get_mut(at) { *byte = value; }
        }
        other.bytes.resize(other.bytes.len() + padding, 0);
        compare(&reader, &mut warm, &if mend { other.fix_checksums() } else { other });
    }
}

/// Uses far more flows than the cache holds. Both cached and evicted flows must be forwarded
/// correctly.
#[test]
fn overfull_cache_still_forwards_correctly() {
    let (_publisher, reader) = node(1, true);
    let mut state = WorkerState::new(64);
    let flow = |n: u16| {
        let mut packet = from_pod([10, 244, 1, 2], [10, 244, 2, 2], 30);
        packet.bytes[ETHERNET + 20..ETHERNET + 22].copy_from_slice(&n.to_be_bytes());
        packet
    };
    for n in (0..3000).chain(0..3000) {
        compare(&reader, &mut state, &flow(n));
    }
    // The most recent flow is still cached.
    assert_eq!(compare(&reader, &mut state, &flow(2999)), 0);
}

/// A half-full flow cache keeps nearly all flows, even those whose hash tags collide.
#[test]
fn half_full_cache_evicts_few_flows() {
    let (_publisher, reader) = node(1, true);
    let flow = |n: u16| {
        let mut packet = from_pod([10, 244, 1, 2], [10, 244, 2, 2], 30);
        packet.bytes[ETHERNET + 20..ETHERNET + 22].copy_from_slice(&n.to_be_bytes());
        packet
    };
    // Each cache draws a secret hash seed, and a rare seed spreads consecutive ports badly.
    let mut evicted = [(); 7].map(|()| {
        let mut state = WorkerState::new(4096);
        let mut misses = || -> u64 {
            (0..2048)
                .map(|n| compare(&reader, &mut state, &flow(n)))
                .sum()
        };
        assert_eq!(misses(), 2048, "each once");
        misses()
    });
    evicted.sort_unstable();
    assert!(evicted[3] < 300, "of 2048 flows, evicted: {evicted:?}");
}

fn change_next_hop(publisher: &mut FibPublisher) {
    let vtep = [192, 0, 2, 77].into();
    let next_hop = NextHop {
        vtep,
        on_link: false,
        state: NextHopState::Resolved(fixture::tunnel(1, vtep)),
    };
    let tunnel = TunnelId(0);
    publisher
        .apply(FibUpdate::PutNextHop { tunnel, next_hop })
        .unwrap();
    publisher.publish().unwrap();
}

#[test]
fn fib_change_invalidates_the_cache() {
    let (mut publisher, reader) = node(1, true);
    let mut state = WorkerState::new(64);
    let packet = from_pod([10, 244, 1, 2], [10, 244, 2, 2], 30);
    let before = run(&reader, &mut state, &packet);
    change_next_hop(&mut publisher);
    assert_eq!(compare(&reader, &mut state, &packet), 1);
    let after = run(&reader, &mut state, &packet);
    assert_eq!(before.bytes[30..34], [192, 0, 2, 2]);
    assert_eq!(after.bytes[30..34], [192, 0, 2, 77], "outer destination");
    publisher
        .apply(FibUpdate::RemoveRemote {
            network: NetworkId(0),
            prefix: "10.244.2.0/24".parse().unwrap(),
        })
        .unwrap();
    publisher.publish().unwrap();
    assert!(matches!(
        run(&reader, &mut state, &packet).verdict,
        Verdict::Punt(_)
    ));
}

/// Builds a VXLAN packet that a pod has encapsulated itself. The inner packet has a partial
/// checksum.
fn partial_inside() -> IngressFrame {
    let inside = partial_tcp().bytes;
    let mut packet = from_pod([10, 244, 1, 2], [10, 244, 2, 2], 8 + inside.len());
    let at = ETHERNET + 28;
    packet.bytes[at..at + 8].copy_from_slice(&[8, 0, 0, 0, 0, 0, 42, 0]);
    packet.bytes[at + 8..].copy_from_slice(&inside);
    packet.bytes[at - 2..at].fill(0);
    packet
}

#[test]
fn nested_tunnel_checksum_is_completed_for_every_packet() {
    let (_publisher, reader) = node(1, true);
    let packet = partial_inside();
    // The flow starts with a frame that is not IP, or with a socket's datagram, whose checksum
    // is complete or partial.
    let mut not_ip = partial_inside();
    not_ip.bytes[ETHERNET + 36..].fill(0xff);
    let complete = from_pod([10, 244, 1, 2], [10, 244, 2, 2], 30);
    let mut ordinary = from_pod([10, 244, 1, 2], [10, 244, 2, 2], 30);
    let p = IpPacket::parse(&ordinary.bytes[ETHERNET..], 0x0800).unwrap();
    let mark = fold(pseudo_header(p.src, p.dst, p.protocol, p.len - p.l4_offset));
    ordinary.bytes[ETHERNET + 26..ETHERNET + 28].copy_from_slice(&mark.to_be_bytes());
    let mut state = WorkerState::new(0);
    for first in [not_ip, complete, ordinary] {
        state = WorkerState::new(64);
        assert_eq!(compare(&reader, &mut state, &first), 1);
        assert_eq!(compare(&reader, &mut state, &packet), 0, "from the cache");
    }
    let result = run(&reader, &mut state, &packet);
    assert_eq!(result.checksums_finished, 1);
    let inner = result.bytes.len() - (partial_tcp().bytes.len() - ETHERNET);
    let ip = &result.bytes[inner..];
    let p = IpPacket::parse(ip, 0x0800).unwrap();
    let l4 = &ip[p.l4_offset..];
    let whole = pseudo_header(p.src, p.dst, p.protocol, l4.len()) + sum(l4);
    assert_eq!(fold(whole), 0xffff, "complete");
}
