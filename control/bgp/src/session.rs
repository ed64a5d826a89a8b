//! The state machine of one connection (RFC 4271 section 8), from OpenSent on.
//!
//! Memory is bounded in both directions. The input buffer keeps at most one partial message. New
//! output is produced only after the previous output has been sent, so a slow peer skips
//! intermediate states instead of queueing them.

use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{self, SessionError};
use crate::message::{self, Message, Open};
use crate::peer::Peer;
use crate::route::{NextHops, Routes};
use crate::update::UpdateWriter;

/// The hold time until the session is established.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the peer may leave the output unread (RFC 9687).
const SEND_HOLD_TIME: Duration = Duration::from_secs(480);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    OpenSent,
    OpenConfirm,
    Established,
    Closed,
}

/// A BGP session on an open connection.
///
/// Call [`poll`](Self::poll) after each event and at the [`deadline`](Self::deadline), then send the
/// [`output`](Self::output). After an error, send the remaining output and close the connection.
/// Closing it without [`cease`](Self::cease) starts a graceful restart.
pub struct Session {
    peer: Peer,
    state: State,
    remote: Option<Open>,
    input: Vec<u8>,
    output: Vec<u8>,
    last_received: Instant,
    /// The time at which output was last produced or sent.
    last_sent: Instant,
    /// The Adj-RIB-Out, or `None` before the initial routes.
    advertised: Option<Arc<Routes>>,
    refresh_requested: bool,
    updates: u64,
}

impl Session {
    /// Starts a session on a connection from `local`. `restarted` tells the peer that this is the
    /// process's first session with it.
    pub fn new(mut peer: Peer, local: IpAddr, restarted: bool, now: Instant) -> Self {
        peer.next_hops = peer.next_hops.with(local);
        let mut output = Vec::new();
        message::write_open(&peer, restarted, &mut output);
        Self {
            peer,
            state: State::OpenSent,
            remote: None,
            input: Vec::new(),
            output,
            last_received: now,
            last_sent: now,
            advertised: None,
            refresh_requested: false,
            updates: 0,
        }
    }

    /// Makes a new session send its OPEN in the format of RFC 9072.
    pub(crate) fn extend_open(&mut self) {
        message::extend_open(&mut self.output);
    }

    /// Returns whether both sides have accepted the session, and it has not ended.
    pub fn is_established(&self) -> bool {
        self.state == State::Established
    }

    /// Returns whether both sides support graceful restart.
    pub fn has_graceful_restart(&self) -> bool {
        let remote = self.remote.as_ref();
        self.peer.restart_time.is_some() && remote.is_some_and(|it| it.graceful_restart)
    }

    /// Returns the next hops of the families that both sides support.
    pub fn next_hops(&self) -> NextHops {
        let accepted = |hop: &IpAddr| self.remote.as_ref().is_some_and(|it| it.accepts(*hop));
        let shared = self.peer.next_hops.iter().filter(accepted);
        shared.fold(NextHops::default(), NextHops::with)
    }

    /// Returns the latest routes for which UPDATEs were produced, in all families.
    pub fn advertised(&self) -> Option<&Arc<Routes>> {
        self.advertised.as_ref()
    }

    /// Returns the number of UPDATEs produced since the last call.
    pub fn take_update_count(&mut self) -> u64 {
        take(&mut self.updates)
    }

    /// Returns the bytes to send.
    pub fn output(&self) -> &[u8] {
        &self.output
    }

    /// Records that the first `count` bytes of the output have been sent.
    pub fn sent(&mut self, count: usize, now: Instant) {
        self.output.drain(..count);
        self.last_sent = now;
    }

    /// Processes bytes from the peer.
    ///
    /// # Errors
    /// If a message is malformed, unexpected or a NOTIFICATION, or if the OPEN is unacceptable.
    pub fn receive(&mut self, bytes: &[u8], now: Instant) -> Result<(), SessionError> {
        self.input.extend_from_slice(bytes);
        let mut start = 0;
        while let Some((message, length)) =
            message::parse(&self.input[start..]).map_err(|it| self.fail(it))?
        {
            start += length;
            self.last_received = now;
            self.handle(message).map_err(|it| self.fail(it))?;
        }
        self.input.drain(..start);
        Ok(())
    }

    fn handle(&mut self, message: Message) -> Result<(), SessionError> {
        match (self.state, message) {
            (_, Message::Notification(code)) => {
                return Err(SessionError::received(code, &self.peer));
            }
            (State::OpenSent, Message::Open(open)) => {
                self.check_open(&open)?;
                self.remote = Some(open);
                self.state = State::OpenConfirm;
                message::write_keepalive(&mut self.output);
            }
            (State::OpenConfirm, Message::Keepalive) => self.state = State::Established,
            (State::Established, Message::Keepalive | Message::Update) => {}
            (State::Established, Message::RouteRefresh) => self.refresh_requested = true,
            _ => {
                let text = "the peer sent a message out of order";
                return Err(SessionError::detected(error::UNEXPECTED_MESSAGE, &[], text));
            }
        }
        Ok(())
    }

    fn check_open(&self, open: &Open) -> Result<(), SessionError> {
        let (peer, asn, id) = (&self.peer, open.asn, open.identifier);
        let (code, text) = if asn != peer.remote_asn {
            let text = format!(
                "the peer is in AS {asn}, but `peer_asn` is {}",
                peer.remote_asn
            );
            (error::BAD_PEER_AS, text)
        } else if peer.is_internal() && id == peer.identifier() {
            let text = format!("the peer has the same `router_id`, {id}");
            (error::BAD_IDENTIFIER, text)
        } else if !peer.next_hops.iter().any(|it| open.accepts(it)) {
            let text = "the peer accepts no IP family in which this node has an address";
            (error::UNSUPPORTED_CAPABILITY, text.to_owned())
        } else {
            return Ok(());
        };
        Err(SessionError::detected(code, &[], text))
    }

    /// Runs the timers, and brings the peer up to date with `routes`. The first routes must be
    /// complete: End-of-RIB follows them, at which the peer removes all others from this node.
    ///
    /// # Errors
    /// If the peer has stopped sending or reading.
    pub fn poll(&mut self, routes: &Arc<Routes>, now: Instant) -> Result<(), SessionError> {
        if let Some(hold) = self
            .hold_time()
            .filter(|it| now >= self.last_received + *it)
        {
            let text = format!("the peer sent nothing for {} s", hold.as_secs());
            return Err(self.fail(SessionError::detected(error::HOLD_TIMER_EXPIRED, &[], text)));
        }
        let is_due = self.send_deadline().is_some_and(|it| now >= it);
        if !self.output.is_empty() && is_due {
            let text = format!("the peer read nothing for {} s", SEND_HOLD_TIME.as_secs());
            let code = error::SEND_HOLD_TIMER_EXPIRED;
            return Err(self.fail(SessionError::detected(code, &[], text)));
        }
        if self.output.is_empty() && self.is_established() {
            self.advertise(routes);
            if is_due {
                message::write_keepalive(&mut self.output);
            }
            if !self.output.is_empty() {
                self.last_sent = now;
            }
        }
        Ok(())
    }

    fn advertise(&mut self, routes: &Arc<Routes>) {
        let old = self.advertised.replace(Arc::clone(routes));
        let refresh = take(&mut self.refresh_requested);
        if !refresh && old.as_ref().is_some_and(|it| Arc::ptr_eq(it, routes)) {
            return;
        }
        for next_hop in self.next_hops().iter() {
            let mut writer = UpdateWriter {
                next_hop,
                external_asn: (!self.peer.is_internal()).then_some(self.peer.local_asn),
                four_octet_as: self.remote.as_ref().is_some_and(|it| it.four_octet_as),
                output: &mut self.output,
                count: &mut self.updates,
            };
            writer.difference(old.as_deref().unwrap_or(&Routes::new()), routes, refresh);
            if old.is_none() {
                writer.end_of_rib();
            }
        }
    }

    /// Returns the time at which the next timer expires, if one is running.
    pub fn deadline(&self) -> Option<Instant> {
        let hold = self.hold_time().map(|it| self.last_received + it);
        hold.into_iter().chain(self.send_deadline()).min()
    }

    /// Returns the hold time, or `None` if the peer has turned KEEPALIVEs off.
    fn hold_time(&self) -> Option<Duration> {
        let Some(remote) = self.remote.as_ref().filter(|_| self.is_established()) else {
            return Some(OPEN_TIMEOUT);
        };
        let seconds = remote.hold_time.min(self.peer.hold_time);
        (seconds != 0).then(|| Duration::from_secs(seconds.into()))
    }

    /// Returns the expiry of the send hold timer if output is pending, or of the keepalive timer.
    fn send_deadline(&self) -> Option<Instant> {
        if !self.output.is_empty() {
            return Some(self.last_sent + SEND_HOLD_TIME);
        }
        let hold = self.hold_time().filter(|_| self.is_established())?;
        let configured = self.peer.keepalive_time.unwrap_or(u16::MAX);
        Some(self.last_sent + (hold / 3).min(Duration::from_secs(configured.into())))
    }

    /// Ends the session with a Cease, at which the peer removes this node's routes.
    pub fn cease(&mut self) {
        self.state = State::Closed;
        let mut body = error::PEER_DECONFIGURED.to_vec();
        let remote = self.remote.as_ref();
        if self.has_graceful_restart() && remote.is_some_and(|it| it.graceful_notification) {
            body = [error::HARD_RESET, error::PEER_DECONFIGURED].concat();
        }
        message::write_notification(&body, &mut self.output);
    }

    fn fail(&mut self, error: SessionError) -> SessionError {
        self.state = State::Closed;
        match &error.reply {
            Some(body) => message::write_notification(body, &mut self.output),
            None => self.output.clear(),
        }
        error
    }
}
