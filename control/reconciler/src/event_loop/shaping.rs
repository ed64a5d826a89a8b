//! Drives the qdiscs of bandwidth limits. The kernel fallback, if there is one, applies them itself.

use std::time::Instant;

use tracing::warn;
use viaduct_netlink::KernelError;

use super::Agent;
use crate::data_plane::DataPlane;
use crate::fallback::shaping;

impl<D: DataPlane> Agent<D> {
    /// Enforces the limits on a node without the kernel fallback, or else blocks their pods.
    pub(super) async fn sync_shaping(&mut self) {
        self.apply_limits().await;
        if self.fallback.is_none() {
            self.shaping.block_unlimited().await;
        }
    }

    /// Adds the qdiscs and policers of a node without the kernel fallback.
    pub(super) async fn apply_limits(&mut self) {
        if self.fallback.is_some() {
            return;
        }
        let options = self.reconciler.current_options();
        if let Err(error) = self
            .shaping
            .sync_without_fallback(&self.kernel, &options)
            .await
        {
            warn!(%error, "cannot enforce a bandwidth limit; will retry");
        }
        if let Err(error) = self.shaping.police(&mut self.reconciler.data_plane) {
            warn!(%error, "cannot enforce a bandwidth limit; will retry");
        }
    }

    /// Reads the counters of the workers and the qdiscs. Call this once per second.
    pub(super) async fn poll_shaping(&mut self, now: Instant) {
        if self.fallback.is_none() {
            let (ports, data_plane) = (&self.reconciler.ports, &self.reconciler.data_plane);
            let bytes = ports.ids().filter_map(|id| {
                let pod = ports.options(id).filter(|it| it.has_limit())?;
                Some((pod.name.clone(), data_plane.worker_bytes(id)))
            });
            self.shaping.set_worker_bytes(bytes.collect(), now);
            self.sync_shaping().await;
        }
        let shaping = self
            .fallback
            .as_ref()
            .map_or(&self.shaping, |it| &it.shaping);
        if let Ok(status) = shaping.status(&self.kernel).await {
            self.reconciler.set_shaping_status(status);
        }
    }

    /// Gives the workers' share back to the qdiscs, or removes those if the pods are released.
    pub(super) async fn stop_shaping(&mut self) -> Result<(), KernelError> {
        if self.fallback.is_none() && !self.reconciler.options().keep_ports {
            let (links, _) = self.kernel.links().await?;
            return shaping::remove_all(&self.kernel, &links).await;
        }
        self.shaping.set_worker_bytes(Vec::new(), Instant::now());
        self.sync_shaping().await;
        Ok(())
    }
}
