//! Advertises this node by gossip, and updates the advertisement when the configuration or the
//! underlay addresses change.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::Context;
use tokio::sync::watch;
use viaduct_config::Config;
use viaduct_gossip::{Announcement, GossipHandle, NetworkPart, PodGroup};
use viaduct_reconciler::UnderlayAddresses;

use super::machine::MachineCheck;
use super::{new_macs, peers};
use crate::advertisement::Advertisement;

/// The error message that is returned for requests made after the gossip task has exited.
pub(crate) const GOSSIP_STOPPED: &str = "gossip has stopped";

/// The data that features add to this node's gossip record, each encoded as a network. The key names
/// the data in the log.
pub(crate) type RecordParts = BTreeMap<&'static str, Option<NetworkPart>>;

/// Publishes this node's gossip record and its pods, skipping updates that change nothing.
pub(crate) struct NodeAdvertiser {
    /// The handle to the gossip task. It is `None` if the configuration has no `[gossip]` section,
    /// and nothing is advertised in that case.
    gossip: Option<GossipHandle>,
    own: UnderlayAddresses,
    /// The address at which peers reach this node's gossip socket.
    gossip_address: Option<IpAddr>,
    /// The last announcement that this advertiser published.
    last_announcement: Option<Announcement>,
    /// The last list of pods that this advertiser published.
    pods: Option<Vec<PodGroup>>,
    parts: RecordParts,
    machine: MachineCheck,
    /// This node's WireGuard key and hostPorts. After a change, the node must be announced again.
    pub(crate) wireguard_key: watch::Receiver<Option<Advertisement>>,
}

impl NodeAdvertiser {
    /// Creates the component that announces this node by gossip. `own` holds this node's underlay
    /// addresses. Gossip has already announced them and `parts`.
    pub(crate) fn new(
        gossip: Option<GossipHandle>,
        own: UnderlayAddresses,
        parts: RecordParts,
        wireguard_key: watch::Receiver<Option<Advertisement>>,
        machine: MachineCheck,
    ) -> Self {
        Self {
            gossip,
            gossip_address: own.iter().next(),
            own,
            last_announcement: None,
            pods: None,
            parts,
            machine,
            wireguard_key,
        }
    }

    /// Builds this node's gossip announcement from `config`, and publishes the announcement if it
    /// differs from the previous one.
    ///
    /// # Errors
    /// If the announcement cannot be built, or peers would reject it. The previous one stays in
    /// effect.
    pub(crate) async fn announce(&mut self, config: &Config) -> anyhow::Result<()> {
        let (Some(handle), Some(gossip)) = (&self.gossip, &config.gossip) else {
            return Ok(());
        };
        let key = self.wireguard_key.borrow().clone();
        let built = {
            let nodes = handle.nodes();
            let nodes = nodes.borrow();
            let address = self.gossip_address;
            peers::build_announcement(config, gossip, self.own, address, key, Some(&*nodes))?
        };
        // A node without an address is announced once it has one.
        let Some(mut announcement) = built else {
            return Ok(());
        };
        let parts = self.parts.values().flatten();
        announcement.networks.extend(parts.cloned());
        if self.last_announcement.as_ref() != Some(&announcement) {
            let announced = handle
                .announce(announcement.clone())
                .await
                .context(GOSSIP_STOPPED)?;
            announced.context("cannot announce this node")?;
            self.gossip_address = Some(announcement.gossip.ip());
            self.last_announcement = Some(announcement);
        }
        Ok(())
    }

    /// Advertises one of the [`RecordParts`]. If that fails, the next call tries again.
    pub(crate) async fn advertise_part(
        &mut self,
        config: &Config,
        name: &'static str,
        part: Option<&NetworkPart>,
    ) {
        if self.parts.entry(name).or_default().as_ref() == part {
            return;
        }
        let before = self.parts.insert(name, part.cloned()).flatten();
        if let Err(error) = self.announce(config).await {
            tracing::error!("cannot advertise the {name}: {error:#}");
            self.parts.insert(name, before);
        }
    }

    /// Advertises this node's pods by gossip if they have changed.
    pub(crate) async fn advertise_pods(&mut self, pods: &[PodGroup]) {
        let (Some(handle), true) = (&self.gossip, self.pods.as_deref() != Some(pods)) else {
            return;
        };
        match handle.set_pods(Some(pods.to_vec())).await {
            Some(Ok(())) => self.pods = Some(pods.to_vec()),
            Some(Err(error)) => tracing::error!("cannot advertise this node's pods: {error}"),
            // The gossip task has exited, so the agent is exiting too.
            None => {}
        }
    }

    /// Publishes this node's gossip announcement for `config`. This method is called after a change
    /// has been rolled back, or after an address has changed. It logs a failure instead of
    /// returning it.
    pub(crate) async fn reannounce(&mut self, config: &Config) {
        if let Err(error) = self.announce(config).await {
            tracing::error!("cannot advertise this node's updated record: {error:#}");
        }
    }

    /// Announces the VTEP MACs that are held back, unless another node still has them.
    pub(crate) async fn release_macs(&mut self, config: &Config) {
        let me = &config.node.name;
        let own = (self.gossip.as_ref()).and_then(|it| it.nodes().borrow().get(me).cloned());
        if own.is_some_and(|it| new_macs::has_placeholder(&it.record)) {
            self.reannounce(config).await;
        }
    }

    /// Updates the underlay addresses. Returns them if they have changed and must be announced.
    pub(crate) fn update_addresses(&mut self, current: &[IpAddr]) -> Option<UnderlayAddresses> {
        let own: UnderlayAddresses = current.iter().copied().collect();
        // An underlay without addresses is down. Keep advertising the last ones.
        if own == self.own || current.is_empty() || !self.machine.has_passed() {
            return None;
        }
        self.own = own;
        tracing::info!(addresses = ?current, "the underlay's addresses have changed");
        Some(own)
    }
}
