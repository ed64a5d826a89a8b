//! The BFD state machine (RFC 5880 section 6.8).

use std::mem::take;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::packet::{Intervals, Packet, State};

/// The shortest transmit interval of a session that is not up, in microseconds.
const SLOW_INTERVAL: u32 = 1_000_000;
/// How long a new session waits for the peer's packet, beyond the receive interval. A Down packet
/// would end the previous agent's session. Only a passive peer makes it wait this long.
const LISTEN_TIME: Duration = Duration::from_secs(10);

const NO_DIAGNOSTIC: u8 = 0;
const DETECTION_TIME_EXPIRED: u8 = 1;
const NEIGHBOR_SIGNALED_DOWN: u8 = 3;
const ADMINISTRATIVELY_DOWN: u8 = 7;

/// The settings of a session. The agent stores them, so the field names are a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The shortest interval between the peer's packets.
    pub receive_interval_ms: u32,
    /// The shortest interval between this node's packets.
    pub transmit_interval_ms: u32,
    /// The number of lost packets after which the peer declares this node down, at least 2.
    pub detect_multiplier: u8,
    /// Whether only the peer starts the session.
    pub passive: bool,
}

impl Profile {
    /// The replacement for a removed profile. It keeps a session up, but starts none and counts no
    /// failure. Its detection time of 70 minutes fits 32 bits of microseconds, and its transmit
    /// interval is above the configurable range.
    pub const DORMANT: Self = Self {
        receive_interval_ms: 1000,
        transmit_interval_ms: 70_000,
        detect_multiplier: 60,
        passive: true,
    };

    /// Returns a profile with which the peer tolerates `pause` seconds without a packet.
    #[must_use]
    pub fn tolerating(mut self, pause: u16) -> Self {
        let interval = (u32::from(pause) * 1000).div_ceil(self.detect_multiplier.max(1).into());
        self.transmit_interval_ms = self.transmit_interval_ms.max(interval);
        self
    }

    fn intervals(self, state: State) -> Intervals {
        let minimum = if state == State::Up { 0 } else { SLOW_INTERVAL };
        Intervals {
            transmit: self.transmit_interval_ms.saturating_mul(1000).max(minimum),
            receive: self.receive_interval_ms.saturating_mul(1000),
        }
    }
}

/// The report on a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// How long the peer has agreed to wait for this node's packets, or `None` unless it is up.
    pub detection_time: Option<Duration>,
    /// How often the session has failed. AdminDown is no failure (RFC 5882 section 3.2).
    pub failures: u64,
    /// The reason why the session is down, or `None` while it is up or starting.
    pub error: Option<String>,
}

/// A BFD session. After each event and at the [`deadline`](Self::deadline), call
/// [`poll`](Self::poll) until it returns no packet.
pub struct Session {
    profile: Profile,
    state: State,
    diagnostic: u8,
    discriminator: u32,
    advertised: Intervals,
    /// The intervals that the peer may still be using, while a poll sequence runs.
    superseded: Option<Intervals>,
    owes_final: bool,
    /// The peer's latest packet, until the detection time expires.
    received: Option<(Packet, Instant)>,
    /// This node's latest packet, apart from replies to polls.
    sent: Option<(Packet, Instant)>,
    /// The share of the transmit interval that precedes the next packet.
    jitter_percent: u32,
    listens_until: Option<Instant>,
    failures: u64,
    error: Option<&'static str>,
}

impl Session {
    /// Starts a session with a random discriminator.
    pub fn new(profile: Profile, discriminator: NonZeroU32, now: Instant) -> Self {
        let advertised = profile.intervals(State::Down);
        Self {
            profile,
            state: State::Down,
            diagnostic: NO_DIAGNOSTIC,
            discriminator: discriminator.get(),
            advertised,
            superseded: None,
            owes_final: false,
            received: None,
            sent: None,
            jitter_percent: 100,
            listens_until: Some(now + LISTEN_TIME + micros(advertised.receive)),
            failures: 0,
            error: None,
        }
    }

    /// Changes the settings without ending the session. `None` turns it off.
    pub fn configure(&mut self, profile: Option<Profile>) {
        self.profile = profile.unwrap_or(self.profile);
        if profile.is_none() {
            (self.state, self.diagnostic) = (State::AdminDown, ADMINISTRATIVELY_DOWN);
        } else if self.state == State::AdminDown {
            self.state = State::Down;
        }
    }

    /// Returns whether the session is turned off, and the peer has noticed or is unreachable.
    pub fn is_finished(&self, now: Instant) -> bool {
        self.state == State::AdminDown
            && self.listens_until.is_none_or(|it| now >= it)
            && self.received.is_none_or(|it| it.0.state != State::Up)
    }

    /// Returns the report.
    pub fn status(&self) -> Status {
        let is_up = self.state == State::Up;
        let multiplier = u32::from(self.profile.detect_multiplier);
        Status {
            detection_time: is_up.then(|| self.transmit_interval() * multiplier),
            failures: self.failures,
            error: self.error.filter(|_| !is_up).map(str::to_owned),
        }
    }

    /// Processes a UDP payload from the peer.
    pub fn receive(&mut self, bytes: &[u8], now: Instant) {
        let Ok(packet) = Packet::parse(bytes).inspect_err(|why| self.error = Some(*why)) else {
            return;
        };
        let is_resumed = self.sent.is_none() && packet.your_discriminator != 0;
        if is_resumed {
            self.discriminator = packet.your_discriminator;
        }
        if ![0, self.discriminator].contains(&packet.your_discriminator) {
            return;
        }
        (self.received, self.listens_until) = (Some((packet, now)), None);
        if packet.is_final {
            self.superseded = None;
        }
        match (self.state, packet.state) {
            (State::AdminDown, _) => return,
            (_, State::AdminDown) => {
                (self.state, self.diagnostic) = (State::Down, NEIGHBOR_SIGNALED_DOWN);
                self.error = Some("the peer has turned BFD off");
            }
            (State::Down, State::Down | State::Init) if self.profile == Profile::DORMANT => {
                self.error = Some("the profile has been removed");
            }
            (State::Down, State::Down) => self.state = State::Init,
            (State::Down, State::Up) if !is_resumed => {}
            (State::Down | State::Init, State::Init | State::Up) => {
                (self.state, self.diagnostic) = (State::Up, NO_DIAGNOSTIC);
                self.start_poll();
            }
            (State::Init | State::Up, State::Down) => {
                self.error = Some("the peer receives no packets from this node");
                if self.state == State::Up {
                    self.fail(NEIGHBOR_SIGNALED_DOWN);
                }
            }
            (State::Up, State::Init | State::Up) => {}
        }
        self.owes_final |= packet.is_poll;
    }

    fn fail(&mut self, diagnostic: u8) {
        self.failures += u64::from(self.state == State::Up && self.profile != Profile::DORMANT);
        if matches!(self.state, State::Init | State::Up) {
            (self.state, self.diagnostic) = (State::Down, diagnostic);
        }
    }

    fn start_poll(&mut self) {
        self.superseded = Some(self.advertised);
        self.advertised = self.profile.intervals(self.state);
    }

    /// Runs the timers, and returns the next packet to send. `random` selects the jitter.
    pub fn poll(&mut self, now: Instant, random: u32) -> Option<Packet> {
        if self.receive_deadline().is_some_and(|it| now >= it) {
            (self.received, self.listens_until) = (None, None);
            self.error = Some("no packets arrive from the peer");
            self.fail(DETECTION_TIME_EXPIRED);
        }
        let wanted = self.profile.intervals(self.state);
        if self.state != State::Up {
            (self.advertised, self.superseded) = (wanted, None);
        } else if self.superseded.is_none() && self.advertised != wanted {
            self.start_poll();
        }
        if !self.may_transmit() {
            return None;
        }
        let is_final = take(&mut self.owes_final);
        let packet = Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            is_poll: self.superseded.is_some() && !is_final,
            is_final,
            is_demand: false,
            detect_multiplier: self.profile.detect_multiplier,
            my_discriminator: self.discriminator,
            your_discriminator: self.received.map_or(0, |it| it.0.my_discriminator),
            intervals: self.advertised,
        };
        if is_final {
            return Some(packet);
        }
        let news = |it: Packet| (it.state, it.intervals);
        let is_due = self.sent.is_none_or(|it| news(it.0) != news(packet))
            || self.transmit_deadline().is_some_and(|it| now >= it);
        if is_due {
            (self.sent, self.jitter_percent) = (Some((packet, now)), 75 + random % 26);
        }
        is_due.then_some(packet)
    }

    /// Returns the time at which the next timer expires, if one is running.
    pub fn deadline(&self) -> Option<Instant> {
        let timers = [self.receive_deadline(), self.transmit_deadline()];
        timers.into_iter().flatten().min()
    }

    fn may_transmit(&self) -> bool {
        self.received.is_some() || (self.listens_until.is_none() && !self.profile.passive)
    }

    /// Returns the intervals that are safe whether or not the peer has seen a poll (section 6.8.3).
    fn effective(&self) -> Intervals {
        let old = self.superseded.unwrap_or(self.advertised);
        Intervals {
            transmit: old.transmit.min(self.advertised.transmit),
            receive: old.receive.max(self.advertised.receive),
        }
    }

    fn receive_deadline(&self) -> Option<Instant> {
        let Some((packet, at)) = self.received else {
            return self.listens_until;
        };
        let interval = micros(self.effective().receive.max(packet.intervals.transmit));
        Some(at + interval * u32::from(packet.detect_multiplier))
    }

    fn transmit_interval(&self) -> Duration {
        let required = self.received.map_or(0, |it| it.0.intervals.receive);
        micros(self.effective().transmit.max(required))
    }

    fn transmit_deadline(&self) -> Option<Instant> {
        let is_unwanted = self.received.is_some_and(|(it, _)| {
            let is_steady = [self.state, it.state] == [State::Up; 2] && self.superseded.is_none();
            it.intervals.receive == 0 || (it.is_demand && is_steady)
        });
        let (_, at) = self.sent.filter(|_| self.may_transmit() && !is_unwanted)?;
        Some(at + self.transmit_interval() * self.jitter_percent / 100)
    }
}

fn micros(interval: u32) -> Duration {
    Duration::from_micros(interval.into())
}
