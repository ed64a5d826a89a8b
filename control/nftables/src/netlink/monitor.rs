//! Monitors nftables notifications (`NFNLGRP_NFTABLES`), to learn when another program changes
//! Viaduct's table.

use std::io;
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{RcvBuf, RcvBufForce};
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use socket2::{SockFilter, SockRef};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::message::{MessageType, messages};

/// The size of the socket's receive buffer, in bytes. A transaction sends one notification per set
/// element, and kube-proxy's sets can hold 100,000 elements.
const RECEIVE_BUFFER: usize = 64 << 20;
/// How long the socket is left alone after an error.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The effect of other programs' transactions on Viaduct's table, from least to most severe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TableChange {
    /// They changed only other tables.
    #[default]
    Untouched,
    /// Notifications were lost.
    Unknown,
    /// They changed or replaced the table.
    Changed,
    /// They deleted the table.
    Removed,
}

/// A stream of the nftables transactions that other sockets commit.
pub(crate) struct RulesetMonitor {
    socket: TokioSocket,
    /// The effect of the transaction whose notifications are being received.
    current: TableChange,
    /// After notifications were lost, the worst effect among those that are still queued.
    lost: Option<TableChange>,
    /// The time before which the socket is not read, so that a persistent error is no busy loop.
    paused_until: Option<Instant>,
}

impl RulesetMonitor {
    /// Subscribes to notifications in the thread's network namespace, except those that the socket
    /// with the port ID `own_port` causes.
    pub(crate) fn subscribe(own_port: u32) -> io::Result<Self> {
        const NFNLGRP_NFTABLES: u32 = 7;
        let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
        let inner = socket.socket_mut();
        inner.bind_auto()?;
        // Only the host's root may exceed `net.core.rmem_max`.
        let _ = setsockopt(inner, RcvBufForce, &RECEIVE_BUFFER)
            .or_else(|_| setsockopt(inner, RcvBuf, &RECEIVE_BUFFER));
        SockRef::from(&*inner).attach_filter(&port_filter(own_port))?;
        inner.add_membership(NFNLGRP_NFTABLES)?;
        Ok(Self {
            socket,
            current: TableChange::Untouched,
            lost: None,
            paused_until: None,
        })
    }

    /// Waits for the next transaction to end, and returns its effect. Cancel-safe.
    pub(crate) async fn next(&mut self) -> TableChange {
        if let Some(until) = self.paused_until {
            sleep_until(until).await;
            self.paused_until = None;
        }
        while self.lost.is_none() {
            match self.socket.recv_from_full().await {
                Ok((datagram, _)) => {
                    if let Some(change) = process_datagram(&mut self.current, &datagram) {
                        return change;
                    }
                }
                Err(error) => {
                    debug!(%error, "nftables notifications were lost");
                    self.lost = Some(TableChange::Unknown);
                }
            }
        }
        // After an overrun, the kernel silently drops notifications until the queue is empty. A
        // rewrite before then could be undone unnoticed.
        while let Ok((datagram, _)) = self.socket.socket_ref().recv_from_full() {
            let change = process_datagram(&mut self.current, &datagram);
            self.lost = self.lost.max(change);
            tokio::task::yield_now().await;
        }
        self.paused_until = Some(Instant::now() + ERROR_PAUSE);
        let unfinished = std::mem::take(&mut self.current);
        self.lost.take().unwrap_or_default().max(unfinished)
    }
}

/// Returns a classic BPF program that drops datagrams whose `nlmsg_pid` is `port`. A datagram never
/// mixes transactions. The writer's own notifications could otherwise overflow the buffer, and each
/// overflow causes another rewrite.
fn port_filter(port: u32) -> [SockFilter; 4] {
    const LOAD_WORD: u16 = 0x20;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    [
        SockFilter::new(LOAD_WORD, 0, 0, 12),
        // The load reads the host-order field as big-endian.
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, port.to_be()),
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ]
}

/// Updates `current` with a datagram's notifications. Returns the worst effect among the
/// transactions that end in the datagram, if any does.
fn process_datagram(current: &mut TableChange, datagram: &[u8]) -> Option<TableChange> {
    let mut ended = None;
    for message in messages(datagram) {
        if message.code == MessageType::NewGeneration.code() {
            ended = ended.max(Some(std::mem::take(current)));
        } else if message.is_about_our_table() {
            // A transaction reports the deletion of a table after that of its contents.
            *current = if message.code == MessageType::DeleteTable.code() {
                TableChange::Removed
            } else {
                TableChange::Changed
            };
        }
    }
    ended
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use tokio::time::timeout;

    use super::super::batch::Batch;
    use super::super::message::{Encoder, INET, TABLE_NAME};
    use super::super::socket::NftSocket;
    use super::*;
    use crate::model::diff::{self, Change};
    use crate::model::{Chain, TABLE, Table};

    #[test]
    fn the_first_change_after_an_overrun_is_reported() {
        let test = async || {
            let socket = NftSocket::open().expect("a socket");
            let commit = |table: &str, changes: &[Change<'_>]| {
                let batch = Batch::new(table, changes).expect("a batch");
                socket.commit(batch).expect("a transaction");
            };
            let mut monitor = RulesetMonitor::subscribe(0).expect("a monitor");
            let mut large = Table::new("large".to_owned());
            for number in 0..1_000 {
                large.add_chain(format!("chain_{number}"), Chain::new([]));
            }
            // The smallest buffer holds only the first datagram of the notifications.
            setsockopt(monitor.socket.socket_ref(), RcvBuf, &0).expect("a small buffer");
            commit("other", &diff::rewrite(&large));
            setsockopt(monitor.socket.socket_ref(), RcvBuf, &RECEIVE_BUFFER).expect("a buffer");

            let limit = Duration::from_secs(10);
            let overrun = timeout(limit, monitor.next()).await;
            assert_eq!(overrun, Ok(TableChange::Unknown));
            commit(TABLE, &[Change::DeleteTable]);
            let deletion = timeout(limit, monitor.next()).await;
            assert_eq!(deletion, Ok(TableChange::Removed));
        };
        crate::needs::root();
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
            let mut builder = tokio::runtime::Builder::new_current_thread();
            let runtime = builder.enable_all().build().expect("a runtime");
            runtime.block_on(test());
        });
        thread.join().expect("the test passes");
    }

    #[test]
    fn deleted_table_is_distinguished_from_replaced_table() {
        use MessageType::{DeleteTable, NewGeneration, NewTable};
        let (ours, other, ipv4) = ((INET, "viaduct"), (INET, "filter"), (2, "viaduct"));
        let end = (NewGeneration, (0, ""));
        for (notifications, expected) in [
            (vec![(DeleteTable, ours)], None),
            (vec![(DeleteTable, ours), end], Some(TableChange::Removed)),
            (
                vec![(DeleteTable, ours), (NewTable, ours), end],
                Some(TableChange::Changed),
            ),
            (
                vec![(DeleteTable, other), (DeleteTable, ipv4), end],
                Some(TableChange::Untouched),
            ),
            (
                vec![(DeleteTable, ours), end, (DeleteTable, other), end],
                Some(TableChange::Removed),
            ),
        ] {
            let mut datagram = Encoder::default();
            for (kind, (family, table)) in notifications {
                let message = datagram.message(kind.code(), 0, family, 0);
                message.string(TABLE_NAME, table);
            }
            let found = process_datagram(&mut TableChange::Untouched, datagram.as_bytes());
            assert_eq!(found, expected);
        }
    }
}
