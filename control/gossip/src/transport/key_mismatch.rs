//! Notifies a node that its cluster key is unknown here. Without the notice, that node cannot tell
//! a wrong key from a peer that is down.
//!
//! ```text
//! 0      1                          17                  25
//! | 0xff | the recipient's session ID | the sender's standing |
//! ```
//!
//! The two nodes share no key, so a notice is not authenticated. The session ID shows that its
//! sender has seen a datagram of the recipient. A notice is shorter than any gossip datagram, so it
//! amplifies nothing, and is never answered.

use std::net::SocketAddr;
use std::time::Duration;

use crate::cipher::SessionId;

/// The first byte, which is no protocol version.
const KIND: u8 = 0xff;
/// The maximum number of notices sent per second.
const MAX_RATE: u32 = 100;
/// How long a received notice counts.
const TTL: Duration = Duration::from_secs(25);

#[derive(Clone, Copy, Debug)]
struct Notice {
    from: SocketAddr,
    standing: u64,
    at: Duration,
}

/// The notices that this node sends and receives.
#[derive(Debug, Default)]
pub(super) struct KeyMismatches {
    /// The recent notice from the most established sender.
    strongest: Option<Notice>,
    /// The second of engine time to which `sent` refers.
    second: u64,
    sent: u32,
}

impl KeyMismatches {
    /// Builds the notice for the sender of `session`, unless the rate limit is reached.
    pub(super) fn notice(
        &mut self,
        session: SessionId,
        standing: u64,
        now: Duration,
    ) -> Option<Vec<u8>> {
        if self.second != now.as_secs() {
            (self.second, self.sent) = (now.as_secs(), 0);
        }
        self.sent = self.sent.saturating_add(1);
        (self.sent <= MAX_RATE).then(|| [&[KIND][..], &session, &standing.to_be_bytes()].concat())
    }

    /// Records `datagram` if it is a notice for this node's `session`, and returns whether it is.
    pub(super) fn receive(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        session: SessionId,
        now: Duration,
    ) -> bool {
        let standing = (datagram.strip_prefix(&[KIND]))
            .and_then(|it| it.strip_prefix(&session))
            .and_then(|it| it.try_into().ok());
        let Some(standing) = standing.map(u64::from_be_bytes) else {
            return false;
        };
        if self.recent(now).is_none_or(|it| standing <= it.standing) {
            self.strongest = Some(Notice {
                from,
                standing,
                at: now,
            });
        }
        true
    }

    /// Returns a node that has another cluster key, and is more established than `standing`.
    pub(super) fn outranked_by(&self, standing: u64, now: Duration) -> Option<SocketAddr> {
        let notice = self.recent(now).filter(|it| it.standing < standing);
        notice.map(|it| it.from)
    }

    fn recent(&self, now: Duration) -> Option<Notice> {
        self.strongest.filter(|it| now.saturating_sub(it.at) < TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cipher::OVERHEAD;

    #[test]
    fn a_notice_is_short_rate_limited_and_bound_to_a_session() {
        let from = SocketAddr::from(([192, 0, 2, 1], 7950));
        let (mut sender, mut receiver) = (KeyMismatches::default(), KeyMismatches::default());
        let now = Duration::ZERO;
        let notices: Vec<_> = (0..2 * MAX_RATE)
            .filter_map(|_| sender.notice([7; 16], 5, now))
            .collect();
        assert_eq!(notices.len(), MAX_RATE as usize);
        assert!(sender.notice([7; 16], 5, TTL).is_some());
        let notice = &notices[0];
        assert!(notice.len() < OVERHEAD);
        assert!(!receiver.receive(from, notice, [8; 16], now));
        assert!(!receiver.receive(from, &notice[..24], [7; 16], now));
        assert_eq!(receiver.outranked_by(6, now), None);
        assert!(receiver.receive(from, notice, [7; 16], now));
        assert_eq!(receiver.outranked_by(6, now), Some(from));
        assert_eq!(receiver.outranked_by(5, now), None);
        assert_eq!(receiver.outranked_by(6, TTL), None);
    }
}
