//! Deletes the conntrack entries that a helper has expected, by their control connection.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage, Status, Tuple};
use rtnetlink::packet_core::{NLA_TYPE_MASK, NLM_F_ACK, NLM_F_DUMP, Nla, NlasIterator, Parseable};
use viaduct_ir::Protocol;

use crate::conntrack::{
    Replies, ends, exchange, family_of, flow, is_missing_entry, status_filter, tuples,
};

const CTA_TUPLE_MASTER: u16 = 14;

/// The connection for which a helper has expected a flow.
#[derive(Clone, Copy, Debug)]
pub struct ControlConnection {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The original source.
    pub client: SocketAddr,
    /// The destination before DNAT.
    pub to: SocketAddr,
    /// The destination IP after DNAT.
    pub server: IpAddr,
    /// The destination port after DNAT. The kernel stops reporting it once the entry has expired.
    pub server_port: Option<u16>,
}

/// Deletes each expected flow for whose control connection `is_stale` returns true.
///
/// # Errors
///
/// If netlink I/O fails or times out, or the kernel rejects a request.
pub async fn delete_expected_flows(is_stale: impl Fn(ControlConnection) -> bool) -> io::Result<()> {
    let request = ConntrackMessage::Get(status_filter([Status::Expected; 2]));
    let mut dump = Replies::request(NetfilterProtoFamily::Unspec, request, NLM_F_DUMP)?;
    while let Some(part) = dump.next().await? {
        part.error.map_or(Ok(()), Err)?;
        for entry in &part.messages {
            if let Some(control) = control_connection(entry).await
                && let Some((original, _)) = tuples(entry)
                && is_stale(control)
            {
                let key = vec![ConntrackAttribute::CtaTupleOrig(original.clone())];
                let request = ConntrackMessage::Delete(key);
                let reply = exchange(family_of(control.client), request, NLM_F_ACK).await?;
                (reply.error.filter(|it| !is_missing_entry(it))).map_or(Ok(()), Err)?;
            }
        }
    }
    Ok(())
}

/// Returns an entry's control connection, unless that has expired and its server is unknown.
async fn control_connection(entry: &ConntrackMessage) -> Option<ControlConnection> {
    let master = master_tuple(entry)?;
    let (protocol, control) = [Protocol::Tcp, Protocol::Udp]
        .into_iter()
        .find_map(|it| Some((it, flow(it, &master, &master)?)))?;
    let request = ConntrackMessage::Get(vec![ConntrackAttribute::CtaTupleOrig(master)]);
    let found = exchange(family_of(control.client), request, NLM_F_ACK)
        .await
        .ok()?;
    let (server, server_port) = if let Some((_, reply)) = found.messages.iter().find_map(tuples) {
        let (source, _) = ends(reply)?;
        (source.ip(), Some(source.port()))
    } else {
        // An expected flow has its control connection's DNAT, and either end may open it.
        let (original, reply) = tuples(entry)?;
        let server = match [ends(original)?.0.ip(), ends(reply)?.0.ip()] {
            hosts if hosts.contains(&control.to.ip()) => control.to.ip(),
            [client, server] | [server, client] if client == control.client.ip() => server,
            _ => return None,
        };
        (
            server,
            (server == control.to.ip()).then_some(control.to.port()),
        )
    };
    Some(ControlConnection {
        protocol,
        client: control.client,
        to: control.to,
        server,
        server_port,
    })
}

/// Returns the original tuple of an entry's control connection.
fn master_tuple(entry: &ConntrackMessage) -> Option<Vec<Tuple>> {
    let ConntrackMessage::New(attributes) = entry else {
        return None;
    };
    let master = (attributes.iter()).find(|it| it.kind() & NLA_TYPE_MASK == CTA_TUPLE_MASTER)?;
    let mut bytes = vec![0; master.value_len()];
    master.emit_value(&mut bytes);
    let parts = NlasIterator::new(&bytes[..]);
    parts.map(|it| Tuple::parse(&it.ok()?).ok()).collect()
}
