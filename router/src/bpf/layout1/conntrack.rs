//! Reads and writes single conntrack entries (`linux/netfilter/nfnetlink_conntrack.h`).

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Socket, Type};

use crate::bpf::flow_entry::FlowTuple;
use crate::rtnetlink::{ACKED, GET, NEW, RawNetlinkRequest, attribute};

const CT_NEW: u16 = 1 << 8;
const CT_GET: u16 = CT_NEW | 1;
const CT_DELETE: u16 = CT_NEW | 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_MARK: u16 = 8;
const SEEN_REPLY_AND_CONFIRMED: u32 = 2 | 8;
const DST_NAT: u32 = 1 << 5;
const TCP_ESTABLISHED: u8 = 3;

/// An entry without DNAT.
pub(super) struct Tracked {
    /// The originator's port, before and after SNAT.
    pub(super) source_ports: [u16; 2],
    /// Whether the policy rules have marked the originator as the server.
    pub(super) is_reversed: bool,
}

pub(super) struct Conntrack(Socket);

impl Conntrack {
    pub(super) fn open() -> io::Result<Self> {
        let netfilter = Some(libc::NETLINK_NETFILTER.into());
        Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, netfilter).map(Self)
    }

    /// Returns the entry that has `flow` in either direction, unless it has DNAT.
    pub(super) fn get(&mut self, flow: &FlowTuple) -> Option<Tracked> {
        let reply = request(CT_GET, GET, flow).query(&mut self.0).ok()?;
        let field = |kind| attribute(reply.get(4..)?, kind);
        let word = |kind| Some(u32::from_be_bytes(*field(kind)?.first_chunk()?));
        let port = |tuple, kind| {
            let port = attribute(attribute(field(tuple)?, 2)?, kind)?;
            Some(u16::from_be_bytes(*port.first_chunk()?))
        };
        (word(CTA_STATUS)? & DST_NAT == 0).then_some(Tracked {
            source_ports: [port(CTA_TUPLE_ORIG, 2)?, port(CTA_TUPLE_REPLY, 3)?],
            is_reversed: word(CTA_MARK).is_some_and(|it| it >> 31 == 1),
        })
    }

    /// Deletes an entry, if there is one.
    pub(super) fn delete(&mut self, flow: &FlowTuple) {
        let _ = request(CT_DELETE, ACKED, flow).send(&mut self.0);
    }

    /// Creates an established entry, unless a DNATed flow has its reply tuple.
    pub(super) fn insert(&mut self, flow: &FlowTuple, seconds: u32) -> io::Result<()> {
        let state = |it: RawNetlinkRequest| it.attribute(1, &[TCP_ESTABLISHED]);
        let created = request(CT_NEW, NEW, flow)
            .nest(CTA_TUPLE_REPLY, |it| encode_tuple(it, &flow.reversed()))
            .attribute(CTA_STATUS, &SEEN_REPLY_AND_CONFIRMED.to_be_bytes())
            .attribute(CTA_TIMEOUT, &seconds.to_be_bytes())
            .nest(CTA_PROTOINFO, |it| it.nest(1, state))
            .send(&mut self.0);
        match created {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }
}

fn request(kind: u16, flags: u16, flow: &FlowTuple) -> RawNetlinkRequest {
    let family = if flow.ends().0.is_ipv4() { 2 } else { 10 };
    RawNetlinkRequest::new(kind, flags, &[family, 0, 0, 0])
        .nest(CTA_TUPLE_ORIG, |it| encode_tuple(it, flow))
}

fn encode_tuple(request: RawNetlinkRequest, tuple: &FlowTuple) -> RawNetlinkRequest {
    let (from, to) = tuple.ends();
    let address = |request: RawNetlinkRequest, kind, end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => request.attribute(kind, &ip.octets()),
        IpAddr::V6(ip) => request.attribute(kind + 2, &ip.octets()),
    };
    let request = request.nest(1, |it| address(address(it, 1, from), 2, to));
    request.nest(2, |it| {
        it.attribute(1, &[tuple.protocol])
            .attribute(2, &from.port().to_be_bytes())
            .attribute(3, &to.port().to_be_bytes())
    })
}
