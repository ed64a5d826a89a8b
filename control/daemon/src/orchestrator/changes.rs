//! Validates, applies and stores the changes that commands, CNI and reloads request.

use std::sync::Arc;

use serde_json::Value;
use viaduct_api::change::EntryKind;
use viaduct_reconciler::sources::{RejectedEntry, Source};

use super::Orchestrator;
use super::handle::{ChangeReplySender, ChangeRequest, QueuedChange};
use crate::state::admission::Admission;
use crate::state::desired::{DesiredState, RepeatedAdd, parse_entry};

impl Orchestrator {
    /// Applies the request `first` and all other queued requests. Requests to attach or detach
    /// containers are applied last, as one batch.
    pub(super) async fn apply_queued(&mut self, first: QueuedChange) {
        let mut containers = Vec::new();
        let mut next = Some(first);
        while let Some((request, reply)) = next {
            match request {
                ChangeRequest::Container(request) => containers.push((request, reply)),
                ChangeRequest::Add(kind, entry) => {
                    let change = Box::pin(self.addition(kind, entry)).await;
                    Box::pin(self.apply_and_reply(change, reply)).await;
                }
                ChangeRequest::Remove(kind, key) => {
                    let change = self.inputs.desired.without(kind, &key);
                    Box::pin(self.apply_and_reply(change, reply)).await;
                }
            }
            next = self.requests.try_recv().ok();
        }
        if !containers.is_empty() {
            self.apply_container_requests(containers).await;
        }
    }

    /// Returns the change to the desired state that an `add` command requests. Adding a pod or
    /// route that already exists with an identical entry is not an error.
    async fn addition(&mut self, kind: EntryKind, keys: Value) -> anyhow::Result<DesiredState> {
        let entry = parse_entry(kind, keys)?;
        let key = entry.key().unwrap_or_default();
        let desired = Arc::clone(&self.inputs.desired);
        let is_it = |it: &RejectedEntry| it.source == Source::Command && it.what == key;
        if !self.installed.merged.refused.iter().any(is_it) {
            match desired.repeat(&entry).await? {
                RepeatedAdd::No => {}
                RepeatedAdd::Identical => return Ok(DesiredState::clone(&desired)),
                RepeatedAdd::NewInterface => {
                    // The reconciler rebinds an interface only after its removal.
                    let removal = desired.without(kind, key)?;
                    let addition = removal.with_entry(entry).await?;
                    self.apply_change(removal).await?;
                    if let Err(error) = Box::pin(self.validate_and_apply(addition)).await {
                        self.apply_change(DesiredState::clone(&desired)).await?;
                        return Err(error);
                    }
                    return Ok(DesiredState::clone(&self.inputs.desired));
                }
            }
        }
        self.inputs.desired.with_entry(entry).await
    }

    async fn apply_and_reply(
        &mut self,
        change: anyhow::Result<DesiredState>,
        reply: ChangeReplySender,
    ) {
        let done = match change {
            Ok(change) => Box::pin(self.validate_and_apply(change)).await,
            Err(error) => Err(error),
        };
        if done.is_ok() {
            self.save();
        }
        // The change stays even if the client has disconnected.
        let _ = reply.send(done);
    }

    pub(super) async fn validate_and_apply(&mut self, change: DesiredState) -> anyhow::Result<()> {
        self.inputs.read_gossip(self.gossip.as_ref());
        let admission = Admission {
            desired: &self.inputs.desired,
            merged: &self.installed.merged.wanted,
            own: self.inputs.underlay,
            nodes: self.inputs.gossip.as_deref(),
            cluster: self.installed.cluster.as_ref().map(|it| &*it.cluster),
        };
        admission.check(&change)?;
        // An entry from a command may conflict with the existing desired state.
        let merged = self.inputs.merge(&change);
        if let Some(refused) = merged.newly_rejected(&self.installed.merged) {
            anyhow::bail!("{}: {}", refused.what, refused.why);
        }
        self.apply_change(change).await
    }

    /// Writes the checkpoint file. If the write fails, the change that was just applied stays in
    /// effect, the failure is reported as a problem, and the write is retried later.
    pub(super) fn save(&self) {
        let failed = self.inputs.desired.save().err();
        let unsaved = failed.map(|error| Arc::from(format!("{error:#}")));
        if unsaved == self.published.borrow().unsaved {
            return;
        }
        if let Some(why) = &unsaved {
            tracing::error!(
                "pods and routes added by command cannot be saved, and will be lost at the next restart: {why}"
            );
        } else {
            tracing::info!("pods and routes added by command are saved again");
        }
        self.published.send_modify(|it| it.unsaved = unsaved);
    }
}
