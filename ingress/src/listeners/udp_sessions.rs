//! The session table of a UDP port, and the eviction of sessions when the table is full.
//!
//! Eviction follows Linux conntrack (`early_drop` in net/netfilter/nf_conntrack_core.c). A session
//! is assured once its client has sent again after a reply, and is then never evicted. A new
//! session evicts the oldest unassured one. DNS clients, which use a source port for a single
//! query, therefore never fill the table, and a flood from spoofed addresses breaks no assured
//! session.
//!
//! A port may have an eighth of `max_connections` sessions. A client keeps its endpoint until it
//! has been idle for `client_timeout_s`, or the endpoint fails or is removed.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::libc::in6_pktinfo;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, Id};

use crate::backend::EndpointLease;

/// The key of a UDP session: the client's address, and the destination IP if the kernel reports it.
pub(crate) type UdpSessionKey = (SocketAddr, Option<[u8; 16]>);

/// A UDP session between one client and its endpoint.
pub(crate) struct UdpSession {
    pub(crate) key: UdpSessionKey,
    /// The `IPV6_PKTINFO` that sets the source address of replies.
    pub(crate) reply_source: Option<in6_pktinfo>,
    pub(crate) endpoint: UdpSocket,
    pub(crate) lease: EndpointLease,
    began: Instant,
    /// The time of the last datagram in either direction, in milliseconds since the session started
    /// (`began`).
    last_active: AtomicU64,
    has_reply: AtomicBool,
}

impl UdpSession {
    pub(crate) fn new(
        key: UdpSessionKey,
        reply_source: Option<in6_pktinfo>,
        endpoint: UdpSocket,
        lease: EndpointLease,
    ) -> Self {
        Self {
            key,
            reply_source,
            endpoint,
            lease,
            began: Instant::now(),
            last_active: AtomicU64::new(0),
            has_reply: AtomicBool::new(false),
        }
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn touch(&self) {
        self.last_active.store(self.elapsed_ms(), Ordering::Relaxed);
    }

    /// Records a reply from the endpoint.
    pub(crate) fn record_reply(&self) {
        self.touch();
        self.has_reply.store(true, Ordering::Relaxed);
    }

    /// Returns whether neither side has sent a datagram for `limit`.
    pub(crate) fn is_idle(&self, limit: Duration) -> bool {
        let heard = self.last_active.load(Ordering::Relaxed);
        u128::from(self.elapsed_ms().saturating_sub(heard)) >= limit.as_millis()
    }
}

/// A UDP session, with its relay task and the semaphore permit that counts it against the session
/// limit.
struct UdpSessionEntry {
    session: Arc<UdpSession>,
    /// The session's sequence number. The sessions of one UDP port are numbered in order of
    /// creation.
    number: u64,
    /// The task that relays the endpoint's replies.
    task: AbortHandle,
    slot: OwnedSemaphorePermit,
}

/// The session table of one UDP port.
pub(crate) struct UdpSessionTable {
    all: HashMap<UdpSessionKey, UdpSessionEntry>,
    /// The keys of the sessions that can be evicted, ordered by sequence number. A session can be
    /// evicted until its client sends another datagram after receiving a reply.
    unassured: BTreeMap<u64, UdpSessionKey>,
    next: u64,
    /// The semaphore that limits the number of sessions on all UDP ports together. The sessions in
    /// this table can hold at most `max_sessions` of the semaphore's permits.
    slots: Arc<Semaphore>,
    max_sessions: usize,
}

impl UdpSessionTable {
    pub(crate) fn new(slots: Arc<Semaphore>, max_sessions: usize) -> Self {
        Self {
            all: HashMap::new(),
            unassured: BTreeMap::new(),
            next: 0,
            slots,
            max_sessions,
        }
    }

    pub(crate) fn contains(&self, key: &UdpSessionKey) -> bool {
        self.all.contains_key(key)
    }

    /// Returns a semaphore permit for a new session. If no permit is free, evicts the oldest
    /// unassured session and returns that session's permit. As in conntrack, a session is unassured
    /// until its client sends another datagram after receiving a reply.
    pub(crate) fn acquire_slot(&mut self) -> Option<OwnedSemaphorePermit> {
        if self.all.len() < self.max_sessions
            && let Ok(free) = Arc::clone(&self.slots).try_acquire_owned()
        {
            return Some(free);
        }
        let oldest = *self.unassured.first_key_value()?.1;
        self.remove(&oldest)
    }

    pub(crate) fn add(
        &mut self,
        session: Arc<UdpSession>,
        task: AbortHandle,
        slot: OwnedSemaphorePermit,
    ) {
        let (pair, number) = (session.key, self.next);
        self.next += 1;
        self.unassured.insert(number, pair);
        let entry = UdpSessionEntry {
            session,
            number,
            task,
            slot,
        };
        self.all.insert(pair, entry);
    }

    /// Removes the session whose relay `task` has finished. If the same client has since started a
    /// newer session, that session is kept.
    pub(crate) fn remove_finished(&mut self, key: &UdpSessionKey, task: Id) {
        if self.all.get(key).is_some_and(|it| it.task.id() == task) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &UdpSessionKey) -> Option<OwnedSemaphorePermit> {
        let entry = self.all.remove(key)?;
        self.unassured.remove(&entry.number);
        entry.task.abort();
        Some(entry.slot)
    }

    /// Forwards a client's datagram to its endpoint. Returns `false` if the datagram was dropped.
    pub(crate) fn send(&mut self, key: &UdpSessionKey, datagram: &[u8]) -> bool {
        let Some(UdpSessionEntry {
            session, number, ..
        }) = self.all.get(key)
        else {
            return false;
        };
        session.touch();
        if session.has_reply.load(Ordering::Relaxed) {
            self.unassured.remove(number);
        }
        let Err(error) = session.endpoint.try_send(datagram) else {
            return true;
        };
        // The send has consumed a pending ICMP error, so the session's task will not see it.
        if error.kind() == ErrorKind::ConnectionRefused {
            session.lease.0.mark_failed();
            self.remove(key);
        }
        false
    }
}
