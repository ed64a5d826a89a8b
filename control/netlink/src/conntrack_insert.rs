//! Creates conntrack entries for TCP connections that were opened without netfilter.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, ProtoInfo, ProtoInfoTCP, Status,
};
use rtnetlink::packet_core::{DefaultNla, Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use viaduct_ir::Protocol;

use crate::conntrack::{exchange, family_of, is_missing_entry};
use crate::conntrack_nat::{ESTABLISHED, liberal_flags, tuple};

/// Attributes of `linux/netfilter/nfnetlink_conntrack.h`.
const CTA_NAT_SRC: u16 = 6;
const CTA_NAT_DST: u16 = 13;
const CTA_NAT_V4_MINIP: u16 = 1;
const CTA_NAT_PROTO: u16 = 3;
const CTA_NAT_V6_MINIP: u16 = 4;
const CTA_PROTONAT_PORT_MIN: u16 = 1;

/// How far a TCP connection has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpPhase {
    /// The handshake is incomplete.
    Opening,
    /// No end has sent a FIN.
    Established,
    /// One end has sent a FIN.
    HalfClosed,
    /// Both ends have sent a FIN.
    Closing,
}

impl TcpPhase {
    /// Returns conntrack's `enum tcp_conntrack` state, and the seconds for which the entry waits
    /// for its first packet. Later packets set the kernel's own timeouts.
    const fn state_and_timeout(self) -> (u8, u32) {
        match self {
            // Unlike SYN_SENT and SYN_RECV, this state accepts whichever packet comes next.
            Self::Opening => (ESTABLISHED, 120),
            // The idle timeouts that kube-proxy sets.
            Self::Established => (ESTABLISHED, 86_400),
            Self::HalfClosed => (5, 3600),
            Self::Closing => (6, 30),
        }
    }
}

/// Inserts a connection with DNAT and SNAT into the conntrack table of the thread's network
/// namespace. `original` is the client and the frontend, and `translated` the source after SNAT and
/// the backend.
///
/// # Errors
///
/// If the netlink request fails. The kind is `AlreadyExists` if another entry has either tuple.
pub async fn insert_nat_connection(
    (client, frontend): (SocketAddr, SocketAddr),
    (source, backend): (SocketAddr, SocketAddr),
    phase: TcpPhase,
) -> io::Result<()> {
    let (state, timeout) = phase.state_and_timeout();
    let mut tcp = liberal_flags()?;
    tcp.push(ProtoInfoTCP::State(state));
    let mut status = Status::Confirmed | Status::SeenReply;
    // A full table evicts only entries that are not assured.
    status.set(Status::Assured, phase != TcpPhase::Opening);
    let entry = ConntrackMessage::New(vec![
        ConntrackAttribute::CtaTupleOrig(tuple(Protocol::Tcp, client, frontend)),
        // The NAT attributes rewrite this tuple.
        ConntrackAttribute::CtaTupleReply(tuple(Protocol::Tcp, frontend, client)),
        nat_attribute(CTA_NAT_DST, backend),
        nat_attribute(CTA_NAT_SRC, source),
        ConntrackAttribute::CtaStatus(status),
        ConntrackAttribute::CtaTimeout(timeout),
        ConntrackAttribute::CtaProtoInfo(vec![ProtoInfo::TCP(tcp)]),
    ]);
    let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
    let reply = exchange(family_of(client), entry, flags).await?;
    reply.error.map_or(Ok(()), Err)
}

/// Deletes the conntrack entry of a TCP connection from a client to a frontend, if there is one.
///
/// # Errors
///
/// If the netlink request fails.
pub async fn delete_tcp_connection((client, frontend): (SocketAddr, SocketAddr)) -> io::Result<()> {
    let key = ConntrackAttribute::CtaTupleOrig(tuple(Protocol::Tcp, client, frontend));
    let request = ConntrackMessage::Delete(vec![key]);
    let reply = exchange(family_of(client), request, NLM_F_ACK).await?;
    let error = reply.error.filter(|it| !is_missing_entry(it));
    error.map_or(Ok(()), Err)
}

/// Encodes a NAT range that consists of one address and port.
fn nat_attribute(kind: u16, to: SocketAddr) -> ConntrackAttribute {
    let nested = |kind, attributes: &[DefaultNla]| {
        let mut bytes = vec![0; attributes.buffer_len()];
        attributes.emit(&mut bytes);
        DefaultNla::new(kind, bytes)
    };
    let address = match to.ip() {
        IpAddr::V4(ip) => DefaultNla::new(CTA_NAT_V4_MINIP, ip.octets().into()),
        IpAddr::V6(ip) => DefaultNla::new(CTA_NAT_V6_MINIP, ip.octets().into()),
    };
    let port = DefaultNla::new(CTA_PROTONAT_PORT_MIN, to.port().to_be_bytes().into());
    ConntrackAttribute::Other(nested(kind, &[address, nested(CTA_NAT_PROTO, &[port])]))
}
