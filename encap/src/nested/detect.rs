//! Detects encapsulations, and finds the offset of the inner packet.

use crate::ethernet;
use crate::ip::{IpPacket, UDP};
use crate::layout::{ipv6, udp};

/// The maximum number of stacked VLAN tags or MPLS labels that are parsed.
const MAX_TAGS: usize = 8;

/// The IANA protocol numbers of the tunnel protocols that run directly over IP.
pub(super) const IPIP: u8 = 4;
pub(super) const SIX_IN_FOUR: u8 = 41;
pub(super) const GRE: u8 = 47;
pub(super) const MPLS_IN_IP: u8 = 137;

/// `EtherType`s of encapsulated payloads.
const TRANSPARENT_ETHERNET: u16 = 0x6558;
const ERSPAN: u16 = 0x88be;
const ERSPAN_3: u16 = 0x22eb;
const MPLS: u16 = 0x8847;

/// The payload of an encapsulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InnerPayload {
    /// An IP packet, with its byte offset and its `EtherType`.
    Ip(usize, u16),
    /// A non-IP payload, such as ARP.
    Other,
}

impl InnerPayload {
    fn offset_by(self, bytes: usize) -> Self {
        match self {
            Self::Ip(at, kind) => Self::Ip(at.saturating_add(bytes), kind),
            Self::Other => Self::Other,
        }
    }
}

/// Locates the inner packet in an IP payload. Returns `None` if the payload is not a known
/// encapsulation.
pub(super) fn detect_inner(protocol: u8, l4: &[u8]) -> Option<InnerPayload> {
    match protocol {
        IPIP => Some(InnerPayload::Ip(0, ethernet::IPV4)),
        SIX_IN_FOUR => Some(InnerPayload::Ip(0, ethernet::IPV6)),
        MPLS_IN_IP => mpls(l4),
        GRE => gre(l4),
        UDP => {
            let payload = l4.get(udp::HEADER_LEN..)?;
            Some(detect_in_udp(payload)?.offset_by(udp::HEADER_LEN))
        }
        _ => None,
    }
}

/// Detects an encapsulation in a UDP payload. Tunnels can use any port, so detection checks each
/// format's reserved bits and type fields. If several formats match, a format that yields a valid
/// inner IP header is preferred.
///
/// A false match has no effect unless the inner checksum also equals the pseudo-header sum.
pub(super) fn detect_in_udp(payload: &[u8]) -> Option<InnerPayload> {
    if !has_known_start(payload) {
        return None;
    }
    let is_valid = |carried: &InnerPayload| match *carried {
        InnerPayload::Ip(at, kind) => payload
            .get(at..)
            .is_some_and(|rest| IpPacket::parse(rest, kind).is_ok()),
        InnerPayload::Other => true,
    };
    let (geneve, vxlan) = (geneve(payload), vxlan(payload));
    geneve
        .filter(is_valid)
        .or_else(|| vxlan.filter(is_valid))
        .or_else(|| exactly_ip(payload, 0))
        .or_else(|| gue(payload))
        .or_else(|| require_exact_length(payload, gre(payload)?))
        .or(geneve)
        .or(vxlan)
}

/// Returns whether the first eight bytes of a UDP payload could be the start of a tunnel header or
/// an encapsulated packet. This cheap test runs before the full checks of [`detect_in_udp`].
#[inline]
pub(super) fn has_known_start(payload: &[u8]) -> bool {
    // A shorter payload has no room for a header and a packet.
    let Some(&[first, second, t0, t1, l0, l1, _, last]) = payload.first_chunk() else {
        return false;
    };
    let third = u16::from_be_bytes([t0, t1]);
    match first >> 4 {
        // A bare IP packet, whose length must equal that of the payload.
        4 => usize::from(third) == payload.len(),
        6 => {
            let length = usize::from(u16::from_be_bytes([l0, l1]));
            length.saturating_add(ipv6::HEADER_LEN) == payload.len()
        }
        0..4 | 8..12 => {
            let reserved = second & 0x3f != 0;
            let geneve_or_gre = !reserved && is_known_type(third);
            let gue = third == 0 && matches!(second, IPIP | SIX_IN_FOUR | GRE);
            let vxlan = matches!(first, 0x08 | 0x0c | 0x88) && last == 0;
            geneve_or_gre || gue || vxlan
        }
        _ => false,
    }
}

/// Returns whether [`gre`] or [`by_ether_type`] handles this `EtherType`.
fn is_known_type(ether_type: u16) -> bool {
    matches!(
        ether_type,
        ethernet::IPV4 | ethernet::IPV6 | TRANSPARENT_ETHERNET | MPLS | ERSPAN | ERSPAN_3
    )
}

/// Locates the inner packet in a payload of type `ether_type` that starts at `bytes[at]`.
fn by_ether_type(ether_type: u16, bytes: &[u8], at: usize) -> Option<InnerPayload> {
    let rest = bytes.get(at..)?;
    match ether_type {
        ethernet::IPV4 | ethernet::IPV6 => Some(InnerPayload::Ip(at, ether_type)),
        TRANSPARENT_ETHERNET => Some(in_ethernet(rest)?.offset_by(at)),
        MPLS => Some(mpls(rest)?.offset_by(at)),
        _ => None,
    }
}

fn word(bytes: &[u8], at: usize) -> Option<u16> {
    let word = bytes.get(at..)?.first_chunk::<2>()?;
    Some(u16::from_be_bytes(*word))
}

fn in_ethernet(frame: &[u8]) -> Option<InnerPayload> {
    let mut at = ethernet::HEADER_LEN;
    let mut kind = word(frame, 12)?;
    for _ in 0..MAX_TAGS {
        if !matches!(kind, ethernet::VLAN | ethernet::QINQ) {
            break;
        }
        kind = word(frame, at.saturating_add(2))?;
        at = at.saturating_add(4);
    }
    Some(by_ether_type(kind, frame, at).unwrap_or(InnerPayload::Other))
}

/// Locates the inner packet behind an MPLS label stack, by skipping labels up to the
/// bottom-of-stack bit (RFC 3032, section 2.1). An inner IP packet is recognized by its version
/// field.
fn mpls(bytes: &[u8]) -> Option<InnerPayload> {
    let (labels, _) = bytes.as_chunks::<4>();
    let last = labels
        .iter()
        .take(MAX_TAGS)
        .position(|[_, _, bottom, _]| bottom & 1 == 1)?;
    let at = last.saturating_add(1).saturating_mul(4);
    Some(match bytes.get(at)? >> 4 {
        4 => InnerPayload::Ip(at, ethernet::IPV4),
        6 => InnerPayload::Ip(at, ethernet::IPV6),
        _ => InnerPayload::Other,
    })
}

/// Parses a GRE header (RFC 2784 and 2890), including ERSPAN as Linux implements it
/// (`include/net/erspan.h`).
pub(super) fn gre(bytes: &[u8]) -> Option<InnerPayload> {
    let &[flags, version, k0, k1] = bytes.first_chunk()?;
    if flags & 0x4f != 0 || version != 0 {
        return None;
    }
    let optional = (flags & 0xb0).count_ones().saturating_mul(4);
    let at = usize::try_from(optional).ok()?.saturating_add(4);
    match u16::from_be_bytes([k0, k1]) {
        ERSPAN => {
            let at = at.saturating_add(if flags & 0x10 == 0 { 0 } else { 8 });
            by_ether_type(TRANSPARENT_ETHERNET, bytes, at)
        }
        ERSPAN_3 => {
            let more = *bytes.get(at.saturating_add(11))? & 1;
            let at = at.saturating_add(if more == 0 { 12 } else { 20 });
            by_ether_type(TRANSPARENT_ETHERNET, bytes, at)
        }
        kind => by_ether_type(kind, bytes, at),
    }
}

/// Parses a Geneve header (RFC 8926, section 3.4). The version must be 0, and all reserved bits
/// must be clear.
pub(super) fn geneve(payload: &[u8]) -> Option<InnerPayload> {
    let &[first, second, k0, k1, _, _, _, reserved] = payload.first_chunk()?;
    if first >> 6 != 0 || second & 0x3f != 0 || reserved != 0 {
        return None;
    }
    let options = usize::from(first & 0x3f).saturating_mul(4);
    by_ether_type(
        u16::from_be_bytes([k0, k1]),
        payload,
        options.saturating_add(8),
    )
}

/// Parses a VXLAN header (RFC 7348, section 5), including GBP (draft-smith-vxlan-group-policy) and
/// GPE (draft-ietf-nvo3-vxlan-gpe). Rejects packets that use remote checksum offload, because their
/// inner checksum must stay partial.
pub(super) fn vxlan(payload: &[u8]) -> Option<InnerPayload> {
    const IPV4: u8 = 1;
    const IPV6: u8 = 2;
    const ETHERNET: u8 = 3;
    let &[flags, policy, _, next, _, _, _, reserved] = payload.first_chunk()?;
    if reserved != 0 {
        return None;
    }
    let kind = match (flags, policy, next) {
        (0x08, 0, 0) | (0x0c, 0, ETHERNET) | (0x88, 0 | 0x08 | 0x40 | 0x48, _) => {
            TRANSPARENT_ETHERNET
        }
        (0x0c, 0, IPV4) => ethernet::IPV4,
        (0x0c, 0, IPV6) => ethernet::IPV6,
        _ => return None,
    };
    by_ether_type(kind, payload, 8)
}

/// Parses the GUE header of a data message without flags (draft-ietf-intarea-gue, section 3).
pub(super) fn gue(payload: &[u8]) -> Option<InnerPayload> {
    let &[first, protocol, 0, 0] = payload.first_chunk()? else {
        return None;
    };
    if first & 0xe0 != 0 {
        return None;
    }
    let at = usize::from(first & 0x1f)
        .saturating_mul(4)
        .saturating_add(4);
    match protocol {
        IPIP | SIX_IN_FOUR => exactly_ip(payload, at),
        GRE => require_exact_length(payload, gre(payload.get(at..)?)?.offset_by(at)),
        _ => None,
    }
}

/// Checks whether the bytes of `payload` from offset `at` to the end are exactly one valid IP
/// packet. Foo-over-UDP (FOU) has no header of its own, so this check is the only way to detect
/// FOU.
pub(super) fn exactly_ip(payload: &[u8], at: usize) -> Option<InnerPayload> {
    let kind = match payload.get(at)? >> 4 {
        4 => ethernet::IPV4,
        6 => ethernet::IPV6,
        _ => return None,
    };
    require_exact_length(payload, InnerPayload::Ip(at, kind))
}

pub(super) fn require_exact_length(payload: &[u8], carried: InnerPayload) -> Option<InnerPayload> {
    let InnerPayload::Ip(at, kind) = carried else {
        return None;
    };
    let rest = payload.get(at..)?;
    let packet = IpPacket::parse(rest, kind).ok()?;
    (packet.len == rest.len()).then_some(carried)
}
