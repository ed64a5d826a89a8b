//! Checks fast-path DNAT of external connections to a Service. The forwarded packet must be the
//! original with a new destination.

use std::net::{IpAddr, SocketAddr};

use viaduct_ir::Protocol;
use viaduct_router::{NatCandidate, OriginalTuple, TestProgram, TestRunVerdict};

use crate::fast_path::{FuzzNode, LOOPBACK, SECOND_POD, SECOND_POD_IFINDEX};
use crate::fixture::updates;

const ETHERNET: usize = 14;

/// A client's packet.
#[derive(Clone, Debug)]
pub struct ClientPacket {
    /// Whether the packet is IPv6.
    pub v6: bool,
    /// Whether the packet is TCP rather than UDP.
    pub tcp: bool,
    /// The TCP flags.
    pub flags: u8,
    /// The hop limit.
    pub hops: u8,
    /// A value that is added to the packet's correct transport checksum in order to corrupt the
    /// checksum.
    pub checksum_error: u16,
    /// Whether a UDP datagram over IPv4 omits its checksum.
    pub no_checksum: bool,
    /// The payload.
    pub data: Vec<u8>,
}

/// Returns the client, Service and backend addresses.
fn endpoints(v6: bool) -> [SocketAddr; 3] {
    let all = if v6 {
        [
            "[fd99::50]:40000",
            "[fd99::1]:30080",
            "[fd00:10:244:1::3]:8080",
        ]
    } else {
        ["192.0.2.50:40000", "192.0.2.1:30080", "10.244.1.3:8080"]
    };
    all.map(|it| it.parse().expect("an address and a port"))
}

impl ClientPacket {
    /// Returns whether the fast path should forward this packet. TCP packets with SYN, FIN or RST
    /// go to the kernel instead, so that conntrack sees them.
    #[must_use]
    pub fn is_offloadable(&self) -> bool {
        let header = if self.v6 { 40 } else { 20 };
        let length = header + if self.tcp { 20 } else { 8 } + self.data.len();
        // The pod's MTU.
        self.hops > 1 && length <= 1400 && !(self.tcp && self.flags & 7 != 0)
    }

    /// Builds the frame as it arrives on the loopback interface.
    #[must_use]
    pub fn frame(&self) -> Vec<u8> {
        let [client, service, _] = endpoints(self.v6);
        let mut transport = [client.port(), service.port()]
            .map(u16::to_be_bytes)
            .concat();
        if self.tcp {
            transport.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, self.flags, 1, 0, 0, 0, 0, 0]);
        } else {
            transport.extend(length_field(8 + self.data.len()));
            transport.extend([0, 0]);
        }
        transport.extend(&self.data);
        let protocol = if self.tcp { 6 } else { 17 };
        let mut frame = vec![0; 12];
        if self.v6 {
            frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
            frame.extend(length_field(transport.len()));
            frame.extend([protocol, self.hops]);
        } else {
            frame.extend([8, 0, 0x45, 0]);
            frame.extend(length_field(20 + transport.len()));
            frame.extend([0, 0, 0x40, 0, self.hops, protocol, 0, 0]);
        }
        frame.extend([client, service].map(|it| octets(it.ip())).concat());
        if !self.v6 {
            let sum = !sum(&frame[ETHERNET..]);
            frame[ETHERNET + 10..][..2].copy_from_slice(&sum.to_be_bytes());
        }
        let at = frame.len() + if self.tcp { 16 } else { 6 };
        frame.extend(transport);
        if self.tcp || self.v6 || !self.no_checksum {
            let right = !transport_sum(&frame).expect("it is whole");
            let given = right.wrapping_add(self.checksum_error);
            // In UDP, 0 means no checksum (RFC 768).
            let given = if given == 0 && !self.tcp {
                0xffff
            } else {
                given
            };
            frame[at..at + 2].copy_from_slice(&given.to_be_bytes());
        }
        frame
    }
}

fn length_field(length: usize) -> [u8; 2] {
    u16::try_from(length).expect("a short packet").to_be_bytes()
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(it) => it.octets().to_vec(),
        IpAddr::V6(it) => it.octets().to_vec(),
    }
}

/// Returns the ones' complement sum (RFC 1071). A sum of 0 is returned as 0xffff, which is the same
/// number in ones' complement.
fn sum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|it| {
        let low = it.get(1).copied().unwrap_or(0);
        u64::from(u16::from_be_bytes([it[0], low]))
    });
    let sum = words.sum::<u64>() % 0xffff;
    u16::try_from(sum)
        .ok()
        .filter(|it| *it != 0)
        .unwrap_or(0xffff)
}

/// Returns the byte range of a frame's IP addresses, and the offset of its transport header.
fn offsets(frame: &[u8]) -> (std::ops::Range<usize>, usize) {
    if frame[12] == 8 {
        (26..34, 34)
    } else {
        (22..54, 54)
    }
}

/// Sums the pseudo-header and the TCP or UDP segment, including its checksum. The result is 0xffff
/// if the checksum is valid.
fn transport_sum(frame: &[u8]) -> Option<u16> {
    let (addresses, transport) = offsets(frame);
    let length = if frame[12] == 8 {
        usize::from(u16::from_be_bytes([frame[16], frame[17]])).checked_sub(20)?
    } else {
        usize::from(u16::from_be_bytes([frame[18], frame[19]]))
    };
    let protocol = frame[if frame[12] == 8 { 23 } else { 20 }];
    let mut all = frame.get(addresses)?.to_vec();
    all.extend([0, protocol]);
    all.extend(length_field(length));
    all.extend(frame.get(transport..transport + length)?);
    Some(sum(&all))
}

/// A node whose fast path applies DNAT to TCP and UDP connections over IPv4 and IPv6.
pub struct NatChecker(FuzzNode);

impl NatChecker {
    /// Loads the eBPF programs. The caller must be root.
    #[must_use]
    pub fn new() -> Self {
        let own = IpAddr::from([192, 0, 2, 1]);
        Self(FuzzNode::new(own, updates(1, true), false))
    }

    /// Refreshes the fast-path NAT entries, as if the kernel had just translated a packet of each
    /// connection.
    pub fn renew(&mut self) {
        for v6 in [false, true] {
            let [client, service, backend] = endpoints(v6);
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let lasting = NatCandidate {
                    protocol,
                    client,
                    backend,
                    in_ifindex: LOOPBACK,
                    out_ifindex: SECOND_POD_IFINDEX,
                };
                let done =
                    (self.0.trial).offload_connection(&lasting, OriginalTuple { client, service });
                done.expect("written");
            }
        }
    }

    /// Returns whether the fast path forwards a frame.
    ///
    /// # Panics
    /// If the forwarded packet is not the original with the backend as its destination.
    pub fn forwards(&mut self, frame: &[u8]) -> bool {
        let tried = self.0.trial.run_frame(TestProgram::Underlay, frame);
        let (interface, sent) = match tried.expect("the kernel runs it") {
            TestRunVerdict::Passed => return false,
            TestRunVerdict::Dropped => panic!("a hook drops nothing: {frame:02x?}"),
            TestRunVerdict::Forwarded(interface, sent) => (interface, sent),
        };
        assert_eq!(interface, SECOND_POD);
        let (_, transport) = offsets(frame);
        let [_, _, backend] = endpoints(frame[12] != 8);
        let mut wanted = frame.to_vec();
        wanted[..12].copy_from_slice(&sent[..12]);
        let address = octets(backend.ip());
        wanted[transport - address.len()..transport].copy_from_slice(&address);
        wanted[transport + 2..transport + 4].copy_from_slice(&backend.port().to_be_bytes());
        let (hops, protocol) = if frame[12] == 8 { (22, 23) } else { (21, 20) };
        wanted[hops] -= 1;
        if frame[12] == 8 {
            wanted[24..26].fill(0);
            let sum = !sum(&wanted[ETHERNET..transport]);
            wanted[24..26].copy_from_slice(&sum.to_be_bytes());
        }
        let at = transport + if frame[protocol] == 6 { 16 } else { 6 };
        let checksum = at..at + 2;
        wanted[checksum.clone()].copy_from_slice(&sent[checksum.clone()]);
        assert_eq!(sent, wanted, "of {frame:02x?}");
        if frame[protocol] == 17 && frame[checksum.clone()] == [0, 0] {
            assert_eq!(sent[checksum], [0, 0], "it has had no checksum");
        } else {
            // An invalid checksum must stay invalid by the same amount.
            assert_eq!(
                transport_sum(&sent),
                transport_sum(frame),
                "of {frame:02x?}"
            );
        }
        true
    }
}

impl Default for NatChecker {
    fn default() -> Self {
        Self::new()
    }
}
