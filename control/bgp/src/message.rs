//! Message framing, and every message but the UPDATEs that this node sends.
//!
//! A received UPDATE is discarded after a check of its lengths. A full table therefore allocates
//! nothing, and an attribute from a distant AS cannot reset the session (RFC 7606).

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::capabilities::{
    BgpCapability, FourOctetAsCapability, GracefulRestartAddressFamily, GracefulRestartCapability,
    MultiProtocolExtensionsCapability,
};
use netgauze_bgp_pkt::open::{BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_bgp_pkt::wire::deserializer::BgpParsingContext;
use netgauze_bgp_pkt::wire::deserializer::open::BgpOpenMessageParsingError as OpenError;
use netgauze_iana::address_family::AddressType;
use netgauze_parse_utils::WritablePdu;
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::ParseFromWithOneInput;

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
    families: Vec<AddressType>,
}

impl Open {
    /// Returns whether the peer accepts routes in the family of `address`. A peer without the
    /// multiprotocol capability accepts IPv4.
    pub(crate) fn accepts(&self, address: IpAddr) -> bool {
        self.families.contains(&family(address)) || (self.families.is_empty() && address.is_ipv4())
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
        (UPDATE, _) if skip_field(body).and_then(skip_field).is_some() => Message::Update,
        (UPDATE, _) => return Err(malformed(error::MALFORMED_UPDATE, &[], "truncated UPDATE")),
        (NOTIFICATION, &[code, subcode, ..]) => Message::Notification([code, subcode]),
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

/// Skips a field that starts with its length in two octets.
fn skip_field(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.get(usize::from(u16::from_be_bytes(*length))..)
}

fn parse_open(body: &[u8]) -> Result<Open, SessionError> {
    // Lenient, because a capability that the codec does not know must be ignored (RFC 5492).
    let mut context = BgpParsingContext::new(
        true,
        HashMap::new(),
        HashMap::new(),
        false,
        false,
        false,
        false,
    );
    let open = BgpOpenMessage::parse(&mut SliceReader::new(body), &mut context).map_err(|why| {
        let (code, data): (_, &[u8]) = match why {
            OpenError::UnsupportedVersionNumber { .. } => (error::BAD_VERSION, &[0, 4]),
            OpenError::UnacceptableHoldTime { .. } => (error::BAD_HOLD_TIME, &[]),
            OpenError::InvalidBgpId { .. } => (error::BAD_IDENTIFIER, &[]),
            _ => (error::MALFORMED_OPEN, &[]),
        };
        malformed(code, data, &format!("OPEN: {why}"))
    })?;
    let mut parsed = Open {
        asn: open.my_asn4(),
        identifier: open.bgp_id(),
        hold_time: open.hold_time(),
        four_octet_as: false,
        graceful_restart: false,
        families: Vec::new(),
    };
    for capability in open.capabilities() {
        match capability {
            BgpCapability::FourOctetAs(_) => parsed.four_octet_as = true,
            BgpCapability::GracefulRestartCapability(_) => parsed.graceful_restart = true,
            BgpCapability::MultiProtocolExtensions(it) => parsed.families.push(it.address_type()),
            _ => {}
        }
    }
    Ok(parsed)
}

pub(crate) fn write(message: &BgpMessage, output: &mut Vec<u8>) {
    message.write(output).expect("a Vec accepts any message");
}

/// Writes this node's OPEN. `restarted` is the Restart State bit. The Forwarding State bit is
/// always set, because the kernel forwards without the agent.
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
        let capability = GracefulRestartCapability::new(restarted, false, time, preserved);
        all.push(BgpCapability::GracefulRestartCapability(capability));
    }
    let asn = u16::try_from(peer.local_asn).unwrap_or(AS_TRANS);
    let parameters = [BgpOpenMessageParameter::new_capabilities(all)];
    let open = BgpOpenMessage::new(asn, peer.hold_time, peer.identifier(), parameters);
    write(&BgpMessage::Open(open), output);
}

pub(crate) fn write_keepalive(output: &mut Vec<u8>) {
    write(&BgpMessage::KeepAlive, output);
}

/// Writes a NOTIFICATION from its code, subcode and data. The codec lacks the newer codes.
pub(crate) fn write_notification(body: &[u8], output: &mut Vec<u8>) {
    let length = u16::try_from(HEADER_LEN + body.len()).expect("a few octets");
    output.extend([&MARKER[..], &length.to_be_bytes(), &[NOTIFICATION], body].concat());
}
