//! Reads and writes single conntrack entries (`linux/netfilter/nfnetlink_conntrack.h`).

use std::io;

use netlink_packet_netfilter::conntrack::ConntrackAttribute::{
    CtaMark, CtaProtoInfo, CtaStatus, CtaTimeout, CtaTupleOrig, CtaTupleReply,
};
use netlink_packet_netfilter::conntrack::{
    ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};

use crate::bpf::flow_entry::FlowTuple;
use crate::netlink::{NETFILTER_HEADER_LEN, Netlink, parse_each};

const TCP_ESTABLISHED: u8 = 3;

/// An entry without DNAT.
pub(super) struct Tracked {
    /// The originator's port, before and after SNAT.
    pub(super) source_ports: [u16; 2],
    /// Whether the policy rules have marked the originator as the server.
    pub(super) is_reversed: bool,
}

pub(super) struct Conntrack(Netlink);

impl Conntrack {
    pub(super) fn open() -> io::Result<Self> {
        Netlink::open(libc::NETLINK_NETFILTER).map(Self)
    }

    /// Returns the entry that has `flow` in either direction, unless it has DNAT.
    pub(super) fn get(&mut self, flow: &FlowTuple) -> Option<Tracked> {
        let get = ConntrackMessage::Get(vec![CtaTupleOrig(tuple(flow))]);
        let reply = self.0.get(request(flow, get)).ok()?;
        let (mut before_snat, mut after_snat, mut is_reversed) = (None, None, false);
        for attribute in parse_each(reply.get(NETFILTER_HEADER_LEN..)?) {
            match attribute {
                CtaStatus(status) if status.contains(Status::DstNat) => return None,
                CtaTupleOrig(it) => before_snat = ports(&it).0,
                CtaTupleReply(it) => after_snat = ports(&it).1,
                CtaMark(mark) => is_reversed = mark >> 31 == 1,
                _ => {}
            }
        }
        Some(Tracked {
            source_ports: [before_snat?, after_snat?],
            is_reversed,
        })
    }

    /// Deletes an entry, if there is one.
    pub(super) fn delete(&mut self, flow: &FlowTuple) {
        let delete = ConntrackMessage::Delete(vec![CtaTupleOrig(tuple(flow))]);
        let _ = self.0.send(request(flow, delete));
    }

    /// Creates an established entry, unless a DNATed flow has its reply tuple.
    pub(super) fn insert(&mut self, flow: &FlowTuple, seconds: u32) -> io::Result<()> {
        let state = ProtoInfo::TCP(vec![ProtoInfoTCP::State(TCP_ESTABLISHED)]);
        let entry = ConntrackMessage::New(vec![
            CtaTupleOrig(tuple(flow)),
            CtaTupleReply(tuple(&flow.reversed())),
            CtaStatus(Status::SeenReply | Status::Confirmed),
            CtaTimeout(seconds),
            CtaProtoInfo(vec![state]),
        ]);
        match self.0.create(request(flow, entry)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }
}

fn request(flow: &FlowTuple, message: ConntrackMessage) -> NetfilterMessage {
    let family = if flow.ends().0.is_ipv4() {
        NetfilterProtoFamily::IPv4
    } else {
        NetfilterProtoFamily::IPv6
    };
    NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), message)
}

fn tuple(flow: &FlowTuple) -> Vec<Tuple> {
    let (from, to) = flow.ends();
    vec![
        Tuple::Ip(vec![
            IPTuple::SourceAddress(from.ip()),
            IPTuple::DestinationAddress(to.ip()),
        ]),
        Tuple::Proto(vec![
            ProtoTuple::Protocol(flow.protocol.into()),
            ProtoTuple::SourcePort(from.port()),
            ProtoTuple::DestinationPort(to.port()),
        ]),
    ]
}

/// Returns a tuple's source port and destination port.
fn ports(tuple: &[Tuple]) -> (Option<u16>, Option<u16>) {
    let (mut source, mut destination) = (None, None);
    for part in tuple {
        let Tuple::Proto(fields) = part else { continue };
        for field in fields {
            match *field {
                ProtoTuple::SourcePort(port) => source = Some(port),
                ProtoTuple::DestinationPort(port) => destination = Some(port),
                _ => {}
            }
        }
    }
    (source, destination)
}
