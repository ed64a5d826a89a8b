//! The seed addresses, at which this node looks for peers.

use std::collections::HashMap;
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use super::{Channel, Membership};
use crate::wire::GossipMessage;

/// The interval at which this node contacts the seed addresses that do not belong to a known
/// member. This interval applies once the node knows other members.
const SEEK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Seeds {
    addresses: Vec<SocketAddr>,
    last_seen: HashMap<SocketAddr, Duration>,
    /// The time of the last periodic contact.
    last_seek: Option<Duration>,
}

impl Seeds {
    /// Replaces the addresses, and returns whether they changed.
    pub(super) fn replace(&mut self, seeds: Vec<SocketAddr>) -> bool {
        self.last_seen.retain(|at, _| seeds.contains(at));
        mem::replace(&mut self.addresses, seeds) != self.addresses
    }

    pub(super) fn note_datagram(&mut self, from: SocketAddr, now: Duration) {
        if self.addresses.contains(&from) {
            self.last_seen.insert(from, now);
        }
    }

    /// Returns the time of the last authenticated datagram from a seed address.
    pub(crate) fn last_seen(&self, seed: SocketAddr) -> Option<Duration> {
        self.last_seen.get(&seed).copied()
    }

    /// Contacts the seeds if this node is alone, or if [`SEEK_INTERVAL`] has passed.
    pub(super) fn seek(&mut self, members: &mut Membership, channel: &mut Channel, now: Duration) {
        if members.count() == 0 || self.last_seek.is_none_or(|at| now >= at + SEEK_INTERVAL) {
            self.last_seek = Some(now);
            self.contact(members, channel);
        }
    }

    /// Sends a `Hello` to each seed that is not a member.
    pub(super) fn contact(&self, members: &mut Membership, channel: &mut Channel) {
        let me = members.me().clone();
        let known = members.addresses();
        for seed in &self.addresses {
            if *seed != me.address && !known.contains(seed) {
                channel.send(*seed, &GossipMessage::Hello(me.clone()));
            }
        }
    }
}
