//! Builds the probes of native routing. `router/bpf/forward/native.h` reflects and consumes them.

use std::net::IpAddr;

use viaduct_encap::checksum;
use viaduct_encap::ethernet;
use viaduct_encap::layout::{ipv4, udp};

/// The UDP ports of a probe. A node without native routing receives it at the discard port.
const SOURCE_PORT: u16 = 61000;
const DESTINATION_PORT: u16 = 9;
const TTL: u8 = 255;
const UDP: u8 = 17;
/// The length of the UDP header and the deadline.
const UDP_LEN: u8 = 16;

#[derive(Clone, Copy)]
pub(super) enum Message {
    /// Requests a lease until this time, in `CLOCK_MONOTONIC` nanoseconds.
    Probe(u64),
    /// Ends the receiver's lease. It is an unsolicited response with a deadline of 0.
    Revoke,
}

impl Message {
    /// Returns the Ethernet frame. `macs` holds the destination MAC and then the source MAC.
    /// Returns `None` if the addresses are of different families.
    pub(super) fn to_frame(self, macs: &[u8], from: IpAddr, to: IpAddr) -> Option<Vec<u8>> {
        let (ether_type, ip) = match (from, to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let (first, length) = (ipv4::VERSION_IHL, 20 + UDP_LEN);
                let fixed = [first, 0, 0, length, 0, 0, 0x40, 0, TTL, UDP, 0, 0];
                let mut ip = [&fixed[..], &from.octets(), &to.octets()].concat();
                checksum::finish(&mut ip, ipv4::CHECKSUM);
                (ethernet::IPV4, ip)
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let fixed = [0x60, 0, 0, 0, 0, UDP_LEN, UDP, TTL];
                let ip = [&fixed[..], &from.octets(), &to.octets()].concat();
                (ethernet::IPV6, ip)
            }
            _ => return None,
        };
        let (source, destination, deadline) = match self {
            Self::Probe(deadline) => (SOURCE_PORT, DESTINATION_PORT, deadline),
            Self::Revoke => (DESTINATION_PORT, SOURCE_PORT, 0),
        };
        let pseudo = checksum::fold(checksum::pseudo_header(from, to, UDP, UDP_LEN.into()));
        let header = [source, destination, UDP_LEN.into(), pseudo].map(u16::to_be_bytes);
        // Only its sender reads the deadline, so the byte order does not matter.
        let mut datagram = [header.as_flattened(), &deadline.to_ne_bytes()].concat();
        checksum::finish(&mut datagram, udp::CHECKSUM);
        Some([macs, &ether_type.to_be_bytes(), &ip, &datagram].concat())
    }
}
