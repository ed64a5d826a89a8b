//! Message framing, and every message but the UPDATEs that this node sends.
//!
//! A received UPDATE is discarded after a check of its lengths. A full table therefore allocates
//! nothing, and an attribute from a distant AS cannot reset the session (RFC 7606).

use std::net::{IpAddr, Ipv4Addr};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::capabilities::{
    BgpCapability, FourOctetAsCapability, GracefulRestartAddressFamily, GracefulRestartCapability,
    MultiProtocolExtensionsCapability,
};
use netgauze_bgp_pkt::open::{BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_iana::address_family::AddressType;
use netgauze_parse_utils::WritablePdu;

use crate::error::{self, Code, SessionError};
use crate::peer::Peer;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_LEN: usize = 19;
const MAX_LEN: usize = 4096;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;

/// The optional parameter of an OPEN that holds capabilities.
const CAPABILITIES: u8 = 2;
const MULTIPROTOCOL: u8 = 1;
const GRACEFUL_RESTART: u8 = 64;
const FOUR_OCTET_AS: u8 = 65;
/// The N bit of the graceful restart capability.
const GRACEFUL_NOTIFICATION: u8 = 0x40;

/// Stands for a four-octet AS number in a two-octet field (RFC 6793).
pub(crate) const AS_TRANS: u16 = 23456;

/// A received message.
pub(crate) enum Message {
    Open(Open),
    Update,
    Notification(Code),
    Keepalive,
    RouteRefresh,
}

/// The peer's OPEN.
pub(crate) struct Open {
    pub(crate) asn: u32,
    pub(crate) identifier: Ipv4Addr,
    pub(crate) hold_time: u16,
    pub(crate) four_octet_as: bool,
    pub(crate) graceful_restart: bool,
    /// Whether the routes also survive a NOTIFICATION and the hold time (RFC 8538).
    pub(crate) graceful_notification: bool,
    /// The AFI and SAFI of each family.
    families: Vec<(u16, u8)>,
}

impl Open {
    /// Records a capability. An unknown or malformed one is ignored (RFC 5492).
    fn add_capability(&mut self, code: u8, value: &[u8]) {
        match (code, value) {
            (MULTIPROTOCOL, &[high, low, _, safi]) => {
                self.families.push((u16::from_be_bytes([high, low]), safi));
            }
            (GRACEFUL_RESTART, &[flags, _, ..]) => {
                self.graceful_restart = true;
                self.graceful_notification = flags & GRACEFUL_NOTIFICATION != 0;
            }
            (FOUR_OCTET_AS, &[a, b, c, d]) => {
                (self.four_octet_as, self.asn) = (true, u32::from_be_bytes([a, b, c, d]));
            }
            _ => {}
        }
    }

    /// Returns whether the peer accepts routes in the family of `address`. A peer without the
    /// multiprotocol capability accepts IPv4.
    pub(crate) fn accepts(&self, address: IpAddr) -> bool {
        let unicast = (if address.is_ipv4() { 1 } else { 2 }, 1);
        self.families.contains(&unicast) || (self.families.is_empty() && address.is_ipv4())
    }
}

fn family(address: IpAddr) -> AddressType {
    match address {
        IpAddr::V4(_) => AddressType::Ipv4Unicast,
        IpAddr::V6(_) => AddressType::Ipv6Unicast,
    }
}

/// Parses the first message of `input`, and returns it with its length. Returns `None` if it is
/// incomplete.
pub(crate) fn parse(input: &[u8]) -> Result<Option<(Message, usize)>, SessionError> {
    let Some(&[ref marker @ .., high, low, kind]) = input.first_chunk::<HEADER_LEN>() else {
        return Ok(None);
    };
    if *marker != MARKER {
        return Err(malformed(error::NOT_SYNCHRONIZED, &[], "no BGP marker"));
    }
    let length = usize::from(u16::from_be_bytes([high, low]));
    let bad_length = || malformed(error::BAD_LENGTH, &[high, low], &format!("length {length}"));
    if !(HEADER_LEN..=MAX_LEN).contains(&length) {
        return Err(bad_length());
    }
    let Some(body) = input.get(HEADER_LEN..length) else {
        return Ok(None);
    };
    let message = match (kind, body) {
        (OPEN, _) => Message::Open(parse_open(body)?),
        (UPDATE, _) if is_complete_update(body) => Message::Update,
        (UPDATE, _) => return Err(malformed(error::MALFORMED_UPDATE, &[], "truncated UPDATE")),
        // A Hard Reset wraps the actual code.
        (NOTIFICATION, &([6, 9, code, subcode, ..] | [code, subcode, ..])) => {
            Message::Notification([code, subcode])
        }
        (KEEPALIVE, []) => Message::Keepalive,
        (ROUTE_REFRESH, [_, _, _, _, ..]) => Message::RouteRefresh,
        (NOTIFICATION | KEEPALIVE | ROUTE_REFRESH, _) => return Err(bad_length()),
        _ => return Err(malformed(error::BAD_TYPE, &[kind], &format!("type {kind}"))),
    };
    Ok(Some((message, length)))
}

fn malformed(code: Code, data: &[u8], what: &str) -> SessionError {
    SessionError::detected(
        code,
        data,
        format!("the peer sent a malformed message: {what}"),
    )
}

/// Returns whether an UPDATE holds its withdrawn routes and its attributes.
fn is_complete_update(mut body: &[u8]) -> bool {
    (0..2).all(|_| take_field(&mut body, 2).is_some())
}

fn truncated_open() -> SessionError {
    malformed(error::MALFORMED_OPEN, &[], "truncated OPEN")
}

/// Removes a field from `bytes` that starts with its length in `width` octets, and returns it.
fn take_field<'a>(bytes: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let octets = bytes.split_off(..width)?.iter();
    bytes.split_off(..octets.fold(0, |length, it| length * 256 + usize::from(*it)))
}

/// Parses an OPEN. The codec would reject those of RFC 6286 and RFC 9072.
fn parse_open(body: &[u8]) -> Result<Open, SessionError> {
    let (
        &[
            version,
            as_high,
            as_low,
            hold_high,
            hold_low,
            identifier @ ..,
        ],
        rest,
    ) = body.split_first_chunk::<9>().ok_or_else(truncated_open)?;
    let mut open = Open {
        asn: u16::from_be_bytes([as_high, as_low]).into(),
        identifier: identifier.into(),
        hold_time: u16::from_be_bytes([hold_high, hold_low]),
        four_octet_as: false,
        graceful_restart: false,
        graceful_notification: false,
        families: Vec::new(),
    };
    if version != 4 {
        return Err(malformed(error::BAD_VERSION, &[0, 4], "not BGP-4"));
    }
    if matches!(open.hold_time, 1 | 2) {
        return Err(malformed(error::BAD_HOLD_TIME, &[], "hold time below 3 s"));
    }
    if open.identifier.is_unspecified() {
        return Err(malformed(error::BAD_IDENTIFIER, &[], "router ID 0.0.0.0"));
    }
    let (mut rest, width) = match rest {
        [1..=255, 255, extended @ ..] => (extended, 2),
        _ => (rest, 1),
    };
    let mut parameters = take_field(&mut rest, width).ok_or_else(truncated_open)?;
    while let Some(&kind) = parameters.split_off_first() {
        let mut capabilities = take_field(&mut parameters, width).ok_or_else(truncated_open)?;
        if kind != CAPABILITIES {
            let what = format!("OPEN parameter {kind}");
            return Err(malformed(error::UNSUPPORTED_PARAMETER, &[], &what));
        }
        while let Some(&code) = capabilities.split_off_first()
            && let Some(value) = take_field(&mut capabilities, 1)
        {
            open.add_capability(code, value);
        }
    }
    Ok(open)
}

pub(crate) fn write(message: &BgpMessage, output: &mut Vec<u8>) {
    message.write(output).expect("a Vec accepts any message");
}

/// Writes this node's OPEN. `restarted` is the Restart State bit. The Forwarding State and N bits
/// are always set, because the kernel forwards while the agent is stopped or hung.
pub(crate) fn write_open(peer: &Peer, restarted: bool, output: &mut Vec<u8>) {
    let families = || peer.next_hops.iter().map(family);
    let multiprotocol = families().map(MultiProtocolExtensionsCapability::new);
    let mut all: Vec<_> = multiprotocol
        .map(BgpCapability::MultiProtocolExtensions)
        .collect();
    all.push(BgpCapability::RouteRefresh);
    all.push(BgpCapability::FourOctetAs(FourOctetAsCapability::new(
        peer.local_asn,
    )));
    if let Some(time) = peer.restart_time {
        let preserved = families().map(|it| GracefulRestartAddressFamily::new(true, it));
        let preserved: Vec<_> = preserved.collect();
        let capability = GracefulRestartCapability::new(restarted, true, time, preserved);
        all.push(BgpCapability::GracefulRestartCapability(capability));
    }
    let asn = u16::try_from(peer.local_asn).unwrap_or(AS_TRANS);
    let parameters = [BgpOpenMessageParameter::new_capabilities(all)];
    let open = BgpOpenMessage::new(asn, peer.hold_time, peer.identifier(), parameters);
    write(&BgpMessage::Open(open), output);
}

/// Converts the result of [`write_open`] to the format of RFC 9072.
pub(crate) fn extend_open(open: &mut Vec<u8>) {
    const PARAMETERS: usize = HEADER_LEN + 9;
    let length = open[PARAMETERS + 2];
    let lengths = [255, 255, 0, length + 3, CAPABILITIES, 0, length];
    open.splice(PARAMETERS..PARAMETERS + 3, lengths);
    open[MARKER.len() + 1] += 4;
}

pub(crate) fn write_keepalive(output: &mut Vec<u8>) {
    write(&BgpMessage::KeepAlive, output);
}

/// Writes a NOTIFICATION from its code, subcode and data. The codec lacks the newer codes.
pub(crate) fn write_notification(body: &[u8], output: &mut Vec<u8>) {
    let length = u16::try_from(HEADER_LEN + body.len()).expect("a few octets");
    output.extend([&MARKER[..], &length.to_be_bytes(), &[NOTIFICATION], body].concat());
}
