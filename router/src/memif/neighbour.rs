//! Answers a client's ARP requests (RFC 826) and neighbour solicitations (RFC 4861). The link has
//! no other neighbour than the gateway, so each address but the pod's own has its MAC.

use std::net::{IpAddr, Ipv6Addr};

use viaduct_encap::checksum;

use super::endpoint::MemifEndpoint;
use crate::frame::Frame;

/// The EtherType, and the fixed part of a request for an IPv4 address.
const ARP_REQUEST: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Router, solicited and override.
const ADVERTISEMENT_FLAGS: u8 = 0xe0;

/// Turns a request into its reply. Returns `None` and leaves any other frame unchanged.
pub(crate) fn answer_neighbour_request(frame: &mut Frame<'_>, pod: &MemifEndpoint) -> Option<()> {
    let (len, mac) = (frame.len(), pod.gateway_mac.0);
    let is_ndp = is_ndp(frame.packet(), SOLICITATION);
    let bytes = frame.packet_and_tailroom().first_chunk_mut::<86>()?;
    // A reply to duplicate address detection, or to an announcement, would report a conflict.
    let needs_reply = |sender: IpAddr, target: IpAddr| {
        (!sender.is_unspecified() && sender != target && !pod.addresses.contains(&target))
            .then_some(())
    };
    let reply_len = if len >= 42 && bytes[12..22] == ARP_REQUEST {
        let target: [u8; 4] = *bytes[38..].first_chunk()?;
        needs_reply((*bytes[28..].first_chunk::<4>()?).into(), target.into())?;
        bytes[21] = 2;
        bytes.copy_within(22..32, 32);
        bytes[22..28].copy_from_slice(&mac);
        bytes[28..32].copy_from_slice(&target);
        42
    } else if is_ndp {
        let address = |at: usize| Some(Ipv6Addr::from(*bytes[at..].first_chunk::<16>()?).into());
        let (sender, target) = (address(22)?, address(62)?);
        needs_reply(sender, target)?;
        let sum = checksum::fold(checksum::pseudo_header(target, sender, ICMPV6, 32)).to_be_bytes();
        bytes[18..20].copy_from_slice(&[0, 32]);
        bytes.copy_within(22..38, 38);
        bytes.copy_within(62..78, 22);
        bytes[54..62].copy_from_slice(&[
            ADVERTISEMENT,
            0,
            sum[0],
            sum[1],
            ADVERTISEMENT_FLAGS,
            0,
            0,
            0,
        ]);
        // The target link-layer address option.
        bytes[78..80].copy_from_slice(&[2, 1]);
        bytes[80..].copy_from_slice(&mac);
        checksum::finish(&mut bytes[54..], 2);
        86
    } else {
        return None;
    };
    bytes[..12].copy_from_slice([pod.mac.0, mac].as_flattened());
    frame.set_bounds(frame.start(), reply_len).map(drop)
}

/// Returns whether a worker's frame is such a reply. No forwarded frame looks like one.
pub(super) fn is_reply(frame: &[u8]) -> bool {
    frame.get(12..14) == Some(&ARP_REQUEST[..2]) || is_ndp(frame, ADVERTISEMENT)
}

fn is_ndp(frame: &[u8], kind: u8) -> bool {
    let fields = frame
        .first_chunk::<78>()
        .map(|it| [12, 13, 20, 21, 54].map(|at| it[at]));
    fields == Some([0x86, 0xdd, ICMPV6, 255, kind])
}
