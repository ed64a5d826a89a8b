//! Advertises this node's pods, and requests the pods of other nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::{Engine, OwnRecord};
use crate::pods::PodGroup;
use crate::record::RecordError;

impl Engine {
    /// Advertises `pods` as this node's pods. If `pods` is `None`, the node neither advertises pods
    /// nor receives other nodes' pod records. A pod record is a signed list of some of a node's
    /// pods.
    ///
    /// Returns the number of IPs omitted because their labels are invalid or too large, or because
    /// there are too many.
    ///
    /// # Errors
    /// Fails if the resulting record is invalid or too large.
    pub fn set_pods(
        &mut self,
        pods: Option<&[PodGroup]>,
        now: Duration,
    ) -> Result<usize, RecordError> {
        let before = self.pods.take();
        let mut left_out = 0;
        self.pods = pods.map(|pods| {
            let mut parts = before.clone().unwrap_or_default();
            left_out = parts.update(pods, &self.membership.me().name);
            parts
        });
        let announcement = self.own.as_ref().and_then(OwnRecord::announcement);
        if self.pods != before
            && let Some(announcement) = announcement
        {
            let result = self.publish_records(Some(announcement), self.next_version(), false, now);
            if result.is_err() {
                self.pods = before;
            }
            result?;
        }
        Ok(left_out)
    }

    /// Returns the names of the nodes whose pods may have changed since the last call.
    pub fn take_changed_pods(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.pods_changed)
    }

    /// Returns whether the member at address `at` accepts the records that list pods. Members that
    /// learn pods from an API server do not.
    pub(super) fn accepts_pod_records(&self, at: SocketAddr) -> bool {
        let member = self.membership.members().find(|it| it.address == at);
        let head = member.and_then(|member| self.store.head(&member.name));
        head.is_some_and(|held| held.record.pod_parts().is_some())
    }

    /// Requests the missing datagram-sized parts of the signed pod list of `node`. The request goes
    /// to `from`, the peer that sent the message that declares how many parts there are.
    pub(super) fn request_missing_pods(&mut self, from: SocketAddr, node: &str, now: Duration) {
        if self.pods.is_none() {
            return;
        }
        let missing: Vec<_> = self.store.missing_pod_parts(node).collect();
        if !missing.is_empty() {
            let (channel, timers) = (&mut self.channel, &mut self.timers);
            self.transfers
                .request(&self.store, channel, timers, from, &missing, now);
        }
    }
}
