//! Changes the MTU of running containers when encryption is turned on or off.
//!
//! A container that keeps a larger MTU still works, by path MTU discovery.

use std::fs::File;
use std::net::IpAddr;

use anyhow::{Context, ensure};
use viaduct_netlink::{Kernel, LinkInfo};
use viaduct_reconciler::overlay_mtu;
use viaduct_router::netns_cookie_of;
use viaduct_wireguard::OVERHEAD;

use super::container;
use crate::datapath::options::encryption_overhead;
use crate::state::checkpoint::ContainerRecord;
use crate::state::desired::DesiredState;

/// Lowers each MTU that is too large for the tunnels. Without encryption, raises each MTU that was
/// sized for it. `own` is this node's first underlay address. Failures are logged.
pub(crate) async fn resize_containers(kernel: &Kernel, desired: &DesiredState, own: IpAddr) {
    let config = desired.config();
    let Ok(underlay) = kernel.link_by_name(&config.underlay.interface).await else {
        return;
    };
    let fitting = |overhead| u32::from(overlay_mtu(underlay.mtu.saturating_sub(overhead), own));
    let (encrypted, wanted) = (
        fitting(OVERHEAD.into()),
        fitting(encryption_overhead(config)),
    );
    for (_, record) in desired.containers() {
        let Ok(host_end) = kernel.link_by_name(&record.attached.host_interface).await else {
            continue;
        };
        if (host_end.mtu > wanted || (host_end.mtu == encrypted && encrypted != wanted))
            && let Err(error) = resize(record, host_end, wanted).await
        {
            tracing::warn!("cannot set the MTU of {} to {wanted}: {error:#}", record.id);
        }
    }
}

async fn resize(record: &ContainerRecord, host_end: LinkInfo, mtu: u32) -> anyhow::Result<()> {
    let unknown = "the path of its network namespace is unknown";
    let namespace = record.namespace.as_ref().context(unknown)?;
    let file = File::open(namespace.path.as_ref().context(unknown)?)?;
    ensure!(netns_cookie_of(&file)? == namespace.cookie, unknown);
    Ok(container::set_mtu(record.id.interface.clone(), host_end, mtu, file.into()).await?)
}
