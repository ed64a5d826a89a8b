//! The ARP and NDP frames that the announcer of load-balancer IPs receives.

use viaduct_encap::checksum::{fold, sum};

use crate::included::packets::{Mac, build_reply, parse_frame, stop_notice};

const OWN: Mac = [2, 0, 0, 0, 0, 1];
/// The offset of the payload in an IPv6 frame without VLAN tags.
const IPV6_PAYLOAD: usize = 54;

fn is_ipv6(frame: &[u8]) -> bool {
    frame.len() >= IPV6_PAYLOAD + 4 && frame[12..14] == [0x86, 0xdd]
}

/// Checks a frame as it is, and again with a correct IPv6 length and ICMPv6 checksum, which the
/// fuzzer would rarely find.
pub(crate) fn check(data: &[u8]) -> bool {
    let accepted = check_frame(data);
    if is_ipv6(data)
        && let Ok(length) = u16::try_from(data.len() - IPV6_PAYLOAD)
    {
        let [high, low] = length.to_be_bytes();
        let mut frame = data.to_vec();
        frame[18..20].copy_from_slice(&[high, low]);
        frame[IPV6_PAYLOAD + 2..][..2].fill(0);
        // The pseudo-header has the length, the protocol and both addresses (RFC 8200 section 8.1).
        let summed = [&[high, low, 0, 58][..], &frame[22..]].concat();
        let checksum = !fold(sum(&summed));
        frame[IPV6_PAYLOAD + 2..][..2].copy_from_slice(&checksum.to_be_bytes());
        return check_frame(&frame) || accepted;
    }
    accepted
}

/// Asserts that an accepted message has a unicast sender and was not routed. Also asserts that a
/// reply claims the requested IP, and is not itself a request.
fn check_frame(frame: &[u8]) -> bool {
    let Some(message) = parse_frame(frame) else {
        return false;
    };
    assert_eq!(message.sender_mac[0] & 1, 0, "a multicast sender");
    assert!(!is_ipv6(frame) || frame[21] == 255, "the hop limit");
    assert!(
        !message.is_stopping || frame[0] & 1 == 1,
        "a unicast notice"
    );
    // An ARP message from 0.0.0.0 claims nothing.
    if let Some(ip) = message.requested_ip.filter(|it| !it.is_unspecified()) {
        let reply = parse_frame(&build_reply(&message, ip, OWN)).expect("a valid reply");
        assert_eq!((reply.sender_mac, reply.claimed_ip), (OWN, Some(ip)));
        assert_eq!((reply.requested_ip, reply.is_stopping), (None, false));
    }
    if let Some(ip) = message.claimed_ip {
        let notice = parse_frame(&stop_notice(ip, OWN, true)).expect("a valid notice");
        assert!(notice.hands_over);
        assert_eq!((notice.claimed_ip, notice.is_stopping), (Some(ip), true));
    }
    true
}
