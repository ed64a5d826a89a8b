//! Builds synthetic packets and frames, and parses frames given in hexadecimal.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use viaduct_api::explain::ProbeProtocol;
use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::layout::{ipv4, ipv6, tcp, udp};
use viaduct_encap::{MacAddr, checksum, ecn};
use viaduct_ir::Protocol;

/// Transport header lengths, in bytes.
const TCP_HEADER_LEN: usize = 20;
const UDP_HEADER_LEN: usize = 8;
const ICMP_HEADER_LEN: usize = 8;
const SCTP_HEADER_LEN: usize = 12;
/// The byte offsets of the data offset and flags fields in a TCP header, and of the checksum field
/// in an ICMP header.
const TCP_OFFSET: usize = 12;
const ICMP_CHECKSUM: usize = 2;
/// The TCP SYN flag.
const SYN: u8 = 2;
/// The ICMP and ICMPv6 types of an echo request.
const ECHO: u8 = 8;
const ECHO_V6: u8 = 128;

/// Returns the transport protocol, or `None` for ICMP, which has no ports.
pub(super) const fn transport_protocol(protocol: ProbeProtocol) -> Option<Protocol> {
    match protocol {
        ProbeProtocol::Tcp => Some(Protocol::Tcp),
        ProbeProtocol::Udp => Some(Protocol::Udp),
        ProbeProtocol::Icmp => None,
        ProbeProtocol::Sctp => Some(Protocol::Sctp),
    }
}

/// Converts an IP protocol number. Returns `None` unless it is TCP, UDP, ICMP, ICMPv6 or SCTP.
pub(super) const fn protocol_from_number(number: u8) -> Option<ProbeProtocol> {
    match number {
        6 => Some(ProbeProtocol::Tcp),
        17 => Some(ProbeProtocol::Udp),
        1 | 58 => Some(ProbeProtocol::Icmp),
        132 => Some(ProbeProtocol::Sctp),
        _ => None,
    }
}

const fn protocol_number(protocol: ProbeProtocol, v4: bool) -> u8 {
    match protocol {
        ProbeProtocol::Tcp => 6,
        ProbeProtocol::Udp => 17,
        ProbeProtocol::Icmp if v4 => 1,
        ProbeProtocol::Icmp => 58,
        ProbeProtocol::Sctp => 132,
    }
}

const fn transport_header_len(protocol: ProbeProtocol) -> usize {
    match protocol {
        ProbeProtocol::Tcp => TCP_HEADER_LEN,
        ProbeProtocol::Udp => UDP_HEADER_LEN,
        ProbeProtocol::Icmp => ICMP_HEADER_LEN,
        ProbeProtocol::Sctp => SCTP_HEADER_LEN,
    }
}

/// The description of a synthetic IP packet. An IPv4 packet has the Don't Fragment bit set, like
/// the packets that Linux sends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyntheticPacket {
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    pub(crate) protocol: ProbeProtocol,
    /// The source port, or the identifier of an ICMP echo.
    pub(crate) source_port: u16,
    /// The destination port, or the sequence number of an ICMP echo.
    pub(crate) port: u16,
    /// The size of the IP packet in bytes, or `None` for headers only.
    pub(crate) size: Option<u16>,
    /// TTL or hop limit.
    pub(crate) ttl: u8,
}

impl SyntheticPacket {
    /// Serializes the packet, starting at the IP header.
    ///
    /// # Errors
    /// Fails if the size is too small for the headers, or the addresses are of different families.
    pub(crate) fn to_bytes(self) -> anyhow::Result<Vec<u8>> {
        let v4 = self.to.is_ipv4();
        ensure!(
            v4 == self.from.is_ipv4(),
            "{} and {} are in different address families",
            self.from,
            self.to
        );
        let header = if v4 {
            ipv4::HEADER_LEN
        } else {
            ipv6::HEADER_LEN
        };
        let least = header + transport_header_len(self.protocol);
        let size = self.size.map_or(least, usize::from);
        ensure!(
            size >= least,
            "--size {size} is too small: the headers alone have {least} bytes"
        );
        let transport = self.transport(size - header)?;
        let length = u16::try_from(if v4 { size } else { size - header });
        let length = length.context("the packet is too large")?.to_be_bytes();
        let number = protocol_number(self.protocol, v4);
        let mut ip = vec![0; header];
        match (self.from, self.to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                ip[0] = ipv4::VERSION_IHL;
                ip[ipv4::TOTAL_LEN..][..2].copy_from_slice(&length);
                // Don't fragment.
                ip[ipv4::FRAGMENT] = 0x40;
                (ip[ipv4::TTL], ip[ipv4::PROTOCOL]) = (self.ttl, number);
                ip[ipv4::SOURCE..].copy_from_slice(&[from.octets(), to.octets()].concat());
                let sum = !checksum::fold(checksum::sum(&ip));
                ip[ipv4::CHECKSUM..][..2].copy_from_slice(&sum.to_be_bytes());
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let [high, low] = length;
                let fixed = [0x60, 0, 0, 0, high, low, number, self.ttl];
                ip = [&fixed[..], &from.octets(), &to.octets()].concat();
            }
            _ => {}
        }
        ip.extend(transport);
        Ok(ip)
    }

    /// Builds the transport header and a zeroed payload, `length` bytes in total.
    fn transport(self, length: usize) -> anyhow::Result<Vec<u8>> {
        let v4 = self.to.is_ipv4();
        let mut bytes = vec![0; length];
        bytes[..2].copy_from_slice(&self.source_port.to_be_bytes());
        bytes[2..4].copy_from_slice(&self.port.to_be_bytes());
        let field = match self.protocol {
            ProbeProtocol::Tcp => {
                bytes[TCP_OFFSET..][..2].copy_from_slice(&[0x50, SYN]);
                tcp::CHECKSUM
            }
            ProbeProtocol::Udp => {
                let length = u16::try_from(length).context("the packet is too large")?;
                bytes[udp::LENGTH..][..2].copy_from_slice(&length.to_be_bytes());
                udp::CHECKSUM
            }
            ProbeProtocol::Icmp => {
                bytes.copy_within(..4, 4);
                bytes[..4].copy_from_slice(&[if v4 { ECHO } else { ECHO_V6 }, 0, 0, 0]);
                ICMP_CHECKSUM
            }
            // The sender's kernel would offload the checksum.
            ProbeProtocol::Sctp => return Ok(bytes),
        };
        let pseudo = match self.protocol {
            ProbeProtocol::Icmp if v4 => 0,
            _ => checksum::pseudo_header(
                self.from,
                self.to,
                protocol_number(self.protocol, v4),
                length,
            ),
        };
        bytes[field..][..2].copy_from_slice(&checksum::fold(pseudo).to_be_bytes());
        checksum::finish(&mut bytes, field);
        Ok(bytes)
    }
}

/// Wraps an IP packet in an Ethernet frame.
pub(crate) fn frame(destination: MacAddr, source: MacAddr, ip: &[u8]) -> Vec<u8> {
    let header = Ethernet {
        destination,
        source,
        ether_type: ether_type(ip),
    };
    [&header.to_bytes()[..], ip].concat()
}

/// Returns the EtherType that matches an IP packet's version.
pub(super) fn ether_type(ip: &[u8]) -> u16 {
    match ip.first().map(|byte| byte >> 4) {
        Some(6) => ethernet::IPV6,
        _ => ethernet::IPV4,
    }
}

/// The DSCP mode that remote nodes are assumed to use when they encapsulate a packet. The mode does
/// not affect the packet's verdict.
pub(super) const DSCP: ecn::Dscp = ecn::Dscp::Copy;

/// Parses a frame from hexadecimal digits, optionally separated by colons or spaces, or from the
/// output of `tcpdump -xx` or `-XX`.
///
/// # Errors
/// Fails if the text is in neither format, or if the dump has several packets or lacks a line.
pub fn parse_hex(text: &str) -> anyhow::Result<Vec<u8>> {
    let mut lines = dump_lines(text).peekable();
    if lines.peek().is_none() {
        return parse_digits(text);
    }
    let mut frame = Vec::new();
    for (offset, digits) in lines {
        ensure!(
            offset != 0 || frame.is_empty(),
            "--frame: this dump has several packets; paste one"
        );
        ensure!(
            offset == frame.len(),
            "--frame: the dump continues at offset {offset:#06x} after {:#06x} bytes: is a line \
             missing?",
            frame.len()
        );
        frame.extend(parse_digits(digits)?);
    }
    Ok(frame)
}

fn parse_digits(text: &str) -> anyhow::Result<Vec<u8>> {
    let mut digits = Vec::new();
    for (place, c) in (1..).zip(text.chars()) {
        if c.is_whitespace() || c == ':' {
            continue;
        }
        let digit = c.to_digit(16).and_then(|digit| u8::try_from(digit).ok());
        digits.push(digit.with_context(|| {
            format!(
                "--frame: {c:?} at position {place} is not a hex digit; paste only the bytes, for example 0200 0000 0001, \
                 or the output of `tcpdump -xx`"
            )
        })?);
    }
    ensure!(
        digits.len() % 2 == 0,
        "--frame: {} hex digits are not whole bytes: one is missing, or one too many",
        digits.len()
    );
    Ok(digits
        .chunks_exact(2)
        .map(|pair| pair[0] << 4 | pair[1])
        .collect())
}

/// Yields the offset and hex digits of each line of a tcpdump dump, without the ASCII column of
/// `-XX`.
fn dump_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().filter_map(|line| {
        let (offset, rest) = line.trim_start().strip_prefix("0x")?.split_once(':')?;
        let digits = rest.trim_start().split("  ").next().unwrap_or_default();
        Some((usize::from_str_radix(offset, 16).ok()?, digits))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use viaduct_encap::{ChecksumOutcome, IpPacket, finish_partial};

    #[test]
    fn synthetic_packets_are_valid() {
        let ends = [("10.0.0.1", "10.0.0.2"), ("fd00::1", "fd00::2")];
        for (from, to) in ends {
            for protocol in [
                ProbeProtocol::Tcp,
                ProbeProtocol::Udp,
                ProbeProtocol::Icmp,
                ProbeProtocol::Sctp,
            ] {
                let packet = SyntheticPacket {
                    from: from.parse().expect("an address"),
                    to: to.parse().expect("an address"),
                    protocol,
                    source_port: 40000,
                    port: 80,
                    size: Some(101),
                    ttl: 64,
                };
                let mut bytes = packet.to_bytes().expect("a packet");
                assert_eq!(bytes.len(), 101);
                let read = IpPacket::parse(&bytes, ether_type(&bytes)).expect("sound");
                assert_eq!((read.src, read.dst), (packet.from, packet.to));
                assert_eq!(protocol_from_number(read.protocol), Some(protocol));
                let ports = (protocol != ProbeProtocol::Icmp).then_some((40000, 80));
                assert_eq!(read.ports, ports);
                assert!(read.dont_fragment);
                if protocol != ProbeProtocol::Sctp {
                    let finish = finish_partial(&mut bytes, &read);
                    assert_ne!(finish, ChecksumOutcome::Finished, "{protocol:?}");
                }
                if matches!(protocol, ProbeProtocol::Tcp | ProbeProtocol::Udp) {
                    let transport = &bytes[read.l4_offset..];
                    let pseudo =
                        checksum::pseudo_header(read.src, read.dst, read.protocol, transport.len());
                    let sum = checksum::fold(pseudo + checksum::sum(transport));
                    assert_eq!(sum, 0xffff, "{protocol:?}");
                }
                let small = SyntheticPacket {
                    size: Some(27),
                    ..packet
                };
                assert!(small.to_bytes().is_err());
            }
        }
    }

    #[test]
    fn parses_hex_with_separators() {
        assert_eq!(parse_hex("02:00 0aFF\n").expect("a frame"), [2, 0, 10, 255]);
        for (bad, why) in [
            ("020", "3 hex digits"),
            ("0x02", "'x' at position 2"),
            ("zz", "'z' at position 1"),
            ("\u{1b}[2J", "'\\u{1b}' at position 1"),
        ] {
            let error = parse_hex(bad).expect_err(bad).to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    /// A packet as tcpdump 4.99 prints it.
    const DUMP: &str = "17:02:11.480101 IP 10.244.1.2.40000 > 10.244.2.2.7777: UDP, length 0\n\
        \t0x0000:  0200 0000 0102 0200 0000 0001 0800 4500  ..............E.\n\
        \t0x0010:  001c 0000 4000 4011 23cd 0af4 0102 0af4  ....@.@.#.......\n\
        \t0x0020:  0202 9c40 1e61 0008 2f5b                 ...@.a../[\n";

    #[test]
    fn frames_may_be_pasted_from_tcpdump() {
        let frame = parse_hex(DUMP).expect("a frame");
        assert_eq!(frame.len(), 42);
        assert_eq!((frame[0], frame[41]), (2, 0x5b));
        // `-xx` prints no ASCII column.
        let plain = DUMP
            .lines()
            .map(|line| line.rsplit_once("  ").map_or(line, |it| it.0));
        let plain = plain.collect::<Vec<_>>().join("\n");
        assert!(!plain.contains("E."), "{plain}");
        assert_eq!(parse_hex(&plain).expect("a frame"), frame);
        let without = DUMP.replace("\t0x0010", "0010");
        for (bad, why) in [
            (DUMP.repeat(2), "several packets"),
            (without, "is a line missing?"),
            (DUMP.replace("9c40", "9cg0"), "'g' at position 8"),
            ("0xffffffffffffffffff: 00".to_owned(), "'x' at position 2"),
        ] {
            let error = parse_hex(&bad).expect_err(why).to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
