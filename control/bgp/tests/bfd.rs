//! Simulates a link and a clock between two BFD sessions.

use std::time::{Duration, Instant};

use viaduct_bgp::bfd::{Packet, Profile, Session, State};

const PROFILE: Profile = Profile {
    receive_interval_ms: 300,
    transmit_interval_ms: 300,
    detect_multiplier: 3,
    passive: false,
};
const NODE: usize = 0;
const ROUTER: usize = 1;

struct Link {
    sides: [Session; 2],
    /// Whether each side's packets are lost.
    muted: [bool; 2],
    now: Instant,
}

impl Link {
    /// Brings a session with a passive router up.
    fn up() -> Self {
        let now = Instant::now();
        let side = |n: u32, passive| {
            Session::new(Profile { passive, ..PROFILE }, n.try_into().unwrap(), now)
        };
        let mut it = Self {
            sides: [side(1, false), side(2, true)],
            muted: [true, false],
            now,
        };
        assert_eq!(it.run(20_000)[ROUTER], 0);
        it.muted[NODE] = false;
        it.run(2000);
        assert_eq!(it.states(), [(true, 0); 2]);
        it
    }

    /// Returns how many packets each side sends.
    fn run(&mut self, milliseconds: u32) -> [u32; 2] {
        let mut counts = [0; 2];
        for step in 0..milliseconds {
            self.now += Duration::from_millis(1);
            for (from, to) in [(NODE, ROUTER), (ROUTER, NODE)] {
                while let Some(packet) = self.sides[from].poll(self.now, step) {
                    counts[from] += 1;
                    if !self.muted[from] {
                        self.sides[to].receive(&packet.to_bytes(), self.now);
                    }
                }
            }
        }
        counts
    }

    /// Returns whether each side is up, and its failures.
    fn states(&self) -> [(bool, u64); 2] {
        let reports = self.sides.each_ref().map(Session::status);
        reports.map(|it| (it.detection_time.is_some(), it.failures))
    }

    fn assert_detects_a_loss(&mut self) {
        self.muted[NODE] = true;
        self.run(599);
        assert_eq!(self.states(), [(true, 0); 2]);
        self.run(301);
        assert_eq!(self.states()[ROUTER], (false, 1));
    }
}

#[test]
fn a_loss_is_detected_in_the_detection_time() {
    let mut link = Link::up();
    let counts = link.run(30_000);
    assert!(
        counts.iter().all(|it| (100..=134).contains(it)),
        "{counts:?}"
    );
    link.assert_detects_a_loss();
    link.muted[NODE] = false;
    link.run(3000);
    assert_eq!(link.states(), [(true, 1); 2]);
}

#[test]
fn the_next_agent_resumes_the_session() {
    let mut link = Link::up();
    link.sides[NODE].configure(Some(PROFILE.tolerating(120)));
    // The first poll is lost, so the old rate must last until the second.
    for (muted, wait, agreed) in [(true, 1, 900), (false, 301, 120_000)] {
        link.muted[NODE] = muted;
        link.run(wait);
        let status = link.sides[NODE].status();
        assert_eq!(status.detection_time, Some(Duration::from_millis(agreed)));
    }
    link.muted[NODE] = true;
    link.run(119_000);
    link.sides[NODE] = Session::new(PROFILE, 3.try_into().unwrap(), link.now);
    link.muted[NODE] = false;
    link.run(2000);
    link.assert_detects_a_loss();
}

#[test]
fn turning_bfd_off_is_no_failure() {
    let mut link = Link::up();
    link.sides[NODE].configure(None);
    assert!(!link.sides[NODE].is_finished(link.now));
    link.run(10);
    assert!(link.sides[NODE].is_finished(link.now));
    assert_eq!(link.states(), [(false, 0); 2]);
}

#[test]
fn a_dormant_session_neither_fails_nor_starts() {
    let mut link = Link::up();
    link.sides[NODE].configure(Some(Profile::DORMANT));
    link.run(1000);
    link.muted = [true, false];
    link.run(200_000);
    assert_eq!(link.states(), [(true, 0); 2]);
    link.muted = [false, true];
    link.run(4000);
    link.sides[ROUTER] = Session::new(PROFILE, 3.try_into().unwrap(), link.now);
    link.muted = [false; 2];
    link.run(20_000);
    assert_eq!(link.states(), [(false, 0); 2]);
}

#[test]
fn invalid_packets_are_discarded() {
    let down = *b"\x20\x40\x03\x18\0\0\0\x02\0\0\0\x01\0\x0f\x42\x40\0\x04\x93\xe0\0\0\0\0";
    let packet = Packet::parse(&down).unwrap();
    assert_eq!(
        (packet.state, packet.intervals.receive),
        (State::Down, 300_000)
    );
    let mut link = Link::up();
    for (what, offset, value) in [
        ("version", 0, 0x40),
        ("authentication", 1, 0x44),
        ("multipoint", 1, 0x41),
        ("multiplier", 2, 0),
        ("short", 3, 23),
        ("long", 3, 25),
        ("my discriminator", 7, 0),
        ("your discriminator", 11, 9),
    ] {
        let mut bytes = down;
        bytes[offset] = value;
        link.sides[NODE].receive(&bytes, link.now);
        assert_eq!(link.states()[NODE], (true, 0), "{what}");
    }
    link.sides[NODE].receive(&down, link.now);
    assert_eq!(link.states()[NODE], (false, 1));
}
