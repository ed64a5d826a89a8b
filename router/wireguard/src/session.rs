//! The protocol state for one peer.
//!
//! boringtun's state takes about 10 kB, so it exists only while the peer is in use.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Tunn, TunnResult};

use crate::counters::{Counter, Counters};
use crate::key::{PrivateKey, PublicKey};

/// The bytes that WireGuard adds to a data message.
pub(crate) const DATA_OVERHEAD: usize = 32;
/// The size of the largest handshake message.
pub(crate) const MAX_HANDSHAKE_LEN: usize = 148;
/// The first byte of a data message.
const DATA: u8 = 4;
/// The number of packets that boringtun holds during a handshake.
const MAX_QUEUED: usize = 256;
/// The minimum interval between the handshakes that unauthenticated messages cause. An unanswered
/// initiation is still repeated only after the protocol's five seconds.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a handshake counts as failing.
const USUAL_HANDSHAKE: Duration = Duration::from_secs(2);
/// How long the state of a peer without a session is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The handshake messages per second above which a sender must prove its address with a cookie.
/// An initiation counts twice.
const HANDSHAKE_RATE: u64 = 2000;

/// This node's key, and the state that all its handshakes share.
pub(crate) struct Identity {
    pub(crate) private_key: PrivateKey,
    pub(crate) public_key: PublicKey,
    pub(crate) limiter: Arc<RateLimiter>,
}

impl Identity {
    pub(crate) fn new(private_key: PrivateKey) -> Self {
        let public_key = private_key.public_key();
        Self {
            limiter: Arc::new(RateLimiter::new(&public_key.0.into(), HANDSHAKE_RATE)),
            private_key,
            public_key,
        }
    }
}

/// The state of the session with a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionStatus {
    /// The time since the last handshake, or `None` if there is no session.
    pub handshake_age: Option<Duration>,
    /// Whether packets have waited for a handshake for longer than one normally takes.
    pub is_waiting: bool,
    /// The bytes received, with WireGuard's headers.
    pub rx_bytes: u64,
    /// The bytes sent, with WireGuard's headers.
    pub tx_bytes: u64,
}

/// The protocol state for one peer.
pub(crate) struct Session {
    identity: Arc<Identity>,
    peer_key: PublicKey,
    /// The upper 24 bits of the session indexes by which the peer addresses its messages.
    index: u32,
    tunn: Option<Box<Tunn>>,
    /// The time of the last handshake message or queued packet.
    used_at: Instant,
    /// The number of packets that wait for the handshake.
    queued: usize,
    /// The time at which the first of those packets arrived.
    queued_at: Instant,
    /// Whether the next timer round starts a handshake.
    wants_handshake: bool,
    /// The time at which an undecryptable message last caused a handshake.
    recovered_at: Option<Instant>,
    rx_bytes: u64,
    tx_bytes: u64,
}

impl Session {
    pub(crate) fn new(identity: Arc<Identity>, peer_key: PublicKey, index: u32) -> Self {
        Self {
            identity,
            peer_key,
            index,
            tunn: None,
            used_at: Instant::now(),
            queued: 0,
            queued_at: Instant::now(),
            wants_handshake: false,
            recovered_at: None,
            rx_bytes: 0,
            tx_bytes: 0,
        }
    }

    fn tunn(&mut self) -> &mut Tunn {
        self.tunn.get_or_insert_with(|| {
            self.used_at = Instant::now();
            let private_key = self.identity.private_key.0.clone();
            let (peer, limiter) = (self.peer_key.0.into(), Arc::clone(&self.identity.limiter));
            Box::new(Tunn::new(
                private_key,
                peer,
                None,
                None,
                self.index,
                Some(limiter),
            ))
        })
    }

    fn handshake_age(&self) -> Option<Duration> {
        self.tunn.as_ref()?.time_since_last_handshake()
    }

    pub(crate) fn status(&self) -> SessionStatus {
        SessionStatus {
            handshake_age: self.handshake_age(),
            is_waiting: self.queued > 0 && self.queued_at.elapsed() > USUAL_HANDSHAKE,
            rx_bytes: self.rx_bytes,
            tx_bytes: self.tx_bytes,
        }
    }

    /// Encrypts a packet into `out`, and returns the length of the message to send. Without a
    /// session, the packet is queued, and the message is a handshake initiation or empty.
    pub(crate) fn encrypt(&mut self, packet: &[u8], out: &mut [u8], counters: &Counters) -> usize {
        let message: &[u8] = match self.tunn().encapsulate(packet, out) {
            TunnResult::WriteToNetwork(message) => message,
            _ => &[],
        };
        if message.first() == Some(&DATA) {
            counters.add(Counter::Encrypted, 1);
        } else if self.queued < MAX_QUEUED {
            self.used_at = Instant::now();
            if self.queued == 0 {
                self.queued_at = self.used_at;
            }
            self.queued += 1;
        } else {
            counters.add(Counter::NoSession, 1);
        }
        self.tx_bytes += message.len() as u64;
        message.len()
    }

    /// Encrypts the next packet that has waited for the handshake, once that is complete.
    pub(crate) fn dequeue<'a>(
        &mut self,
        out: &'a mut [u8],
        counters: &Counters,
    ) -> Option<&'a [u8]> {
        if self.queued == 0 || self.handshake_age().is_none() {
            return None;
        }
        let message = to_network(self.tunn().decapsulate(None, &[], out));
        self.queued = message.map_or(0, |_| self.queued - 1);
        counters.add(Counter::Encrypted, message.iter().len());
        self.tx_bytes += message?.len() as u64;
        message
    }

    /// Processes a message from the peer. `out` must be at least as long as the message.
    pub(crate) fn decrypt<'a>(
        &mut self,
        from: IpAddr,
        message: &[u8],
        out: &'a mut [u8],
    ) -> TunnResult<'a> {
        let result = self.tunn().decapsulate(Some(from), message, out);
        if !matches!(result, TunnResult::Err(_)) {
            self.rx_bytes += message.len() as u64;
            if message.first() != Some(&DATA) {
                self.used_at = Instant::now();
            }
        }
        result
    }

    /// Returns a handshake initiation for a peer that uses a session which this node lacks, as
    /// after a restart. The peer itself would notice that only after 15 seconds.
    pub(crate) fn recover<'a>(&mut self, out: &'a mut [u8]) -> Option<&'a [u8]> {
        if self
            .recovered_at
            .is_some_and(|at| at.elapsed() < RECOVERY_INTERVAL)
        {
            return None;
        }
        self.recovered_at = Some(Instant::now());
        to_network(self.tunn().format_handshake_initiation(out, false))
    }

    /// Schedules a handshake. With `only_if_used`, an idle peer is left alone.
    pub(crate) fn request_handshake(&mut self, only_if_used: bool) {
        self.wants_handshake |= !only_if_used || self.tunn.is_some();
    }

    /// Runs the protocol's timers, and returns the handshake initiation or keepalive that is due.
    /// A scheduled handshake starts only if `may_initiate` is set.
    pub(crate) fn run_timers<'a>(
        &mut self,
        out: &'a mut [u8],
        may_initiate: bool,
        counters: &Counters,
    ) -> Option<&'a [u8]> {
        if may_initiate && std::mem::take(&mut self.wants_handshake) {
            self.used_at = Instant::now();
            return to_network(self.tunn().format_handshake_initiation(out, true));
        }
        let result = self.tunn.as_mut()?.update_timers(out);
        let is_idle = self.handshake_age().is_none() && self.used_at.elapsed() > IDLE_TIMEOUT;
        if is_idle || matches!(result, TunnResult::Err(_)) {
            self.tunn = None;
            counters.add(Counter::NoSession, std::mem::take(&mut self.queued));
            return None;
        }
        to_network(result)
    }
}

fn to_network(result: TunnResult<'_>) -> Option<&[u8]> {
    match result {
        TunnResult::WriteToNetwork(message) => Some(message),
        _ => None,
    }
}
