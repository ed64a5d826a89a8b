//! Visits and deletes conntrack entries of every protocol and zone, by their addresses and IDs.

use std::io;
use std::net::IpAddr;

use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage, IPTuple, Tuple};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, Nla};

use crate::conntrack::{Replies, family_of, is_missing_entry, tuples};
use crate::conntrack_nat::tcp_state;

const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
/// The number of deletions per datagram. The socket's buffer must hold their ACKs.
const BATCH_SIZE: usize = 64;

/// The identity and state of a conntrack entry.
#[derive(Clone, Copy, Debug)]
pub struct ConntrackEntry {
    /// The value that nftables reads as `ct id`.
    pub id: [u8; 4],
    /// The sender of the first packet, before SNAT.
    pub client: IpAddr,
    /// The receiver of the first packet, after DNAT.
    pub server: IpAddr,
    /// The `enum tcp_conntrack` of a TCP connection.
    pub tcp_state: Option<u8>,
    /// The time until the entry expires.
    pub seconds_left: u32,
}

/// Calls `keep` for each conntrack entry of the thread's network namespace, and deletes those for
/// which it returns false.
///
/// # Errors
///
/// If netlink I/O fails or times out, or the kernel rejects a request.
pub async fn retain_conntrack_entries(
    mut keep: impl FnMut(ConntrackEntry) -> bool,
) -> io::Result<()> {
    let request = ConntrackMessage::Get(Vec::new());
    let mut dump = Replies::request(NetfilterProtoFamily::Unspec, request, NLM_F_DUMP)?;
    let is_key = |it: &&ConntrackAttribute| {
        matches!(it, ConntrackAttribute::CtaTupleOrig(_)) || [CTA_ID, CTA_ZONE].contains(&it.kind())
    };
    while let Some(part) = dump.next().await? {
        part.error.map_or(Ok(()), Err)?;
        let mut deletions = Vec::new();
        for (entry, attributes) in part.messages.iter().filter_map(parse) {
            if !keep(entry) {
                let key = attributes.iter().filter(is_key).cloned().collect();
                deletions.push((
                    family_of((entry.client, 0).into()),
                    ConntrackMessage::Delete(key),
                ));
            }
        }
        for batch in deletions.chunks(BATCH_SIZE) {
            let mut replies = Replies::request_all(batch.to_vec(), NLM_F_ACK)?;
            let error = replies.next().await?.and_then(|it| it.error);
            error
                .filter(|it| !is_missing_entry(it))
                .map_or(Ok(()), Err)?;
        }
    }
    Ok(())
}

fn parse(message: &ConntrackMessage) -> Option<(ConntrackEntry, &[ConntrackAttribute])> {
    let ConntrackMessage::New(attributes) = message else {
        return None;
    };
    let (original, reply) = tuples(message)?;
    let (client, server, mut id) = (source(original)?, source(reply)?, [0; 4]);
    let attribute = (attributes.iter()).find(|it| it.kind() == CTA_ID && it.value_len() == 4)?;
    attribute.emit_value(&mut id);
    let timeout = attributes.iter().find_map(|it| match it {
        ConntrackAttribute::CtaTimeout(seconds) => Some(*seconds),
        _ => None,
    });
    let entry = ConntrackEntry {
        id,
        client,
        server,
        tcp_state: tcp_state(attributes),
        seconds_left: timeout.unwrap_or(u32::MAX),
    };
    Some((entry, attributes))
}

fn source(tuple: &[Tuple]) -> Option<IpAddr> {
    tuple.iter().find_map(|part| match part {
        Tuple::Ip(addresses) => addresses.iter().find_map(|address| match address {
            IPTuple::SourceAddress(it) => Some(*it),
            _ => None,
        }),
        _ => None,
    })
}
