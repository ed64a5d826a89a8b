//! Reloads the configuration, the certificate and the gossip keys on SIGHUP.

use anyhow::Context;
use viaduct_config::GossipTrust;
use viaduct_gossip::KeyChange;

use super::Orchestrator;
use crate::gossip::announcer::GOSSIP_STOPPED;
use crate::gossip::trust::load_certificate;

impl Orchestrator {
    /// Reloads the configuration file, the node's certificate and the gossip keys. Logs any
    /// failure.
    pub(super) async fn reload(&mut self) {
        let done = match self.state.desired.reloaded() {
            Ok(change) => self.apply_change(change).await,
            Err(error) => Err(error),
        };
        match done {
            Ok(()) => tracing::info!("reloaded the configuration"),
            Err(error) => tracing::error!("cannot reload the configuration: {error:#}"),
        }
        if let Err(error) = self.renew_certificate().await {
            tracing::error!("cannot reload the node's certificate: {error:#}");
        }
        if let Some((gossip, _)) = &self.gossip {
            let keys = match gossip.keys(KeyChange::Reload).await {
                Some(keys) => keys.map_err(anyhow::Error::from),
                None => Err(anyhow::anyhow!(GOSSIP_STOPPED)),
            };
            if let Err(error) = keys {
                tracing::error!("cannot reload the gossip keys: {error:#}");
            }
        }
    }

    /// Reloads this node's certificate from its file, and advertises it if it is valid.
    async fn renew_certificate(&self) -> anyhow::Result<()> {
        let config = self.state.desired.config();
        let (Some((handle, _)), Some(gossip)) = (&self.gossip, &config.gossip) else {
            return Ok(());
        };
        if matches!(gossip.trust, GossipTrust::SharedAuthority { .. }) {
            // A new shared CA key takes effect only at the next start.
            return Ok(());
        }
        let certificate = load_certificate(config, gossip)?;
        let result = handle
            .set_certificate(certificate)
            .await
            .context(GOSSIP_STOPPED)?;
        result.context("the previous certificate stays in use")
    }
}
