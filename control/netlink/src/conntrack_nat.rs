//! Looks up a connection's DNAT and SNAT in conntrack, so that the fast path can apply the same
//! NAT.

use std::io;
use std::net::SocketAddr;

use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple,
    Protocol as Number, Status, TCPFlags, Tuple,
};
use rtnetlink::packet_core::{NLM_F_ACK, Nla};
use viaduct_ir::Protocol;

use crate::conntrack::{ends, exchange, family_of, is_missing_entry, tuples};

/// `TCP_CONNTRACK_ESTABLISHED` (`linux/netfilter/nf_conntrack_tcp.h`).
pub(crate) const ESTABLISHED: u8 = 3;
/// `IP_CT_TCP_FLAG_BE_LIBERAL`: conntrack accepts sequence numbers outside the tracked window.
const BE_LIBERAL: u8 = 0x08;
/// The netlink attributes which indicate that a connection uses a conntrack helper or sequence
/// number adjustment: `CTA_HELP`, `CTA_SEQ_ADJ_ORIG`, `CTA_SEQ_ADJ_REPLY`, `CTA_SYNPROXY`.
const MANGLING_ATTRIBUTES: [u16; 4] = [5, 15, 16, 24];

/// The seconds for which an entry must outlast a packet, so that revalidation keeps it alive.
const MIN_TIMEOUT: u32 = 3;

/// The original source and destination of a DNATed connection, before any NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreNatTuple {
    /// The client's address and port, before SNAT.
    pub client: SocketAddr,
    /// The destination address and port, before DNAT.
    pub to: SocketAddr,
    /// Whether it is a UDP flow that has had no reply.
    pub is_one_way: bool,
}

/// The reason why a connection's NAT cannot be offloaded to the fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NatOffloadBlocker {
    /// Conntrack has no matching entry: the connection has ended, or is in another conntrack zone.
    #[error("it has no conntrack entry")]
    Unknown,
    /// The connection is not DNATed.
    #[error("it has no DNAT")]
    NoDnat,
    /// Conntrack has not yet marked the connection as assured, or the connection is closing.
    #[error("it is not established")]
    NotEstablished,
    /// The connection has a conntrack helper, or its TCP sequence numbers are adjusted.
    #[error("it has a conntrack helper or TCP sequence adjustment")]
    Mangled,
    /// The connection is already offloaded to a netfilter flowtable.
    #[error("it is in a netfilter flowtable")]
    InFlowtable,
}

/// Looks up a connection in the conntrack table of the thread's network namespace. Returns the
/// connection's original tuple if its NAT can be offloaded to the eBPF fast path. `client` and
/// `backend` are the addresses after NAT.
///
/// For TCP, this also makes conntrack's window tracking liberal for the connection, because
/// conntrack will not see the offloaded packets.
///
/// # Errors
///
/// If the netlink request fails, or the kernel rejects the liberal flag.
pub async fn prepare_nat_offload(
    protocol: Protocol,
    client: SocketAddr,
    backend: SocketAddr,
) -> io::Result<Result<PreNatTuple, NatOffloadBlocker>> {
    let family = family_of(client);
    let reply_tuple = || ConntrackAttribute::CtaTupleReply(tuple(protocol, backend, client));
    let query = ConntrackMessage::Get(vec![reply_tuple()]);
    let found = exchange(family, query, NLM_F_ACK).await?;
    if let Some(error) = found.error.filter(|it| !is_missing_entry(it)) {
        return Err(error);
    }
    let verdict = match found.messages.first() {
        Some(message) => check_offloadable(protocol, (backend, client), message),
        None => Err(NatOffloadBlocker::Unknown),
    };
    if verdict.is_ok() && protocol == Protocol::Tcp {
        let change = ConntrackAttribute::CtaProtoInfo(vec![ProtoInfo::TCP(liberal_flags()?)]);
        let changed = ConntrackMessage::New(vec![reply_tuple(), change]);
        let changed = exchange(family, changed, NLM_F_ACK).await?;
        if let Some(error) = changed.error {
            return Err(error);
        }
    }
    Ok(verdict)
}

/// Returns a connection's destination after any DNAT, or `None` if conntrack does not report it.
pub async fn translated_destination(
    protocol: Protocol,
    client: SocketAddr,
    server: SocketAddr,
) -> Option<SocketAddr> {
    let query = vec![ConntrackAttribute::CtaTupleOrig(tuple(
        protocol, client, server,
    ))];
    let found = exchange(family_of(client), ConntrackMessage::Get(query), NLM_F_ACK)
        .await
        .ok()?;
    let (original, reply) = tuples(found.messages.first()?)?;
    // The lookup matches reply tuples too.
    (ends(original)? == (client, server)).then_some(ends(reply)?.0)
}

/// Returns the attributes that turn window tracking off in both directions.
pub(crate) fn liberal_flags() -> io::Result<Vec<ProtoInfoTCP>> {
    let liberal = || TCPFlags::parse(&[BE_LIBERAL; 2]).map_err(io::Error::other);
    Ok(vec![
        ProtoInfoTCP::OriginalFlags(liberal()?),
        ProtoInfoTCP::ReplyFlags(liberal()?),
    ])
}

pub(crate) fn tuple(protocol: Protocol, from: SocketAddr, to: SocketAddr) -> Vec<Tuple> {
    vec![
        Tuple::Ip(vec![
            IPTuple::SourceAddress(from.ip()),
            IPTuple::DestinationAddress(to.ip()),
        ]),
        Tuple::Proto(vec![
            ProtoTuple::Protocol(Number::from(protocol.number())),
            ProtoTuple::SourcePort(from.port()),
            ProtoTuple::DestinationPort(to.port()),
        ]),
    ]
}

/// Returns the original tuple of a conntrack entry, if the connection is established and its
/// packets need no processing other than NAT. `expected_reply` is the source and destination that
/// the entry's reply tuple must have.
fn check_offloadable(
    protocol: Protocol,
    expected_reply: (SocketAddr, SocketAddr),
    message: &ConntrackMessage,
) -> Result<PreNatTuple, NatOffloadBlocker> {
    let (ConntrackMessage::New(attributes), Some((original, reply))) = (message, tuples(message))
    else {
        return Err(NatOffloadBlocker::Unknown);
    };
    if ends(reply) != Some(expected_reply) {
        return Err(NatOffloadBlocker::Unknown);
    }
    let (client, to) = ends(original).ok_or(NatOffloadBlocker::Unknown)?;
    let status = attributes.iter().find_map(|attribute| match attribute {
        ConntrackAttribute::CtaStatus(status) => Some(*status),
        _ => None,
    });
    let status = status.ok_or(NatOffloadBlocker::Unknown)?;
    if !status.contains(Status::DstNat) || (client, to) == (expected_reply.1, expected_reply.0) {
        return Err(NatOffloadBlocker::NoDnat);
    }
    // Without a reply, a UDP flow never becomes assured.
    let is_one_way = protocol == Protocol::Udp
        && !status.contains(Status::SeenReply)
        && (attributes.iter())
            .any(|it| matches!(it, ConntrackAttribute::CtaTimeout(MIN_TIMEOUT..)));
    if !(is_one_way || status.contains(Status::Assured)) || status.contains(Status::Dying) {
        return Err(NatOffloadBlocker::NotEstablished);
    }
    if status.contains(Status::Offload) {
        return Err(NatOffloadBlocker::InFlowtable);
    }
    let changed = |attribute: &ConntrackAttribute| MANGLING_ATTRIBUTES.contains(&attribute.kind());
    if status.contains(Status::SeqAdjust) || attributes.iter().any(changed) {
        return Err(NatOffloadBlocker::Mangled);
    }
    if protocol == Protocol::Tcp && tcp_state(attributes) != Some(ESTABLISHED) {
        return Err(NatOffloadBlocker::NotEstablished);
    }
    Ok(PreNatTuple {
        client,
        to,
        is_one_way,
    })
}

pub(crate) fn tcp_state(attributes: &[ConntrackAttribute]) -> Option<u8> {
    let mut infos = attributes.iter().flat_map(|attribute| match attribute {
        ConntrackAttribute::CtaProtoInfo(infos) => &infos[..],
        _ => &[],
    });
    infos.find_map(|info| match info {
        ProtoInfo::TCP(parts) => parts.iter().find_map(|part| match part {
            ProtoInfoTCP::State(state) => Some(*state),
            _ => None,
        }),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::DefaultNla;

    use super::*;

    const USUAL: Status = Status::SeenReply
        .union(Status::Assured)
        .union(Status::Confirmed)
        .union(Status::DstNat);

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address and a port")
    }

    /// Checks whether a NodePort connection can be offloaded, given its conntrack status, its TCP
    /// state and an optional extra attribute.
    fn check_nodeport(
        status: Status,
        state: u8,
        more: Option<ConntrackAttribute>,
    ) -> Result<PreNatTuple, NatOffloadBlocker> {
        let [client, to, backend] =
            ["192.0.2.50:4000", "192.0.2.1:30080", "10.244.1.2:8080"].map(address);
        let protocol = Protocol::Tcp;
        let mut attributes = vec![
            ConntrackAttribute::CtaTupleOrig(tuple(protocol, client, to)),
            ConntrackAttribute::CtaTupleReply(tuple(protocol, backend, client)),
            ConntrackAttribute::CtaStatus(status),
            ConntrackAttribute::CtaProtoInfo(vec![ProtoInfo::TCP(vec![ProtoInfoTCP::State(
                state,
            )])]),
        ];
        attributes.extend(more);
        check_offloadable(
            protocol,
            (backend, client),
            &ConntrackMessage::New(attributes),
        )
    }

    #[test]
    fn only_established_plain_dnat_is_offloadable() {
        let usual = check_nodeport(USUAL, ESTABLISHED, None).expect("a usual connection");
        assert_eq!(usual.to, address("192.0.2.1:30080"));
        for (status, state, why) in [
            (
                USUAL - Status::Assured,
                3,
                NatOffloadBlocker::NotEstablished,
            ),
            (USUAL | Status::Dying, 3, NatOffloadBlocker::NotEstablished),
            (USUAL, 2, NatOffloadBlocker::NotEstablished),
            (USUAL, 4, NatOffloadBlocker::NotEstablished),
            (USUAL - Status::DstNat, 3, NatOffloadBlocker::NoDnat),
            (USUAL | Status::SeqAdjust, 3, NatOffloadBlocker::Mangled),
            (USUAL | Status::Offload, 3, NatOffloadBlocker::InFlowtable),
        ] {
            assert_eq!(
                check_nodeport(status, state, None),
                Err(why),
                "{status:?} {state}"
            );
        }
        for kind in MANGLING_ATTRIBUTES {
            let helped = ConntrackAttribute::Other(DefaultNla::new(kind, vec![0; 8]));
            let verdict = check_nodeport(USUAL, ESTABLISHED, Some(helped));
            assert_eq!(verdict, Err(NatOffloadBlocker::Mangled), "{kind}");
        }
    }

    #[test]
    fn entry_in_the_opposite_direction_does_not_match() {
        let [client, to, backend] =
            ["192.0.2.50:4000", "192.0.2.1:30080", "10.244.1.2:8080"].map(address);
        // The backend opened this connection to the client.
        let message = ConntrackMessage::New(vec![
            ConntrackAttribute::CtaTupleOrig(tuple(Protocol::Udp, backend, client)),
            ConntrackAttribute::CtaTupleReply(tuple(Protocol::Udp, to, backend)),
            ConntrackAttribute::CtaStatus(USUAL),
        ]);
        let verdict = check_offloadable(Protocol::Udp, (backend, client), &message);
        assert_eq!(verdict, Err(NatOffloadBlocker::Unknown));
    }
}
