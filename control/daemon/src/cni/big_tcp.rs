//! Turns BIG TCP on for new containers (`underlay.big_tcp`).

use anyhow::{bail, ensure};
use viaduct_netlink::Kernel;
use viaduct_reconciler::AgentStatus;
use viaduct_router::tunnels_big_tcp;

/// The GSO and GRO limit, in bytes.
const LIMIT: u32 = 192 * 1024;

/// Raises the limits of the underlay and of the VXLAN devices, and returns the limit for a
/// container. Returns `None` if the node cannot tunnel such packets, because it would then segment
/// them slowly, or if the container has an `obstacle`.
pub(super) async fn offload_limit(node: &AgentStatus, obstacle: Option<&str>) -> Option<u32> {
    let raised = async {
        ensure!(tunnels_big_tcp(), "it needs Linux 7.3");
        if let Some(obstacle) = obstacle {
            bail!("{obstacle}");
        }
        let kernel = Kernel::open()?;
        let tunnels = node.kernel_fallback.iter().flat_map(|it| &it.devices);
        for name in [&node.underlay_interface].into_iter().chain(tunnels) {
            kernel.set_offload_limit(name, LIMIT).await?;
        }
        Ok(LIMIT)
    };
    let warn = |error: &_| tracing::warn!("a container does not get BIG TCP: {error:#}");
    raised.await.inspect_err(warn).ok()
}
