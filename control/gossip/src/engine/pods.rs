//! Which pods nodes have: what this node says of its own, and what is known of others'.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Engine;
use crate::pods::{NodePods, PodGroup};
use crate::record::RecordError;

/// The most addresses that [`Engine::pods_after`] keeps, so that a node that withholds a part for ever cannot fill the memory.
const MOST_KEPT: usize = 16_384;

impl Engine {
    /// Says from now on that this node has these pods. None: it does not speak of pods, and hears nothing of others'. How
    /// many addresses are not told, because their labels are malformed or fit no record, or there are too many.
    ///
    /// # Errors
    /// When nobody would take it.
    pub fn set_pods(
        &mut self,
        pods: Option<&[PodGroup]>,
        now: Duration,
    ) -> Result<usize, RecordError> {
        let before = self.pods.take();
        let mut left_out = 0;
        self.pods = pods.map(|pods| {
            let mut parts = before.clone().unwrap_or_default();
            left_out = parts.hold(pods, &self.foca.identity().name);
            parts
        });
        let said = self.own.as_ref().and_then(|own| own.said().cloned());
        if self.pods != before
            && let Some(said) = said
        {
            let told = self.say(Some(said), self.next_version(), false, now);
            if told.is_err() {
                self.pods = before;
            }
            told?;
        }
        Ok(left_out)
    }

    /// Of whose pods something may have changed since the last call.
    pub fn take_changed_pods(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.pods_changed)
    }

    /// The pods that the node of this name says it has. It is not looked at here whether it may have their addresses.
    pub fn pods(&self, name: &str) -> NodePods {
        self.store.pods(name)
    }

    /// The same for one who knew the pods `before`. These stay known until all parts of the node's present incarnation are here: a node
    /// that restarts packs its parts anew, and they arrive one by one.
    pub fn pods_after(&self, name: &str, before: &NodePods) -> NodePods {
        let mut pods = self.pods(name);
        if before.len() <= MOST_KEPT && self.store.missing_pod_parts(name).next().is_some() {
            for (address, identity) in before {
                pods.entry(*address).or_insert_with(|| Arc::clone(identity));
            }
        }
        pods
    }

    /// Whether the node at an address takes records that have pods: those of earlier releases do not.
    pub(super) fn takes_pods(&self, at: SocketAddr) -> bool {
        let member = self.members().find(|member| member.address == at);
        let head = member.and_then(|member| self.head(&member.name));
        head.is_some_and(|held| held.record.pod_parts().is_some())
    }

    /// Asks whoever has brought a node's head for the parts with pods that are missing.
    pub(super) fn ask_for_pods(&mut self, from: SocketAddr, node: &str, now: Duration) {
        if self.pods.is_none() {
            return;
        }
        let missing: Vec<_> = self.store.missing_pod_parts(node).collect();
        if !missing.is_empty() {
            self.ask(from, &missing, now);
        }
    }
}
