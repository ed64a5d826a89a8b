//! Logs and counts the engine's events, and persists the timestamps of claims that have yielded.

use std::time::Instant;

use tracing::{info, warn};

use super::Gossip;
use crate::engine::GossipEvent;
use crate::identity::raise_claim_timestamps;

impl Gossip {
    pub(super) fn handle_event(&mut self, event: GossipEvent) {
        let now = Instant::now();
        match event {
            GossipEvent::Up(member) => {
                info!(node = member.name, address = %member.address, "a node is reachable");
            }
            GossipEvent::Down(member) => {
                warn!(node = member.name, address = %member.address, "a node is unreachable; its routes are kept");
            }
            GossipEvent::Record(_) => {}
            GossipEvent::DatagramDropped { from, why } => {
                *self.dropped_datagrams.entry(why).or_default() += 1;
                if self.log_limiter.allow(from.ip(), now) {
                    warn!(%from, "a gossip datagram was dropped: {why}");
                }
            }
            GossipEvent::RecordRejected { node, from, why } => {
                *self.rejected_records.entry(why).or_default() += 1;
                if self.log_limiter.allow(from.ip(), now) {
                    warn!(node, %from, "a node's record was rejected: {why}");
                }
            }
            GossipEvent::Yielded { to } => {
                tracing::error!(address = %to.address, "another node has the same name; this node announces nothing until it is \
                     restarted with a different name");
                self.yielded = Some(to);
            }
            GossipEvent::ClaimsYielded(claims) => {
                for ((_, prefix), since) in &claims {
                    warn!(%prefix, since, "another node claimed an overlapping prefix first: this node's claim \
                         counts as newer");
                }
                let (state, node) = (self.state_dir.clone(), self.engine.member().name.clone());
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = raise_claim_timestamps(&state, &node, &claims) {
                        warn!(
                            "cannot persist the timestamps of this node's prefix claims: {error}"
                        );
                    }
                });
            }
            GossipEvent::AnnounceFailed(error) => {
                tracing::error!("cannot announce this node: {error}");
            }
        }
    }
}
