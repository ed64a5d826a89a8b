//! Reconciles the stored containers with the kernel's interfaces when the agent starts.
//!
//! A record without a veth is dropped: the plugin has completed a DEL without the agent, or the
//! container has ended. A veth without a record is adopted, because its container may be running.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_cni::protocol::{AddResult, AttachmentId};
use viaduct_config::{Config, Endpoint, Mac, NetworkConfig};
use viaduct_netlink::{
    Kernel, KernelEntries, KernelEntry, KernelError, KernelRouteTarget, LinkInfo,
};

use super::container::gateway;
use super::naming::{is_host_interface, parse_alias};
use crate::orchestrator::since_boot;
use crate::state::checkpoint::ContainerRecord;
use crate::state::desired::DesiredState;

/// Returns a copy of `desired` in which the container records match the interfaces that exist in
/// the kernel. A record is removed if its interface is gone. A record is added for each container
/// interface that has no record.
///
/// # Errors
/// If the kernel does not list its interfaces or routes.
pub(crate) async fn reconcile(
    kernel: &Kernel,
    desired: &DesiredState,
) -> Result<DesiredState, KernelError> {
    let (links, _) = kernel.links().await?;
    let gone = desired.without_interface(&links);
    for id in &gone {
        tracing::info!(%id, "released: its interface was deleted while the agent was down");
    }
    let mut desired = desired.without_containers(&gone, since_boot());
    let unknown = |link: &&LinkInfo| {
        let is_veth = link.kind.as_deref() == Some("veth");
        is_veth && is_host_interface(&link.name) && !desired.has_interface(&link.name)
    };
    let mut unknown: Vec<_> = links.iter().filter(unknown).collect();
    if unknown.is_empty() {
        return Ok(desired);
    }
    let entries = kernel.entries(&BTreeSet::new()).await?;
    // A container may change its own addresses, so one with host routes wins a conflict.
    unknown.sort_by_key(|link| routed_to(&entries, link).is_empty());
    for link in unknown {
        if let Err(error) = adopt(kernel, &mut desired, link, routed_to(&entries, link)).await {
            desired.report_unadopted(&link.name, &error);
        }
    }
    Ok(desired)
}

/// Returns the addresses for which Viaduct has a host route through `link`.
fn routed_to(entries: &KernelEntries, link: &LinkInfo) -> Vec<IpAddr> {
    let routed = entries.keys().filter_map(|entry| match *entry {
        KernelEntry::Route {
            destination,
            way: KernelRouteTarget::Interface { interface, .. },
        } if interface == link.index => Some(destination.addr()),
        _ => None,
    });
    routed.collect()
}

async fn adopt(
    kernel: &Kernel,
    desired: &mut DesiredState,
    link: &LinkInfo,
    routed: Vec<IpAddr>,
) -> Result<(), KernelError> {
    let Some(peer) = kernel.peer(link).await? else {
        // The container's namespace is being destroyed, and the veth with it.
        return Ok(());
    };
    let config = desired.config();
    // Only the default network has host routes.
    let (addresses, network) = if routed.is_empty() {
        let addresses = kernel.peer_addresses(link).await?;
        let network = network_of(config, &addresses);
        (addresses, network)
    } else {
        (routed, Some(0))
    };
    if addresses.is_empty() {
        tracing::info!(
            interface = link.name,
            "deleting the veth of an interrupted ADD"
        );
        return kernel.remove_link(link).await;
    }
    let endpoint = Endpoint {
        interface: link.name.clone(),
        addresses: addresses.clone(),
        mac: peer.mac.map(|mac| Mac(mac.0)),
        moved: network.is_some_and(|it| !owns_any(&config.networks[it], &addresses)),
        ..Endpoint::default()
    };
    let alias = parse_alias(&kernel.alias(link).await?);
    // DEL finds the record by its host interface, so a truncated alias does no harm.
    let id = alias.id.filter(|id| id.host_interface() == link.name);
    let container = ContainerRecord {
        id: id.unwrap_or_else(|| AttachmentId {
            container: link.name.clone(),
            interface: peer.name.clone(),
        }),
        configuration: String::new(),
        pod: alias.pod,
        name: alias.name,
        port_mappings: Vec::new(),
        namespace: None,
        netns: None,
        memif_ports: None,
        attached: AddResult {
            host_interface: link.name.clone(),
            host_mac: link.mac.map(|mac| mac.to_string()).unwrap_or_default(),
            mac: peer.mac.map(|mac| mac.to_string()).unwrap_or_default(),
            mtu: link.mtu,
            addresses: addresses.iter().map(|&it| (it, gateway(it))).collect(),
            routes: Vec::new(),
        },
        adopted: true,
    };
    desired.adopt(endpoint, network, container, link);
    Ok(())
}

/// Finds the network index of a container that has no host routes, based on its `addresses`.
/// Returns `None` unless exactly one network matches, because a guess could connect the container
/// to another tenant's network.
fn network_of(config: &Config, addresses: &[IpAddr]) -> Option<usize> {
    let indexes = 0..config.networks.len();
    let mut matches = indexes.filter(|&it| owns_any(&config.networks[it], addresses));
    matches.next().filter(|_| matches.next().is_none())
}

fn owns_any(network: &NetworkConfig, addresses: &[IpAddr]) -> bool {
    let owns = |prefix: &IpNet| addresses.iter().any(|it| prefix.contains(it));
    network.pod_prefixes.iter().any(owns)
}
