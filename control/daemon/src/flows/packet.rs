//! Sampled packets, and the records that subscribers receive for them.

use std::sync::Arc;

use viaduct_api::flows::{FlowVerdict, PacketRecord, PacketSubscription};
use viaduct_api::history::protocol_name;
use viaduct_encap::ethernet;
use viaduct_gossip::encode_hex;
use viaduct_router::{DropSample, FiveTuple, FlowOrigin, PacketHandler, PacketSample, WallClock};

use super::endpoint::ResolvedEndpoints;
use super::filter::filter_matches;
use super::flow::datapath_of;
use super::policy_verdict::FlowPolicyVerdict;

/// TCP's flags (RFC 9293, section 3.1), as tcpdump writes them.
const FLAGS: [(u8, char); 6] = [
    (SYN, 'S'),
    (1, 'F'),
    (4, 'R'),
    (8, 'P'),
    (32, 'U'),
    (ACK, '.'),
];
const SYN: u8 = 2;
const ACK: u8 = 16;
const TCP: u8 = 6;

/// A sampled packet and its verdict so far.
pub(super) struct TracedPacket {
    /// The time of the sample, in nanoseconds of `CLOCK_MONOTONIC`.
    at: u64,
    pub(super) tuple: FiveTuple,
    pub(super) sender: FlowOrigin,
    flags: u8,
    /// The number of packets on the wire that this sample represents. It is more than 1 for GRO and
    /// GSO packets. The `bytes` field holds the total IP length of those packets.
    packets: u32,
    bytes: u32,
    /// The length of the whole frame. The `frame` field might hold only its first bytes.
    frame_len: u32,
    frame: Vec<u8>,
    ip_offset: usize,
    pub(super) datapath: PacketHandler,
    dropped: Option<&'static str>,
    /// The reason why a worker passed the packet to the kernel.
    punted: Option<&'static str>,
    /// Whether a worker's verdict on the packet is known.
    has_worker_verdict: bool,
}

/// Returns the bytes that identify an IP packet before and after forwarding: its length, its IPv4
/// ID, its addresses and the start of its payload.
fn fingerprint(ip: &[u8]) -> Option<(&[u8], &[u8])> {
    match ip.first()? >> 4 {
        4 => Some((ip.get(2..6)?, ip.get(12..26)?)),
        _ => Some((ip.get(4..7)?, ip.get(8..48)?)),
    }
}

/// Returns an IP packet's total length according to its header.
fn ip_total_len(ip: &[u8]) -> u32 {
    let number = |at: usize| {
        let bytes = ip.get(at..at + 2).and_then(|it| it.try_into().ok());
        u32::from(bytes.map_or(0, u16::from_be_bytes))
    };
    match ip.first().map(|it| it >> 4) {
        Some(4) => number(2),
        _ => number(4) + 40,
    }
}

/// Returns the TCP flags, or 0 if the packet is not TCP or has IPv6 extension headers.
fn tcp_flags(ip: &[u8], protocol: u8) -> u8 {
    let header = match ip.first() {
        Some(first) if first >> 4 == 4 => usize::from(first & 15) * 4,
        _ if ip.get(6) == Some(&TCP) => 40,
        _ => return 0,
    };
    let flags = ip.get(header + 13).filter(|_| protocol == TCP);
    flags.copied().unwrap_or(0)
}

impl TracedPacket {
    pub(super) fn from_sample(sample: PacketSample) -> Self {
        Self {
            at: sample.at,
            tuple: sample.key.five_tuple(),
            sender: sample.key.sender(),
            flags: sample.flags,
            packets: sample.packets,
            bytes: sample.bytes,
            frame_len: sample.length,
            frame: sample.frame,
            ip_offset: sample.ip,
            datapath: sample.carrier,
            dropped: sample.key.drop_reason(),
            punted: None,
            has_worker_verdict: false,
        }
    }

    /// Creates a traced packet using only a worker's drop sample. The packet gets a synthetic
    /// Ethernet header in which only the EtherType is set.
    pub(super) fn from_drop_sample(dropped: &DropSample, sender: FlowOrigin) -> Option<Self> {
        let ip = dropped.packet();
        let ends = dropped.ends()?;
        let kind = if ends.source.is_ipv4() {
            ethernet::IPV4
        } else {
            ethernet::IPV6
        };
        let mut frame = vec![0; ethernet::HEADER_LEN - 2];
        frame.extend(kind.to_be_bytes());
        frame.extend(ip);
        let bytes = ip_total_len(ip);
        let mut packet = Self {
            at: WallClock::monotonic(),
            tuple: ends,
            sender,
            flags: tcp_flags(ip, ends.protocol),
            packets: 1,
            bytes,
            frame_len: bytes + 14,
            frame,
            ip_offset: ethernet::HEADER_LEN,
            datapath: PacketHandler::Workers,
            dropped: None,
            punted: None,
            has_worker_verdict: false,
        };
        packet.record_drop(dropped);
        Some(packet)
    }

    /// Returns whether the packet was passed to a userspace worker, and the worker's verdict on the
    /// packet is not known yet.
    pub(super) fn awaits_worker_verdict(&self) -> bool {
        self.datapath == PacketHandler::Workers && !self.has_worker_verdict
    }

    /// Returns whether the packet could be the first of a connection. That is true of a TCP SYN
    /// without ACK, and of any non-TCP packet.
    pub(super) fn may_open_connection(&self) -> bool {
        self.tuple.protocol != TCP || self.flags & (SYN | ACK) == SYN
    }

    pub(super) fn is_same(&self, ip: &[u8]) -> bool {
        let own = self.frame.get(self.ip_offset..).and_then(fingerprint);
        own.is_some() && own == fingerprint(ip)
    }

    /// Records that a worker dropped the packet or passed it to the kernel.
    pub(super) fn record_drop(&mut self, dropped: &DropSample) {
        self.has_worker_verdict = true;
        let reason = Some(dropped.reason.label());
        if dropped.punted {
            self.datapath = PacketHandler::Kernel;
            self.punted = reason;
        } else {
            self.dropped = reason;
        }
    }

    /// Records that a worker forwarded the packet. Replaces the stored frame with the frame that
    /// the worker sent to the remote node.
    pub(super) fn record_sent(&mut self, sample: PacketSample) {
        self.has_worker_verdict = true;
        self.frame_len = sample.length;
        self.frame = sample.frame;
        self.ip_offset = sample.ip;
    }

    /// Returns the bytes of the frame that `subscription` requests, and the frame's length before
    /// truncation. The bytes and the length include the outer tunnel headers only if the
    /// subscription requests those headers.
    fn captured_frame(&self, subscription: &PacketSubscription) -> (&[u8], u32) {
        let inner_start = self.ip_offset.saturating_sub(ethernet::HEADER_LEN);
        let start = if subscription.outer { 0 } else { inner_start };
        let frame = self.frame.get(start..).unwrap_or_default();
        let captured = frame.len().min(subscription.bytes as usize);
        let skipped = u32::try_from(start).unwrap_or(u32::MAX);
        (&frame[..captured], self.frame_len.saturating_sub(skipped))
    }
}

/// A sampled packet with its resolved endpoints and policy verdict, ready for subscribers.
pub(super) struct PacketEvent<'a> {
    pub(super) packet: &'a TracedPacket,
    pub(super) endpoints: ResolvedEndpoints,
    pub(super) network: &'a str,
    /// The policy verdict that denies the packet's connection. This field is set only if the packet
    /// was passed to the kernel and no replies have been seen on the connection.
    pub(super) denial: Option<Arc<FlowPolicyVerdict>>,
    pub(super) clock: WallClock,
}

impl PacketEvent<'_> {
    fn verdict(&self) -> FlowVerdict {
        match (&self.denial, self.packet.dropped) {
            (_, Some(_)) => FlowVerdict::Dropped,
            (Some(_), None) => FlowVerdict::Denied,
            (None, None) => FlowVerdict::Forwarded,
        }
    }

    fn reason(&self) -> Option<&'static str> {
        self.packet.dropped.or(self.packet.punted)
    }

    pub(super) fn matches(&self, subscription: &PacketSubscription) -> bool {
        let (ends, verdict) = (
            [&self.endpoints.source, &self.endpoints.destination],
            self.verdict(),
        );
        (!subscription.drops || verdict != FlowVerdict::Forwarded)
            && filter_matches(&subscription.filter, ends, verdict, self.reason())
    }

    /// Converts this packet event to the type that control socket replies use. The result includes
    /// as much of the frame as `subscription` requests.
    pub(super) fn to_reply(&self, subscription: &PacketSubscription) -> PacketRecord {
        let packet = self.packet;
        let flags = FLAGS.iter().filter(|(bit, _)| packet.flags & bit != 0);
        let denial = self.denial.as_ref();
        let captured = (subscription.bytes > 0).then(|| packet.captured_frame(subscription));
        let (frame, frame_length) = captured.unzip();
        PacketRecord {
            at_us: self.clock.to_unix_nanos(packet.at) / 1000,
            from: self.endpoints.source.to_reply(),
            to: self.endpoints.destination.to_reply(),
            network: self.network.to_owned(),
            protocol: protocol_name(packet.tuple.protocol),
            flags: (packet.tuple.protocol == TCP).then(|| flags.map(|(_, it)| it).collect()),
            packets: packet.packets.into(),
            bytes: packet.bytes.into(),
            verdict: self.verdict(),
            reason: self.reason().map(str::to_owned),
            policies: denial.map_or_else(Vec::new, |it| it.policies.clone()),
            datapath: datapath_of(packet.datapath),
            frame: frame.map(encode_hex),
            frame_length,
        }
    }
}
