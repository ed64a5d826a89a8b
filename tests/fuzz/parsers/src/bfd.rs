//! The packets that a BFD peer sends.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use viaduct_bgp::bfd::{Packet, Profile, Session};

/// Splits the input into packets of 24 bytes, each followed by a pause in tenths of a second.
/// Asserts that the replies are few and valid, and that no timer spins. Accepts an input that
/// brings the session up.
pub(crate) fn check(data: &[u8]) -> bool {
    if let Ok(packet) = Packet::parse(data) {
        assert_eq!(Packet::parse(&packet.to_bytes()), Ok(packet));
    }
    let profile = Profile {
        receive_interval_ms: 300,
        transmit_interval_ms: 300,
        detect_multiplier: 3,
        passive: false,
    };
    let mut now = Instant::now();
    let mut session = Session::new(profile, NonZeroU32::MIN, now);
    for chunk in data.chunks(25) {
        session.receive(chunk, now);
        let pause = u32::from(chunk.get(24).copied().unwrap_or(0));
        now += Duration::from_millis(100) * pause;
        for reply in (0..2).filter_map(|_| session.poll(now, pause)) {
            assert_eq!(Packet::parse(&reply.to_bytes()), Ok(reply));
            assert!(!(reply.is_poll && reply.is_final));
        }
        assert_eq!(session.poll(now, pause), None);
        assert!(session.deadline().is_none_or(|it| it > now));
    }
    session.status().detection_time.is_some()
}
