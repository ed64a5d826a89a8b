//! Advertises this node by gossip, and updates the advertisement when the configuration or the
//! underlay addresses change.

use std::net::IpAddr;

use anyhow::Context;
use tokio::sync::watch;
use viaduct_config::Config;
use viaduct_gossip::{Announcement, GossipHandle, NetworkPart, PodGroup};
use viaduct_reconciler::UnderlayAddresses;

use super::{new_macs, peers};
use crate::advertisement::Advertisement;

/// The error message that is returned for requests made after the gossip task has exited.
pub(crate) const GOSSIP_STOPPED: &str = "gossip has stopped";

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
    /// This node's leases of load-balancer IPs. The node's gossip record has one part for each
    /// network, and the leases are encoded as one more such part.
    leases: Option<NetworkPart>,
    /// This node's claims to egress gateways, as another such part.
    pub(crate) claims: Option<NetworkPart>,
    /// This node's WireGuard key and hostPorts. After a change, the node must be announced again.
    pub(crate) wireguard_key: watch::Receiver<Option<Advertisement>>,
}

impl NodeAdvertiser {
    /// Creates the component that announces this node by gossip. `own` holds this node's underlay
    /// addresses, which gossip has already announced.
    pub(crate) fn new(
        gossip: Option<GossipHandle>,
        own: UnderlayAddresses,
        wireguard_key: watch::Receiver<Option<Advertisement>>,
    ) -> Self {
        Self {
            gossip,
            gossip_address: own.iter().next(),
            own,
            last_announcement: None,
            pods: None,
            leases: None,
            claims: None,
            wireguard_key,
        }
    }

    /// Returns the underlay addresses that this node advertises.
    pub(crate) fn underlay_addresses(&self) -> UnderlayAddresses {
        self.own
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
        announcement.networks.extend(self.leases.clone());
        announcement.networks.extend(self.claims.clone());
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

    /// Advertises this node's load-balancer leases. If that fails, the next call tries again.
    pub(crate) async fn advertise_leases(&mut self, config: &Config, leases: Option<&NetworkPart>) {
        if self.leases.as_ref() == leases {
            return;
        }
        let before = std::mem::replace(&mut self.leases, leases.cloned());
        if let Err(error) = self.announce(config).await {
            tracing::error!("cannot advertise the load-balancer IPs: {error:#}");
            self.leases = before;
        }
    }

    /// Advertises this node's claims to egress gateways. If that fails, the next call tries again.
    pub(crate) async fn advertise_claims(&mut self, config: &Config, claims: Option<NetworkPart>) {
        if self.claims == claims {
            return;
        }
        let before = std::mem::replace(&mut self.claims, claims);
        if let Err(error) = self.announce(config).await {
            tracing::error!("cannot advertise the egress IPs: {error:#}");
            self.claims = before;
        }
    }

    /// Advertises this node's pods by gossip if they have changed. `pods` is `None` if nodes learn
    /// about pods from the API servers instead.
    pub(crate) async fn advertise_pods(&mut self, pods: Option<Vec<PodGroup>>) {
        let (Some(handle), true) = (&self.gossip, self.pods != pods) else {
            return;
        };
        match handle.set_pods(pods.clone()).await {
            Some(Ok(())) => self.pods = pods,
            Some(Err(error)) => {
                tracing::error!("cannot advertise this node's pods: {error}");
            }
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

    /// Updates the underlay addresses. Returns `true` if they have changed and must be announced.
    pub(crate) fn update_addresses(&mut self, current: &[IpAddr]) -> bool {
        let own: UnderlayAddresses = current.iter().copied().collect();
        // An underlay without addresses is down. Keep advertising the last ones.
        if own == self.own || current.is_empty() {
            return false;
        }
        self.own = own;
        tracing::info!(addresses = ?current, "the underlay's addresses have changed");
        true
    }
}
