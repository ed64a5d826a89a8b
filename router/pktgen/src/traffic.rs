//! Describes the generated traffic: a header template per interface and length, and the per-flow
//! fields.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{bail, ensure};
use viaduct_encap::checksum::{fold, pseudo_header, sum};
use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::layout::{over_v4, over_v6};
use viaduct_encap::{MacAddr, Tunnel, TunnelParams, Vni, vxlan};

/// The minimum length of a generated frame in bytes, excluding the Ethernet frame check sequence
/// (FCS). This is longer than Ethernet's own minimum of 64 bytes, which includes the FCS.
pub const MIN_FRAME_LEN: u16 = 64;
/// Maximum number of flows.
pub const MAX_FLOWS: u32 = 1_000_000;
/// The simple IMIX sequence. Each entry is an index into the list of frame lengths. Of the 12
/// frames, 7 are small, 4 are medium and 1 is large.
const IMIX: [usize; 12] = [0, 0, 1, 0, 0, 1, 0, 1, 0, 0, 1, 2];
const IMIX_MIDDLE: u16 = 594;
/// The length of an IPv6 frame whose payload is only the stamp.
const MIN_IPV6_FRAME_LEN: u16 = 82;
const IP_LEN: usize = 20;
const UDP_LEN: usize = 8;
pub(crate) const UDP: u8 = 17;
/// The length of the stamp that the generator writes into each payload. The stamp holds the run ID,
/// the flow, a sequence number and the send time.
pub(crate) const STAMP_LEN: usize = 20;
/// Capacity of a header template, in bytes.
pub(crate) const HEADER_CAPACITY: usize = 136;
/// Maximum number of distinct frame lengths in one run.
pub(crate) const MAX_LENGTHS: usize = 4;
/// The lowest UDP port that flows use.
const FIRST_PORT: u32 = 1024;
const PORTS: u32 = 60_000;

/// The length of generated frames in bytes, excluding the FCS and any VXLAN encapsulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameSizes {
    /// Every frame has this length.
    Fixed(u16),
    /// The simple IMIX distribution. Of every twelve frames, seven are 64 bytes long and four are
    /// 594 bytes long. The remaining frame is as long as the MTU allows, but no longer than 1514
    /// bytes.
    Imix,
}

impl std::str::FromStr for FrameSizes {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        if text.eq_ignore_ascii_case("imix") {
            return Ok(Self::Imix);
        }
        match text.parse() {
            Ok(bytes) if bytes >= MIN_FRAME_LEN => Ok(Self::Fixed(bytes)),
            _ => bail!("neither imix nor a length of {MIN_FRAME_LEN} bytes or more"),
        }
    }
}

impl std::fmt::Display for FrameSizes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Fixed(bytes) => write!(f, "{bytes}"),
            Self::Imix => f.write_str("imix"),
        }
    }
}

/// The settings for encapsulating every generated frame in VXLAN, so that the traffic appears to
/// come from another node.
#[derive(Clone, Debug)]
pub struct PktgenTunnel {
    /// The receiving node's underlay address.
    pub destination: IpAddr,
    /// The sending node's underlay address. Defaults to the interface's address.
    pub source: Option<IpAddr>,
    /// The VXLAN UDP port.
    pub port: u16,
    /// The network's VNI.
    pub vni: Vni,
    /// The sending VTEP's MAC.
    pub inner_source_mac: MacAddr,
    /// The receiving VTEP's MAC.
    pub inner_destination_mac: MacAddr,
}

/// A description of the traffic to generate. It specifies the fields that all packets share, and
/// how the flows differ from each other.
#[derive(Clone, Debug)]
pub struct TrafficSpec {
    /// The frame length or length distribution.
    pub size: FrameSizes,
    /// The number of flows. The generator sends one packet of each flow in turn.
    pub flows: u32,
    /// The destination address of the first flow.
    pub destination: IpAddr,
    /// Number of distinct destination addresses.
    pub destinations: u32,
    /// The increment between consecutive destination addresses.
    pub step: u32,
    /// The source address. Defaults to the sending interface's address.
    pub source: Option<IpAddr>,
    /// The destination MAC of every frame.
    pub gateway: MacAddr,
    /// Optional VXLAN encapsulation.
    pub outer: Option<PktgenTunnel>,
}

/// An interface that the generator sends on.
#[derive(Clone, Debug)]
pub(crate) struct SendInterface {
    pub(crate) name: String,
    pub(crate) ifindex: u32,
    pub(crate) mac: MacAddr,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) mtu: u32,
}

impl SendInterface {
    /// Returns the interface's first address of the same family as `to`.
    fn source_for(&self, to: IpAddr) -> Option<IpAddr> {
        let mut addresses = self.addresses.iter().copied();
        addresses.find(|it| it.is_ipv6() == to.is_ipv6())
    }
}

/// A header template. Mirrors `struct header` in `pktgen.bpf.c`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeaderTemplate {
    pub(crate) bytes: [u8; HEADER_CAPACITY],
    pub(crate) length: u32,
    /// The ones' complement sum of the inner IPv4 header or IPv6 pseudo-header, excluding the last
    /// 32 bits of the destination. The words are added in native byte order.
    pub(crate) sum: u32,
}
bpf_struct! { HeaderTemplate = header { bytes, length, sum } }

/// The header fields that differ between flows. Addresses and ports are in network byte order.
/// Mirrors `struct flow` in `pktgen.bpf.c`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlowFields {
    /// The last 32 bits of the destination address.
    pub(crate) destination: [u8; 4],
    pub(crate) source_port: [u8; 2],
    pub(crate) destination_port: [u8; 2],
    pub(crate) outer_port: [u8; 2],
    pub(crate) interface: u16,
    pub(crate) sequence: u32,
}
bpf_struct! { FlowFields = flow {
    destination, source_port, destination_port, outer_port, interface, sequence
} }

impl TrafficSpec {
    /// Checks that the traffic is valid and can be sent on these interfaces.
    pub(crate) fn check(&self, origins: &[SendInterface]) -> anyhow::Result<()> {
        ensure!(
            (1..=MAX_FLOWS).contains(&self.flows),
            "{} flows: must be 1 to {MAX_FLOWS}",
            self.flows
        );
        ensure!(self.destinations > 0, "no destination");
        let span = u64::from(self.destinations - 1) * u64::from(self.step);
        ensure!(
            u32::try_from(u64::from(last_bits(self.destination)) + span).is_ok(),
            "{} addresses, {} apart, starting at {} overflow the last 32 bits of the address",
            self.destinations,
            self.step,
            self.destination
        );
        let outer = self.outer.as_ref().map(|it| (it.source, it.destination));
        for (source, to) in outer.into_iter().chain([(self.source, self.destination)]) {
            if let Some(source) = source.filter(|it| it.is_ipv6() != to.is_ipv6()) {
                bail!("{source} and {to} are of different IP families");
            }
        }
        let least = self.min_frame_len();
        ensure!(
            !matches!(self.size, FrameSizes::Fixed(bytes) if bytes < least),
            "frames to {} need --size {least} or more",
            self.destination
        );
        for origin in origins {
            ensure!(
                self.source
                    .or(origin.source_for(self.destination))
                    .is_some(),
                "{} has no IPv{} address to send from: give one with --source",
                origin.name,
                if self.destination.is_ipv6() { 6 } else { 4 }
            );
            ensure!(
                !matches!(outer, Some((None, to @ IpAddr::V6(_))) if origin.source_for(to).is_none()),
                "{} has no IPv6 address to send from: give one with --tunnel-source",
                origin.name
            );
            if let (FrameSizes::Fixed(bytes), most) = (self.size, self.max_frame_len(origin)) {
                ensure!(
                    u32::from(bytes) <= most,
                    "frames of {bytes} bytes are too large for {}: its MTU of {} allows {most}",
                    origin.name,
                    origin.mtu
                );
            }
        }
        Ok(())
    }

    fn min_frame_len(&self) -> u16 {
        if self.destination.is_ipv6() {
            MIN_IPV6_FRAME_LEN
        } else {
            MIN_FRAME_LEN
        }
    }

    fn max_frame_len(&self, origin: &SendInterface) -> u32 {
        let outer = self.inner_offset();
        (origin.mtu + 14).saturating_sub(u32::try_from(outer).unwrap_or(0))
    }

    /// Returns the frame lengths for an interface, excluding encapsulation.
    pub(crate) fn lengths(&self, origin: &SendInterface) -> Vec<u16> {
        match self.size {
            FrameSizes::Fixed(bytes) => vec![bytes],
            FrameSizes::Imix => {
                let long = self.max_frame_len(origin).min(1514);
                let long = u16::try_from(long)
                    .unwrap_or(1514)
                    .max(self.min_frame_len());
                vec![self.min_frame_len(), IMIX_MIDDLE.min(long), long]
            }
        }
    }

    /// Returns the repeating sequence of frame lengths, as indexes into [`lengths`](Self::lengths).
    pub(crate) fn pattern(&self) -> &'static [usize] {
        match self.size {
            FrameSizes::Fixed(_) => &IMIX[..1],
            FrameSizes::Imix => &IMIX,
        }
    }

    /// Returns the total length of a frame's headers, which is also the offset of the payload.
    pub(crate) fn header_len(&self) -> usize {
        headers_len(self.destination) + self.inner_offset()
    }

    /// Returns the UDP port by which receivers recognise VXLAN.
    pub(crate) fn tunnel_port(&self) -> u16 {
        self.outer.as_ref().map_or(8472, |outer| outer.port)
    }

    /// Returns the offset of the inner frame, or 0 without encapsulation.
    pub(crate) fn inner_offset(&self) -> usize {
        let outer = self.outer.as_ref();
        outer.map_or(0, |it| headers_len(it.destination) + vxlan::HEADER_LEN)
    }

    /// Builds the header template for an interface and frame length. The addresses and ports that
    /// vary by flow are left as zero.
    pub(crate) fn header(&self, origin: &SendInterface, length: u16) -> HeaderTemplate {
        let inner = self.inner_offset();
        let total = usize::from(length) + inner;
        let mut frame = vec![0; total.max(HEADER_CAPACITY)];
        let ip = inner + ethernet::HEADER_LEN;
        let udp = self.header_len() - UDP_LEN;
        let length_from = |at: usize| u16::try_from(total - at).unwrap_or(0);
        let udp_len = length_from(udp).to_be_bytes();
        frame[udp + 4..][..2].copy_from_slice(&udp_len);
        let source = self.source.or(origin.source_for(self.destination));
        let (ether_type, fixed_sum) = if let Some(IpAddr::V6(source)) = source
            && let IpAddr::V6(to) = self.destination
        {
            let prefix = (to.to_bits() >> 32 << 32).to_be_bytes();
            let header = [
                &[0x60, 0, 0, 0][..],
                &udp_len,
                &[UDP, 64],
                &source.octets(),
                &prefix,
            ];
            frame[ip..udp].copy_from_slice(&header.concat());
            (
                ethernet::IPV6,
                pseudo_header(source.into(), prefix.into(), UDP, total - udp),
            )
        } else {
            // The UDP checksum stays zero, which IPv4 allows (RFC 768).
            let header = ipv4_header(source.map_or(0, last_bits).into(), length_from(ip));
            frame[ip..udp].copy_from_slice(&header);
            (ethernet::IPV4, sum(&header))
        };
        match &self.outer {
            None => {
                let ethernet = Ethernet {
                    destination: self.gateway,
                    source: origin.mac,
                    ether_type,
                };
                frame[..ethernet::HEADER_LEN].copy_from_slice(&ethernet.to_bytes());
            }
            Some(outer) => {
                let source = outer.source.or(origin.source_for(outer.destination));
                let tunnel = Tunnel::new(&TunnelParams {
                    outer_source_mac: origin.mac,
                    outer_destination_mac: self.gateway,
                    source: source.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
                    destination: outer.destination,
                    udp_port: outer.port,
                    udp_checksum6: false,
                    vni: outer.vni,
                    inner_source_mac: outer.inner_source_mac,
                    inner_destination_mac: outer.inner_destination_mac,
                    hop_limit: 64,
                    dscp: viaduct_encap::ecn::Dscp::default(),
                    mtu: 1500,
                });
                let written = tunnel.write(&mut frame[..total], ether_type, 0, 0);
                debug_assert!(written.is_ok(), "at most an MTU");
            }
        }
        let mut bytes = [0; HEADER_CAPACITY];
        bytes.copy_from_slice(&frame[..HEADER_CAPACITY]);
        HeaderTemplate {
            bytes,
            length: u32::try_from(total).unwrap_or(0),
            // The eBPF program adds words in memory order. The sum is independent of byte order
            // (RFC 1071).
            sum: u32::from(fold(fixed_sum).to_be()),
        }
    }

    /// Returns the fields of flow `number`. Each flow has a unique combination of interface,
    /// destination and ports.
    pub(crate) fn flow(&self, number: u32, interfaces: u32) -> FlowFields {
        let round = number / self.destinations.max(interfaces);
        let address = last_bits(self.destination) + number % self.destinations * self.step;
        let port = |n: u32| {
            u16::try_from(FIRST_PORT + n % PORTS)
                .unwrap_or(0)
                .to_be_bytes()
        };
        // Imitate another node's source-port entropy. Any even spread will do.
        let outer = 0xc000 | (number.wrapping_mul(0x9e37_79b1) >> 18);
        FlowFields {
            destination: address.to_be_bytes(),
            source_port: port(round),
            destination_port: port(5000 + round / PORTS),
            outer_port: u16::try_from(outer).unwrap_or(0xffff).to_be_bytes(),
            interface: u16::try_from(number % interfaces).unwrap_or(0),
            sequence: 0,
        }
    }
}

/// Returns the length of the Ethernet, IP and UDP headers of a frame to `destination`.
fn headers_len(destination: IpAddr) -> usize {
    if destination.is_ipv6() {
        over_v6::VXLAN
    } else {
        over_v4::VXLAN
    }
}

/// Returns the last 32 bits of an address.
fn last_bits(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(address) => address.to_bits(),
        IpAddr::V6(address) => (address.to_bits() & 0xffff_ffff) as u32,
    }
}

/// Builds an IPv4 header in which the destination address and the checksum are both zero.
fn ipv4_header(source: Ipv4Addr, total: u16) -> [u8; IP_LEN] {
    let mut header = [0; IP_LEN];
    header[0] = 0x45;
    header[2..4].copy_from_slice(&total.to_be_bytes());
    // Don't fragment.
    header[6] = 0x40;
    header[8] = 64;
    header[9] = UDP;
    header[12..16].copy_from_slice(&source.octets());
    header
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::HashSet;

    use super::*;

    pub(crate) fn traffic(flows: u32, destinations: u32) -> TrafficSpec {
        TrafficSpec {
            size: FrameSizes::Fixed(64),
            flows,
            destination: [10, 1, 0, 2].into(),
            destinations,
            step: 256,
            source: None,
            gateway: MacAddr([2, 0, 0, 0, 0, 9]),
            outer: None,
        }
    }

    pub(crate) fn origin() -> SendInterface {
        SendInterface {
            name: "eth0".to_owned(),
            ifindex: 2,
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            addresses: vec![[10, 1, 0, 1].into()],
            mtu: 1500,
        }
    }

    #[test]
    fn no_two_flows_are_the_same() {
        for (destinations, interfaces) in [(1, 1), (7, 110), (10_000, 3), (110, 110)] {
            let traffic = traffic(MAX_FLOWS, destinations);
            let flows: HashSet<_> = (0..traffic.flows)
                .map(|n| {
                    let f = traffic.flow(n, interfaces);
                    (
                        f.destination,
                        f.source_port,
                        f.destination_port,
                        f.interface,
                    )
                })
                .collect();
            assert_eq!(flows.len(), 1_000_000, "{destinations} {interfaces}");
        }
    }

    #[test]
    fn invalid_traffic_is_rejected() {
        let origins = [origin()];
        assert!(traffic(1, 1).check(&origins).is_ok());
        assert!(traffic(0, 1).check(&origins).is_err());
        assert!(traffic(1_000_001, 1).check(&origins).is_err());
        assert!(traffic(1, 0).check(&origins).is_err());
        assert!(traffic(1, 20_000_000).check(&origins).is_err());
        let mut long = traffic(1, 1);
        long.size = FrameSizes::Fixed(1514);
        assert!(long.check(&origins).is_ok());
        long.size = FrameSizes::Fixed(1515);
        assert!(long.check(&origins).is_err());
        let mut nameless = origin();
        nameless.addresses.clear();
        assert!(traffic(1, 1).check(&[nameless]).is_err());
    }

    #[test]
    fn invalid_ipv6_traffic_is_rejected() {
        for (source, size, expected) in [
            (Some("fd00::1"), 81, "--size 82"),
            (Some("10.1.0.1"), 82, "different IP families"),
            (None, 82, "no IPv6 address"),
        ] {
            let traffic = TrafficSpec {
                destination: "fd00::2".parse().unwrap(),
                source: source.map(|it| it.parse().unwrap()),
                size: FrameSizes::Fixed(size),
                ..traffic(1, 1)
            };
            let error = traffic.check(&[origin()]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn imix_is_seven_four_one() {
        let mut mixed = traffic(1, 1);
        mixed.size = FrameSizes::Imix;
        let count = |place| mixed.pattern().iter().filter(|p| **p == place).count();
        assert_eq!([0, 1, 2].map(count), [7, 4, 1]);
        assert_eq!(mixed.lengths(&origin()), [64, 594, 1514]);
    }
}
