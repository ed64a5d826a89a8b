//! An in-memory fixture that runs the real `forward()` and FIB on a batch of frames laid out as in
//! a UMEM.

#[path = "../../router/tests/fixture/mod.rs"]
mod fixture;

use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use fixture::{HEADROOM, INTERFACE, chunk, ipv6_frame, node, tunnel};
use ipnet::Ipv4Net;
use viaduct_encap::checksum::{fold, pseudo_header, sum};
use viaduct_encap::{IpPacket, ethernet};
use viaduct_fib::{
    FibPublisher, FibReader, FibUpdate, InterfaceId, NetworkId, NextHop, NextHopState, TunnelId,
};
use viaduct_router::{
    DropReason, Frame, IngressSide, Pipeline, Prefetched, Tick, Verdict, WorkerState, forward,
    pod_pipeline, underlay_pipeline,
};

/// Packets per batch.
pub(crate) const BATCH: usize = 64;
const FRAME_SIZE: usize = 2048;
/// Offset of a packet in its frame: the kernel's 256 bytes of XDP headroom, plus Viaduct's own
/// headroom.
const START: usize = 384;
/// Capacity of the worker's flow cache.
const FLOW_CACHE: usize = 131_072;
/// The number of bytes at the start of each packet that are reset to their original values between
/// batches. These bytes cover the outer and inner headers.
const HEADERS: usize = 128;
const OUTER: usize = 50;
const IP_UDP: usize = 28;
const IPV6_UDP: usize = 48;
/// Number of remote nodes over which the prefixes are spread.
const NODES: u32 = 1000;
/// Default number of flows for [`Flows::Random`].
const FLOWS: u32 = 65_536;
const NETWORK: NetworkId = NetworkId(0);

/// The forwarding path that a benchmark exercises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Case {
    /// From a pod to another node.
    Encapsulate,
    /// A packet goes from a pod to another node. The packet has a partial checksum, which must be
    /// completed before encapsulation.
    EncapsulatePartial,
    /// From another node to a pod.
    Decapsulate,
    /// One IPv6 flow from a pod into an IPv4 tunnel.
    EncapsulateIpv6,
    /// One IPv6 flow from an IPv4 tunnel to a pod.
    DecapsulateIpv6,
    /// From a pod to itself, as the simplest case of same-node delivery.
    Local,
    /// Dropped because of a spoofed source address.
    Drop,
}

/// The distribution of packets over flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flows {
    /// All packets belong to one flow.
    Hot,
    /// Each packet uses a pseudo-random remote prefix.
    Random,
}

/// Maps `n` to a pseudo-random prefix index below `routes`, by multiplicative hashing.
pub(crate) fn scattered(n: u32, routes: u32) -> u32 {
    n.wrapping_mul(0x9e37_79b1) % routes
}

/// A batch of packets, with the FIB and worker state needed to forward it.
pub(crate) struct Lane {
    _publisher: FibPublisher,
    reader: FibReader,
    state: WorkerState,
    area: Vec<u8>,
    headers: Vec<[u8; HEADERS]>,
    ahead: Vec<Prefetched>,
    next: usize,
    len: usize,
    from: InterfaceId,
    expected: BatchOutcome,
}

/// Returns an address in the `n`th /28 prefix, counting from 16.0.0.0.
fn address_in_prefix(n: u32) -> Ipv4Addr {
    Ipv4Addr::from((16 << 24) + (n << 4) + 5)
}

fn vtep(n: u32) -> Ipv4Addr {
    Ipv4Addr::from((172 << 24) + (16 << 16) + n % NODES)
}

/// Returns the updates that build the FIB of the local node (node 1), with `routes` remote
/// prefixes.
pub(crate) fn updates(routes: u32) -> impl Iterator<Item = FibUpdate> {
    let next_hops = (0..routes.min(NODES)).map(|n| {
        let vtep = IpAddr::from(vtep(n));
        let next_hop = NextHop {
            vtep,
            on_link: false,
            state: NextHopState::Resolved(tunnel(1, vtep)),
        };
        let tunnel = TunnelId(1 + n);
        FibUpdate::PutNextHop { tunnel, next_hop }
    });
    let prefixes = (0..routes).map(|n| {
        let prefix = Ipv4Net::new(address_in_prefix(n), 28)
            .expect("a length")
            .trunc();
        FibUpdate::PutRemote {
            network: NETWORK,
            prefix: prefix.into(),
            tunnel: TunnelId(1 + n % NODES),
        }
    });
    fixture::updates(1, true)
        .into_iter()
        .chain(next_hops)
        .chain(prefixes)
}

fn table(routes: u32) -> (FibPublisher, FibReader) {
    let (mut publisher, readers) = FibPublisher::new();
    for update in updates(routes) {
        publisher.apply(update).expect("sound");
    }
    publisher.publish().expect("published");
    let reader = readers.reader();
    (publisher, reader)
}

/// Writes `address` at offset `at` of the IPv4 header that starts at `ip`, and updates the
/// checksum.
fn set_ipv4_address(packet: &mut [u8], ip: usize, at: usize, address: Ipv4Addr) {
    packet[ip + at..ip + at + 4].copy_from_slice(&address.octets());
    packet[ip + 10..ip + 12].fill(0);
    let checksum = !fold(sum(&packet[ip..ip + 20]));
    packet[ip + 10..ip + 12].copy_from_slice(&checksum.to_be_bytes());
}

fn from_pod(size: usize, src: [u8; 4], dst: [u8; 4]) -> Vec<u8> {
    let (chunk, len) = chunk(src, dst, 64, size - IP_UDP);
    chunk[HEADROOM..HEADROOM + len].to_vec()
}

/// Builds a VXLAN packet as the remote node (node 2) would send it.
fn from_node(inner: &[u8]) -> Vec<u8> {
    let (_publisher, reader) = node(2, true);
    let mut chunk = [&[0; HEADROOM], inner].concat();
    let mut frame = Frame::new(&mut chunk, HEADROOM, inner.len()).expect("inside");
    let state = &mut WorkerState::default();
    forward(&reader.load(), state, &mut frame, INTERFACE, Tick(0));
    frame.packet().to_vec()
}

/// Sets the UDP checksum to the pseudo-header sum, as a pod's kernel does with checksum offload.
fn set_partial_checksum(packet: &mut [u8]) {
    let ip = &mut packet[ethernet::HEADER_LEN..];
    let p = IpPacket::parse(ip, ethernet::IPV4).expect("a packet");
    let mark = fold(pseudo_header(p.src, p.dst, p.protocol, p.len - p.l4_offset));
    ip[26..28].copy_from_slice(&mark.to_be_bytes());
}

impl Case {
    /// The cases that are measured with one flow only.
    #[allow(dead_code, reason = "not every benchmark runs them")]
    pub(crate) const SINGLE_FLOW: [Self; 5] = [
        Self::EncapsulatePartial,
        Self::EncapsulateIpv6,
        Self::DecapsulateIpv6,
        Self::Local,
        Self::Drop,
    ];

    /// Builds a frame for this benchmark case, with an inner IP packet of `size` bytes. The remote
    /// pod's address is taken from the prefix of the `n`th route.
    pub(crate) fn packet(self, size: usize, n: u32) -> Vec<u8> {
        let (pod, peer) = ([10, 244, 1, 2], address_in_prefix(n).octets());
        match self {
            Self::Encapsulate => from_pod(size, pod, peer),
            Self::EncapsulatePartial => {
                let mut packet = from_pod(size, pod, peer);
                set_partial_checksum(&mut packet);
                packet
            }
            Self::Decapsulate => {
                let mut packet = from_node(&from_pod(size, [10, 244, 2, 2], pod));
                set_ipv4_address(&mut packet, ethernet::HEADER_LEN, 12, vtep(n));
                set_ipv4_address(
                    &mut packet,
                    OUTER + ethernet::HEADER_LEN,
                    12,
                    address_in_prefix(n),
                );
                packet
            }
            Self::EncapsulateIpv6 => ipv6_frame(1, 2, size - IPV6_UDP),
            Self::DecapsulateIpv6 => from_node(&ipv6_frame(2, 1, size - IPV6_UDP)),
            Self::Local => from_pod(size, pod, pod),
            Self::Drop => from_pod(size, [10, 244, 1, 3], peer),
        }
    }

    fn from(self) -> InterfaceId {
        match self {
            Self::Decapsulate | Self::DecapsulateIpv6 => InterfaceId::UNDERLAY,
            _ => INTERFACE,
        }
    }

    fn expected(self) -> BatchOutcome {
        match self {
            Self::Encapsulate | Self::EncapsulatePartial | Self::EncapsulateIpv6 => (BATCH, 0, 0),
            Self::Decapsulate | Self::DecapsulateIpv6 | Self::Local => {
                (BATCH, BATCH * usize::from(INTERFACE.0), 0)
            }
            Self::Drop => (0, 0, BATCH),
        }
    }
}

impl Lane {
    /// Creates a batch with inner IP packets of `size` bytes (64 to 1450), and a FIB of `routes`
    /// prefixes.
    #[allow(dead_code, reason = "not all need so many flows")]
    pub(crate) fn new(case: Case, size: usize, routes: u32, flows: Flows) -> Self {
        Self::with(case, size, routes, flows, FLOWS)
    }

    /// Creates a batch like [`Self::new`], but limits the number of random flows to `max_flows`,
    /// which shortens the setup.
    pub(crate) fn with(case: Case, size: usize, routes: u32, flows: Flows, max_flows: u32) -> Self {
        let (publisher, reader) = table(routes);
        let packet = case.packet(size, 0);
        let mut area = vec![0u8; BATCH * FRAME_SIZE];
        for chunk in area.chunks_exact_mut(FRAME_SIZE) {
            chunk[START..START + packet.len()].copy_from_slice(&packet);
        }
        let count = match flows {
            Flows::Hot => 1,
            Flows::Random => max_flows,
        };
        let headers = (0..count).map(|n| {
            let packet = case.packet(size, scattered(n, routes));
            let mut headers = [0; HEADERS];
            for (to, from) in headers.iter_mut().zip(&packet) {
                *to = *from;
            }
            headers
        });
        let mut lane = Self {
            _publisher: publisher,
            reader,
            state: WorkerState::new(FLOW_CACHE),
            area,
            headers: headers.collect(),
            ahead: vec![Prefetched::default(); BATCH],
            next: 0,
            len: packet.len(),
            from: case.from(),
            expected: case.expected(),
        };
        lane.restore();
        lane
    }

    /// Prepares the next batch. Forwarding has modified each packet's headers, so they are
    /// overwritten with the original headers of the next flow in the sequence.
    pub(crate) fn restore(&mut self) {
        let len = HEADERS.min(self.len);
        for chunk in self.area.chunks_exact_mut(FRAME_SIZE) {
            let headers = &self.headers[self.next][..len];
            chunk[START..START + len].copy_from_slice(headers);
            self.next = (self.next + 1) % self.headers.len();
        }
    }

    /// Forwards the batch, like one iteration of the worker loop.
    pub(crate) fn forward(&mut self) {
        let table = self.reader.load();
        let (ahead, area) = (&mut self.ahead, &mut self.area);
        let sent = if self.from == InterfaceId::UNDERLAY {
            let pipeline = underlay_pipeline(&table, &mut self.state, Tick(0));
            forward_all(pipeline, area, self.len, ahead)
        } else {
            let pipeline = pod_pipeline(&table, &mut self.state, self.from, Tick(0));
            forward_all(pipeline, area, self.len, ahead)
        };
        assert_eq!(black_box(sent), self.expected);
    }

    /// Returns the time to forward `batches` batches, excluding the time to restore headers.
    #[allow(dead_code, reason = "instructions are not timed")]
    pub(crate) fn time(&mut self, batches: u64) -> Duration {
        let mut time = Duration::ZERO;
        for _ in 0..batches {
            self.restore();
            let begin = Instant::now();
            self.forward();
            time += begin.elapsed();
        }
        time
    }
}

/// The result of forwarding a batch: the number of packets sent, the sum of their egress port IDs,
/// and the number of packets dropped as spoofed.
type BatchOutcome = (usize, usize, usize);

fn forward_all<S: IngressSide>(
    mut pipeline: Pipeline<'_, S>,
    area: &mut [u8],
    len: usize,
    ahead: &mut [Prefetched],
) -> BatchOutcome {
    for (chunk, ahead) in area.chunks_exact_mut(FRAME_SIZE).zip(&mut *ahead) {
        let mut frame = Frame::new(chunk, START, len).expect("inside");
        *ahead = pipeline.prefetch(&mut frame);
    }
    let (mut sent, mut interfaces, mut spoofed) = (0, 0, 0);
    for (chunk, ahead) in area.chunks_exact_mut(FRAME_SIZE).zip(ahead) {
        let mut frame = Frame::new(chunk, START, len).expect("inside");
        match pipeline.forward(&mut frame, *ahead) {
            Verdict::Send(interface) => {
                sent += 1;
                interfaces += usize::from(interface.0);
            }
            Verdict::Drop(DropReason::SpoofedSource) => spoofed += 1,
            _ => {}
        }
    }
    (sent, interfaces, spoofed)
}
