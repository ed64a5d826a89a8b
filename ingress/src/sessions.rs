//! The clients of a UDP port, each with its endpoint, and who gives way when the port is full.
//!
//! The rule is that of Linux's connection tracking (`early_drop` in net/netfilter/nf_conntrack_core.c). A session is assured once its client
//! has sent again after an answer, and then it keeps its place. The oldest of the others makes room for a new one. So clients of DNS, which
//! use a port for one question, never fill a port, and a flood from forged addresses cuts no conversation.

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

use crate::backend::Turn;

/// A client's address, and the one that it has asked, if the kernel says it.
pub(crate) type Pair = (SocketAddr, Option<[u8; 16]>);

/// A client and its endpoint.
pub(crate) struct Session {
    pub(crate) pair: Pair,
    /// How the kernel is told where answers come from.
    pub(crate) from: Option<in6_pktinfo>,
    pub(crate) endpoint: UdpSocket,
    pub(crate) turn: Turn,
    began: Instant,
    /// When one of them has said something last, in milliseconds after the beginning.
    heard: AtomicU64,
    is_answered: AtomicBool,
}

impl Session {
    pub(crate) fn new(
        pair: Pair,
        from: Option<in6_pktinfo>,
        endpoint: UdpSocket,
        turn: Turn,
    ) -> Self {
        Self {
            pair,
            from,
            endpoint,
            turn,
            began: Instant::now(),
            heard: AtomicU64::new(0),
            is_answered: AtomicBool::new(false),
        }
    }

    fn clock(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn note(&self) {
        self.heard.store(self.clock(), Ordering::Relaxed);
    }

    /// Notes a datagram from the endpoint.
    pub(crate) fn note_answer(&self) {
        self.note();
        self.is_answered.store(true, Ordering::Relaxed);
    }

    /// Whether both have been silent for so long.
    pub(crate) fn is_idle(&self, limit: Duration) -> bool {
        let heard = self.heard.load(Ordering::Relaxed);
        u128::from(self.clock().saturating_sub(heard)) >= limit.as_millis()
    }
}

/// A session with what it holds.
struct Entry {
    session: Arc<Session>,
    /// Counts the port's sessions in the order of their beginning.
    number: u64,
    /// It passes the endpoint's datagrams on.
    task: AbortHandle,
    place: OwnedSemaphorePermit,
}

/// The sessions of one port.
pub(crate) struct Sessions {
    all: HashMap<Pair, Entry>,
    /// Those that are not assured, by their numbers.
    unassured: BTreeMap<u64, Pair>,
    next: u64,
    /// The places of all ports, and how many of them this one may have.
    places: Arc<Semaphore>,
    most: usize,
}

impl Sessions {
    pub(crate) fn new(places: Arc<Semaphore>, most: usize) -> Self {
        Self {
            all: HashMap::new(),
            unassured: BTreeMap::new(),
            next: 0,
            places,
            most,
        }
    }

    pub(crate) fn has(&self, pair: &Pair) -> bool {
        self.all.contains_key(pair)
    }

    /// A place for a new session: a free one, or else that of the oldest session that is not assured, which ends.
    pub(crate) fn place(&mut self) -> Option<OwnedSemaphorePermit> {
        if self.all.len() < self.most
            && let Ok(free) = Arc::clone(&self.places).try_acquire_owned()
        {
            return Some(free);
        }
        let oldest = *self.unassured.first_key_value()?.1;
        self.remove(&oldest)
    }

    pub(crate) fn add(
        &mut self,
        session: Arc<Session>,
        task: AbortHandle,
        place: OwnedSemaphorePermit,
    ) {
        let (pair, number) = (session.pair, self.next);
        self.next += 1;
        self.unassured.insert(number, pair);
        let entry = Entry {
            session,
            number,
            task,
            place,
        };
        self.all.insert(pair, entry);
    }

    /// Forgets the session of a task that has ended. Its client may have a new one by now, which stays.
    pub(crate) fn ended(&mut self, pair: &Pair, task: Id) {
        if self.all.get(pair).is_some_and(|it| it.task.id() == task) {
            self.remove(pair);
        }
    }

    fn remove(&mut self, pair: &Pair) -> Option<OwnedSemaphorePermit> {
        let entry = self.all.remove(pair)?;
        self.unassured.remove(&entry.number);
        entry.task.abort();
        Some(entry.place)
    }

    /// Passes a client's datagram on to its endpoint. False: it is lost.
    pub(crate) fn send(&mut self, pair: &Pair, datagram: &[u8]) -> bool {
        let Some(Entry {
            session, number, ..
        }) = self.all.get(pair)
        else {
            return false;
        };
        session.note();
        if session.is_answered.load(Ordering::Relaxed) {
            self.unassured.remove(number);
        }
        let Err(error) = session.endpoint.try_send(datagram) else {
            return true;
        };
        // The socket has had an ICMP error, which its task will not see any more.
        if error.kind() == ErrorKind::ConnectionRefused {
            session.turn.0.failed();
            self.remove(pair);
        }
        false
    }
}
