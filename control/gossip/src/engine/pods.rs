//! Advertises this node's pods, and looks up the pods of other nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Engine;
use crate::pods::{NodePods, PodGroup};
use crate::record::RecordError;

/// The maximum number of previously known pod IPs that [`Engine::pods_with_fallback`] retains for a
/// peer while datagram-sized parts of that peer's record are missing. The limit prevents a peer
/// from exhausting this node's memory by withholding a part.
const MAX_RETAINED: usize = 16_384;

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
            left_out = parts.update(pods, &self.foca.identity().name);
            parts
        });
        let announcement = self
            .own
            .as_ref()
            .and_then(|own| own.announcement().cloned());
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

    /// Returns the pods that node `name` advertises. Does not check that the node owns their IPs.
    pub fn pods(&self, name: &str) -> NodePods {
        self.store.pods(name)
    }

    /// Returns the pods of node `name`, falling back to the previously known pods in `before`.
    /// Those pods are included only while datagram-sized parts of the record that the node
    /// published after its last start are still missing. The fallback is needed because a restarted
    /// node redistributes its pods over the record's parts, which arrive one by one.
    pub fn pods_with_fallback(&self, name: &str, before: &NodePods) -> NodePods {
        let mut pods = self.pods(name);
        if before.len() <= MAX_RETAINED && self.store.missing_pod_parts(name).next().is_some() {
            for (address, identity) in before {
                pods.entry(*address).or_insert_with(|| Arc::clone(identity));
            }
        }
        pods
    }

    /// Returns whether the member at address `at` accepts the records that list pods. Members that
    /// run older releases do not.
    pub(super) fn accepts_pod_records(&self, at: SocketAddr) -> bool {
        let member = self.members().find(|member| member.address == at);
        let head = member.and_then(|member| self.head(&member.name));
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
            self.request_records(from, &missing, now);
        }
    }
}
