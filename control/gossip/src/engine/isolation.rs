//! Keeps an isolated node from telling the cluster that its peers are down.
//!
//! A node that is cut off suspects healthy peers, and they cannot refute it. SWIM would spread its
//! verdicts when it returns, and every node would move those peers' IPs. A node whose probes have
//! lately failed in a row therefore keeps its verdicts to itself. Others find a real failure too.

use std::time::Duration;

use foca::{Config, Header, Message};

use crate::wire::Member;

/// The probe periods without an ack beyond which a node may be cut off. One dead peer causes two.
const MAX_ACK_GAP: f64 = 2.25;

/// The evidence that this node has been cut off.
#[derive(Default)]
pub(super) struct Isolation {
    acked_at: Duration,
    /// The end of the last gap between acks that was too long.
    isolated_at: Duration,
}

impl Isolation {
    /// Records a received SWIM packet.
    pub(super) fn note_packet(&mut self, packet: &[u8], config: &Config, now: Duration) {
        let header = postcard::take_from_bytes::<Header<Member>>(packet);
        if header.is_ok_and(|(it, _)| matches!(it.message, Message::Ack(_))) {
            if self.is_isolated(config, now) {
                self.isolated_at = now;
            }
            self.acked_at = now;
        }
    }

    /// Returns whether a suspicion that ends `now` may have begun in isolation.
    pub(super) fn is_doubtful(&self, config: &Config, now: Duration) -> bool {
        let suspicion = config.probe_period + config.suspect_to_down_after;
        self.is_isolated(config, now) || now <= self.isolated_at + suspicion
    }

    fn is_isolated(&self, config: &Config, now: Duration) -> bool {
        now.saturating_sub(self.acked_at) > config.probe_period.mul_f64(MAX_ACK_GAP)
    }
}

/// Removes the membership updates that follow a SWIM packet's header.
pub(super) fn strip_updates(packet: &mut Vec<u8>) {
    let header = postcard::take_from_bytes::<Header<Member>>(packet);
    let updates = header.map_or(0, |(_, rest)| rest.len());
    packet.truncate(packet.len() - updates);
}
