use super::*;
use etherparse::PacketBuilder;
use proptest::prelude::*;

/// Builds a TCP or UDP packet with a valid checksum. Returns the IP packet and the offset of the
/// checksum.
fn inner(v6: bool, tcp: bool, payload: &[u8]) -> (Vec<u8>, usize) {
    let mut out = Vec::new();
    match (v6, tcp) {
        (false, true) => PacketBuilder::ipv4([10, 1, 2, 3], [10, 4, 5, 6], 64)
            .tcp(80, 1025, 7, 999)
            .write(&mut out, payload),
        (false, false) => PacketBuilder::ipv4([10, 1, 2, 3], [10, 4, 5, 6], 64)
            .udp(53, 1025)
            .write(&mut out, payload),
        (true, true) => PacketBuilder::ipv6([1; 16], [7; 16], 64)
            .tcp(80, 1025, 7, 999)
            .write(&mut out, payload),
        (true, false) => PacketBuilder::ipv6([1; 16], [7; 16], 64)
            .udp(53, 1025)
            .write(&mut out, payload),
    }
    .unwrap();
    (out, if v6 { 40 } else { 20 } + if tcp { 16 } else { 6 })
}

fn ethernet(ip: &[u8], tags: u8) -> Vec<u8> {
    let mut frame = vec![2; 12];
    for _ in 0..tags {
        frame.extend([0x81, 0, 0, 7]);
    }
    frame.extend(kind(ip).to_be_bytes());
    frame.extend(ip);
    frame
}

fn kind(ip: &[u8]) -> u16 {
    if ip[0] >> 4 == 6 { 0x86dd } else { 0x0800 }
}

/// Wraps `ip` in the encapsulation numbered `variant`. Returns the outer IP protocol number,
/// whether the encapsulation uses UDP, and the payload.
fn wrapped(variant: u8, ip: &[u8]) -> (u8, bool, Vec<u8>) {
    let with = |header: &[u8], rest: &[u8]| [header, rest].concat();
    let [k0, k1] = kind(ip).to_be_bytes();
    let family = if ip[0] >> 4 == 6 { 41 } else { 4 };
    match variant {
        0 => (17, true, with(&[8, 0, 0, 0, 0, 0, 42, 0], &ethernet(ip, 0))),
        1 => (
            17,
            true,
            with(&[0x88, 0x40, 0, 9, 0, 0, 42, 0], &ethernet(ip, 1)),
        ),
        2 => (
            17,
            true,
            with(
                &[2, 0, 0x65, 0x58, 0, 0, 1, 0, 1, 2, 3, 1, 0, 0, 0, 0],
                &ethernet(ip, 0),
            ),
        ),
        3 => (17, true, with(&[0, 0, k0, k1, 0, 0, 1, 0], ip)),
        4 => (17, true, with(&[0, family, 0, 0], ip)),
        5 => (17, true, ip.to_vec()),
        6 => (47, false, with(&[0, 0, k0, k1], ip)),
        7 => (
            47,
            false,
            with(
                &[0x30, 0, 0x65, 0x58, 0, 0, 0, 1, 0, 0, 0, 2],
                &ethernet(ip, 2),
            ),
        ),
        8 => (
            47,
            false,
            with(&[0, 0, 0x88, 0x47, 0, 1, 0, 64, 0, 1, 1, 64], ip),
        ),
        9 => (
            47,
            false,
            with(
                &[0x10, 0, 0x88, 0xbe, 0, 0, 0, 1, 0x10, 0, 0, 0, 0, 0, 0, 0],
                &ethernet(ip, 0),
            ),
        ),
        10 => (17, true, with(&[0, 0, k0, k1], ip)),
        // MPLS in UDP, GTP-U, and Geneve with the longest options.
        11 => (17, true, with(&[0x12, 0x34, 0x51, 64], ip)),
        12 => (17, true, with(&[0x30, 0xff, 0, 0, 0, 0, 0, 1], ip)),
        13 => {
            let header = with(&[0x3f, 0, 0x65, 0x58, 0, 0, 1, 0], &[0; 252]);
            (17, true, with(&header, &ethernet(ip, 2)))
        }
        _ => (family, false, ip.to_vec()),
    }
}

/// Encapsulates `ip` in an outer IP packet. If `with_sum` is set and the encapsulation uses UDP,
/// the outer UDP header gets a valid checksum.
fn encapsulate(variant: u8, v6: bool, with_sum: bool, ip: &[u8]) -> Vec<u8> {
    let (protocol, udp, mut payload) = wrapped(variant, ip);
    if udp {
        let length = u16::try_from(payload.len() + 8).unwrap().to_be_bytes();
        let header = [&[0xc0, 1, 0x12, 0xb5], &length[..], &[0, 0]].concat();
        payload.splice(..0, header);
    }
    let length = u16::try_from(payload.len()).unwrap();
    let mut out = if v6 {
        let mut header = vec![0x60, 0, 0, 0];
        header.extend(length.to_be_bytes());
        header.extend([protocol, 64]);
        header.extend([3; 32]);
        header
    } else {
        let mut header = vec![0x45, 0];
        header.extend((length + 20).to_be_bytes());
        header.extend([0, 0, 0, 0, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
        let sum = !fold(sum(&header));
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        header
    };
    let at = out.len();
    out.extend(payload);
    if udp && with_sum {
        let packet = IpPacket::parse(&out, kind(&out)).unwrap();
        let pseudo = pseudo_header(packet.src, packet.dst, UDP, out.len() - at);
        let sum = !fold(pseudo + sum(&out[at..]));
        out[at + 6..at + 8].copy_from_slice(&sum.to_be_bytes());
    }
    out
}

fn finish(bytes: &mut [u8]) -> bool {
    finish_all(bytes, &parse(bytes).unwrap())
}

/// Returns the checksum that a sender with offload leaves in a packet.
fn pseudo_sum(ip: &[u8]) -> [u8; 2] {
    let p = parse(ip).unwrap();
    fold(pseudo_header(p.src, p.dst, p.protocol, p.len - p.l4_offset)).to_be_bytes()
}

proptest! {
    #[test]
    fn a_partial_checksum_is_finished_at_whatever_depth(
        ways in prop::collection::vec((0u8..15, any::<bool>(), any::<bool>()), 1..5),
        v6: bool, tcp: bool, payload in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let (packet, field) = inner(v6, tcp, &payload);
        let mut good = packet.clone();
        for (way, v6, sum) in &ways {
            good = encapsulate(*way, *v6, *sum, &good);
        }
        let mut sent = good.clone();
        finish(&mut sent);
        prop_assert_eq!(&sent, &good);
        let at = good.len() - packet.len() + field;
        sent[at..at + 2].copy_from_slice(&pseudo_sum(&packet));
        prop_assert!(finish(&mut sent));
        prop_assert_eq!(sent, good);
    }

    #[test]
    fn any_payload_stays_as_it_is(payload in prop::collection::vec(any::<u8>(), 0..400), v6: bool) {
        let (good, field) = inner(v6, false, &payload);
        let mut sent = good.clone();
        sent[field..field + 2].copy_from_slice(&pseudo_sum(&good));
        prop_assert!(finish_nested(&mut sent));
        prop_assert_eq!(sent, good);
    }
}

/// The VNI takes every value, and with it the outer checksum.
#[test]
fn an_outer_checksum_that_looks_partial_hides_no_inner_one() {
    let (packet, field) = inner(false, false, &[7; 20]);
    let first = encapsulate(0, false, true, &packet);
    let (checksum, vni, at) = (26..28, 32..34, first.len() - packet.len() + field);
    let mut lookalikes = 0;
    for value in 0..=u16::MAX {
        let mut good = first.clone();
        good[vni.clone()].copy_from_slice(&value.to_be_bytes());
        good[checksum.clone()].copy_from_slice(&pseudo_sum(&first));
        crate::checksum::finish(&mut good[20..], udp::CHECKSUM);
        lookalikes += usize::from(good[checksum.clone()] == pseudo_sum(&first));
        let mut sent = good.clone();
        sent[at..at + 2].copy_from_slice(&pseudo_sum(&packet));
        assert!(finish(&mut sent));
        assert_eq!(sent, good, "with VNI {value}");
    }
    assert!(lookalikes > 0);
}

/// An application sends a captured frame over UDP, with or without offload of its own checksum.
#[test]
fn a_captured_packet_keeps_its_partial_checksum() {
    let (mut packet, field) = inner(false, true, &[7; 40]);
    let partial = pseudo_sum(&packet);
    packet[field..field + 2].copy_from_slice(&partial);
    let good = encapsulate(0, false, true, &packet);
    let mut sent = good.clone();
    assert!(!finish(&mut sent));
    assert_eq!(sent, good);
    sent[26..28].copy_from_slice(&pseudo_sum(&good));
    assert!(finish(&mut sent));
    assert_eq!(sent, good);
}

#[test]
fn ordinary_payloads_carry_nothing() {
    let rtp = [&[0x80, 0, 0x12, 0x34, 0, 0, 0, 9][..], &[0xd5; 164]].concat();
    for payload in [&rtp[..], &[0x45; 64], &[], &[0; 7], &[0; 1400], &[0xff; 64]] {
        assert!(!may_encapsulate(payload), "{payload:?}");
    }
}
