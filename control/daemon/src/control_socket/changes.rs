//! Handles the control socket requests that change pods, routes or gossip keys.

use anyhow::Context;
use serde_json::Value;
use viaduct_api::change::{self, Change, Changed};
use viaduct_api::keys::{KeyRequest, KeyStatus, Keys};
use viaduct_fib::InterfaceId;
use viaduct_gossip::{KeyChange, format_key_id, parse_hex_key, parse_key_id};
use viaduct_nftables::check_interface_name;
use viaduct_reconciler::InterfaceState;

use super::handlers::ControlHandler;
use crate::gossip::announcer::GOSSIP_STOPPED;
use crate::kubernetes::memif_annotation::{MemifProblem, Refusal};
use crate::orchestrator::{ChangeRequest, StateSnapshot};
use crate::report::memif;

impl ControlHandler {
    /// Adds or removes a pod or a route, and waits until the change is applied.
    pub(super) async fn change(
        &self,
        state: &StateSnapshot,
        change: Change,
    ) -> anyhow::Result<Changed> {
        let mut added_pod = None;
        if let Change::Add(change::EntryKind::Pod, entry) = &change {
            // The orchestrator validates the entry later, so any key can be missing here.
            let text = |key: &str| entry.get(key).and_then(Value::as_str);
            // A pod cannot be connected if nftables cannot match the name of its interface.
            if let Some(interface) = text("interface")
                && state.desired.config().kernel_fallback.enabled
            {
                check_interface_name(interface)
                    .context("cannot add the pod; rename its interface")?;
            }
            added_pod = text("name").or(text("interface")).map(str::to_owned);
        }
        let request = match change {
            Change::Add(kind, entry) => ChangeRequest::Add(kind, entry),
            Change::Remove(kind, key) => ChangeRequest::Remove(kind, key),
        };
        self.orchestrator.change(request).await?;
        let problem = match added_pod {
            Some(pod) => self.pod_problem(&pod).await,
            None => None,
        };
        Ok(Changed {
            done: true,
            problem,
        })
    }

    /// If the interface of `pod` or its memif is down, returns a message that gives the reason and
    /// a suggested fix.
    async fn pod_problem(&self, pod: &str) -> Option<String> {
        let status = self.agent.get();
        let interface = status
            .interfaces
            .iter()
            .find(|interface| interface.name == pod)?;
        match &interface.state {
            InterfaceState::Up | InterfaceState::Kernel { .. } => {
                self.router.await_memif(InterfaceId(interface.id)).await;
                let failures = memif::failures(&self.view(&self.orchestrator.state()));
                failures.into_iter().find_map(|it| match it {
                    MemifProblem::Interface(name, Refusal { cause, fix }) if name == pod => {
                        Some(format!("{pod} has no memif: {cause}. To fix it: {fix}"))
                    }
                    _ => None,
                })
            }
            InterfaceState::Down { reason, mend: fix } => Some(format!(
                "{} ({}) is not connected yet: {reason}. To fix it: {fix}",
                interface.name, interface.interface
            )),
        }
    }

    /// Applies a request to the gossip keys, and lists the resulting keys.
    pub(super) async fn keys(&self, request: &KeyRequest) -> anyhow::Result<Keys> {
        let change = parse_key_change(request)?;
        let keys = self.gossip()?.keys(change).await;
        let keys = keys.context(GOSSIP_STOPPED)??;
        let keys = keys.iter().map(|key| KeyStatus {
            id: format_key_id(key.id),
            used: key.used,
            last_received_s: key.heard_s,
        });
        Ok(Keys {
            keys: keys.collect(),
        })
    }
}

/// Parses the hexadecimal key or key ID in a request.
fn parse_key_change(request: &KeyRequest) -> anyhow::Result<KeyChange> {
    let parse_id = |id: &str| {
        parse_key_id(id)
            .with_context(|| format!("{id:?} is not a key ID: expected 8 hexadecimal digits"))
    };
    Ok(match request {
        KeyRequest::List => KeyChange::List,
        KeyRequest::Add(key) => KeyChange::Add(
            parse_hex_key(key).context("invalid key: expected 64 hexadecimal digits")?,
        ),
        KeyRequest::Use(id) => KeyChange::Use(parse_id(id)?),
        KeyRequest::Remove(id) => KeyChange::Remove(parse_id(id)?),
    })
}
