//! Validates the output packets of a system under test, byte by byte. A system that produces
//! incorrect packets is not measured.

use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;
use viaduct_encap::MacAddr;
use viaduct_encap::checksum::{fold, sum};
use viaduct_pktgen::{FrameSizes, PktgenNetns};

use crate::family::Family;
use crate::plan::{TestPoint, TunnelDirection};
use crate::testbed::{self, BenchTestbed, TestbedPod};
use crate::traffic::{PORT, TrafficSink, generator};

/// Rate of the sample traffic, in packets per second.
const RATE: u64 = 500;
const DURATION: Duration = Duration::from_millis(100);
/// The receive timeout of the packet capture, in microseconds. When the timeout expires, all sample
/// packets are assumed to have arrived.
const RECEIVE_TIMEOUT_US: i64 = 300_000;
/// Maximum number of packets to read in one capture attempt, including packets that are not test
/// traffic.
const MAX_CAPTURED: usize = 1000;
const ETHERNET: usize = 14;
const IPV4: usize = 20;
const UDP: usize = 8;
const VXLAN: usize = 8;
/// Length of the packet generator's smallest packet: the headers plus the 20 bytes of metadata that
/// the generator writes into each payload.
const MIN_PACKET_LEN: usize = ETHERNET + IPV4 + UDP + 20;

/// Sends sample packets through the system under test, and validates the packets that come out.
pub(crate) fn validate_forwarding(
    bed: &BenchTestbed,
    point: &TestPoint,
    cpu: usize,
) -> anyhow::Result<()> {
    let packets = sample(bed, point, cpu)?;
    ensure!(!packets.is_empty(), "nothing comes through it");
    packets.iter().try_for_each(|packet| {
        validate_packet(packet, point).with_context(|| format!("it sends on {packet:02x?}"))
    })
}

/// Checks that the system under test drops the packets that its policy denies.
pub(crate) fn validate_policy(
    bed: &BenchTestbed,
    point: &TestPoint,
    cpu: usize,
) -> anyhow::Result<()> {
    let denied = TestPoint {
        peer: testbed::DENIED_POD,
        ..*point
    };
    ensure!(
        sample(bed, &denied, cpu)?.is_empty(),
        "its policy is not enforced"
    );
    Ok(())
}

/// Sends sample packets through the system under test, and returns the packets that come out.
fn sample(bed: &BenchTestbed, point: &TestPoint, cpu: usize) -> anyhow::Result<Vec<Vec<u8>>> {
    let end = match point.case {
        TunnelDirection::Encap => bed.far(),
        TunnelDirection::Decap => bed.pods(),
    };
    let tap = tap(&end).context("cannot look at packets")?;
    let mut pktgen = generator(bed, point, TrafficSink::Uncounted, cpu, false)?;
    let mut packets = Vec::new();
    // The first packets may be lost while a next hop is still unresolved.
    for _ in 0..3 {
        let outcome = pktgen.run(Some(RATE), DURATION, |_| {})?;
        if outcome.interrupted {
            bail!("interrupted");
        }
        let mut packet = [0; 4096];
        for _ in 0..MAX_CAPTURED {
            let Ok(length) = recv(tap.as_raw_fd(), &mut packet, MsgFlags::empty()) else {
                break;
            };
            if let Some(packet) = match_test_packet(&packet[..length], point) {
                packets.push(packet.to_vec());
            }
        }
        if !packets.is_empty() {
            break;
        }
    }
    Ok(packets)
}

/// Opens a packet socket that captures all traffic in `namespace`.
fn tap(namespace: &PktgenNetns) -> anyhow::Result<OwnedFd> {
    let tap = namespace.with(|| {
        let all = SockProtocol::EthAll;
        let flags = SockFlag::SOCK_CLOEXEC;
        Ok(socket(AddressFamily::Packet, SockType::Raw, flags, all)?)
    })?;
    setsockopt(
        &tap,
        sockopt::ReceiveTimeout,
        &TimeVal::new(0, RECEIVE_TIMEOUT_US),
    )?;
    Ok(tap)
}

/// Returns `packet` if its UDP port shows that it is traffic from the packet generator. Returns
/// `None` for unrelated packets, such as NDP messages.
fn match_test_packet<'a>(packet: &'a [u8], point: &TestPoint) -> Option<&'a [u8]> {
    let port = match point.case {
        TunnelDirection::Encap => testbed::VXLAN_PORT,
        TunnelDirection::Decap => PORT,
    };
    let family = point.shape.family;
    let (ethertype, protocol_at) = family.pick(([8, 0], 23), ([0x86, 0xdd], 20));
    let udp = packet.get(12..14)? == ethertype && *packet.get(protocol_at)? == 17;
    let port_at = ETHERNET + family.header_len() + 2;
    (udp && packet.get(port_at..port_at + 2)? == port.to_be_bytes()).then_some(packet)
}

fn validate_packet(packet: &[u8], point: &TestPoint) -> anyhow::Result<()> {
    let inner = match point.case {
        TunnelDirection::Encap => validate_outer_headers(packet, point)?,
        TunnelDirection::Decap => packet,
    };
    ensure!(inner.len() >= MIN_PACKET_LEN, "the inner packet is cut");
    if let FrameSizes::Fixed(length) = point.size {
        let length = usize::from(length);
        ensure!(inner.len() == length, "it is not {length} bytes long");
    }
    let addresses = match point.case {
        TunnelDirection::Encap => (testbed::remote_vtep_mac(0), testbed::VTEP_MAC),
        TunnelDirection::Decap => (TestbedPod(0).mac(), testbed::GATEWAY_MAC),
    };
    // With several pods or routes the addresses vary, so only their common parts are checked.
    let several = point.shape.pods > 1 || point.shape.routes > 1;
    validate_macs(inner, several, addresses)?;
    let family = point.shape.family;
    let (source, destination) = validate_ip(inner, family)?;
    let wanted = match point.case {
        TunnelDirection::Encap => (TestbedPod(0).address(), testbed::REMOTE_POD),
        TunnelDirection::Decap => (testbed::REMOTE_POD, TestbedPod(0).address()),
    };
    ensure!(
        several || (source, destination) == (family.address(wanted.0), family.address(wanted.1)),
        "the inner addresses are {source} and {destination}"
    );
    let hops = inner[ETHERNET + family.pick(8, 7)];
    ensure!(hops == 63 || hops == 64, "the inner time to live is {hops}");
    Ok(())
}

/// Validates the outer headers of a VXLAN packet and returns the inner frame.
fn validate_outer_headers<'a>(packet: &'a [u8], point: &TestPoint) -> anyhow::Result<&'a [u8]> {
    let family = point.shape.family;
    let start = ETHERNET + family.header_len() + UDP;
    ensure!(packet.len() >= start + VXLAN, "the outer headers are cut");
    validate_macs(packet, false, (testbed::REMOTE_MAC, testbed::NODE_MAC))?;
    let (source, destination) = validate_ip(packet, family)?;
    let own = family.address(testbed::NODE);
    ensure!(source == own, "the outer source is {source}, not {own}");
    ensure!(
        point.shape.routes > 1 || destination == family.address(testbed::remote_node_address(0)),
        "the outer destination is {destination}"
    );
    // The outer UDP checksum is not checked. It may be 0, or left incomplete by checksum offload on
    // a veth.
    let vxlan = &packet[start..start + VXLAN];
    ensure!(
        vxlan[0] == 8 && vxlan[4..7] == [0, 0, 1],
        "it is not network 1: {vxlan:02x?}"
    );
    Ok(&packet[start + VXLAN..])
}

fn validate_macs(
    packet: &[u8],
    ignore_last_byte: bool,
    (to, from): (MacAddr, MacAddr),
) -> anyhow::Result<()> {
    let right = packet[..6] == to.0 && packet[6..12] == from.0;
    let alike = packet[..5] == to.0[..5] && packet[6..12] == from.0;
    ensure!(
        right || (ignore_last_byte && alike),
        "the MACs are {:02x?}, not {to} and {from}",
        &packet[..12]
    );
    Ok(())
}

/// Validates the lengths and the IPv4 header checksum of a UDP frame, and returns its source and
/// destination.
fn validate_ip(packet: &[u8], family: Family) -> anyhow::Result<(IpAddr, IpAddr)> {
    let (ip, header) = (&packet[ETHERNET..], family.header_len());
    ensure!(ip.len() >= header + UDP, "a packet is cut");
    let number = |at: usize| usize::from(u16::from_be_bytes([ip[at], ip[at + 1]]));
    let length = family.pick(number(2), number(4) + header);
    ensure!(
        length == ip.len() && number(header + 4) == ip.len() - header,
        "a length is wrong"
    );
    if family == Family::V6 {
        ensure!(ip[0] >> 4 == 6 && ip[6] == 17, "it is not UDP over IPv6");
        let address = |at: usize| <[u8; 16]>::try_from(&ip[at..at + 16]).map(IpAddr::from);
        return Ok((address(8)?, address(24)?));
    }
    ensure!(ip[0] == 0x45 && ip[9] == 17, "it is not UDP over IPv4");
    ensure!(
        fold(sum(&ip[..IPV4])) == 0xffff,
        "an IPv4 checksum is wrong"
    );
    let address = |at: usize| <[u8; 4]>::try_from(&ip[at..at + 4]).map(IpAddr::from);
    Ok((address(12)?, address(16)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::PacketSource;
    use crate::systems::FixedVxlanHeader;

    fn point(case: TunnelDirection) -> TestPoint {
        TestPoint::base(case, PacketSource::Skb)
    }

    /// Builds a pod's frame with the given destination and source MACs.
    fn inner(macs: (MacAddr, MacAddr)) -> Vec<u8> {
        let mut packet = [macs.0.0, macs.1.0].concat();
        packet.extend([8, 0, 0x45, 0, 0, 50, 0, 0, 0x40, 0, 64, 17, 0, 0]);
        packet.extend(TestbedPod(0).address().octets());
        packet.extend(testbed::REMOTE_POD.octets());
        let sum = !fold(sum(&packet[14..34]));
        packet[24..26].copy_from_slice(&sum.to_be_bytes());
        packet.extend([4, 0, 0x17, 0x88, 0, 30, 0, 0]);
        packet.resize(64, 0);
        packet
    }

    fn encapsulated_frame() -> Vec<u8> {
        let mut frame = vec![0; Family::V4.outer_len()];
        frame.extend(inner((testbed::GATEWAY_MAC, TestbedPod(0).mac())));
        let outer =
            FixedVxlanHeader::new(&testbed::NODE_VTEP, &testbed::remote_vtep(0), Family::V4);
        outer.expect("a header").write(&mut frame);
        frame
    }

    #[test]
    fn fixed_outer_header_passes_validation() {
        validate_packet(&encapsulated_frame(), &point(TunnelDirection::Encap))
            .expect("a sound packet");
    }

    #[test]
    fn corrupted_byte_fails_validation() {
        // Offsets in Ethernet, IPv4 (length, checksum, source), the UDP length, the VXLAN flags and
        // VNI, and the inner MACs and addresses.
        for at in [0, 7, 14, 17, 25, 29, 33, 39, 42, 48, 50, 57, 66, 78, 81] {
            let mut frame = encapsulated_frame();
            frame[at] ^= 0x10;
            validate_packet(&frame, &point(TunnelDirection::Encap)).expect_err("a wrong packet");
        }
        let mut short = encapsulated_frame();
        short.pop();
        validate_packet(&short, &point(TunnelDirection::Encap)).expect_err("a wrong packet");
    }

    #[test]
    fn unrelated_packets_are_ignored() {
        assert!(match_test_packet(&encapsulated_frame(), &point(TunnelDirection::Encap)).is_some());
        assert!(match_test_packet(&encapsulated_frame(), &point(TunnelDirection::Decap)).is_none());
        assert!(match_test_packet(&[0; 20], &point(TunnelDirection::Encap)).is_none());
    }
}
