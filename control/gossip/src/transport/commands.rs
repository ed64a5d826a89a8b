//! Executes the requests of a [`GossipHandle`](super::GossipHandle).

use std::time::{Duration, Instant};

use tracing::{info, warn};

use super::handle::GossipCommand;
use super::{Gossip, GossipError, GossipStatus, OneWayStatus, RejectedRecordStatus};
use crate::keys::{ClusterKeyStatus, KeyChange, KeyError};

impl Gossip {
    pub(super) fn handle_command(&mut self, request: GossipCommand) {
        match request {
            GossipCommand::Status(reply) => {
                let _ = reply.send(self.status());
            }
            GossipCommand::Forget(name, reply) => {
                let now = self.now();
                let _ = reply.send(self.engine.forget(&name, now));
            }
            GossipCommand::Peers(peers, reply) => {
                // This also cancels the DNS lookups for the old list.
                self.peers.set(peers);
                self.engine.set_seeds(self.peers.addresses());
                self.resolve_at = Instant::now();
                let _ = reply.send(());
            }
            GossipCommand::Keys(change, reply) => {
                let _ = reply.send(self.change_keys(&change));
            }
            GossipCommand::Announce(announcement, reply) => {
                self.load_unchecked();
                let now = self.now();
                let _ = reply.send(self.engine.announce(announcement, now));
            }
            GossipCommand::SetPods(pods, reply) => {
                let now = self.now();
                let result = self.engine.set_pods(pods.as_deref(), now);
                let _ = reply.send(result.map(warn_of_omitted_pods));
            }
            GossipCommand::Certificate(certificate, reply) => {
                let now = self.now();
                let _ = reply.send(self.engine.set_certificate(certificate, now));
            }
            GossipCommand::Leave(reply) => {
                let _ = reply.send(self.leave());
            }
            GossipCommand::Join(reply) => {
                let _ = reply.send(self.join());
            }
        }
    }

    fn leave(&mut self) -> Result<(), GossipError> {
        self.departure.record()?;
        warn!("this node leaves the cluster; `viaduct join` undoes that");
        self.engine.leave(self.now());
        self.flush();
        Ok(())
    }

    fn join(&mut self) -> Result<(), GossipError> {
        self.departure.erase()?;
        Ok(self.engine.join(self.now())?)
    }

    fn change_keys(&mut self, change: &KeyChange) -> Result<Vec<ClusterKeyStatus>, KeyError> {
        let changed = self.key_file.apply(change, &self.cluster)?;
        if changed != self.key_file {
            self.engine.channel.set_keys(changed.ring(&self.cluster));
            self.key_file = changed;
            info!(
                keys = self.engine.channel.keys().count(),
                "the cluster's keys were changed"
            );
        }
        let now = self.now();
        let keys = self.engine.channel.keys().enumerate();
        let keys = keys.map(|(place, (id, heard))| ClusterKeyStatus {
            id,
            used: place == 0,
            heard_s: heard.map(|at| now.saturating_sub(at).as_secs()),
        });
        Ok(keys.collect())
    }

    fn status(&self) -> GossipStatus {
        let now = self.now();
        let at = |at: Duration| self.start + at;
        let one_way = self.engine.one_way_peers(now).into_iter();
        let diagnostics = &self.engine.diagnostics;
        let records = diagnostics.rejected_records(now).into_iter();
        let unrecorded = diagnostics.members_without_record(now).into_iter();
        GossipStatus {
            problem: self.listener.problem().map(str::to_owned),
            configured: (self.peers).status(|seed| self.engine.seeds.last_seen(seed).map(at)),
            refused_records: records
                .map(|record| RejectedRecordStatus {
                    node: record.node,
                    from: record.from,
                    why: record.why,
                    count: record.count,
                })
                .collect(),
            refused_by: self.engine.own_rejections(now),
            key_rejected_by: (self.key_mismatches).outranked_by(self.engine.standing(), now),
            one_way: one_way
                .map(|way| OneWayStatus {
                    node: way.member.name,
                    from: way.from,
                    since: at(way.since),
                })
                .collect(),
            unrecorded: unrecorded.map(|(node, since)| (node, at(since))).collect(),
            me: self.engine.member().clone(),
            members: self.engine.membership.members().cloned().collect(),
            nodes: self.nodes.borrow().clone(),
            refused: self.dropped_datagrams.clone(),
            records_refused: self.rejected_records.clone(),
            yielded: self.yielded.clone(),
            awaits_first_peer: self.engine.awaits_first_peer(),
            has_left: self.engine.has_left(),
        }
    }
}

/// Logs a warning if any pod IPs could not be advertised.
pub(super) fn warn_of_omitted_pods(addresses: usize) {
    if addresses > 0 {
        warn!(
            addresses,
            "some pods are not advertised, as their labels are malformed, too long or too many: \
             network policies on other nodes cannot match them"
        );
    }
}
