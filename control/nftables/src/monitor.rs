//! Monitors nftables notifications (`NFNLGRP_NFTABLES`, `linux/netfilter/nfnetlink.h`) to learn
//! whether our table changed, and which socket changed it.

use std::io;
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::RcvBufForce;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use tracing::debug;

use crate::table::TABLE;

/// The message type `NFT_MSG_DELTABLE`. The next constant, `NEW_TABLE`, is `NFT_MSG_NEWTABLE`
/// (`linux/netfilter/nf_tables.h`).
const REMOVED_TABLE: u8 = 2;
const NEW_TABLE: u8 = 0;
/// The message type that ends each transaction (`NFT_MSG_NEWGEN`).
const NEW_GENERATION: u8 = 15;
/// The nfnetlink subsystem ID of nftables (`NFNL_SUBSYS_NFTABLES`), which is stored in the upper
/// byte of a netlink message's type.
const NFTABLES: u8 = 10;
/// The address family of Viaduct's table (`NFPROTO_INET`).
const INET: u8 = 1;
/// The attribute that holds the table name in every message about a table or its contents
/// (`NFTA_TABLE_NAME`, `NFTA_CHAIN_TABLE`, `NFTA_RULE_TABLE`, `NFTA_SET_TABLE`, ...).
const TABLE_NAME: u16 = 1;
/// The size of `struct nlmsghdr`, in bytes. The next constant, `GENERIC`, is the size of
/// `struct nfgenmsg`.
const HEADER: usize = 16;
const GENERIC: usize = 4;

/// The size of the socket's receive buffer, in bytes. The buffer is large because an nftables
/// transaction sends one notification per set element, and the sets for Services can hold 100,000
/// elements.
const RECEIVE_BUFFER: usize = 64 << 20;

/// A summary of a committed nftables transaction, on any table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RulesetChange {
    /// Whether the transaction might have changed Viaduct's table.
    pub(crate) ours: bool,
    /// Whether the transaction deleted Viaduct's table and did not recreate it.
    pub(crate) removed: bool,
    /// The netlink port ID of the socket that committed the transaction, if known.
    pub(crate) port_id: Option<u32>,
}

/// A stream of the nftables transactions committed after the call to [`RulesetMonitor::subscribe`].
pub(crate) struct RulesetMonitor {
    socket: TokioSocket,
    /// Whether the current transaction has touched our table so far.
    ours: bool,
    /// Whether the current transaction has deleted our table.
    removed: bool,
}

impl RulesetMonitor {
    /// Subscribes to nftables notifications in the thread's network namespace.
    pub(crate) fn subscribe() -> io::Result<Self> {
        const NFNLGRP_NFTABLES: u32 = 7;
        let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
        socket.socket_mut().bind_auto()?;
        // Without the privilege for this, more notifications are lost, which only costs extra drift
        // checks.
        let _ = setsockopt(socket.socket_mut(), RcvBufForce, &RECEIVE_BUFFER);
        socket.socket_mut().add_membership(NFNLGRP_NFTABLES)?;
        Ok(Self {
            socket,
            ours: false,
            removed: false,
        })
    }

    /// Waits for the next nftables transaction to end, and returns the change that it made. If
    /// netlink notifications were lost, the result reports that Viaduct's table might have changed.
    /// This method is cancel-safe.
    pub(crate) async fn next(&mut self) -> RulesetChange {
        loop {
            match self.socket.recv_from_full().await {
                Ok((bytes, _)) => {
                    if let Some(change) = self.process_datagram(&bytes) {
                        return change;
                    }
                }
                Err(error) => {
                    debug!(%error, "nftables events were lost");
                    // A persistent socket error must not cause a busy loop.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    (self.ours, self.removed) = (false, false);
                    return RulesetChange {
                        ours: true,
                        removed: false,
                        port_id: None,
                    };
                }
            }
        }
    }

    fn process_datagram(&mut self, bytes: &[u8]) -> Option<RulesetChange> {
        let mut end: Option<RulesetChange> = None;
        for message in messages(bytes) {
            if message.kind == NEW_GENERATION {
                let before = end.map(|end| end.port_id);
                end = Some(RulesetChange {
                    ours: std::mem::take(&mut self.ours) || end.is_some_and(|end| end.ours),
                    removed: std::mem::take(&mut self.removed)
                        || end.is_some_and(|end| end.removed),
                    // Transactions from different sockets in one datagram merge into one of unknown
                    // origin.
                    port_id: Some(message.port_id)
                        .filter(|by| before.is_none_or(|it| it == Some(*by))),
                });
            } else {
                let name = message.attribute(TABLE_NAME);
                let ours = message.family == Some(INET)
                    && name.is_some_and(|name| name.strip_suffix(&[0]) == Some(TABLE.as_bytes()));
                self.ours |= ours;
                match message.kind {
                    REMOVED_TABLE if ours => self.removed = true,
                    NEW_TABLE if ours => self.removed = false,
                    _ => {}
                }
            }
        }
        end
    }
}

struct NftNotification<'a> {
    kind: u8,
    /// The table's address family (`nfgen_family`), or `None` if the message is truncated.
    family: Option<u8>,
    /// The port ID of the socket that caused the message (`nlmsg_pid`).
    port_id: u32,
    attributes: &'a [u8],
}

/// Iterates over the nftables messages in a netlink datagram.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = NftNotification<'_>> {
    std::iter::from_fn(move || {
        loop {
            let length = usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()?;
            let message = bytes.get(..length).filter(|_| length >= HEADER)?;
            bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
            let [kind, subsystem] =
                u16::from_ne_bytes(message.get(4..6)?.try_into().ok()?).to_le_bytes();
            if subsystem == NFTABLES {
                return Some(NftNotification {
                    kind,
                    family: message.get(HEADER).copied(),
                    port_id: u32::from_ne_bytes(message.get(12..HEADER)?.try_into().ok()?),
                    attributes: message.get(HEADER + GENERIC..).unwrap_or(&[]),
                });
            }
        }
    })
}

impl NftNotification<'_> {
    /// Returns the payload of the first netlink attribute of type `wanted`.
    fn attribute(&self, wanted: u16) -> Option<&[u8]> {
        let mut rest = self.attributes;
        loop {
            let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
            let kind = u16::from_ne_bytes(rest.get(2..4)?.try_into().ok()?) & 0x3fff;
            let value = rest.get(4..length)?;
            if kind == wanted {
                return Some(value);
            }
            rest = rest.get(length.next_multiple_of(4)..)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BY: u32 = 258;

    fn message(kind: u8, attributes: &[(u16, &[u8])]) -> Vec<u8> {
        let mut body = vec![INET, 0, 0, 0];
        for (kind, value) in attributes {
            body.extend(u16::try_from(value.len() + 4).unwrap().to_ne_bytes());
            body.extend(kind.to_ne_bytes());
            body.extend(*value);
            body.resize(body.len().next_multiple_of(4), 0);
        }
        let mut all = u32::try_from(HEADER + body.len())
            .unwrap()
            .to_ne_bytes()
            .to_vec();
        all.extend(u16::from_le_bytes([kind, NFTABLES]).to_ne_bytes());
        all.extend([0; 6]);
        all.extend(BY.to_ne_bytes());
        all.extend(body);
        all
    }

    #[tokio::test]
    async fn deleted_table_is_distinguished_from_replaced_table() {
        let mut changes = RulesetMonitor::subscribe().unwrap();
        let of_table = |kind, name: &[u8]| message(kind, &[(TABLE_NAME, name)]);
        let end = message(NEW_GENERATION, &[]);
        let gone = of_table(REMOVED_TABLE, b"viaduct\0");
        let new = of_table(NEW_TABLE, b"viaduct\0");
        let others = of_table(REMOVED_TABLE, b"filter\0");
        let mut found = |parts: &[&[u8]]| {
            let change = changes.process_datagram(&parts.concat()).unwrap();
            (change.ours, change.removed)
        };
        assert_eq!(found(&[&gone, &others, &end]), (true, true));
        assert_eq!(found(&[&gone, &new, &end]), (true, false));
        assert_eq!(found(&[&others, &end]), (false, false));
        assert_eq!(found(&[&gone, &end, &others, &end]), (true, true));
        let mut other_family = gone.clone();
        other_family[HEADER] = 2; // NFPROTO_IPV4
        assert_eq!(found(&[&other_family, &end]), (false, false));
    }

    fn table(datagram: &[u8]) -> Vec<(u8, bool)> {
        let all = messages(datagram);
        all.map(|m| (m.kind, m.attribute(TABLE_NAME) == Some(b"viaduct\0")))
            .collect()
    }

    #[test]
    fn table_name_and_port_id_are_parsed() {
        let mut datagram = message(12, &[(2, b"s\0"), (1, b"viaduct\0")]);
        datagram.extend(message(12, &[(1, b"filter\0")]));
        datagram.extend(message(NEW_GENERATION, &[(1, &[0; 4])]));
        assert_eq!(
            table(&datagram),
            [(12, true), (12, false), (NEW_GENERATION, false)]
        );
        let last = messages(&datagram).last().unwrap();
        assert_eq!((last.port_id, last.attribute(1)), (BY, Some(&[0; 4][..])));
        assert_eq!(last.attribute(9), None);
    }

    #[test]
    fn truncated_messages_are_skipped() {
        let whole = message(12, &[(1, b"viaduct\0")]);
        for length in 0..whole.len() {
            for message in messages(&whole[..length]) {
                let _ = message.attribute(1);
            }
        }
        assert_eq!(messages(&[0; 64]).count(), 0);
    }
}
