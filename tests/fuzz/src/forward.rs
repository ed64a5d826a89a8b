//! Checks the invariants of `forward()` for frames from a pod or the underlay, including the ICMP
//! errors and fragments that result.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::{Ipv4Extensions, PacketBuilder, SlicedPacket, TransportSlice};
use ipnet::IpNet;
use viaduct_encap::icmp::IcmpError;
use viaduct_fib::{FibPublisher, FibReader, InterfaceId, NetworkId};
use viaduct_router::{
    Exception, Frame, Tick, Verdict, WorkerState, explain, forward, originate, prepare_fragments,
    reply_with_icmp_error,
};

use crate::decode::{self, DecodedFrame};
use crate::fixture::{GATEWAY, HEADROOM, INTERFACE, POD, node, vtep_mac};

/// The size of a UMEM chunk.
const CHUNK: usize = 4096;
/// The length of an Ethernet header.
const ETHERNET: usize = 14;
/// The maximum length of an input frame.
const MAX_FRAME: usize = 3500;

/// The origin of a test frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameOrigin {
    /// The frame comes from the local pod.
    Pod,
    /// The frame comes from the underlay, exactly as given, without added encapsulation.
    Underlay,
    /// The frame comes from the other node, encapsulated in VXLAN. The value is the outer header's
    /// ECN field.
    Tunnel(u8),
}

/// A test frame, together with the state of the node that forwards the frame.
#[derive(Clone, Debug)]
pub struct FuzzInput {
    /// The frame's origin.
    pub side: FrameOrigin,
    /// Whether the next hop to the other node is resolved.
    pub resolved: bool,
    /// The frame, before any encapsulation that `side` adds.
    pub frame: Vec<u8>,
}

impl FuzzInput {
    /// Parses a fuzzer input, which consists of a flags byte, a two-byte padding length, and a
    /// frame. The padding length is the number of zero bytes to append to the frame. Padding lets a
    /// small input describe a large frame.
    ///
    /// Flags: 1 from the underlay, 2 (with 1) in the other node's tunnel, 4 repair the IP length
    /// and header checksum (a fuzzer rarely guesses them), 8 next hop unresolved, 0x30 the outer
    /// ECN field.
    pub fn from_bytes(data: &[u8]) -> Option<Self> {
        let (&[flags, hi, lo], frame) = data.split_first_chunk()?;
        let zeros = usize::from(u16::from_be_bytes([hi, lo]));
        let mut frame = frame.to_vec();
        frame.resize(frame.len() + zeros, 0);
        frame.truncate(MAX_FRAME);
        if flags & 4 != 0 {
            repair_ip_header(&mut frame);
        }
        let side = match flags & 3 {
            0 | 2 => FrameOrigin::Pod,
            1 => FrameOrigin::Underlay,
            _ => FrameOrigin::Tunnel(flags >> 4 & 3),
        };
        Some(Self {
            side,
            resolved: flags & 8 == 0,
            frame,
        })
    }

    /// Encodes this input for [`from_bytes`](Self::from_bytes).
    pub fn to_bytes(&self) -> Vec<u8> {
        let side = match self.side {
            FrameOrigin::Pod => 0,
            FrameOrigin::Underlay => 1,
            FrameOrigin::Tunnel(ecn) => 3 | ecn << 4,
        };
        let len = self.frame.iter().rposition(|byte| *byte != 0);
        let len = len.map_or(0, |last| last + 1);
        let zeros = u16::try_from(self.frame.len() - len).expect("short");
        let [hi, lo] = zeros.to_be_bytes();
        let flags = side | u8::from(!self.resolved) << 3;
        [&[flags, hi, lo], &self.frame[..len]].concat()
    }

    /// Returns the ID of the interface on which the frame arrives.
    pub const fn ingress(&self) -> InterfaceId {
        match self.side {
            FrameOrigin::Pod => INTERFACE,
            FrameOrigin::Underlay | FrameOrigin::Tunnel(_) => InterfaceId::UNDERLAY,
        }
    }

    /// Returns the frame as the node receives it. A frame that comes through the tunnel is
    /// encapsulated in VXLAN.
    pub fn on_the_wire(&self) -> Vec<u8> {
        let FrameOrigin::Tunnel(ecn) = self.side else {
            return self.frame.clone();
        };
        let mut header = etherparse::Ipv4Header::new(
            0,
            64,
            etherparse::ip_number::UDP,
            [192, 0, 2, 2],
            [192, 0, 2, 1],
        )
        .expect("no payload yet");
        header.ecn = etherparse::IpEcn::try_new(ecn).expect("two bits");
        let vxlan = [&[8, 0, 0, 0, 0, 0, 1, 0], &self.frame[..]].concat();
        let mut wire = Vec::new();
        PacketBuilder::ethernet2([2, 0, 0, 0, 0, 2], [2, 0, 0, 0, 0, 1])
            .ip(etherparse::IpHeaders::Ipv4(
                header,
                Ipv4Extensions::default(),
            ))
            .udp(50000, 8472)
            .write(&mut wire, &vxlan)
            .expect("a packet");
        wire
    }
}

/// Sets a frame's IP length field to the actual length, and recomputes the IPv4 header checksum.
pub fn repair_ip_header(frame: &mut [u8]) {
    let Some((_, ip)) = frame.split_at_mut_checked(ETHERNET) else {
        return;
    };
    let len = ip.len();
    let field = |len: usize| u16::try_from(len).expect("short").to_be_bytes();
    match ip.first().map(|byte| byte >> 4) {
        Some(4) => {
            let header = usize::from(ip[0] & 15) * 4;
            if header < 20 || header > len {
                return;
            }
            ip[2..4].copy_from_slice(&field(len));
            ip[10..12].fill(0);
            let sum = ones_complement_sum(&ip[..header]);
            ip[10..12].copy_from_slice(&(!sum).to_be_bytes());
        }
        Some(6) if len >= 40 => ip[4..6].copy_from_slice(&field(len - 40)),
        _ => {}
    }
}

/// Returns the ones' complement sum (RFC 1071).
fn ones_complement_sum(bytes: &[u8]) -> u16 {
    let words = bytes
        .chunks(2)
        .map(|w| u32::from(w[0]) << 8 | u32::from(w.get(1).copied().unwrap_or(0)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    u16::try_from(sum).expect("folded")
}

thread_local! {
    /// Two long-lived worker states whose flow caches stay warm between fuzzer inputs. Index 0 is
    /// for inputs with an unresolved next hop, and index 1 is for inputs with a resolved one.
    static WARM: RefCell<[WorkerState; 2]> = RefCell::new([WorkerState::new(1024), WorkerState::new(1024)]);
}

thread_local! {
    /// Two FIBs for node 1: the first with a resolved next hop, and the second with an unresolved
    /// one.
    static NODES: [(FibPublisher, FibReader); 2] = [node(1, true), node(1, false)];
}

/// Decodes a fuzzer's bytes into a frame and forwards it on a simulated node. Panics if a spoofed
/// or malformed packet is sent, or if the flow cache or `explain` disagrees with uncached
/// forwarding. Ignores bytes that do not decode. See [`check`].
pub fn check_bytes(data: &[u8]) {
    if let Some(input) = FuzzInput::from_bytes(data) {
        check(&input);
    }
}

/// A frame's UMEM chunk before and after forwarding, with the frame's final position.
struct ChunkSnapshots {
    before: Vec<u8>,
    after: Vec<u8>,
    start: usize,
    len: usize,
}

impl ChunkSnapshots {
    fn sent(&self) -> &[u8] {
        &self.after[self.start..self.start + self.len]
    }

    /// Returns the IP packet as it was before forwarding. The packet is the last `ip_len` bytes of
    /// the sent frame, and forwarding never moves it within the buffer.
    fn original_packet(&self, ip_len: usize) -> &[u8] {
        let end = self.start + self.len;
        &self.before[end - ip_len..end]
    }
}

/// Forwards the input's frame on simulated node 1 and returns the verdict. Panics if the forwarding
/// violates an invariant.
pub fn check(input: &FuzzInput) -> Verdict {
    NODES.with(|[resolved, unresolved]| {
        let (_, reader) = if input.resolved { resolved } else { unresolved };
        check_with(input, reader)
    })
}

/// The result of a worker forwarding one frame.
pub(crate) struct WorkerOutcome {
    pub(crate) verdict: Verdict,
    /// The outgoing frame.
    pub(crate) sent: Vec<u8>,
    /// Whether the worker completed a transport checksum that the sender had left partial for
    /// offload.
    pub(crate) finished: bool,
}

/// Forwards a frame from `ingress` with a fresh worker state.
pub(crate) fn decide(reader: &FibReader, ingress: InterfaceId, wire: &[u8]) -> WorkerOutcome {
    let mut chunk = vec![0; CHUNK];
    chunk[HEADROOM..HEADROOM + wire.len()].copy_from_slice(wire);
    let mut frame = Frame::new(&mut chunk, HEADROOM, wire.len()).expect("inside");
    let mut state = WorkerState::default();
    let verdict = forward(&reader.load(), &mut state, &mut frame, ingress, Tick(0));
    WorkerOutcome {
        verdict,
        sent: frame.packet().to_vec(),
        finished: state.checksums_finished > 0,
    }
}

fn check_with(input: &FuzzInput, reader: &FibReader) -> Verdict {
    let frame = input.on_the_wire();
    let mut before = vec![0; CHUNK];
    before[HEADROOM..HEADROOM + frame.len()].copy_from_slice(&frame);
    let mut after = before.clone();
    let mut at = Frame::new(&mut after, HEADROOM, frame.len()).expect("inside");
    let ingress = input.ingress();
    let mut state = WorkerState::default();
    let verdict = forward(&reader.load(), &mut state, &mut at, ingress, Tick(0));
    let (start, len) = (at.start(), at.len());
    assert!(start + len <= CHUNK, "inside the chunk");
    assert_cache_agrees(
        input,
        reader,
        ingress,
        &before,
        (verdict, start, len),
        &after,
    );
    let run = ChunkSnapshots {
        before,
        after,
        start,
        len,
    };
    assert_explain_agrees(&frame, reader, ingress, verdict, run.sent());
    match verdict {
        Verdict::Send(InterfaceId::UNDERLAY) => {
            assert_eq!(
                ingress, INTERFACE,
                "nothing goes from node to node through here"
            );
            assert!(input.resolved, "the way is known");
            assert_eq!(frame[6..12], POD.0, "the pod's own MAC");
            assert_eq!(frame[..6], GATEWAY.0, "for this node");
            let inner = expect_tunnelled(run.sent());
            assert!(is_local_pod(inner.src), "the pod's own address");
            assert_one_hop(&run, &inner, run.sent(), ingress);
        }
        Verdict::Send(to) => {
            assert_eq!(to, INTERFACE);
            let packet = expect_for_pod(run.sent());
            if ingress == INTERFACE {
                assert!(is_local_pod(packet.src), "the pod's own address");
                assert_eq!(frame[6..12], POD.0, "the pod's own MAC");
                assert_eq!(frame[..6], GATEWAY.0, "for this node");
            } else {
                assert_from_peer(&frame, packet.src);
            }
            assert_one_hop(&run, &packet, run.sent(), ingress);
        }
        Verdict::Exception(Exception::IcmpError { network, error, .. }) => {
            check_icmp_error(run, reader, network, error);
        }
        Verdict::Exception(Exception::Fragment { network, mtu }) => {
            check_fragments(run, reader, network, mtu);
        }
        Verdict::Punt(_) => {
            assert_eq!(run.sent(), run.original_packet(len), "as it came");
            assert!(matches!(run.sent()[0] >> 4, 4 | 6), "at the IP header");
        }
        Verdict::Drop(_) => {}
    }
    verdict
}

/// Asserts that a worker with a warm flow cache produces the `expected` verdict and the same bytes
/// as a fresh worker.
fn assert_cache_agrees(
    input: &FuzzInput,
    reader: &FibReader,
    ingress: InterfaceId,
    before: &[u8],
    expected: (Verdict, usize, usize),
    after: &[u8],
) {
    WARM.with_borrow_mut(|states| {
        let state = &mut states[usize::from(input.resolved)];
        for _ in 0..2 {
            let mut chunk = before.to_vec();
            let len = input.on_the_wire().len();
            let mut frame = Frame::new(&mut chunk, HEADROOM, len).expect("inside");
            let verdict = forward(&reader.load(), state, &mut frame, ingress, Tick(0));
            assert_eq!((verdict, frame.start(), frame.len()), expected);
            let sent = expected.1..expected.1 + expected.2;
            assert_eq!(chunk[sent.clone()], after[sent], "as without a cache");
        }
    });
}

/// Asserts that the `explain` function predicts the verdict and the outgoing frame that forwarding
/// actually produced.
fn assert_explain_agrees(
    frame: &[u8],
    reader: &FibReader,
    ingress: InterfaceId,
    verdict: Verdict,
    sent: &[u8],
) {
    let explained = explain(&reader.load(), ingress, frame);
    assert_eq!(explained.verdict, verdict);
    match verdict {
        Verdict::Send(to) => {
            let [only] = &explained.sent[..] else {
                panic!("one frame leaves: {explained:?}");
            };
            assert_eq!((only.interface, &only.frame[..]), (to, sent));
            let packet = explained.packet.expect("its headers were read");
            assert!(packet.len <= explained.mtu.expect("it has a way").into());
        }
        Verdict::Exception(Exception::Fragment { mtu, .. }) => {
            assert_eq!(explained.mtu, Some(mtu));
        }
        _ => assert!(explained.sent.is_empty(), "{explained:?}"),
    }
}

fn is_local_pod(address: IpAddr) -> bool {
    address == Ipv4Addr::new(10, 244, 1, 2) || address == pod6()
}

fn pod6() -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0x10, 0x244, 1, 0, 0, 0, 2)
}

fn is_remote_pod(address: IpAddr) -> bool {
    ["10.244.2.0/24", "fd00:10:244:2::/64"]
        .iter()
        .any(|prefix| {
            prefix
                .parse::<IpNet>()
                .expect("a prefix")
                .contains(&address)
        })
}

/// Asserts that a frame is tunnelled to a pod on the other node, and returns its inner headers.
fn expect_tunnelled(frame: &[u8]) -> DecodedFrame {
    let (outer, inner) = decode::tunnel(frame);
    assert_eq!(outer.src, Ipv4Addr::new(192, 0, 2, 1));
    assert_eq!(outer.dst, Ipv4Addr::new(192, 0, 2, 2));
    let inner = decode::ip_frame(inner);
    assert_eq!(
        (inner.from_mac, inner.to_mac),
        (vtep_mac(1).0, vtep_mac(2).0)
    );
    assert!(is_remote_pod(inner.dst));
    inner
}

fn expect_for_pod(frame: &[u8]) -> DecodedFrame {
    let packet = decode::ip_frame(frame);
    assert_eq!((packet.from_mac, packet.to_mac), (GATEWAY.0, POD.0));
    assert!(is_local_pod(packet.dst));
    packet
}

/// Checks a packet that was delivered to a pod. Asserts that the packet came from the other node's
/// VTEP, used the network's VNI, and has a source address in the other node's prefixes. The headers
/// are read at fixed offsets, which works because the underlay is IPv4.
fn assert_from_peer(frame: &[u8], source: IpAddr) {
    assert_eq!(frame[12..14], [8, 0], "IPv4");
    assert_eq!(frame[26..30], [192, 0, 2, 2], "the VTEP");
    let udp = ETHERNET + usize::from(frame[14] & 15) * 4;
    assert_eq!(frame[udp + 2..udp + 4], 8472u16.to_be_bytes());
    let vxlan = &frame[udp + 8..udp + 16];
    assert!(vxlan[0] & 8 != 0, "the I flag");
    assert_eq!(vxlan[4..7], [0, 0, 1], "the VNI");
    assert!(is_remote_pod(source));
}

/// Asserts that forwarding decremented the TTL by one, and changed nothing else except the ECN
/// field and checksums.
fn assert_one_hop(run: &ChunkSnapshots, packet: &DecodedFrame, sent: &[u8], ingress: InterfaceId) {
    let v4 = packet.src.is_ipv4();
    let went = &sent[ip_offset(sent)..];
    let came = run.original_packet(went.len());
    let changed: Vec<usize> = (0..went.len()).filter(|&at| came[at] != went[at]).collect();
    let hop = if v4 { 8 } else { 7 };
    assert_eq!(came[hop].checked_sub(1), Some(went[hop]), "one hop less");
    let marked: &[usize] = match (ingress, v4) {
        // The outer header's congestion mark (RFC 6040).
        (InterfaceId::UNDERLAY, true) => &[1],
        (InterfaceId::UNDERLAY, false) => &[1, 0],
        _ => &[],
    };
    let header_sum: &[usize] = if v4 { &[10, 11] } else { &[] };
    let others: Vec<usize> = changed
        .iter()
        .copied()
        .filter(|at| *at != hop && !marked.contains(at) && !header_sum.contains(at))
        .collect();
    assert!(
        fits_checksum(&others) && others.iter().all(|at| *at >= packet.header_len),
        "{changed:?}"
    );
}

/// Returns whether all byte `offsets` could lie within one offloaded transport checksum field. That
/// field has two bytes for TCP and UDP, and four for SCTP (RFC 9260, section 3.1).
fn fits_checksum(offsets: &[usize]) -> bool {
    match (offsets.first(), offsets.last()) {
        (Some(first), Some(last)) => last - first < 4,
        _ => true,
    }
}

/// Returns the offset of the innermost IP packet in a sent frame.
fn ip_offset(sent: &[u8]) -> usize {
    // Outer Ethernet, IPv4, UDP, VXLAN.
    let outer = ETHERNET + 20 + 8 + 8;
    if sent[..6] == POD.0 {
        ETHERNET
    } else {
        outer + ETHERNET
    }
}

/// Checks the ICMP error for a packet, if an error is generated. Asserts that the error is
/// permitted, is addressed to the packet's sender, and quotes the packet.
fn check_icmp_error(
    mut run: ChunkSnapshots,
    reader: &FibReader,
    network: NetworkId,
    error: IcmpError,
) {
    let original = run.sent().to_vec();
    let mut at = Frame::new(&mut run.after, run.start, run.len).expect("inside");
    let Some(verdict) = reply_with_icmp_error(&reader.load(), &mut at, network, error) else {
        return;
    };
    assert!(allows_icmp_error(&original), "{error:?} about {original:?}");
    let (v4, frame) = (original[0] >> 4 == 4, at.packet().to_vec());
    let (headers, frame) = match verdict {
        Verdict::Send(INTERFACE) => (expect_for_pod(&frame), frame),
        Verdict::Send(_) => (expect_tunnelled(&frame), decode::tunnel(&frame).1.to_vec()),
        // The sender is unreachable.
        _ => return,
    };
    let (from, to): (IpAddr, IpAddr) = if v4 {
        let to: [u8; 4] = original[12..16].try_into().expect("four");
        (Ipv4Addr::new(10, 244, 1, 0).into(), to.into())
    } else {
        let to: [u8; 16] = original[8..24].try_into().expect("sixteen");
        let own = Ipv6Addr::new(0xfd00, 0x10, 0x244, 1, 0, 0, 0, 0);
        (own.into(), to.into())
    };
    assert_eq!((headers.src, headers.dst), (from, to));
    let sliced = SlicedPacket::from_ethernet(&frame).expect("checked");
    let ip_len = frame.len() - ETHERNET;
    let quoted = match (sliced.transport, from, to) {
        (Some(TransportSlice::Icmpv4(icmp)), ..) => {
            // RFC 1812, section 4.3.2.3.
            assert!(ip_len <= 576, "{ip_len} bytes");
            assert_eq!(ones_complement_sum(icmp.slice()), 0xffff, "ICMP checksum");
            icmp.slice()[8..].to_vec()
        }
        (Some(TransportSlice::Icmpv6(icmp)), IpAddr::V6(from), IpAddr::V6(to)) => {
            // RFC 4443, section 3.
            assert!(ip_len <= 1280, "{ip_len} bytes");
            let sound = icmp.is_checksum_valid(from.octets(), to.octets());
            assert!(sound, "ICMPv6 checksum");
            icmp.slice()[8..].to_vec()
        }
        (other, ..) => panic!("no ICMP: {other:?}"),
    };
    assert!(original.starts_with(&quoted), "quotes what came");
    assert!(quoted.len() >= original.len().min(28), "its headers");
}

/// Returns whether a packet is allowed to trigger an ICMP error. No error is allowed in response to
/// another ICMP error, a multicast packet or a non-first fragment (RFC 1122, section 3.2.2; RFC
/// 4443, section 2.4 e).
fn allows_icmp_error(ip: &[u8]) -> bool {
    if ip[0] >> 4 == 4 {
        let header = usize::from(ip[0] & 15) * 4;
        let later = u16::from_be_bytes([ip[6], ip[7]]) & 0x1fff != 0;
        let is_error = ip[9] == 1
            && ip
                .get(header)
                .is_none_or(|kind| matches!(kind, 3 | 4 | 5 | 11 | 12));
        !later && !is_error && ip[16] < 224
    } else {
        let is_error = ip[6] == 58 && ip.get(40).is_none_or(|kind| *kind < 128);
        !is_error && ip[24] != 255
    }
}

/// Asserts that each fragment fits the MTU and is sent, and that the fragments reassemble into the
/// original packet.
fn check_fragments(mut run: ChunkSnapshots, reader: &FibReader, network: NetworkId, mtu: u16) {
    let came = run.sent().to_vec();
    assert_eq!(came[0] >> 4, 4, "IPv6 is not cut on the way");
    assert_eq!(came[6] & 0x40, 0, "may be cut");
    let mut state = WorkerState::default();
    let mut whole = Frame::new(&mut run.after, run.start, run.len).expect("inside");
    let Ok(fragments) = prepare_fragments(&mut state, &mut whole, network, mtu) else {
        return;
    };
    let mut reassembled = Vec::new();
    for index in 0..fragments.count() {
        let mut chunk = vec![0; CHUNK];
        let mut piece = Frame::new(&mut chunk, HEADROOM, 0).expect("inside");
        let written = fragments.write(index, whole.packet(), piece.packet_and_tailroom());
        let Some(len) = written else {
            // The fragment's offset would overflow the 13-bit field.
            let offset = usize::from(u16::from_be_bytes([came[6], came[7]]) & 0x1fff) * 8;
            assert!(offset + came.len() > 0xffff, "piece {index}");
            return;
        };
        assert!(len <= usize::from(mtu), "{len} bytes of at most {mtu}");
        piece.set_bounds(HEADROOM, len).expect("room");
        let verdict = originate(&reader.load(), &mut piece, network);
        let Verdict::Send(to) = verdict else {
            return assert_eq!(index, 0, "all pieces go one way: {verdict:?}");
        };
        let frame = piece.packet();
        let headers = match to {
            INTERFACE => expect_for_pod(frame),
            _ => expect_tunnelled(frame),
        };
        assert_eq!(headers.hop_limit + 1, came[8], "one hop less");
        reassembled.extend_from_slice(&frame[ip_offset(frame) + headers.header_len..]);
    }
    let header = usize::from(came[0] & 15) * 4;
    let payload = &whole.packet()[header..];
    assert_eq!(reassembled, payload, "the pieces are the packet");
    let changed: Vec<usize> = (0..payload.len())
        .filter(|&at| payload[at] != came[header + at])
        .collect();
    assert!(fits_checksum(&changed), "{changed:?} of the payload");
}
