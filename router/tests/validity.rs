//! Tests which VXLAN packets a node accepts from another, against RFC 7348.

mod fixture;

use std::net::{IpAddr, Ipv6Addr};

use fixture::{HEADROOM, INTERFACE, chunk, node, vtep_mac, vtep_mac6};
use viaduct_encap::{MacAddr, checksum};
use viaduct_fib::{FibUpdate, InterfaceId, NetworkId, NextHop, NextHopState, TunnelId};
use viaduct_router::{DropReason, Frame, Tick, Verdict, WorkerState, forward};

/// Header offsets in a VXLAN packet over IPv4.
const OUTER_IP: usize = 14;
const UDP: usize = OUTER_IP + 20;
const VXLAN: usize = UDP + 8;
const INNER: usize = VXLAN + 8;
const INNER_IP: usize = INNER + 14;

/// Applies `change` to a valid VXLAN packet from node 1, and returns node 2's verdict for the
/// changed packet.
fn verdict_for(change: impl FnOnce(&mut Vec<u8>)) -> Verdict {
    let ((_one, from), (_two, to)) = (node(1, true), node(2, true));
    let (mut bytes, len) = chunk([10, 244, 1, 2], [10, 244, 2, 2], 64, 100);
    let mut state = WorkerState::default();
    let mut frame = Frame::new(&mut bytes, HEADROOM, len).expect("inside");
    let verdict = forward(&from.load(), &mut state, &mut frame, INTERFACE, Tick(0));
    assert_eq!(verdict, Verdict::Send(InterfaceId::UNDERLAY));
    let mut packet = frame.packet().to_vec();
    change(&mut packet);
    let mut chunk = vec![0; 2048];
    chunk[HEADROOM..HEADROOM + packet.len()].copy_from_slice(&packet);
    let mut frame = Frame::new(&mut chunk, HEADROOM, packet.len()).expect("inside");
    let underlay = InterfaceId::UNDERLAY;
    forward(&to.load(), &mut state, &mut frame, underlay, Tick(0))
}

fn put16(packet: &mut [u8], at: usize, value: u16) {
    packet[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// Recomputes the checksum of the IPv4 header at offset `ip`.
fn sum_ip(packet: &mut [u8], ip: usize) {
    put16(packet, ip + 10, 0);
    let sum = checksum::fold(checksum::sum(&packet[ip..ip + 20]));
    put16(packet, ip + 10, !sum);
}

/// Writes the outer UDP checksum. If `complete` is false, the checksum is only partial, as with
/// checksum offload.
fn sum_udp(packet: &mut [u8], complete: bool) {
    let address = |at: usize| <[u8; 4]>::try_from(&packet[OUTER_IP + at..][..4]).expect("four");
    let (src, dst) = (address(12).into(), address(16).into());
    let pseudo = checksum::pseudo_header(src, dst, 17, packet.len() - UDP);
    let rest = if complete {
        checksum::sum(&packet[UDP..])
    } else {
        0
    };
    let sum = checksum::fold(pseudo + rest);
    put16(packet, UDP + 6, if complete { !sum } else { sum });
}

fn drop_reason(change: impl FnOnce(&mut Vec<u8>)) -> DropReason {
    match verdict_for(change) {
        Verdict::Drop(reason) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn valid_vxlan_variants_are_accepted() {
    assert_eq!(verdict_for(|_| {}), Verdict::Send(INTERFACE));
    // Any source port is accepted, and so is a correct or partial outer UDP checksum.
    assert_eq!(verdict_for(|p| put16(p, UDP, 1)), Verdict::Send(INTERFACE));
    assert_eq!(verdict_for(|p| sum_udp(p, true)), Verdict::Send(INTERFACE));
    assert_eq!(verdict_for(|p| sum_udp(p, false)), Verdict::Send(INTERFACE));
    // Ethernet padding is accepted after the outer packet and after the inner one.
    assert_eq!(verdict_for(|p| p.extend([0; 20])), Verdict::Send(INTERFACE));
    let padded = verdict_for(|p| {
        p.extend([0; 20]);
        let (ip, udp) = (
            u16::try_from(p.len() - OUTER_IP),
            u16::try_from(p.len() - UDP),
        );
        put16(p, OUTER_IP + 2, ip.expect("short"));
        put16(p, UDP + 4, udp.expect("short"));
        sum_ip(p, OUTER_IP);
    });
    assert_eq!(padded, Verdict::Send(INTERFACE));
}

#[test]
fn invalid_outer_headers_are_dropped() {
    let outer = DropReason::BadOuter;
    assert_eq!(drop_reason(|p| p[VXLAN] &= !8), outer, "no I flag");
    for (at, bits) in [(0, 0x80), (0, 0x04), (0, 1), (1, 8), (2, 1), (3, 3), (7, 1)] {
        let reason = drop_reason(|p| p[VXLAN + at] |= bits);
        assert_eq!(reason, outer, "GBP, GPE, reserved: {at} {bits:#x}");
    }
    let wrong = DropReason::BadOuterChecksum;
    assert_eq!(drop_reason(|p| put16(p, UDP + 6, 0x1234)), wrong);
    let flipped = drop_reason(|p| {
        sum_udp(p, true);
        let last = p.len() - 1;
        p[last] ^= 1;
    });
    assert_eq!(flipped, wrong, "a byte of the payload");
    assert_eq!(
        drop_reason(|p| p[OUTER_IP + 8] ^= 1),
        outer,
        "outer checksum"
    );
    assert_eq!(
        drop_reason(|p| p[OUTER_IP] = 0x44),
        outer,
        "outer header length"
    );
    for cut in [0, 10, UDP, UDP + 7, VXLAN + 7, INNER + 13] {
        assert_eq!(drop_reason(|p| p.truncate(cut)), outer, "cut after {cut}");
    }
    let short = |length: u16| drop_reason(move |p| put16(p, UDP + 4, length));
    assert_eq!(short(0), outer, "UDP length 0");
    assert_eq!(short(7), outer, "UDP length below its header");
    assert_eq!(short(u16::MAX), outer, "UDP length beyond the packet");
    assert_eq!(short(8 + 8 + 13), outer, "runt");
    let fragment = drop_reason(|p| {
        put16(p, OUTER_IP + 6, 0x2000);
        sum_ip(p, OUTER_IP);
    });
    assert_eq!(fragment, outer, "an outer fragment");
}

/// Returns node 2's verdict for a packet from a third node with an IPv6 VTEP. `mac` is the inner
/// destination MAC.
fn verdict_over_ipv6(mac: MacAddr) -> Verdict {
    let vtep = |n: u16| Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, n);
    let (mut publisher, reader) = node(2, true);
    let next_hop = NextHop {
        vtep: IpAddr::V6(vtep(3)),
        on_link: false,
        state: NextHopState::Unresolved,
    };
    let tunnel = TunnelId(1);
    let remote = FibUpdate::PutRemote {
        network: NetworkId(0),
        prefix: "10.244.3.0/24".parse().expect("a prefix"),
        tunnel,
    };
    for update in [FibUpdate::PutNextHop { tunnel, next_hop }, remote] {
        publisher.apply(update).expect("sound");
    }
    publisher.publish().expect("no reader is stuck");
    let (bytes, len) = chunk([10, 244, 3, 2], [10, 244, 2, 2], 64, 100);
    let mut inner = bytes[HEADROOM..HEADROOM + len].to_vec();
    inner[..6].copy_from_slice(&mac.0);
    let udp = u16::try_from(8 + 8 + inner.len()).expect("short");
    // Ethernet, IPv6, UDP without a checksum, VXLAN with VNI 1.
    let mut packet = [[2; 12].as_slice(), &[0x86, 0xdd, 0x60, 0, 0, 0]].concat();
    packet.extend(udp.to_be_bytes());
    packet.extend([17, 64]);
    packet.extend([vtep(3).octets(), vtep(2).octets()].concat());
    packet.extend([0xc0, 0, 0x21, 0x18]);
    packet.extend(udp.to_be_bytes());
    packet.extend([0, 0, 8, 0, 0, 0, 0, 0, 1, 0]);
    packet.extend(inner);
    let mut chunk = vec![0; 2048];
    chunk[HEADROOM..HEADROOM + packet.len()].copy_from_slice(&packet);
    let mut frame = Frame::new(&mut chunk, HEADROOM, packet.len()).expect("inside");
    let (mut state, underlay) = (WorkerState::default(), InterfaceId::UNDERLAY);
    forward(&reader.load(), &mut state, &mut frame, underlay, Tick(0))
}

#[test]
fn each_family_of_the_underlay_has_its_vtep_mac() {
    let wrong = Verdict::Drop(DropReason::WrongVtepMac);
    assert_eq!(verdict_over_ipv6(vtep_mac6(2)), Verdict::Send(INTERFACE));
    assert_eq!(verdict_over_ipv6(vtep_mac(2)), wrong);
    let over_ipv4 = |mac: MacAddr| verdict_for(|p| p[INNER..INNER + 6].copy_from_slice(&mac.0));
    assert_eq!(over_ipv4(vtep_mac(2)), Verdict::Send(INTERFACE));
    assert_eq!(over_ipv4(vtep_mac6(2)), wrong);
}

#[test]
fn wrong_vni_mac_or_sender_is_dropped() {
    assert_eq!(drop_reason(|p| p[VXLAN + 6] = 9), DropReason::UnknownVni);
    assert_eq!(
        drop_reason(|p| put16(p, UDP + 2, 4789)),
        DropReason::UnknownVni
    );
    assert_eq!(drop_reason(|p| p[INNER] ^= 2), DropReason::WrongVtepMac);
    // An outer source that is not a node, then an inner source that no node owns.
    let outsider = drop_reason(|p| {
        p[OUTER_IP + 15] = 9;
        sum_ip(p, OUTER_IP);
    });
    assert_eq!(outsider, DropReason::UnknownVtep);
    let nobody = drop_reason(|p| {
        p[INNER_IP + 14] = 9;
        sum_ip(p, INNER_IP);
    });
    assert_eq!(nobody, DropReason::UnknownVtep);
}

#[test]
fn invalid_inner_frames_are_dropped() {
    let kind = |value: u16| drop_reason(move |p| put16(p, INNER + 12, value));
    assert_eq!(kind(0x8100), DropReason::VlanTagged);
    let priority = drop_reason(|p| {
        p.splice(INNER + 12..INNER + 12, [0x81, 0, 0, 0]);
        let (ip, udp) = (
            u16::try_from(p.len() - OUTER_IP),
            u16::try_from(p.len() - UDP),
        );
        put16(p, OUTER_IP + 2, ip.expect("short"));
        put16(p, UDP + 4, udp.expect("short"));
        sum_ip(p, OUTER_IP);
    });
    assert_eq!(priority, DropReason::VlanTagged, "of VID 0, too");
    assert_eq!(kind(0x88a8), DropReason::VlanTagged);
    assert_eq!(kind(0x0806), DropReason::NotIp);
    assert_eq!(
        kind(0x86dd),
        DropReason::Malformed,
        "IPv4 that says it is IPv6"
    );
    let length = |length: u16| {
        drop_reason(move |p| {
            put16(p, INNER_IP + 2, length);
            sum_ip(p, INNER_IP);
        })
    };
    assert_eq!(length(19), DropReason::Malformed, "shorter than its header");
    assert_eq!(
        length(2000),
        DropReason::Malformed,
        "longer than the packet"
    );
    assert_eq!(
        drop_reason(|p| p[INNER_IP + 10] ^= 1),
        DropReason::Malformed
    );
    let many = drop_reason(|p| {
        p[INNER_IP + 16] = 224;
        sum_ip(p, INNER_IP);
    });
    assert_eq!(many, DropReason::Multicast);
}

/// A sender that offloads the inner checksum computes the outer checksum as if the inner checksum
/// were already complete. The receiving node must accept such a packet.
#[test]
fn outer_checksum_over_a_partial_inner_one_is_accepted() {
    let (mut bytes, len) = chunk([10, 244, 1, 2], [10, 244, 2, 2], 64, 100);
    let complete = verdict_for(|p| {
        sum_udp(p, true);
        // Replace the inner UDP checksum with its pseudo-header sum.
        let pseudo = checksum::pseudo_header(
            [10, 244, 1, 2].into(),
            [10, 244, 2, 2].into(),
            17,
            p.len() - INNER_IP - 20,
        );
        put16(p, INNER_IP + 26, checksum::fold(pseudo));
        bytes = p.clone();
    });
    assert_eq!(complete, Verdict::Send(INTERFACE));
    assert!(bytes.len() > len);
    let wrong = drop_reason(|p| {
        *p = bytes.clone();
        p[UDP + 6] ^= 1;
    });
    assert_eq!(wrong, DropReason::BadOuterChecksum);
}
