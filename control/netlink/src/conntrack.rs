//! Lists and deletes conntrack entries (`linux/netfilter/nfnetlink_conntrack.h`).
//!
//! UDP has no teardown, so an active flow keeps its DNAT after a Service or `hostPort` changes,
//! until its entry is deleted.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Protocol as Number, Status, Tuple,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use rtnetlink::packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_DUMP, NetlinkDeserializable, NetlinkHeader, Nla,
};
use viaduct_ir::Protocol;
use viaduct_netlink_client::{NETFILTER, Netlink};

/// The `CTA_TUPLE_ZONE` attribute, which holds a conntrack zone that applies to only one direction
/// of a connection.
const TUPLE_ZONE: u16 = 3;
/// The `CTA_STATUS_MASK` attribute, which selects the status bits by which a dump is filtered.
const STATUS_MASK: u16 = 26;

/// The addresses of a TCP or UDP conntrack entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConntrackFlow {
    /// The original source: the sender of the first packet that conntrack saw.
    pub client: SocketAddr,
    /// The original destination, before DNAT.
    pub to: SocketAddr,
    /// The source address of the conntrack reply tuple. It differs from the original destination,
    /// `to`, if the connection is DNATed.
    pub answers: SocketAddr,
}

/// Deletes the conntrack entries of `protocol` for which `stale` returns true, in the thread's
/// network namespace. The next packet of such a flow goes through the NAT rules again.
///
/// Entries whose original direction has its own zone stay. They are DNS queries to fallback
/// servers, whose responses may be in flight.
///
/// # Errors
///
/// If netlink I/O fails or times out, or the kernel rejects a request. A rejected request does not
/// stop the remaining deletions.
pub async fn delete_conntrack_entries(
    protocol: Protocol,
    stale: impl Fn(ConntrackFlow) -> bool,
) -> io::Result<()> {
    delete_matching(protocol, [Status::empty(); 2], stale).await
}

/// Deletes the entries of DNATed TCP connections that have had no reply, if `is_gone` returns true
/// for their backend. The client's next SYN then gets another backend.
///
/// # Errors
///
/// As for [`delete_conntrack_entries`].
pub async fn delete_unanswered_connections(is_gone: impl Fn(SocketAddr) -> bool) -> io::Result<()> {
    let status = [Status::DstNat, Status::DstNat | Status::SeenReply];
    delete_matching(Protocol::Tcp, status, |flow| is_gone(flow.answers)).await
}

/// Deletes the entries of the connections in a flowtable whose client or backend is `selected`. The
/// kernel then removes them from the flowtable within a second.
///
/// # Errors
///
/// As for [`delete_conntrack_entries`].
pub async fn delete_flowtable_entries(selected: impl Fn(IpAddr) -> bool) -> io::Result<()> {
    let stale = |flow: ConntrackFlow| selected(flow.client.ip()) || selected(flow.answers.ip());
    let tcp = delete_matching(Protocol::Tcp, [Status::Offload; 2], stale).await;
    tcp.and(delete_matching(Protocol::Udp, [Status::Offload; 2], stale).await)
}

/// Returns the attributes that limit a dump to the entries whose status bits in `mask` equal `status`.
pub(crate) fn status_filter([status, mask]: [Status; 2]) -> Vec<ConntrackAttribute> {
    if mask.is_empty() {
        return Vec::new();
    }
    let mask = DefaultNla::new(STATUS_MASK, mask.bits().to_be_bytes().into());
    vec![
        ConntrackAttribute::CtaStatus(status),
        ConntrackAttribute::Other(mask),
    ]
}

/// Deletes the `stale` entries whose status bits in `mask` equal `status`.
async fn delete_matching(
    protocol: Protocol,
    [status, mask]: [Status; 2],
    stale: impl Fn(ConntrackFlow) -> bool,
) -> io::Result<()> {
    let filter = status_filter([status, mask]);
    // Kernels before 5.15 ignore the filter.
    let has_status = |message: &&ConntrackMessage| {
        let matches =
            |it: &_| matches!(it, ConntrackAttribute::CtaStatus(it) if *it & mask == status);
        matches!(message, ConntrackMessage::New(attributes) if attributes.iter().any(matches))
    };
    let mut first_error = None;
    for family in [NetfilterProtoFamily::IPv4, NetfilterProtoFamily::IPv6] {
        let mut dump = Replies::request(family, ConntrackMessage::Get(filter.clone()), NLM_F_DUMP)?;
        while let Some(part) = dump.next().await? {
            first_error = first_error.or(part.error);
            for (original, reply) in part.messages.iter().filter(has_status).filter_map(tuples) {
                if !flow(protocol, original, reply).is_some_and(&stale) {
                    continue;
                }
                let tuple = ConntrackAttribute::CtaTupleOrig(original.clone());
                let deleted =
                    exchange(family, ConntrackMessage::Delete(vec![tuple]), NLM_F_ACK).await?;
                // The entry may have expired since the dump, which is not an error.
                first_error = first_error.or(deleted.error.filter(|it| !is_missing_entry(it)));
            }
        }
    }
    first_error.map_or(Ok(()), Err)
}

/// Lists the source and destination after any NAT of each conntrack entry of `protocol` for whose
/// source `wanted` returns true.
///
/// # Errors
///
/// If netlink I/O fails or times out, or the kernel rejects the request.
pub async fn translated_tuples(
    protocol: Protocol,
    wanted: impl Fn(SocketAddr) -> bool,
) -> io::Result<Vec<(SocketAddr, SocketAddr)>> {
    collect(|original, reply| {
        let (_, source) = ends(reply).filter(|it| wanted(it.1))?;
        Some((source, flow(protocol, original, reply)?.answers))
    })
    .await
}

/// Lists the client and the server, after any DNAT, of the connections that `clients` have opened.
///
/// # Errors
///
/// As for [`translated_tuples`].
pub async fn connected_addresses(
    clients: &BTreeSet<IpAddr>,
) -> io::Result<BTreeSet<(IpAddr, IpAddr)>> {
    collect(|original, reply| {
        let client = clients.get(&ends(original)?.0.ip())?;
        Some((*client, ends(reply)?.0.ip()))
    })
    .await
}

/// Estimates which client has the most entries, and its share in percent. The kernel dumps in hash
/// order, so the first entries are a random sample.
///
/// # Errors
///
/// As for [`translated_tuples`].
pub async fn heaviest_conntrack_client() -> io::Result<Option<(IpAddr, usize)>> {
    const SAMPLE_SIZE: usize = 1000;
    let request = ConntrackMessage::Get(Vec::new());
    let mut dump = Replies::request(NetfilterProtoFamily::Unspec, request, NLM_F_DUMP)?;
    let (mut clients, mut total) = (Vec::new(), 0);
    while total < SAMPLE_SIZE
        && let Some(part) = dump.next().await?
    {
        part.error.map_or(Ok(()), Err)?;
        total += part.messages.len();
        let entries = part.messages.iter().filter_map(tuples);
        clients.extend(entries.filter_map(|(original, _)| Some(ends(original)?.0.ip())));
    }
    clients.sort_unstable();
    let most = clients.chunk_by(|a, b| a == b).max_by_key(|it| it.len());
    Ok(most.map(|it| (it[0], it.len() * 100 / total)))
}

/// Collects what `select` returns for the original and reply tuples of each conntrack entry.
async fn collect<T, C: Default + Extend<T>>(
    select: impl Fn(&[Tuple], &[Tuple]) -> Option<T>,
) -> io::Result<C> {
    let request = ConntrackMessage::Get(Vec::new());
    let mut dump = Replies::request(NetfilterProtoFamily::Unspec, request, NLM_F_DUMP)?;
    let mut found = C::default();
    while let Some(part) = dump.next().await? {
        part.error.map_or(Ok(()), Err)?;
        let entries = part.messages.iter().filter_map(tuples);
        found.extend(entries.filter_map(|(original, reply)| select(original, reply)));
    }
    Ok(found)
}

pub(crate) const fn family_of(address: SocketAddr) -> NetfilterProtoFamily {
    if address.is_ipv4() {
        NetfilterProtoFamily::IPv4
    } else {
        NetfilterProtoFamily::IPv6
    }
}

/// Returns whether the kernel's `error` means that no conntrack entry matches the request.
pub(crate) fn is_missing_entry(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENOENT)
}

/// Returns the original and reply tuples of a conntrack entry.
pub(crate) fn tuples(message: &ConntrackMessage) -> Option<(&Vec<Tuple>, &Vec<Tuple>)> {
    let ConntrackMessage::New(attributes) = message else {
        return None;
    };
    let original = attributes.iter().find_map(|attribute| match attribute {
        ConntrackAttribute::CtaTupleOrig(tuple) => Some(tuple),
        _ => None,
    });
    let reply = attributes.iter().find_map(|attribute| match attribute {
        ConntrackAttribute::CtaTupleReply(tuple) => Some(tuple),
        _ => None,
    });
    original.zip(reply)
}

/// Builds a flow from a conntrack entry's tuples. Returns `None` if the entry's protocol is not
/// `protocol`, or if the original tuple has a direction-specific conntrack zone.
pub(crate) fn flow(
    protocol: Protocol,
    original: &[Tuple],
    reply: &[Tuple],
) -> Option<ConntrackFlow> {
    let is_it = |part: &ProtoTuple| match (part, protocol) {
        (ProtoTuple::Protocol(it), Protocol::Tcp) => matches!(it, Number::Tcp),
        (ProtoTuple::Protocol(it), Protocol::Udp) => matches!(it, Number::Udp),
        _ => false,
    };
    let has_zone = original.iter().any(|part| part.kind() == TUPLE_ZONE);
    (ports(original).any(is_it) && !has_zone).then_some(())?;
    let (client, to) = ends(original)?;
    Some(ConntrackFlow {
        client,
        to,
        answers: ends(reply)?.0,
    })
}

/// Returns the source and the destination of a tuple.
pub(crate) fn ends(tuple: &[Tuple]) -> Option<(SocketAddr, SocketAddr)> {
    let (mut from, mut to, mut from_port, mut to_port) = (None, None, None, None);
    for part in tuple {
        let Tuple::Ip(addresses) = part else { continue };
        for address in addresses {
            match *address {
                IPTuple::SourceAddress(it) => from = Some(it),
                IPTuple::DestinationAddress(it) => to = Some(it),
                _ => {}
            }
        }
    }
    for part in ports(tuple) {
        match *part {
            ProtoTuple::SourcePort(it) => from_port = Some(it),
            ProtoTuple::DestinationPort(it) => to_port = Some(it),
            _ => {}
        }
    }
    Some(((from?, from_port?).into(), (to?, to_port?).into()))
}

fn ports(tuple: &[Tuple]) -> impl Iterator<Item = &ProtoTuple> {
    tuple.iter().flat_map(|part| match part {
        Tuple::Proto(parts) => &parts[..],
        _ => &[],
    })
}

/// The kernel's reply to a conntrack request, or one datagram of that reply.
#[derive(Default)]
pub(crate) struct ConntrackReply {
    pub(crate) messages: Vec<ConntrackMessage>,
    /// The error that the kernel returned, if any. For example, a request fails if its conntrack
    /// entry has expired.
    pub(crate) error: Option<io::Error>,
}

/// Sends a request about one conntrack entry, and reads the complete reply. `flags` must contain
/// `NLM_F_ACK`, or the request times out.
pub(crate) async fn exchange(
    family: NetfilterProtoFamily,
    message: ConntrackMessage,
    flags: u16,
) -> io::Result<ConntrackReply> {
    let mut replies = Replies::request(family, message, flags)?;
    let mut whole = ConntrackReply::default();
    while let Some(part) = replies.next().await? {
        whole.messages.extend(part.messages);
        whole.error = part.error;
    }
    Ok(whole)
}

pub(crate) fn netfilter_message(
    family: NetfilterProtoFamily,
    message: ConntrackMessage,
) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), message)
}

/// Parses a reply. Returns `None` if it is not conntrack's.
pub(crate) fn parse_reply(
    header: &NetlinkHeader,
    payload: &[u8],
) -> io::Result<Option<ConntrackMessage>> {
    let message = NetfilterMessage::deserialize(header, payload).map_err(io::Error::other)?;
    Ok(match message.inner {
        NetfilterMessageInner::Conntrack(message) => Some(message),
        _ => None,
    })
}

/// A reply that is read one datagram at a time, so that a dump needs no memory per entry.
pub(crate) struct Replies {
    socket: Netlink,
    has_ended: bool,
}

impl Replies {
    pub(crate) fn request(
        family: NetfilterProtoFamily,
        message: ConntrackMessage,
        flags: u16,
    ) -> io::Result<Self> {
        Self::request_all(vec![(family, message)], flags)
    }

    /// Sends several requests in one datagram. The kernel executes all, but only the first reply
    /// can be read.
    pub(crate) fn request_all(
        requests: Vec<(NetfilterProtoFamily, ConntrackMessage)>,
        flags: u16,
    ) -> io::Result<Self> {
        let mut socket = Netlink::open(NETFILTER)?;
        let requests = requests.into_iter();
        socket.write(
            requests.map(|(family, it)| netfilter_message(family, it)),
            flags,
        )?;
        Ok(Self {
            socket,
            has_ended: false,
        })
    }

    /// Reads the next datagram. Returns `None` after the end of a dump, an ACK or an error.
    pub(crate) async fn next(&mut self) -> io::Result<Option<ConntrackReply>> {
        if self.has_ended {
            return Ok(None);
        }
        let mut parsed = Vec::new();
        let end = (self.socket).read(|header, payload| parsed.push(parse_reply(header, payload)));
        self.has_ended = !matches!(end, Ok(false));
        // The socket never blocks, and a dump or a series of requests would keep the thread from its
        // other tasks.
        tokio::task::yield_now().await;
        Ok(Some(ConntrackReply {
            messages: (parsed.into_iter().filter_map(Result::transpose))
                .collect::<io::Result<_>>()?,
            error: end.err(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::DefaultNla;

    use super::*;

    #[test]
    fn entries_with_a_directional_zone_are_never_stale() {
        let reply = vec![
            Tuple::Ip(vec![
                IPTuple::SourceAddress([10, 0, 0, 1].into()),
                IPTuple::DestinationAddress([10, 0, 0, 2].into()),
            ]),
            Tuple::Proto(vec![
                ProtoTuple::Protocol(Number::Udp),
                ProtoTuple::SourcePort(53),
                ProtoTuple::DestinationPort(53),
            ]),
        ];
        let mut original = reply.clone();
        assert!(flow(Protocol::Udp, &original, &reply).is_some());
        original.push(Tuple::Other(DefaultNla::new(TUPLE_ZONE, vec![0, 1])));
        assert_eq!(flow(Protocol::Udp, &original, &reply), None);
    }
}
