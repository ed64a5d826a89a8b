//! Reloads the configuration, the certificate and the gossip keys on SIGHUP.

use std::sync::Arc;

use anyhow::Context;
use viaduct_config::GossipTrust;
use viaduct_gossip::KeyChange;

use super::Orchestrator;
use crate::gossip::announcer::GOSSIP_STOPPED;
use crate::gossip::trust::load_certificate;

impl Orchestrator {
    /// Reloads the configuration file, the node's certificate and the gossip keys. A failure stays
    /// in the status until the next reload.
    pub(super) async fn reload(&mut self) {
        self.inputs.read_gossip(self.gossip.as_ref());
        let done = match self.inputs.desired.reloaded() {
            Ok(change) => self.apply_change(change).await,
            Err(error) => Err(error),
        };
        let is_applied = done.is_ok();
        let results = [
            ("the configuration", done),
            ("the node's certificate", self.renew_certificate().await),
            ("the gossip keys", self.reload_keys().await),
        ];
        let errors = results.into_iter().filter_map(|(what, result)| {
            let error = result.err()?;
            Some(format!("cannot reload {what}: {error:#}"))
        });
        let errors: Arc<[String]> = errors.collect();
        (self.published).send_modify(|it| it.reload_errors = Arc::clone(&errors));
        if is_applied {
            tracing::info!("reloaded the configuration");
        }
        for error in &*errors {
            tracing::error!("{error}");
        }
    }

    async fn reload_keys(&self) -> anyhow::Result<()> {
        if let Some(gossip) = &self.gossip {
            let keys = gossip.keys(KeyChange::Reload).await;
            keys.context(GOSSIP_STOPPED)??;
        }
        Ok(())
    }

    /// Reloads this node's certificate from its file, and advertises it if it is valid.
    async fn renew_certificate(&self) -> anyhow::Result<()> {
        let config = self.inputs.desired.config();
        let (Some(handle), Some(gossip)) = (&self.gossip, &config.gossip) else {
            return Ok(());
        };
        if matches!(gossip.trust, GossipTrust::SharedCa { .. }) {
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
