//! Drives the qdiscs of bandwidth limits. The kernel fallback, if there is one, owns their state.

use tracing::warn;
use viaduct_netlink::KernelError;

use super::Agent;
use crate::data_plane::DataPlane;
use crate::fallback::shaping;

impl<D: DataPlane> Agent<D> {
    /// Enforces the limits in the networks without a kernel fallback, or else blocks their pods.
    /// Only an attached pod is known to have its shaper or its policers.
    pub(super) async fn sync_shaping(&mut self) {
        self.apply_limits().await;
        if self.fallback.is_none() {
            self.shaping.block_unlimited().await;
        }
    }

    /// Adds the qdiscs, shapers and policers of those networks. Call this before attaching pods.
    pub(super) async fn apply_limits(&mut self) {
        let fallback = self.fallback.as_mut();
        let shaping = fallback.map_or(&mut self.shaping, |it| &mut it.shaping);
        let options = self.reconciler.current_options();
        if let Err(error) = shaping.sync_without_fallback(&self.kernel, &options).await {
            warn!(%error, "cannot enforce a bandwidth limit; will retry");
        }
        if let Err(error) = shaping.update_datapath(&mut self.reconciler.data_plane) {
            warn!(%error, "cannot enforce a bandwidth limit; will retry");
        }
    }

    /// Repairs the limits, and reads their drop counters. Call this once per second.
    pub(super) async fn poll_shaping(&mut self) {
        self.sync_shaping().await;
        let fallback = self.fallback.as_ref();
        let shaping = fallback.map_or(&self.shaping, |it| &it.shaping);
        if let Ok(status) = shaping.status(&self.kernel).await {
            self.reconciler.set_shaping_status(status);
        }
    }

    /// Removes the qdiscs of a node without the kernel fallback, if its pods are released.
    pub(super) async fn stop_shaping(&mut self) -> Result<(), KernelError> {
        if self.fallback.is_some() || self.reconciler.options().keep_interfaces {
            return Ok(());
        }
        let (links, _) = self.kernel.links().await?;
        shaping::remove_all(&self.kernel, &links).await
    }
}
