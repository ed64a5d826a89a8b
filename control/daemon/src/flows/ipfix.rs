//! Exports flows to an IPFIX collector over UDP (RFC 7011).

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use ahash::HashMap;
use viaduct_config::IpfixConfig;
use viaduct_router::{FlowCounts, FlowKey, WallClock};

/// The version number of the IPFIX protocol.
const VERSION: u16 = 10;
const TEMPLATE_SET_ID: u16 = 2;
const IPV4_SET_ID: u16 = 256;
const IPV6_SET_ID: u16 = 257;
/// The observation domain ID. Each node has a single domain.
const DOMAIN: u32 = 1;
/// The maximum message size in bytes, small enough to avoid fragmentation.
const MAX_MESSAGE_LEN: usize = 1400;
const HEADER_LEN: usize = 16;
const SET_HEADER_LEN: usize = 4;
/// The limit on the number of flows that await export. If more flows are waiting, they are exported
/// before the export interval has elapsed.
const MAX_PENDING_FLOWS: usize = 131_072;
/// The value that marks the IPFIX field `layer2SegmentId` as holding a VXLAN segment.
const VXLAN: u64 = 1 << 56;

/// The IANA information elements that follow the source and destination addresses in a data record.
/// Each pair is an element's ID and its length in bytes.
const FIELDS: [(u16, u16); 10] = [
    (7, 2),   // sourceTransportPort
    (11, 2),  // destinationTransportPort
    (4, 1),   // protocolIdentifier
    (6, 2),   // tcpControlBits
    (2, 8),   // packetDeltaCount
    (1, 8),   // octetDeltaCount
    (152, 8), // flowStartMilliseconds
    (153, 8), // flowEndMilliseconds
    (89, 1),  // forwardingStatus
    (351, 8), // layer2SegmentId
];
/// The values of the IPFIX field `forwardingStatus`.
const FORWARDED: u8 = 64;
const DROPPED: u8 = 128;

/// A unidirectional flow's counters since its last export.
#[derive(Clone, Copy, Debug, Default)]
struct FlowDelta {
    packets: u64,
    bytes: u64,
    first: u64,
    last: u64,
    flags: u8,
    vni: u32,
}

/// Accumulates flow counters and periodically sends them to an IPFIX collector.
pub(crate) struct IpfixExporter {
    config: IpfixConfig,
    pending: HashMap<FlowKey, FlowDelta>,
    socket: Option<UdpSocket>,
    /// The IPFIX sequence number: the count of data records exported so far.
    sequence: u32,
    last_export: Instant,
    /// The time of the last export, in nanoseconds of `CLOCK_MONOTONIC`, which is the clock that
    /// the eBPF programs use.
    last_export_ns: u64,
    /// When the templates were last sent.
    templates_sent: Option<Instant>,
    /// Whether sending the last message failed.
    failed: bool,
}

impl IpfixExporter {
    pub(crate) fn new(config: IpfixConfig) -> Self {
        Self {
            config,
            pending: HashMap::default(),
            socket: None,
            sequence: 0,
            last_export: Instant::now(),
            last_export_ns: 0,
            templates_sent: None,
            failed: false,
        }
    }

    /// Adds a unidirectional flow's counts to the next export.
    pub(crate) fn add(&mut self, key: &FlowKey, counts: &FlowCounts, vni: u32) {
        let part = self.pending.entry(*key).or_insert(FlowDelta {
            first: counts.first.max(self.last_export_ns).min(counts.last),
            ..FlowDelta::default()
        });
        // A new pod's network may not have been known at first.
        part.vni = vni;
        part.packets += counts.packets;
        part.bytes += counts.bytes;
        part.last = part.last.max(counts.last);
        part.flags |= counts.flags;
    }

    /// Exports the pending flows if the export interval has elapsed, if too many flows are pending,
    /// or if `force` is set.
    pub(crate) fn export(&mut self, clock: WallClock, force: bool) {
        let is_due = self.last_export.elapsed() >= self.config.interval;
        if !(force || is_due || self.pending.len() > MAX_PENDING_FLOWS) {
            return;
        }
        self.last_export = Instant::now();
        self.last_export_ns = WallClock::monotonic();
        let parts = std::mem::take(&mut self.pending);
        let mut records = [Vec::new(), Vec::new()];
        for (key, part) in &parts {
            let v6 = usize::from(key.five_tuple().source.is_ipv6());
            records[v6].push(record(key, part, clock));
        }
        for (set, records) in [IPV4_SET_ID, IPV6_SET_ID].into_iter().zip(records) {
            let mut rest = &records[..];
            while let Some(first) = rest.first() {
                let templates = self.templates_if_due();
                let room = MAX_MESSAGE_LEN - HEADER_LEN - SET_HEADER_LEN - templates.len();
                let (these, others) = rest.split_at(rest.len().min(room / first.len()));
                self.send(&message(&templates, set, these, self.sequence, clock));
                let count = u32::try_from(these.len()).unwrap_or(0);
                self.sequence = self.sequence.wrapping_add(count);
                rest = others;
            }
        }
    }

    /// Returns the encoded IPFIX template set if it is due to be sent. Otherwise returns an empty
    /// vector.
    fn templates_if_due(&mut self) -> Vec<u8> {
        // An ICMP error means that the collector was down, so it needs the templates again.
        let error = self.socket.as_ref().map(UdpSocket::take_error);
        if matches!(error, Some(Ok(Some(_)))) {
            self.templates_sent = None;
        }
        let known = self
            .templates_sent
            .is_some_and(|it| it.elapsed() < self.config.template_interval);
        if known {
            return Vec::new();
        }
        self.templates_sent = Some(Instant::now());
        templates()
    }

    /// Sends a message to the IPFIX collector. A message that cannot be sent is not retried. When
    /// several sends fail in a row, only the first failure and the next success are logged.
    fn send(&mut self, message: &[u8]) {
        let sent = self.try_send(message);
        let collector = self.config.collector;
        match &sent {
            Err(error) if !self.failed => {
                tracing::warn!(%collector, "cannot send flows to the IPFIX collector: {error}");
            }
            Ok(()) if self.failed => {
                tracing::info!(%collector, "sending flows to the IPFIX collector again");
            }
            _ => {}
        }
        self.failed = sent.is_err();
        if self.failed {
            // The route may have changed, so reconnect next time.
            self.socket = None;
            self.templates_sent = None;
        }
    }

    fn try_send(&mut self, message: &[u8]) -> io::Result<()> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => connected(self.config.collector)?,
        };
        let sent = match socket.send(message) {
            // The ICMP error is about an earlier message. This one was not sent, so retry.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                // A restarted collector has lost its templates.
                self.templates_sent = None;
                socket.send(message)
            }
            sent => sent,
        };
        self.socket = Some(socket);
        sent.map(drop)
    }
}

fn connected(collector: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match collector {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    // Do not let a blocked send stall the flow thread.
    socket.set_write_timeout(Some(Duration::from_secs(1)))?;
    socket.connect(collector)?;
    Ok(socket)
}

fn record(key: &FlowKey, part: &FlowDelta, clock: WallClock) -> Vec<u8> {
    let ends = key.five_tuple();
    let mut record = Vec::with_capacity(80);
    for address in [ends.source, ends.destination] {
        match address {
            IpAddr::V4(address) => record.extend(address.octets()),
            IpAddr::V6(address) => record.extend(address.octets()),
        }
    }
    record.extend(ends.ports.0.to_be_bytes());
    record.extend(ends.ports.1.to_be_bytes());
    record.push(ends.protocol);
    record.extend(u16::from(part.flags).to_be_bytes());
    record.extend(part.packets.to_be_bytes());
    record.extend(part.bytes.to_be_bytes());
    for at in [part.first, part.last] {
        record.extend((clock.to_unix_nanos(at) / 1_000_000).to_be_bytes());
    }
    record.push(if key.drop_reason().is_some() {
        DROPPED
    } else {
        FORWARDED
    });
    record.extend((VXLAN | u64::from(part.vni)).to_be_bytes());
    record
}

fn templates() -> Vec<u8> {
    let mut set = Vec::new();
    let addresses = [
        (IPV4_SET_ID, [(8, 4), (12, 4)]),
        (IPV6_SET_ID, [(27, 16), (28, 16)]),
    ];
    for (number, addresses) in addresses {
        let fields: Vec<(u16, u16)> = addresses.into_iter().chain(FIELDS).collect();
        set.extend(number.to_be_bytes());
        set.extend(length(fields.len()));
        for (element, bytes) in fields {
            set.extend(element.to_be_bytes());
            set.extend(bytes.to_be_bytes());
        }
    }
    with_header(TEMPLATE_SET_ID, &set)
}

/// Encodes a length or count as a 16-bit header field. Every value that the exporter passes fits in
/// 16 bits.
fn length(length: usize) -> [u8; 2] {
    u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes()
}

fn with_header(set: u16, content: &[u8]) -> Vec<u8> {
    let mut whole = set.to_be_bytes().to_vec();
    whole.extend(length(SET_HEADER_LEN + content.len()));
    whole.extend(content);
    whole
}

fn message(
    templates: &[u8],
    set: u16,
    records: &[Vec<u8>],
    sequence: u32,
    clock: WallClock,
) -> Vec<u8> {
    let set = with_header(set, &records.concat());
    let seconds = clock.to_unix_nanos(WallClock::monotonic()) / 1_000_000_000;
    let mut message = VERSION.to_be_bytes().to_vec();
    message.extend(length(HEADER_LEN + templates.len() + set.len()));
    message.extend(u32::try_from(seconds).unwrap_or(u32::MAX).to_be_bytes());
    message.extend(sequence.to_be_bytes());
    message.extend(DOMAIN.to_be_bytes());
    message.extend(templates);
    message.extend(set);
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_are_sent_again_in_time() {
        let exporter = |templates| {
            IpfixExporter::new(IpfixConfig {
                collector: ([127, 0, 0, 1], 4739).into(),
                interval: Duration::from_secs(1),
                template_interval: templates,
            })
        };
        for (interval, again) in [(Duration::ZERO, true), (Duration::MAX, false)] {
            let mut exporter = exporter(interval);
            assert!(!exporter.templates_if_due().is_empty());
            assert_eq!(!exporter.templates_if_due().is_empty(), again);
        }
    }

    #[test]
    fn a_collector_that_was_down_gets_the_templates_with_the_next_message() {
        let bound = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let collector = bound.local_addr().expect("an address");
        // A socket that is connected elsewhere keeps its port, and the kernel refuses others.
        bound.connect(collector).expect("a connection");
        let mut exporter = IpfixExporter::new(IpfixConfig {
            collector,
            interval: Duration::from_secs(1),
            template_interval: Duration::MAX,
        });
        let templates = exporter.templates_if_due();
        exporter.send(&templates);
        let deadline = Instant::now() + Duration::from_secs(10);
        while exporter.templates_if_due().is_empty() {
            assert!(Instant::now() < deadline, "the templates were not due");
            std::thread::yield_now();
        }
    }

    #[test]
    fn record_lengths_match_the_templates() {
        let templates = templates();
        assert_eq!(templates.len(), SET_HEADER_LEN + 2 * (4 + 12 * 4));
        let behind: u16 = FIELDS.iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(behind, 48);
        let all = message(
            &templates,
            IPV4_SET_ID,
            &[vec![0; 56]],
            7,
            WallClock::default(),
        );
        assert_eq!(usize::from(u16::from_be_bytes([all[2], all[3]])), all.len());
        assert_eq!(all[8..16], [0, 0, 0, 7, 0, 0, 0, 1]);
        assert_eq!(all[HEADER_LEN + templates.len()..][..4], [1, 0, 0, 60]);
    }
}
