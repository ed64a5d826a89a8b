//! Parses and builds Ethernet frames for ARP (RFC 826, RFC 5227) and NDP (RFC 4861).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::icmpv6::{Icmpv6PayloadSlice, NeighborAdvertisementHeader};
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, Icmpv6Type, NetSlice, PacketBuilder, SlicedPacket,
    TransportSlice,
};

/// An Ethernet address.
pub(crate) type Mac = [u8; 6];

const BROADCAST: Mac = [0xff; 6];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The hop limit that proves that an NDP message was not routed (RFC 4861 section 7.1).
const HOP_LIMIT: u8 = 255;
/// The bytes that mark an announcement as a [`stop_notice`]. Hosts that do not run Viaduct ignore
/// these bytes, which appear as padding after an ARP message and as an experimental option in an
/// NDP message (RFC 4727 section 3.5).
const STOP_TAG: [u8; 8] = *b"\xfd\x01viadct";
/// The bytes after [`STOP_TAG`] that ask the next node to take the IP over. An agent that does not
/// know them sees a plain stop notice.
const HANDOVER_TAG: [u8; 8] = *b"\xfd\x01leave1";
/// The offsets of [`STOP_TAG`] in an ARP frame and in a neighbour advertisement.
const ARP_TAG_OFFSET: usize = 42;
const NDP_TAG_OFFSET: usize = 86;

/// A parsed ARP or NDP message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NeighbourMessage {
    /// The sender's MAC.
    pub(crate) sender_mac: Mac,
    /// The sender's IP, which is the destination of any reply. `None` if the sender has no address
    /// yet.
    source: Option<IpAddr>,
    /// The IP to resolve, if the message is a request or solicitation.
    pub(crate) requested_ip: Option<IpAddr>,
    /// The IP that the sender claims as its own, if any.
    pub(crate) claimed_ip: Option<IpAddr>,
    /// Whether the message is a [`stop_notice`] for `claimed_ip`.
    pub(crate) is_stopping: bool,
    /// Whether the stop notice asks for a handover.
    pub(crate) hands_over: bool,
}

/// Parses an ARP or NDP message from an Ethernet frame. Returns `None` if the frame is invalid or
/// contains another protocol.
pub(crate) fn parse_frame(frame: &[u8]) -> Option<NeighbourMessage> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let message = match &packet.net {
        Some(NetSlice::Arp(arp)) => parse_arp(frame, &arp.to_packet().try_eth_ipv4().ok()?),
        Some(NetSlice::Ipv6(_)) => parse_ndp(frame, &packet)?,
        _ => return None,
    };
    // A sender's MAC must not be multicast.
    (message.sender_mac[0] & 1 == 0).then_some(message)
}

/// Returns whether `frame` is a notice that an agent is stopping. Such a frame is sent to the
/// `all_hosts` MAC and has the [`STOP_TAG`] at `offset`. Unicast frames are not accepted, because
/// the node that announces the IP would not see a false notice and so could not correct it.
fn is_stop_notice(frame: &[u8], all_hosts: Mac, offset: usize) -> bool {
    let rest = frame.get(offset..);
    frame.starts_with(&all_hosts) && rest.is_some_and(|it| it.starts_with(&STOP_TAG))
}

/// Returns whether the stop tag at `offset` is followed by [`HANDOVER_TAG`].
fn has_handover_tag(frame: &[u8], offset: usize) -> bool {
    let rest = frame.get(offset + STOP_TAG.len()..);
    rest.is_some_and(|it| it.starts_with(&HANDOVER_TAG))
}

fn parse_arp(frame: &[u8], arp: &ArpEthIpv4Packet) -> NeighbourMessage {
    let [sender, target] = [arp.sender_ipv4_addr(), arp.target_ipv4_addr()];
    let source = (!sender.is_unspecified()).then_some(IpAddr::V4(sender));
    // A request for the sender's own address is an announcement (RFC 5227 section 3).
    let is_request = arp.operation == ArpOperation::REQUEST && sender != target;
    NeighbourMessage {
        sender_mac: arp.sender_mac,
        source,
        requested_ip: is_request.then_some(target.into()),
        claimed_ip: source,
        is_stopping: is_stop_notice(frame, BROADCAST, ARP_TAG_OFFSET),
        hands_over: has_handover_tag(frame, ARP_TAG_OFFSET),
    }
}

/// Parses a neighbour solicitation or advertisement, and validates it by RFC 4861 sections 7.1.1
/// and 7.1.2.
fn parse_ndp(frame: &[u8], packet: &SlicedPacket<'_>) -> Option<NeighbourMessage> {
    let (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Icmpv6(icmp))) =
        (&packet.net, &packet.transport)
    else {
        return None;
    };
    let header = ip.header();
    let valid = header.hop_limit() == HOP_LIMIT
        && icmp.code_u8() == 0
        && icmp.is_checksum_valid(header.source(), header.destination());
    let source = header.source_addr();
    let mut message = NeighbourMessage {
        sender_mac: *frame.get(6..)?.first_chunk()?,
        source: (!source.is_unspecified()).then_some(source.into()),
        requested_ip: None,
        claimed_ip: None,
        is_stopping: is_stop_notice(frame, all_nodes().0, NDP_TAG_OFFSET),
        hands_over: has_handover_tag(frame, NDP_TAG_OFFSET),
    };
    match icmp.payload_slice().ok()? {
        Icmpv6PayloadSlice::NeighborSolicitation(it) => {
            message.requested_ip = Some(it.target_address().into());
        }
        Icmpv6PayloadSlice::NeighborAdvertisement(it) => {
            message.claimed_ip = Some(it.target_address().into());
        }
        _ => return None,
    }
    valid.then_some(message)
}

/// Builds the ARP reply or neighbour advertisement that resolves `address` to `mac`, in response to
/// `message`.
pub(crate) fn build_reply(message: &NeighbourMessage, address: IpAddr, mac: Mac) -> Vec<u8> {
    match (address, message.source) {
        (IpAddr::V4(address), source) => {
            let to = match source {
                Some(IpAddr::V4(to)) => to.octets(),
                _ => [0; 4],
            };
            let packet = ArpEthIpv4Packet {
                operation: ArpOperation::REPLY,
                sender_mac: mac,
                sender_ipv4: address.octets(),
                target_mac: message.sender_mac,
                target_ipv4: to,
            };
            arp_frame(packet, message.sender_mac)
        }
        (IpAddr::V6(address), Some(IpAddr::V6(to))) => {
            advertisement(address, mac, (message.sender_mac, to), true, &[])
        }
        // The sender is doing duplicate address detection, so reply to all nodes (RFC 4861 section
        // 7.2.4).
        (IpAddr::V6(address), _) => advertisement(address, mac, all_nodes(), false, &[]),
    }
}

/// Builds the gratuitous ARP or unsolicited neighbour advertisement frames that map `address` to
/// `mac`.
///
/// IPv4 gets an ARP request, as the standard requires (RFC 5227 section 3), and also a reply,
/// because some switches and routers accept only that.
pub(crate) fn announcements(address: IpAddr, mac: Mac) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(address) => {
            let request = arp_request(mac, address, address);
            let reply = ArpEthIpv4Packet {
                operation: ArpOperation::REPLY,
                target_mac: BROADCAST,
                ..request
            };
            vec![arp_frame(request, BROADCAST), arp_frame(reply, BROADCAST)]
        }
        IpAddr::V6(address) => vec![advertisement(address, mac, all_nodes(), false, &[])],
    }
}

/// Builds a stop notice, which is an ARP or NDP announcement of `address` with an extra tag. The
/// tag informs other agents that the agent at `mac` is stopping, but that its node will keep
/// forwarding traffic. With `hands_over`, the node may not.
pub(crate) fn stop_notice(address: IpAddr, mac: Mac, hands_over: bool) -> Vec<u8> {
    let mut tags = STOP_TAG.to_vec();
    if hands_over {
        tags.extend(HANDOVER_TAG);
    }
    match address {
        IpAddr::V4(address) => {
            let mut frame = arp_frame(arp_request(mac, address, address), BROADCAST);
            frame.extend(tags);
            frame
        }
        IpAddr::V6(address) => advertisement(address, mac, all_nodes(), false, &tags),
    }
}

/// Builds a unicast ARP request or neighbour solicitation for the address in `to`. Returns `None` if
/// the address in `from` has the other family.
pub(crate) fn probe(from: (IpAddr, Mac), to: (IpAddr, Mac)) -> Option<Vec<u8>> {
    match (from.0, to.0) {
        (IpAddr::V4(source), IpAddr::V4(target)) => {
            Some(arp_frame(arp_request(from.1, source, target), to.1))
        }
        (IpAddr::V6(source), IpAddr::V6(target)) => {
            // The target address, then a source link-layer address option.
            let payload = [&target.octets()[..], &[1, 1], &from.1].concat();
            let mut frame = Vec::new();
            let builder = PacketBuilder::ethernet2(from.1, to.1)
                .ipv6(source.octets(), target.octets(), HOP_LIMIT)
                .icmpv6(Icmpv6Type::NeighborSolicitation);
            builder.write(&mut frame, &payload).ok().map(|()| frame)
        }
        _ => None,
    }
}

/// Sets the Ethernet source of `frame`.
pub(crate) fn set_source(frame: &mut [u8], mac: Mac) {
    if let Some(source) = frame.get_mut(6..12) {
        source.copy_from_slice(&mac);
    }
}

/// Returns the solicited-node multicast group of an address (RFC 4291 section 2.7.1).
pub(crate) fn solicited_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., high, low] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | (high & 0xff), low)
}

fn all_nodes() -> (Mac, Ipv6Addr) {
    ([0x33, 0x33, 0, 0, 0, 1], ALL_NODES)
}

fn arp_request(sender_mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> ArpEthIpv4Packet {
    ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac,
        sender_ipv4: sender.octets(),
        target_mac: [0; 6],
        target_ipv4: target.octets(),
    }
}

fn arp_frame(packet: ArpEthIpv4Packet, to: Mac) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = PacketBuilder::ethernet2(packet.sender_mac, to).arp(packet.into());
    builder.write(&mut frame).expect("memory takes all");
    frame
}

fn advertisement(
    address: Ipv6Addr,
    mac: Mac,
    to: (Mac, Ipv6Addr),
    solicited: bool,
    options: &[u8],
) -> Vec<u8> {
    let header = NeighborAdvertisementHeader {
        router: false,
        solicited,
        r#override: true,
    };
    // The target address, then a target link-layer address option of 8 bytes (RFC 4861 section
    // 4.6.1).
    let payload = [&address.octets()[..], &[2, 1], &mac, options].concat();
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(mac, to.0)
        .ipv6(address.octets(), to.1.octets(), HOP_LIMIT)
        .icmpv6(Icmpv6Type::NeighborAdvertisement(header))
        .write(&mut frame, &payload)
        .expect("memory takes all");
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn arp_request(sender: &str, target: &str) -> Vec<u8> {
        let octets = |text: &str| match address(text) {
            IpAddr::V4(address) => address.octets(),
            IpAddr::V6(_) => panic!("{text}"),
        };
        let packet = ArpEthIpv4Packet {
            operation: ArpOperation::REQUEST,
            sender_mac: OTHER,
            sender_ipv4: octets(sender),
            target_mac: [0; 6],
            target_ipv4: octets(target),
        };
        arp_frame(packet, BROADCAST)
    }

    fn solicitation(source: &str, target: &str, hops: u8) -> Vec<u8> {
        let [source, target]: [Ipv6Addr; 2] = [source, target].map(|it| it.parse().expect("it is"));
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(OTHER, [0x33, 0x33, 0xff, 0, 0, 1])
            .ipv6(source.octets(), solicited_group(target).octets(), hops)
            .icmpv6(Icmpv6Type::NeighborSolicitation)
            .write(&mut frame, &target.octets())
            .expect("memory takes all");
        frame
    }

    #[test]
    fn arp_requests_are_parsed_and_answered() {
        let message = parse_frame(&arp_request("192.0.2.7", "192.0.2.100")).expect("sound");
        assert_eq!(message.requested_ip, Some(address("192.0.2.100")));
        assert_eq!(message.claimed_ip, Some(address("192.0.2.7")));
        let frame = build_reply(&message, address("192.0.2.100"), OWN);
        assert_eq!(frame[..6], OTHER);
        let message = parse_frame(&frame).expect("sound");
        assert_eq!((message.sender_mac, message.requested_ip), (OWN, None));
        assert_eq!(message.claimed_ip, Some(address("192.0.2.100")));
        // An ARP probe has no sender address (RFC 5227 section 2.1.1).
        let probe = parse_frame(&arp_request("0.0.0.0", "192.0.2.100")).expect("sound");
        assert_eq!(
            (probe.requested_ip, probe.claimed_ip),
            (Some(address("192.0.2.100")), None)
        );
        for frame in announcements(address("192.0.2.100"), OWN) {
            let message = parse_frame(&frame).expect("sound");
            assert_eq!(
                (message.requested_ip, message.claimed_ip),
                (None, Some(address("192.0.2.100")))
            );
        }
    }

    #[test]
    fn neighbour_solicitations_are_parsed_and_answered() {
        let service = address("2001:db8::100");
        let message = parse_frame(&solicitation("fe80::2", "2001:db8::100", 255)).expect("sound");
        assert_eq!(
            (message.sender_mac, message.requested_ip),
            (OTHER, Some(service))
        );
        for (source, to) in [("fe80::2", OTHER), ("::", all_nodes().0)] {
            let message = parse_frame(&solicitation(source, "2001:db8::100", 255)).expect("sound");
            let frame = build_reply(&message, service, OWN);
            assert_eq!(frame[..6], to);
            let message = parse_frame(&frame).expect("sound");
            assert_eq!(
                (message.sender_mac, message.claimed_ip),
                (OWN, Some(service))
            );
        }
        assert_eq!(
            parse_frame(&solicitation("fe80::2", "2001:db8::100", 64)),
            None,
            "from elsewhere"
        );
    }

    #[test]
    fn only_a_stop_notice_is_parsed_as_one() {
        for ip in ["192.0.2.100", "2001:db8::100"].map(address) {
            let parsed = |frame: &[u8]| {
                let message = parse_frame(frame).expect("sound");
                (message.sender_mac, message.claimed_ip, message.is_stopping)
            };
            // The tags are a wire format.
            let handover = stop_notice(ip, OWN, true);
            assert!(handover.ends_with(b"\xfd\x01viadct\xfd\x01leave1"));
            assert!(parse_frame(&handover).is_some_and(|it| it.is_stopping && it.hands_over));
            let mut notice = stop_notice(ip, OWN, false);
            assert!(parse_frame(&notice).is_some_and(|it| !it.hands_over));
            // Ethernet pads short frames.
            notice.resize(notice.len().max(60), 0);
            assert_eq!(parsed(&notice), (OWN, Some(ip), true));
            notice[..6].copy_from_slice(&OTHER);
            assert_eq!(parsed(&notice), (OWN, Some(ip), false), "unicast");
            for frame in announcements(ip, OWN) {
                assert_eq!(parsed(&frame), (OWN, Some(ip), false));
            }
        }
    }

    #[test]
    fn truncated_and_corrupt_frames_are_handled() {
        for whole in [
            arp_request("192.0.2.7", "192.0.2.100"),
            solicitation("fe80::2", "2001:db8::1", 255),
        ] {
            for length in 0..whole.len() {
                assert_eq!(parse_frame(&whole[..length]), None, "{length}");
            }
            for offset in 0..whole.len() {
                for bit in 0..8 {
                    let mut spoiled = whole.clone();
                    spoiled[offset] ^= 1 << bit;
                    let _ = parse_frame(&spoiled);
                }
            }
        }
        let mut group = arp_request("192.0.2.7", "192.0.2.100");
        group[22] |= 1;
        assert_eq!(parse_frame(&group), None, "nobody is a group");
    }
}
